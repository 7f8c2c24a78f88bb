"""Checks the oracle: our plain loops against torch's DistributedDataParallel over gloo, without faults."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fuzz.events import read
from fuzz.features import Loop
from fuzz.judge import beside
from fuzz.loop_source import source
from fuzz.processes import start_module, start_rank, status_after
from fuzz.reference import Reference, Step
from fuzz.tolerance import tolerance

STEPS = 20
_BEYOND: tuple[tuple[Callable[[Loop], bool], str], ...] = (
    (lambda loop: bool(loop.weights) or loop.loss.tokens, "it has no weights"),
    (lambda loop: loop.ranks > 1 or bool(loop.stream), "it has neither groups nor committed positions"),
    (
        lambda loop: bool(set(loop.model.buffers) & {"inplace", "rebind", "local"}),
        "it copies rank 0's buffers",
    ),
    (
        lambda loop: loop.model.checkpoint == "reentrant" and loop.frozen == "start",
        "it refuses layers that get no gradient",
    ),
    (lambda loop: loop.check_finite, "it refuses no step"),
    (lambda loop: loop.loss.grad_call, "it does not see autograd.grad"),
    (lambda loop: bool(loop.replaced_at) or loop.frozen in ("thaw", "freeze"), "its parameters are fixed"),
    (lambda loop: loop.scheduler == "plateau" and not loop.loss.metric, "its ranks part ways, too"),
)


def beyond(loop: Loop) -> str | None:
    """Why torch's wrapper cannot run this loop (or not to the same end); None if it can."""
    return next((why for applies, why in _BEYOND if applies(loop)), None)


def play_with_ddp(loop: Loop, folder: Path, timeout_s: float = 90) -> list[str]:
    """Run the loop on torch's DDP, and on ours in one process; return their differences."""
    loop = loop.having(faults=())
    folder.mkdir(parents=True)
    (folder / "loop.json").write_text(loop.to_json())
    script = folder / "ddp.py"
    script.write_text(source(loop, "ddp"))
    children = []
    for group in range(loop.groups):
        environment = {
            "FUZZ_FOLDER": str(folder), "FUZZ_GROUP": str(group), "FUZZ_LIFE": "0", "FUZZ_STEPS": str(STEPS),
        }  # fmt: skip
        log = folder / f"log_{group}.txt"
        children.append((start_rank(script, environment, log), log))
    for child, log in children:
        if status_after(child, timeout_s) != 0:
            child.send_signal(signal.SIGUSR1)  # Dumps its threads' stacks.
            status = status_after(child, 1)
            for other, _ in children:
                other.kill()
            return [f"torch's DDP ended with {status}: {log.read_text(errors='replace')[-2_000:]}"]
    judge = start_module(["fuzz.torch_ddp"], {"FUZZ_FOLDER": str(folder)}, folder / "judge.txt")
    if status_after(judge, timeout_s) != 0:
        return [f"the comparison failed: {(folder / 'judge.txt').read_text()[-500:]}"]
    return json.loads((folder / "verdict.json").read_text())


def compare(folder: Path) -> list[str]:
    """In a child: compare the records with the plain loop, in which all groups contribute to each step."""
    loop = Loop.from_json((folder / "loop.json").read_text())
    steps = {step: Step({group: step - 1 for group in range(loop.groups)}) for step in range(1, STEPS + 1)}
    reference = Reference(loop, steps)
    reference.run()
    recorded: dict[int, list[dict[str, Any]]] = {}
    for group in range(loop.groups):
        for line in read(folder / f"records_{group}.jsonl"):
            recorded.setdefault(line["step"], []).append(line["parts"])
    for step in sorted(steps):
        for parts in recorded[step]:
            for part, expected in reference.pictures[0][step].items():
                if part == "buffers" or (part == "average" and loop.model.buffers):
                    continue  # torch's wrapper copies rank 0's, ours averages them
                wrong = beside(expected, parts[part], *tolerance(loop, part))
                if wrong is not None:
                    return [f"step {step}: {part} {wrong}"]
    return [] if len(recorded) == STEPS else [f"{len(recorded)} steps instead of {STEPS}"]


if __name__ == "__main__":
    where = Path(os.environ["FUZZ_FOLDER"])
    (where / "verdict.json").write_text(json.dumps(compare(where)))
    os._exit(0)  # interpreter shutdown takes longer than comparing
