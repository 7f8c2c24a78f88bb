"""``torchft-plus run`` in the launcher's pod on Kubernetes."""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from lighthouse.common.command_line import complain
from lighthouse.common.exit_status import TRY_AGAIN
from lighthouse.common.kubernetes import RUN_UID, RUN_VARIABLE
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.alerts.command import AFTER_STATUS_75, NEVER, NEXT_LAUNCH_VARIABLE
from torchft_plus.core.launch.backends.kubernetes_run import KubernetesRun
from torchft_plus.core.launch.late_signals import noting_stop_signals
from torchft_plus.core.launch.launch_record import CONTINUES_VARIABLE
from torchft_plus.core.launch.verdict import Verdict
from torchft_plus.core.process.own_saves import RUN_ID_VARIABLE
from torchft_plus.core.process.patching import with_variables
from torchft_plus.tools.runs.run import RunEnded

logger = logging.getLogger(__name__)

_FOLDER = "--launch.folder="
_MAX_RETRIES = 5
"""How often a run is launched again after status 75."""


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
    """Launch the run, and again after each status 75. A later pod skips the tries whose run folders have a verdict."""
    others = [word for word in arguments if not word.startswith(_FOLDER)]
    given = [word.removeprefix(_FOLDER) for word in arguments if word.startswith(_FOLDER)]
    # If this fails, nothing is ended, because the groups may be training. The Job's next pod tries again.
    uid = run.uid()
    first = (given[-1] if given else f"outputs/{RUN_UID}").replace(RUN_UID, uid)
    variables = {RUN_ID_VARIABLE: os.environ.get(RUN_ID_VARIABLE) or uid}
    for number in range(1, _MAX_RETRIES + 2):
        folder = first if number == 1 else f"{first}-try-{number}"
        adopts = os.path.exists(Path(folder, "events"))
        if number > 1 and not adopts:
            logger.warning("The run starts again on new pods (retry %d of %d).", number - 1, _MAX_RETRIES)
            run.replace_hosts()
        variables[NEXT_LAUNCH_VARIABLE] = AFTER_STATUS_75 if number <= _MAX_RETRIES else NEVER
        with with_variables(variables), noting_stop_signals() as stop_signals:
            status = _try(run, [*others, _FOLDER + folder], conduct, adopts, is_last=number > _MAX_RETRIES)
            signals = stop_signals()
        if status != TRY_AGAIN:
            return status
        if signals:
            if signals != {signal.SIGTERM}:  # After that one, the Job's next pod starts the next try.
                run.end()
            return 128 + min(signals)
        variables[CONTINUES_VARIABLE] = folder
    logger.error("%d launches have ended with status %d, so the run ends.", _MAX_RETRIES + 1, TRY_AGAIN)
    run.end()
    return TRY_AGAIN


def _try(
    run: KubernetesRun,
    arguments: Sequence[str],
    conduct: Callable[[Sequence[str]], Verdict],
    adopts: bool,
    is_last: bool,
) -> int:
    """Return the status of one launch. After status 75, the JobSets are still running."""
    try:
        return conduct(arguments).exit_code
    except RunEnded as error:
        if error.exit_code == TRY_AGAIN and not is_last:
            return TRY_AGAIN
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
