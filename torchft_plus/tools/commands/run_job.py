"""``run_job``: the function behind ``torchft-plus run``."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console
from rich.text import Text

from lighthouse.common import strict_paths
from lighthouse.common.exit_status import TRY_AGAIN
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.paths import escape
from torchft_plus.core.config.secret_arguments import with_values
from torchft_plus.core.launch import run_id
from torchft_plus.core.launch.alerts.command import AFTER_STATUS_75, NEVER, NEXT_LAUNCH_VARIABLE
from torchft_plus.core.launch.display.view import standard_console
from torchft_plus.core.launch.events.event_folder import read_history
from torchft_plus.core.launch.late_signals import noting_stop_signals
from torchft_plus.core.launch.launch_record import CONTINUES_VARIABLE
from torchft_plus.core.launch.run_paths import for_launcher
from torchft_plus.core.launch.verdict import Verdict
from torchft_plus.core.process.own_saves import RUN_ID_VARIABLE
from torchft_plus.tools.commands.batch.decisions import MAX_RETRIES
from torchft_plus.tools.runs.run import folder_of, load_for_launch, train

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
    Under Monarch, a run that ends with status 75 is tried again up to five times, and the verdict is that of the last try.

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
        conduct = _train_in_tries if run.launch.cluster.backend == "monarch" else train
        return conduct(run, os.environ, standard_console())
    # It imports torch, which a launcher does not need.
    from torchft_plus.tools.verify.rehearsal.session import rehearse

    return rehearse(run, os.environ, standard_console())


def _train_in_tries(run: RunFile, environment: Mapping[str, str], console: Console) -> Verdict:
    """Like ``train``, but launch again after status 75, because no scheduler restarts a Monarch script."""
    first = folder_of(for_launcher(run, environment))
    folders = [first, *(Path(f"{first}-try-{number}") for number in range(2, MAX_RETRIES + 2))]
    if not strict_paths.exists(first / "events") and strict_paths.exists(folders[1] / "events"):
        raise ConfigError(f"{folders[1]} holds an earlier run: name another launch.folder, or remove it.")
    variables = dict(environment)
    own_id = ""
    # A script that adopts the run skips the tries that have ended.
    while run.launch.cluster.adopt and (history := read_history(folders[0], skim=True)).description:
        own_id = history.description.text("run_id")
        if history.over is None or history.over.integer("exit_code") != TRY_AGAIN or len(folders) == 1:
            break
        variables[CONTINUES_VARIABLE] = str(folders.pop(0))
    # With one id for all tries, what applies once to a run, such as load_step, is not repeated.
    variables[RUN_ID_VARIABLE] = own_id or run_id.of_launch(run, environment)

    def train_in(folder: Path) -> Verdict:
        launch = replace(run.launch, folder=escape(str(folder)))
        variables[NEXT_LAUNCH_VARIABLE] = NEVER if folder == folders[-1] else AFTER_STATUS_75
        return train(replace(run, launch=launch), variables, console)

    with noting_stop_signals() as stop_signals:
        verdict = train_in(folders[0])
        for folder in folders[1:]:
            if verdict.exit_code != TRY_AGAIN or stop_signals():
                break
            console.print(Text(f"\nThe run is tried again, in {folder}."), soft_wrap=True)
            variables[CONTINUES_VARIABLE] = str(verdict.folder)
            try:
                verdict = train_in(folder)
            except ConfigError as error:
                console.print(Text(f"That try cannot start: {error}"), soft_wrap=True)
                break
    return verdict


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
