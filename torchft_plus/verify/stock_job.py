"""Runs the user's command under plain torchrun for ``verify``, and reads what the trainers have noted."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from torchft_plus.config import RunFile
from torchft_plus.launch.host import prctl
from torchft_plus.launch.host.rank_environment import patching_path, rank_command
from torchft_plus.launch.run_paths import for_host
from torchft_plus.process.verify_orders import SAMPLES, SETTINGS, STOCK_VARIABLE, Marks
from torchft_plus.verify.stock import Testimony


def run_torchrun(run: RunFile, variables: Mapping[str, str], log: Path, limit_s: float) -> None:
    """Run the job to its end, on as many ranks as all groups have.

    Raises:
        OSError: the job has failed, or has not ended in time.
    """
    run = for_host(run, os.environ)
    launch = run.launch
    environment = {**os.environ, **launch.env, **variables}
    groups = run.fault_tolerance.batching.virtual_groups or launch.most_replicas
    # torchrun itself must not be patched.
    of_ranks = patching_path(environment) | {STOCK_VARIABLE: str(launch.ranks_per_replica)}
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--no-python"]
    command += [f"--nproc-per-node={groups * launch.ranks_per_replica}", "env"]
    command += [*(f"{name}={value}" for name, value in of_ranks.items()), *rank_command(run)]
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


def testimony_of(marks: Marks) -> Testimony:
    """Return what ``autopatch.witness`` has noted in one run."""
    batches: dict[int, set[str]] = {}
    draws_numbers = False
    for name in marks.names(SAMPLES):
        for line in (marks.folder / name).read_text().split("\n")[:-1]:
            step, digest, has_drawn = json.loads(line)
            batches.setdefault(step, set()).add(digest)
            draws_numbers |= has_drawn
    by_step = {step: frozenset(digests) for step, digests in batches.items()}
    return Testimony(marks.get(SETTINGS) or {}, by_step, draws_numbers)
