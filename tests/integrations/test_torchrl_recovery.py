"""TorchRL's losses and trainers through a kill. The fetch is slowed, so that the restarted group replays some updates."""

import json

import pytest
import torch
from forked_groups import assert_equal, events, run_rl
from support.forks import FRAMEWORKS

from lighthouse.history.event import parse_event
from lighthouse.history.record import RunRecord

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(300), pytest.mark.xdist_group("torchrl")]
PRELOAD = (*FRAMEWORKS, "torchft_plus.rl.torchrl", "torchrl.trainers.algorithms", "gymnasium")


def assert_replayed(folder, results, steps):
    assert [one["obstacles"] for (one,) in results] == [()] * len(results)
    assert events(folder, 1, "caught_up")[-1]["recorded_steps"] >= 3
    assert not events(folder, 1, "replay_rejected") and not events(folder, 0, "divergence")
    commits = [(one["step"], one["skipped"]) for one in events(folder, 0, "commit")]
    assert commits == [(step + 1, False) for step in range(steps)]
    assert events(folder, 1, "commit")[-1]["contributed"]
    for (one,) in results[1:]:
        assert_equal(one["state"], results[0][0]["state"])


def test_ppo_with_a_group_that_is_killed_in_the_middle_of_a_round(tmp_path):
    frames, updates, steps = 64, 4, 48
    options = {"kill": updates + 2, "frames": frames, "updates": updates, "steps": steps}
    results = run_rl(tmp_path, "ppo", PRELOAD, groups=3, **options)
    assert_replayed(tmp_path, results, steps)
    (first,), (healed,), _ = results
    assert list(first["seen"]) == list(range(0, steps, updates)) and healed["seen"]
    for step, (weights, observations) in healed["seen"].items():
        assert torch.equal(weights, first["seen"][step][0]) and not torch.equal(
            observations, first["seen"][step][1]
        )

    # The killed process has contributed its first round, but not its second.
    rounds = sum(len(one["seen"]) for (one,) in results) + 1
    assert torch.equal(healed["moments"], first["moments"]) and first["moments"][-1] == rounds * frames
    assert all(torch.equal(one["clip"], torch.tensor(0.2)) for (one,) in results)

    record, lines = (
        RunRecord(1),
        [one | {"replica_id": f"replica_{group}"} for group in range(3) for one in events(tmp_path, group)],
    )
    for line in sorted(lines, key=lambda one: one["time"]):
        record.add(parse_event(line["replica_id"], 0, json.dumps(line).encode()))
    collecting = [one for one in lines if one["kind"] == "phase" and one["name"] == "collecting"]
    assert {one["step"] for one in collecting} == set(first["seen"])
    assert record.digests.verdict(True).compared >= steps - 1 and not record.digests.verdict(True).unequal


def test_a_stock_trainer_in_groups_of_two_ranks_keeps_its_targets_and_schedules(tmp_path):
    first, healed = run_rl(tmp_path, "stock_trainer", PRELOAD, ranks=2, algorithm="td3", kill=5, steps=48)
    for one in [*first, *healed]:
        assert_equal(one["state"], first[0]["state"])
    assert healed[0]["state"]["steps"] == [24, 48] and not healed[0]["acts_as_at_first"]
    assert events(tmp_path, 1, "caught_up") and events(tmp_path, 1, "commit")[-1]["contributed"]
    assert not events(tmp_path, 1, "replay_rejected") and not events(tmp_path, 0, "divergence")
