"""``run_job``: the function behind ``torchft-plus run``."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.secret_arguments import with_values
from torchft_plus.core.launch.display.view import standard_console
from torchft_plus.core.launch.verdict import Verdict
from torchft_plus.tools.runs.run import load_for_launch, train

if TYPE_CHECKING:
    from monarch.actor import HostMesh  # pyright: ignore[reportMissingImports]
    from monarch.job import JobTrait  # pyright: ignore[reportMissingImports]


def run_job(
    file: str | os.PathLike[str],
    overrides: Sequence[str] = (),
    *,
    hosts: HostMesh | Callable[[], JobTrait] | Callable[[int], JobTrait] | None = None,
) -> Verdict:
    """Run a run file to its end, as ``torchft-plus run`` does, and return the verdict.

    This process is the launcher, and prints the progress to standard output. During the call, Ctrl-C, SIGTERM, SIGHUP and
    SIGUSR1 stop the run gracefully. A run that fails or is stopped raises no exception, so check ``exit_code``.

    Args:
        file: The run file. Its ``launch.backend`` says where the groups run.
        overrides: Changes to its keys, as on the command line: ``["--launch.replicas=4"]``.
        hosts: Where to run with Monarch, in place of the file's backend. Either a function that returns a new job for one
            group, such as a ``SlurmJob``, and may take the group's number. It is called again when a job is lost or keeps
            failing, and all its jobs end with the run. Or a fixed ``HostMesh``, which is not shut down afterwards.

    Raises:
        ConfigError: The file, an override, the run folder or the hosts cannot be used. Nothing was started.
        TypeError: ``overrides`` is not a sequence of strings.
        RuntimeError: The caller is not the main thread.
    """
    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError("run_job handles signals, so call it from the main thread, or in a new process.")
    if not _is_words(overrides):
        raise TypeError(
            f'overrides is {overrides!r}, expected a list of strings such as ["--launch.replicas=4"].'
        )
    run = _load(Path(file), with_values(overrides, os.environ), hosts)
    if not run.launch.rehearse:
        return train(run, os.environ, standard_console())
    # It imports torch, which a launcher does not need.
    from torchft_plus.tools.verify.rehearsal.session import rehearse

    return rehearse(run, os.environ, standard_console())


def _is_words(value: Sequence[object] | None) -> bool:
    if isinstance(value, str) or not isinstance(value, Sequence):
        return False
    return all(isinstance(word, str) for word in value)


def _load(path: Path, overrides: Sequence[str], hosts: object) -> RunFile:
    if hosts is None:
        return load_for_launch(path, overrides)
    run = load_for_launch(path, ["--launch.backend=monarch", *overrides])
    cluster = run.launch.cluster
    if not cluster.traits.takes_host_mesh:
        raise ConfigError(
            f"--launch.backend is {cluster.backend!r}, but hosts selects Monarch: remove one of the two."
        )
    return replace(run, host_mesh=hosts)
