"""Runs the user's command under plain torchrun for ``verify``, and reads what the recorders have noted."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from torchft_plus.core.config import RunFile
from torchft_plus.core.config.front_ends import TORCHTITAN
from torchft_plus.core.device import sharing
from torchft_plus.core.launch.host import prctl
from torchft_plus.core.launch.host.rank_environment import patching_path, rank_command
from torchft_plus.core.launch.run_paths import for_host
from torchft_plus.core.process.recorder_notes import NOTES
from torchft_plus.core.process.verify_orders import STOCK_VARIABLE, Marks
from torchft_plus.tools.verify.training_trace import TrainingTrace, read_notes, trace_of

_RANK_PATH = "PYTHONPATH_OF_RANKS"
"""torchrun itself must not be patched. The path may be a value of ``launch.env``, so it stays off the command line."""
_WITH_RANK_PATH = f"import os, sys; os.environ['PYTHONPATH'] = os.environ.pop({_RANK_PATH!r}); os.execvp(sys.argv[1], sys.argv[1:])"


def has_stock_job(run: RunFile) -> bool:
    """Return whether the program is known that ``run`` should equal."""
    return bool(run.launch.stock_command) or run.launch.patch_trainers or run.launch.front_end is TORCHTITAN


def stock_groups(run: RunFile) -> int:
    """Return the size of the stock job, in groups."""
    batching = run.fault_tolerance.batching
    # Only TorchTitan's spares have no share.
    active = batching.active_groups if run.launch.front_end is TORCHTITAN else 0
    return batching.virtual_groups or active or run.launch.most_replicas


def with_stock_command(run: RunFile) -> RunFile:
    """Return ``run`` with the stock job's command."""
    if not (command := run.launch.stock_command):
        return run
    if command[0] == "torchrun":  # Like "python", it means the launcher's own.
        command = ("python", "-m", "torch.distributed.run", *command[1:])
    return replace(run, launch=replace(run.launch, command=command, expand_command=True))


def run_torchrun(run: RunFile, variables: Mapping[str, str], log: Path, limit_s: float) -> None:
    """Run the job to its end, on as many ranks as all groups have.

    Raises:
        OSError: the job has failed, or has not ended in time.
    """
    run = for_host(with_stock_command(run), os.environ)
    launch = run.launch
    environment = {**os.environ, **launch.env, **variables}
    groups = stock_groups(run)
    patching = patching_path(environment)
    environment[_RANK_PATH] = patching.pop("PYTHONPATH")
    environment |= patching
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--no-python"]
    command += [f"--nproc-per-node={groups * launch.ranks_per_replica}"]
    if launch.shared_gpus:
        command += [sys.executable, "-m", sharing.__name__, str(launch.shared_gpus)]
    command += [sys.executable, "-I", "-S", "-c", _WITH_RANK_PATH]
    command += ["env", f"{STOCK_VARIABLE}={launch.ranks_per_replica}", *rank_command(run)]
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            preexec_fn=partial(prctl.die_with, os.getpid(), signal.SIGTERM),
        )
    try:
        process.wait(limit_s)
    except subprocess.TimeoutExpired:
        process.terminate()  # torchrun passes that on, and kills the ranks that ignore it.
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(limit_s)
        raise OSError(f"it has not ended within {limit_s:.0f} s") from None
    if process.returncode:
        raise OSError(f"it has failed: see {log}")


def trace_in(marks: Marks) -> TrainingTrace:
    """Return what ``core.recording`` has noted in one run."""
    texts = [(marks.folder / name).read_text() for name in sorted(marks.names(NOTES))]
    return trace_of([note for text in texts for note in read_notes(text)])
