"""Times a group's return after a kill, and counts the steps until a flipped bit is found. The groups share the GPU."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from benchmarks.gpu.bed import TORCHFT, Bed, tail
from benchmarks.gpu.jobs import Job, Keys, is_titan_02, write_run_file
from benchmarks.gpu.launched import Launched
from benchmarks.gpu.steps import ONE_B, sized
from benchmarks.harness.bench import Result
from benchmarks.harness.children import ChildFailed, Worker
from benchmarks.harness.report import progress

_PAIR = replace(ONE_B, groups=2)
_RETURN = {"start": "started_s", "quorum": "in_quorum_s", "fetched": "has_state_s", "in_sync": "in_sync_s"}
"""The events of a returning group, and the names of their times since the kill."""


def _launch(bed: Bed, name: str, job: Job, chaos: Sequence[Keys]) -> Launched:
    folder = bed.folder / name
    ends_at_once = {"launch.stop_grace_s": 1, "checkpointer": False}
    keys = job.keys(folder, bed.assets) | job.launch_keys(bed.gpus) | ends_at_once
    return Launched(write_run_file(folder, keys, chaos), bed.environment)


def recovery(bed: Bed) -> Result:
    with _launch(bed, "recovery", sized(_PAIR, bed), [{"at_step": 3, "kill": "replica_1"}]) as run:
        killed_s = run.wait_for(partial(run.events, "launcher", "chaos"), "the kill", bed.left_s)[0]["time"]
        result: Result = {}
        for kind, name in _RETURN.items():
            find = partial(run.events, "replica_1.0", kind, killed_s)
            result[name] = run.wait_for(find, f"the event {kind}", bed.left_s)[0]["time"] - killed_s
            progress(f"recovery: {name} {result[name]:.2f}")
        fetched = run.events("replica_1.0", "fetched", killed_s)[0]
        spawns = [
            one for one in run.events("launcher", "spawn", killed_s) if one["replica_id"] == "replica_1"
        ]
    result |= {"start": spawns[0]["start"], "state_gb": fetched["size_bytes"] / 1e9}
    result["gb_per_s"] = result["state_gb"] / fetched["seconds"]
    progress("recovery: start {start}, {state_gb:.2f} GB at {gb_per_s:.2f} GB/s".format(**result))
    return result


def torchft_recovery(bed: Bed) -> Result:
    """torchft has no launcher, so the group is started again at once. It heals within its first step."""
    if not (bed.has_torchft and is_titan_02()):
        progress("torchft's recovery: not measured, because it needs torchft and torchtitan 0.2")
        return {}
    with ExitStack() as stack:
        lighthouse = bed.lighthouse(stack, "recovery", TORCHFT)

        def start(group: int) -> Worker:
            name = f"recovery-torchft-{group}"
            keys = sized(_PAIR, bed).keys(bed.folder / name, bed.assets) | bed.torchft_keys(group, 2)
            keys["training.global_batch_size"] = -1  # One micro-batch in each group, as in ours.
            words = ["titan_worker", TORCHFT, str(write_run_file(bed.folder / name, keys))]
            worker = bed.worker(stack, name, words, bed.only_rank(group) | lighthouse)
            worker.send()
            return worker

        def await_answers(worker: Worker, count: int) -> None:
            try:
                for _ in range(count):
                    worker.receive(bed.left_s)
            except ChildFailed as error:
                raise ChildFailed(f"{error}\n{tail(worker.log)}") from None

        survivor, victim = start(0), start(1)
        for worker in (survivor, victim):
            await_answers(worker, 2)  # It has imported, and built its model.
        survivor.send(steps=50_000)
        victim.send(steps=2)
        await_answers(victim, 1)
        victim.process.kill()
        killed_s = time.monotonic()
        victim.process.wait()
        victim = start(1)
        await_answers(victim, 2)
        result = {"started_s": time.monotonic() - killed_s}
        victim.send(steps=1, is_cold=True)
        await_answers(victim, 1)
        result["in_sync_s"] = time.monotonic() - killed_s
    progress("torchft's recovery: started_s {started_s:.2f}, in_sync_s {in_sync_s:.2f}".format(**result))
    return result


def flip(bed: Bed) -> Result:
    job = sized(Job(groups=3), bed)
    with _launch(bed, "flip", job, [{"at_step": 13, "flip": "replica_2"}]) as run:
        flipped = run.wait_for(partial(run.events, "launcher", "chaos"), "the flip", bed.left_s)[0]
        found = run.wait_for(partial(run.divergences, job.groups), "the divergence", min(60, bed.left_s))[0]
    result = {"steps": found["step"] - flipped["step"], "outcome": found["outcome"]}
    progress("flipped bit: found after {steps} steps, outcome {outcome}".format(**result))
    return result
