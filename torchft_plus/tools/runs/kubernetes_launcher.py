"""``torchft-plus run`` in the launcher's pod on Kubernetes."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from lighthouse.common.command_line import complain
from lighthouse.common.kubernetes import RUN_UID, RUN_VARIABLE
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.backends.kubernetes_run import KubernetesRun
from torchft_plus.core.launch.verdict import Verdict
from torchft_plus.tools.runs.run import RunEnded

logger = logging.getLogger(__name__)


def launch(
    arguments: Sequence[str], environment: Mapping[str, str], conduct: Callable[[Sequence[str]], Verdict]
) -> int:
    """Pass the overrides to ``conduct``, and return the exit status. A run that cannot start is ended."""
    name = environment.get(RUN_VARIABLE)
    if not name:
        return conduct(arguments).exit_code
    run = KubernetesRun(name)
    run.allow_retries()
    if others := run.other_containers():
        logger.warning(
            "The launcher's pod also has the containers %s. Until they exit, its Job neither ends nor replaces a"
            " launcher that was killed. Make them native sidecars, or turn their injection off.",
            ", ".join(others),
        )
    try:
        return _conduct(run, arguments, conduct)
    except Exception:
        # The groups may be training, and need the next launcher more than the user needs this pod's log.
        if others and not run.has_ended:
            run.delete_own_pod()
        raise


def _conduct(
    run: KubernetesRun, arguments: Sequence[str], conduct: Callable[[Sequence[str]], Verdict]
) -> int:
    if arguments[-1].endswith(RUN_UID):
        # If this fails, nothing is ended, because the groups may be training. The Job's next pod tries again.
        arguments = [*arguments[:-1], arguments[-1].removesuffix(RUN_UID) + run.uid()]
    folders = [word.partition("=")[2] for word in arguments if word.startswith("--launch.folder=")]
    adopts = bool(folders) and os.path.exists(Path(folders[-1], "events"))
    try:
        return conduct(arguments).exit_code
    except RunEnded as error:
        is_own_verdict = not run.is_first_pod()  # A new Job must not report an earlier run's result.
        run.end()
        if is_own_verdict:  # The last pod died between its verdict and its exit.
            return complain(error, error.exit_code)
        raise
    except ConfigError:
        # A launcher with a predecessor may fail for a temporary reason while the groups train.
        if not adopts and run.is_first_pod():
            run.end()
        raise
