"""Recognizes the launches that a scheduler makes of one submission, so that what applies once to a run is not repeated."""

from __future__ import annotations

import json
import logging
import os
import uuid
from collections.abc import Mapping

from lighthouse.common import strict_paths
from lighthouse.common.user_state import state_folder
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.overrides import parse_overrides
from torchft_plus.core.process.command import digest
from torchft_plus.core.process.own_saves import CHAIN_VARIABLE, RUN_ID_VARIABLE

logger = logging.getLogger(__name__)

_JOB_VARIABLES = ("SKYPILOT_TASK_ID", "SLURM_JOB_ID")
"""Each keeps its value when the scheduler restarts the job. SkyPilot may run on SLURM, so it comes first."""
_ATTEMPT_VARIABLES = ("SKYPILOT_INTERNAL_JOB_ID", "SLURM_JOB_ID", "SLURM_RESTART_COUNT")
"""One of them changes with each restart that keeps the user's home folder."""


def of_launch(run: RunFile, environment: Mapping[str, str]) -> str:
    """Return the id of the run to which a new launch belongs. Call it once for each launch.

    The id is empty if the run ends with its run folder or its SLURM chain, where all hosts find its records.
    """
    if given := environment.get(RUN_ID_VARIABLE):
        return given
    if environment.get(CHAIN_VARIABLE):
        return ""
    if job := next(filter(None, map(environment.get, _JOB_VARIABLES)), None):
        try:
            return _within_job(job, run, environment)
        except OSError as error:
            logger.warning(
                "A restart of this job will count as a new run (%s): set %s.", error, RUN_ID_VARIABLE
            )
    return "" if run.launch.cluster.traits.shares_run_folder else uuid.uuid4().hex


def _within_job(job: str, run: RunFile, environment: Mapping[str, str]) -> str:
    """Return the id of a launch in the user's own job script, or in an interactive allocation.

    One job may launch the same command several times, in a sweep or by hand. A restart may skip some of those launches, so
    each is then a new run: repeating a rollback costs time, but continuing another run gives a wrong model.
    """
    arguments = [
        (table, *rest) for table, *rest in parse_overrides(run.trainer_arguments) if table != "launch"
    ]
    directory = os.path.relpath(os.getcwd(), os.path.expanduser("~"))  # Each cloud has another home folder.
    program = [directory, run.text, run.launch.command, sorted(run.launch.env.items()), arguments]
    command = digest(json.dumps([job, program]))
    attempt = digest(json.dumps([environment.get(name) for name in _ATTEMPT_VARIABLES]))
    counter = state_folder() / "launches" / f"{command}-{attempt}"
    counter.parent.mkdir(parents=True, exist_ok=True)
    with counter.open("ab") as file:
        file.write(b"\n")
    is_repeated = any(one.stat().st_size > 1 for one in strict_paths.glob(counter.parent, f"{command}-*"))
    return uuid.uuid4().hex if is_repeated else command
