"""What a finished run proves: groups agree bit for bit, and hold what plain torch computes. Run in a child.

``python -m fuzz.judge`` with FUZZ_FOLDER and FUZZ_EXPELLED: reads records and events there, writes ``verdict.json``.

A recovery that ends the run is a deviation, unless the script itself makes the groups differ, through a schedule that
follows each group's own loss. If an update draws from the global random generator, the returning group may exit, but
the others must continue correctly. One rejection is accepted although torch's DDP trains the loop: several backward
passes in one step without ``no_sync()``.
"""

from __future__ import annotations

import json
import math
import os
from collections import Counter
from collections.abc import Collection
from pathlib import Path
from typing import Any

from fuzz.events import Line, read
from fuzz.features import Loop
from fuzz.picture import Picture
from fuzz.reference import PlainLoopFailed, Reference, Step
from fuzz.stream import batch_number
from fuzz.tolerance import tolerance

Head = tuple[int, int]


def judge(folder: Path, expelled: Collection[int] = ()) -> dict[str, Any]:
    """The verdict: ``differences`` are messages, the earliest first; empty if all is right.

    What the ``expelled`` groups held is not compared, but their contributions are.
    """
    loop = Loop.from_json((folder / "loop.json").read_text())
    records = {member: read(folder / f"records_{member}.jsonl") for member in range(len(loop.members()))}
    events = {group: read(folder / "events" / f"replica_{group}.0.jsonl") for group in range(loop.groups)}
    held = _held({member: lines for member, lines in records.items() if member // loop.ranks not in expelled})
    compared, disagreements = _agreement(
        loop, held, {group: lines for group, lines in events.items() if group not in expelled}
    )
    steps, trouble = committed_steps(loop, events, records)
    differences = trouble + disagreements + _unexpected_skips(loop, steps)
    if steps and not trouble:
        differences += _beside_plain_torch(loop, steps, held)
    skipped = sum(step.skipped for step in steps.values())
    return {
        "steps": len(steps),
        "compared": compared,
        "skipped": skipped,
        "differences": differences[:12],
    }


def _held(records: dict[int, list[Line]]) -> dict[Head, dict[int, Picture]]:
    """Each member's state at each head: the last record of its incarnation."""
    held: dict[Head, dict[int, Picture]] = {}
    for group, lines in records.items():
        for line in lines:
            if line["parts"] is not None and line["step"] > 0:
                held.setdefault((line["step"], line["quorum_id"]), {})[group] = line["parts"]
    return held


def _agreement(
    loop: Loop, held: dict[Head, dict[int, Picture]], events: dict[int, list[Line]]
) -> tuple[int, list[str]]:
    """Equal heads, equal bits: by our own records, part by part, and by the product's digests."""
    differences: list[tuple[Head, str]] = []
    compared = 0
    for head, groups in held.items():
        if len(groups) < 2:
            continue
        compared += len(groups) > loop.ranks
        stride = loop.ranks if loop.layout == "experts" else 1  # Experts are equal only at equal ranks.
        for other in sorted(groups):
            first = min(member for member in groups if (other - member) % stride == 0)
            parts = [part for part in groups[first] if not _same(groups[first][part], groups[other][part])]
            if parts:
                what = ", ".join(
                    f"{part} {_where(groups[first][part], groups[other][part])}" for part in parts
                )
                who = f"groups {_name(loop, first)} and {_name(loop, other)}"
                differences.append((head, f"step {head[0]}: {who} differ in {what}"))
    digests: dict[Head, dict[str, list[int]]] = {}
    for group, lines in events.items():
        for line in lines:
            if line["kind"] == "digest":
                head = (line["step"], line["quorum_id"])
                digests.setdefault(head, {}).setdefault(line["digest"], []).append(group)
    for head, found in digests.items():
        if len(found) > 1:
            differences.append((head, f"step {head[0]}: digests differ: groups {sorted(found.values())}"))
    return compared, [sentence for _, sentence in sorted(differences, key=lambda pair: pair[0])]


def _name(loop: Loop, member: int) -> str:
    group, rank = loop.members()[member]
    return f"{group}.{rank}" if loop.ranks > 1 else str(group)


def _same(a: list[float], b: list[float]) -> bool:
    return len(a) == len(b) and all(
        x == y or (math.isnan(x) and math.isnan(y)) for x, y in zip(a, b, strict=True)
    )


def _where(a: list[float], b: list[float]) -> str:
    if len(a) != len(b):
        return f"({len(a)} and {len(b)} numbers)"
    places = [i for i, (x, y) in enumerate(zip(a, b, strict=True)) if x != y]
    most = max((abs(a[i] - b[i]) for i in places), default=0.0)
    return f"({len(places)} of {len(a)}, by up to {most:.2g})"


def _lost_to_a_refusal(events: dict[int, list[Line]], commits: list[tuple[int, Line]]) -> bool:
    """Whether a step was repeated after an announced rollback, because the script was refused where it ran first."""
    first = min((line["quorum_id"] for _, line in commits), default=0)
    return any(line["quorum_id"] != first for _, line in commits) and all(
        any(
            one["kind"] == "fatal"
            if line["quorum_id"] == first
            else one["kind"] == "quorum" and one["reload"] and first < one["quorum_id"] <= line["quorum_id"]
            for one in events[group]
        )
        for group, line in commits
    )


def committed_steps(
    loop: Loop, events: dict[int, list[Line]], records: dict[int, list[Line]]
) -> tuple[dict[int, Step], list[str]]:
    """Read the contributors of each committed step from the event logs."""
    used = {
        (member // loop.ranks, line["step"]): line["used"]
        for member, lines in records.items()
        for line in lines
        if line["used"] is not None
    }
    commits: dict[int, list[tuple[int, Line]]] = {}
    skipped: set[int] = set()
    for group, lines in events.items():
        for line in lines:
            if line["kind"] == "commit":
                commits.setdefault(line["step"], []).append((group, line))
            elif line["kind"] == "skip":
                skipped.add(line["step"])
    steps: dict[int, Step] = {}
    trouble: list[str] = []
    positions: Counter[int] = Counter()
    for number in range(1, max(commits, default=0) + 1):
        lines = commits.get(number, [])
        if len({line["quorum_id"] for _, line in lines}) != 1:
            if _lost_to_a_refusal(events, lines):
                break
            trouble.append(
                f"step {number} was committed by {len({line['quorum_id'] for _, line in lines})} quorums"
            )
            break
        who = {group for group, line in lines if line["contributed"]}
        count = max(line["contributors"] for _, line in lines)
        if len(who) < count:  # one died before logging it
            silent = set(range(loop.groups)) - {group for group, _ in lines}
            before = set(steps[number - 1].contributors) if number > 1 else silent
            likely = sorted(silent & before) or sorted(silent)
            who |= set(likely[: count - len(who)])
        if len(who) != count:
            trouble.append(f"step {number} has {count} contributors, of which only {sorted(who)} are known")
            break
        batches = {group: used.get((group, number), number - 1) for group in sorted(who)}
        if loop.stream:  # The n-th contribution of a group must be the n-th batch of its stream.
            batches = {group: batch_number(positions[group]) for group in batches}
            positions.update(who)
            trouble += [
                f"step {number}: group {group} trained on batch {used[group, number]} instead of {due}"
                for group, due in batches.items()
                if used.get((group, number), due) != due
            ]
        steps[number] = Step(batches, number in skipped)
    return steps, trouble


def _unexpected_skips(loop: Loop, steps: dict[int, Step]) -> list[str]:
    """Where losses are infinite and checked, that group is left out; a step is skipped only if no group is left.

    Manager.allreduce shows results before the vote: a step is skipped as well if a retry would have changed them.
    """
    wrong: list[str] = []
    for number, step in steps.items():
        infinite = (
            bool(loop.loss.infinite_every)
            and (number - 1) % loop.loss.infinite_every == loop.loss.infinite_every - 1
        )
        dropped = loop.check_finite and infinite
        if dropped and 0 in step.contributors:
            wrong.append(f"step {number} has the gradients of an infinite loss")
        wanted = dropped and not step.contributors
        if step.skipped != wanted and not (step.skipped and loop.style == "calls"):
            wrong.append(f"step {number} was {'skipped' if step.skipped else 'applied'} without a reason")
    return wrong[:1]


def _beside_plain_torch(
    loop: Loop, steps: dict[int, Step], held: dict[Head, dict[int, Picture]]
) -> list[str]:
    reference = Reference(loop, steps)
    try:
        reference.run()
    except PlainLoopFailed as error:
        return [f"THE FUZZER: plain torch cannot run this loop: {error}"]
    for (step, _), groups in sorted(held.items()):
        for group, found in sorted(groups.items()):
            expected = reference.pictures[group % loop.ranks].get(step, {})
            wrong = [
                f"{part} {sentence}"
                for part in expected
                if (loop.layout, part) != ("zero", "state")  # ZeRO keeps it in an inner optimizer.
                and (sentence := beside(expected[part], found[part], *tolerance(loop, part))) is not None
            ]
            if wrong:
                return [f"step {step}: group {_name(loop, group)} beside plain torch: {'; '.join(wrong)}"]
    return []


def beside(expected: list[float], found: list[float], relative: float, absolute: float) -> str | None:
    """How ``found`` differs from ``expected`` beyond the tolerance; None if it does not."""
    if len(expected) != len(found):
        return f"has {len(found)} numbers instead of {len(expected)}"
    scale = max((abs(value) for value in expected if math.isfinite(value)), default=0.0)
    worst, place = 0.0, -1
    for index, (wanted, given) in enumerate(zip(expected, found, strict=True)):
        if wanted == given or (math.isnan(wanted) and math.isnan(given)):
            continue
        error = abs(wanted - given)
        allowed = absolute + relative * (0.1 * scale + abs(wanted))
        share = error / allowed if math.isfinite(error) else math.inf
        if share > worst:
            worst, place = share, index
    if worst <= 1:
        return None
    return f"[{place}] is {found[place]:.7g} instead of {expected[place]:.7g} ({worst:.1f} x the tolerance)"


if __name__ == "__main__":
    where = Path(os.environ["FUZZ_FOLDER"])
    (where / "verdict.json").write_text(json.dumps(judge(where, json.loads(os.environ["FUZZ_EXPELLED"]))))
    os._exit(0)  # interpreter shutdown takes longer than judging
