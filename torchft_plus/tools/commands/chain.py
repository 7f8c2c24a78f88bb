"""Decides whether a chain of SLURM jobs continues: ``python -m torchft_plus.tools.commands.chain RUN_FOLDER EARLIER_START``.

It prints the step from which this job began, which the next job passes as ``EARLIER_START``.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from torchft_plus.core.config.paths import Expander
from torchft_plus.tools.render.slurm import NO_PROGRESS


def why_stuck(first_step: int | None, earlier_first_step: int | None) -> str:
    """Return why another job would get no further than one that began at ``first_step``, or an empty string."""
    if first_step is None:
        return "this job has committed no step before its time limit: raise --minutes"
    if earlier_first_step is not None and first_step <= earlier_first_step:
        return (
            f"this job began at step {first_step}, and the one before it at step {earlier_first_step}: make the job save"
            " and resume, with TorchTitan's checkpointer or a script's fault_tolerance.autosave, and give the save enough"
            " time with --warning-s"
        )
    return ""


def next_start(folders: Sequence[Path], earlier: str) -> str | None:
    """Return the next job's ``EARLIER_START``, given this job's run folders, or None after saying why the chain ends.

    Without a summary nothing is known, and the chain continues.
    """
    try:
        starts = [json.loads((folder / "summary.json").read_bytes())["first_step"] for folder in folders]
    except (OSError, ValueError, KeyError):
        return ""
    first_step = max((step for step in starts if step is not None), default=None)
    if reason := why_stuck(first_step, int(earlier) if earlier else None):
        with contextlib.suppress(OSError):  # The disk may be full.
            print(f"torchft-plus: the chain of jobs ends, because {reason}.", file=sys.stderr)
        return None
    return str(first_step)


def main(folder: str, earlier: str) -> int:
    """Return the exit status. The batch scripts of releases up to 0.5 call this."""
    try:
        start = next_start([Path(Expander(os.environ).path(folder, "launch.folder"))], earlier)
    except ValueError:
        return 0
    if start:
        print(start)
    return NO_PROGRESS if start is None else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
