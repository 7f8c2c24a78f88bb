"""``torchft-plus run`` in the launcher's pod on Kubernetes."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from lighthouse.common.command_line import complain
from lighthouse.common.kubernetes import RUN_UID, RUN_VARIABLE
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.backends.kubernetes import KubernetesRun
from torchft_plus.core.launch.verdict import Verdict
from torchft_plus.tools.runs.run import RunEnded


def launch(
    arguments: Sequence[str], environment: Mapping[str, str], conduct: Callable[[Sequence[str]], Verdict]
) -> int:
    """Pass the overrides to ``conduct``, and return the exit status. A run that cannot start is removed."""
    name = environment.get(RUN_VARIABLE)
    if name and arguments[-1].endswith(RUN_UID):
        # If this fails, nothing is deleted, because the groups may be training. The Job's next pod tries again.
        arguments = [*arguments[:-1], arguments[-1].removesuffix(RUN_UID) + KubernetesRun(name).uid()]
    folders = [word.partition("=")[2] for word in arguments if word.startswith("--launch.folder=")]
    adopts = bool(folders) and os.path.exists(Path(folders[-1], "events"))
    try:
        return conduct(arguments).exit_code
    except ConfigError as error:
        if name and isinstance(error, RunEnded):
            job = KubernetesRun(name)
            is_own_verdict = not job.is_first_pod()  # A new Job must not report an earlier run's result.
            job.end()
            if is_own_verdict:  # The last pod died between its verdict and its exit.
                return complain(error, error.exit_code)
        elif name and not adopts:
            # A launcher with a predecessor may fail for a temporary reason while the groups train.
            with contextlib.suppress(ConfigError):
                if (job := KubernetesRun(name)).is_first_pod():
                    job.end()
        raise
