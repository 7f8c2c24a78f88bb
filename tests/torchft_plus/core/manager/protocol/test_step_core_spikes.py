"""Rule M23: gradient norms are compared before the vote."""

from __future__ import annotations

import math
from typing import Any

import pytest
from step_driver import Driver

from lighthouse.common import exit_status
from torchft_plus.core.manager.protocol import tally
from torchft_plus.core.manager.protocol.spikes import MAX_IN_A_ROW, PERIOD, WARM_UP_STEPS, Action, judge_norms
from torchft_plus.core.manager.training.spike_support import NormHistory
from torchft_plus.core.state.errors import StateError
from torchft_plus.pb import peer_pb2 as pb

WARM = pb.NormHistory(steps=WARM_UP_STEPS, peak=1.0)


def peer(norm: float, rank: int = 1, weight: float = 1, added: float = 0) -> dict[str, Any]:
    return {
        "weight": weight,
        "norms": [{"replica_rank": rank, "norm": norm, "weight": weight, "added": added}],
    }


def skipped_steps(norms: list[float]) -> list[int]:
    history, found = pb.NormHistory(), []
    for step, norm in enumerate(norms):
        verdict = judge_norms([pb.ControlBlock(history=history, **peer(norm))], 10, True, False, False)
        history = verdict.history if verdict else history
        found += [step] * bool(verdict and verdict.action is Action.SKIPPED)
    return found


@pytest.mark.parametrize(
    ("norms", "skipped"),
    [
        ([1, 1e4, *[1] * 20], []),
        ([*[1] * 20, 10, 101, math.inf, 1], [21, 22]),
        ([1, 50] * 200, []),
        ([*[1] * 20, *[0] * 200, 1], []),
        ([1e6, *[1] * 2 * PERIOD, 11], [2 * PERIOD + 1]),
        ([*[1] * 20, *[100] * 30], list(range(20, 20 + MAX_IN_A_ROW))),
    ],
    ids=["warm-up", "threshold", "two kinds of steps", "zeros", "old norms expire", "a lasting change"],
)
def test_a_spike_is_measured_against_recent_steps(norms: list[float], skipped: list[int]) -> None:
    assert skipped_steps(norms) == skipped


def test_a_small_batch_may_have_a_larger_norm() -> None:
    assert "log spike" not in Driver().step(peer(1, weight=1), norm=50, weight=0.01, history=WARM)


def test_by_default_a_spike_is_applied_and_logged_with_its_position() -> None:
    did = Driver(ranks=2).step(peer(1), norm=300, history=WARM, positions={"data": 7, "#layout": 1})
    spike, commit = did.of["log spike"], did.of["commit"]
    assert (spike["step"], spike["positions"], spike["action"], spike["alone"]) == (
        4,
        {"data": 7},
        "applied",
        True,
    )
    assert spike["norm"] == pytest.approx(300 * math.sqrt(2))
    assert (commit.skip, commit.contributors, commit.history.peak) == (False, 2, 1)


def test_a_spike_in_a_step_that_is_skipped_for_another_reason_is_not_logged_as_applied() -> None:
    did = Driver().step(peer(1) | {"replaced": True}, norm=300, history=WARM)
    assert did.of["commit"].skip and "spike" not in did.of["log skip"]["reason"]
    assert did.of["log spike"]["action"] == "skipped"


def test_a_group_without_a_history_judges_by_that_of_the_others() -> None:
    assert "log spike" in Driver().step(peer(1) | {"history": WARM}, norm=300)


def test_a_tally_keeps_every_norm_in_one_cohort() -> None:
    total, other = (tally.tally_of(pb.ControlBlock(history=WARM, **peer(r + 1, r)), r) for r in range(2))
    tally.add(total, [other])
    assert [[one.norm for one in block.norms] for block in tally.blocks_of(total)] == [[1, 2]]


def test_a_lone_spike_is_dropped_until_its_group_has_had_too_many() -> None:
    a = Driver(on_spike="skip")
    for step in range(MAX_IN_A_ROW):
        assert a.reduce(peer(1), norm=300, history=WARM).of["retry"].abstains
        did = a.step(peer(1), weight=0, abstains=True, history=WARM, positions={"data": step + 1})
        assert (did.of["commit"].contributors, did.of["commit"].positions) == (1, {"data": step + 1})
        assert did.of["log spike"]["action"] == "dropped" and "log nonfinite" not in did
        assert ("fatal" in did) == (step == MAX_IN_A_ROW - 1)


def test_a_spike_in_all_groups_skips_the_step() -> None:
    did = Driver(on_spike="skip").step(peer(300), norm=300, history=WARM)
    assert did.of["commit"].skip and "spike" in did.of["log skip"]["reason"]


@pytest.mark.parametrize("is_host", [True, False])
def test_the_host_is_blamed_only_if_the_recomputed_gradient_is_small(is_host: bool) -> None:
    """The bad batch is diluted below the threshold in the group that recomputes it."""
    a = Driver(on_spike="skip", batch=pb.BatchPolicy(shards=2, top_up=True))
    first = peer(1, weight=0.5) | {"work": [{"replica_rank": 1, "shards": [1]}]}
    assert a.reduce(first, norm=14, weight=0.5, history=WARM, shards=[0]).of["retry"].abstains
    again = peer(1, added=1.5) if is_host else peer(7, added=7.5)
    again["work"] = [{"replica_rank": 1, "shards": [1, 0]}]
    did = (a.reduce if is_host else a.step)(again, weight=0, abstains=True, history=WARM, shards=[0])
    if is_host:
        assert did.of["fatal"].status == exit_status.FAILED_AUDIT and "vote" not in did
    else:
        assert did.of["commit"].skip and "fatal" not in did
    assert did.of["log spike"]["action"] == ("recomputed" if is_host else "skipped")


@pytest.mark.parametrize(
    "entry", [None, [1, 2], [-1, 1.0, 1.0, 0], [1, math.inf, 1.0, 0], ["1", 1.0, 1.0, 0]]
)
def test_a_damaged_history_in_a_checkpoint_is_named(entry: object) -> None:
    with pytest.raises(StateError, match="spike_history"):
        NormHistory().set_values({"spike_history": entry})


def test_with_exact_sums_the_history_does_not_depend_on_which_group_has_computed_a_shard() -> None:
    def peak(members: str, *theirs: dict[str, Any], microbatches: dict[int, float]) -> float:
        driver = Driver(members, exact_sums=True)
        norms = [
            {"shard": microbatch, "norm": norm, "weight": 1} for microbatch, norm in microbatches.items()
        ]
        for rank in driver.peers:
            driver.block(rank, **theirs[0])
        driver.post(shard_norms=norms, history=WARM)
        return [driver.done(), *map(driver.yes, driver.peers)][-1].of["commit"].history.peak

    assert peak("a", microbatches={0: 2, 1: 3}) == peak("ab", peer(3), microbatches={0: 2}) == 3
