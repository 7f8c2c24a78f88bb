"""What the judge counts as a difference, on synthetic runs."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from fuzz.features import Loop
from fuzz.judge import beside, committed_steps, judge
from fuzz.known_sentences import TABLE, explanation
from fuzz.reference import Reference, Step

LOOP = Loop(seed=0, groups=2, optimizer="adam", clip="norm")
COUNT = 6


def commit(step: int, contributors: int = 2, contributed: bool = True, quorum_id: int = 5) -> dict[str, Any]:
    return {
        "kind": "commit", "step": step, "quorum_id": quorum_id, "contributors": contributors,
        "contributed": contributed,
    }  # fmt: skip


def written(folder: Path, loop: Loop = LOOP, spoil: Any = None) -> Path:
    """A run without a fault, as the plain loop has it."""
    reference = Reference(loop, {step: Step({0: step - 1, 1: step - 1}) for step in range(1, COUNT + 1)})
    reference.run()
    (folder / "events").mkdir()
    (folder / "loop.json").write_text(loop.to_json())
    for group in range(2):
        records = [
            {"step": step, "quorum_id": 5, "used": step - 1, "parts": json.loads(json.dumps(parts))}
            for step, parts in sorted(reference.pictures[0].items())
        ]
        if spoil is not None:
            spoil(group, records)
        (folder / f"records_{group}.jsonl").write_text("".join(json.dumps(one) + "\n" for one in records))
        lines = [commit(step) for step in range(1, COUNT + 1)]
        events = folder / "events" / f"replica_{group}.0.jsonl"
        events.write_text("".join(json.dumps(one) + "\n" for one in lines))
    return folder


def test_a_run_as_plain_torch_has_it_is_right(tmp_path: Path) -> None:
    verdict = judge(written(tmp_path))
    assert verdict == {"steps": COUNT, "compared": COUNT, "skipped": 0, "differences": []}


def test_one_bit_between_groups_is_a_difference(tmp_path: Path) -> None:
    def spoil(group: int, records: list[dict[str, Any]]) -> None:
        if group == 1:
            value = records[3]["parts"]["state"][7]
            records[3]["parts"]["state"][7] = value * (1 + 2**-23) + 1e-38

    (difference, *_) = judge(written(tmp_path, spoil=spoil))["differences"]
    assert difference.startswith("step 4: groups 0 and 1 differ in state (1 of")


def test_all_groups_alike_but_not_as_torch_is_a_difference(tmp_path: Path) -> None:
    def spoil(group: int, records: list[dict[str, Any]]) -> None:
        for record in records[2:]:
            record["parts"]["parameters"][0] += 0.01

    (difference,) = judge(written(tmp_path, spoil=spoil))["differences"]
    assert difference.startswith("step 3: group 0 beside plain torch: parameters [0]")


def test_a_missing_commit_of_the_dead_counts_for_him() -> None:
    events = {
        0: [commit(1), commit(2), commit(3, contributors=1, quorum_id=6)],
        1: [commit(1)],  # it died between the commit of step 2 and its line in the log
    }
    steps, trouble = committed_steps(LOOP, events, {0: [], 1: []})
    assert not trouble
    assert [sorted(steps[number].contributors) for number in (1, 2, 3)] == [[0, 1], [0, 1], [0]]


def test_two_quorums_for_one_step_are_trouble() -> None:
    _, trouble = committed_steps(LOOP, {0: [commit(1)], 1: [commit(1, quorum_id=6)]}, {0: [], 1: []})
    assert trouble == ["step 1 was committed by 2 quorums"]


def test_a_skip_needs_a_reason(tmp_path: Path) -> None:
    folder = written(tmp_path)
    path = folder / "events" / "replica_0.0.jsonl"
    path.write_text(path.read_text() + json.dumps({"kind": "skip", "step": 2}) + "\n")
    assert "step 2 was skipped without a reason" in judge(folder)["differences"]


def test_beside_tells_what_is_not_a_number() -> None:
    nan = float("nan")
    assert beside([1.0, nan], [1.0, nan], 1e-3, 1e-6) is None
    assert beside([1.0, 2.0], [1.0, nan], 1e-3, 1e-6) is not None
    assert beside([1.0], [1.0, 2.0], 1e-3, 1e-6) == "has 2 numbers instead of 1"


def test_an_unknown_error_message_is_not_accepted() -> None:
    assert explanation("RuntimeError: something went wrong", LOOP) is None
    assert all(known.why and known.line for known in TABLE)


def test_a_known_error_is_accepted_only_for_loops_it_applies_to() -> None:
    said = (
        "torchft_plus.core.manager.training.outcome.ManagerError: a second backward in one step would add local gradients to "
        "averaged ones: run all but the last backward of a step within no_sync()"
    )
    accumulates = Loop(seed=0).having(micro=2, sync="every")
    known = explanation(said, accumulates)
    assert known is not None and known.name == "second backward"
    assert explanation(said, LOOP) is None


def test_a_step_may_be_repeated_only_after_a_refusal_and_an_announced_rollback() -> None:
    def trouble(first: list[dict[str, Any]], second: list[dict[str, Any]]) -> list[str]:
        events = {0: [commit(1, 1), *first], 1: [*second, commit(1, 1, quorum_id=6)]}
        return committed_steps(LOOP, events, {})[1]

    refusal, rollback = [{"kind": "fatal"}], [{"kind": "quorum", "quorum_id": 6, "reload": True}]
    assert trouble(refusal, rollback) == []
    assert trouble(refusal, []) == trouble([], rollback) == ["step 1 was committed by 2 quorums"]
