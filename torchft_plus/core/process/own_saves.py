"""Where the ranks list the checkpoints that replace a named one. See ``core/manager/job/resuming/run_checkpoints.py``."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from torchft_plus.core.process.launch_id import launch_id

OWN_SAVES_VARIABLE = "TORCHFT_PLUS_OWN_SAVES"
FIRST_START_VARIABLE = "TORCHFT_PLUS_FIRST_START"
RUN_ID_VARIABLE = "TORCHFT_PLUS_RUN_ID"
"""Names a run that may outlast its run folder. See ``core/launch/run_id.py``."""
CHAIN_VARIABLE = "TORCHFT_PLUS_CHAIN"
"""Set in a batch job, whose next start continues an unfinished launch."""


def run_id() -> str:
    """Return the run's id, if its records belong beside the checkpoints, and otherwise an empty string."""
    return os.environ.get(RUN_ID_VARIABLE, "")


def run_name() -> str:
    """Return what distinguishes this run from an earlier one. No automatic restart changes it."""
    return run_id() or os.environ.get(CHAIN_VARIABLE) or launch_id()


def begins_run() -> bool:
    """Return whether this process starts with its run, so that the run folder holds nothing to resume from."""
    return bool(os.environ.get(FIRST_START_VARIABLE)) and not os.environ.get(CHAIN_VARIABLE)


def local_list_folder() -> str:
    """Return the folder that the launcher has named, or one that lasts as long as torchrun, or an empty string."""
    if folder := os.environ.get(OWN_SAVES_VARIABLE):
        return folder
    # torchrun makes a new folder at its start, and has the error files in FOLDER/attempt_N/RANK.
    error_file = os.environ.get("TORCHELASTIC_ERROR_FILE", "")
    folder, is_of_torchrun, _ = error_file.rpartition("/attempt_")
    may_restart = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    return f"{folder}/own-saves" if is_of_torchrun and may_restart else ""


def own_saves_folder(run_folder: Path, has_batch_jobs: bool, environment: Mapping[str, str]) -> Path:
    """Return a folder that lasts as long as the run. The jobs of a SLURM chain have their run folders side by side."""
    chain = environment.get(CHAIN_VARIABLE, "")
    if has_batch_jobs and chain.isdecimal():
        return run_folder.absolute().parent / f"own-saves-{chain}"
    return run_folder.absolute() / "own-saves"
