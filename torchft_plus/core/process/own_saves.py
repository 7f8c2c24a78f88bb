"""Where the ranks list the checkpoints that replace a named one. See ``core/manager/job/resuming/run_checkpoints.py``."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from torchft_plus.core.process.launch_id import launch_id

OWN_SAVES_VARIABLE = "TORCHFT_PLUS_OWN_SAVES"
FIRST_START_VARIABLE = "TORCHFT_PLUS_FIRST_START"
_CHAIN_VARIABLE = "TORCHFT_PLUS_CHAIN"


def run_name() -> str:
    """Return what tells this run from an earlier one, whose files another host may have kept."""
    return os.environ.get(_CHAIN_VARIABLE) or launch_id()


def begins_run() -> bool:
    """Return whether this process starts with its run, so that the run folder holds nothing to resume from."""
    return bool(os.environ.get(FIRST_START_VARIABLE)) and not os.environ.get(_CHAIN_VARIABLE)


def own_saves_folder(run_folder: Path, has_batch_jobs: bool, environment: Mapping[str, str]) -> Path:
    """Return a folder that lasts as long as the run. The jobs of a SLURM chain have their run folders side by side."""
    chain = environment.get(_CHAIN_VARIABLE, "")
    if has_batch_jobs and chain.isdecimal():
        return run_folder.absolute().parent / f"own-saves-{chain}"
    return run_folder.absolute() / "own-saves"
