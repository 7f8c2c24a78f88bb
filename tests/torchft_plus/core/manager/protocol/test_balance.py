"""Micro-batches assigned by speed (rule M13): the estimate and the assignment together, and then in the step core."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from step_driver import Driver

from torchft_plus.core.manager.protocol import tally
from torchft_plus.core.manager.protocol.microbatches import assign, cover
from torchft_plus.core.manager.protocol.speeds import LAST_RETRY_STEPS, CostEstimate
from torchft_plus.pb import peer_pb2 as pb

COST_US = 100_000


class Run:
    """Groups whose micro-batches take given times, and which open a reader within a step."""

    def __init__(
        self, groups: int, microbatches: int, noise: Callable[[], float] = lambda: 1.0, **policy: Any
    ):
        self.policy = pb.BatchPolicy(shards=microbatches, top_up=True, balance=True, **policy)
        self.shares = assign(self.policy, dict.fromkeys(range(groups), ()))
        self.estimates = [CostEstimate() for _ in range(groups)]
        self.noise, self.opens, self.moved = noise, True, 0
        self.announced: Sequence[Any] = ()

    @property
    def counts(self) -> list[int]:
        return [len(share) for share in self.shares.values()]

    def steps(self, steps: int, *factors: float) -> float:
        """Return the throughput as a share of that of equally fast groups with even shares."""
        took, has_spares = 0.0, len(self.shares) > (self.policy.active_groups or self.policy.shards)
        for _ in range(steps):
            work, times = [], []
            for (rank, share), estimate in zip(self.shares.items(), self.estimates, strict=True):
                factor = (factors[rank] if rank < len(factors) else 1.0) * self.noise()
                estimate.add(round(COST_US * factor)) if share else estimate.idle(has_spares)
                opened = [move.microbatch for move in self.announced if move.target == rank and self.opens]
                work.append(pb.ShardWork(replica_rank=rank, shards=share, opened=opened))
                estimate.fill(work[-1])
                times.append(factor * len(share))
            found = cover(self.policy, work, by_speed=True)
            assert found.is_final
            for rank, share in found.next_step.items():
                new = set(share) - set(self.shares[rank])
                assert new <= set(work[rank].opened), "a reader is open before its shard arrives"
                self.moved += len(new)
            assert sorted(itertools.chain(*found.next_step.values())) == list(range(self.policy.shards))
            self.shares, self.announced, took = found.next_step, found.announced, took + max(times)
        return steps * self.policy.shards / (self.policy.active_groups or len(self.shares)) / took


@pytest.mark.parametrize(
    ("groups", "microbatches", "active"),
    [(2, 200, 0), (3, 21, 0), (3, 4, 0), (4, 2, 0), (3, 8, 2), (12, 100, 0)],
)
def test_timing_noise_moves_no_shards(groups: int, microbatches: int, active: int) -> None:
    chance = random.Random(microbatches)
    for noise in (lambda: chance.uniform(0.9, 1.1), lambda: chance.gauss(1, 0.1)):
        run = Run(groups, microbatches, noise, active_groups=active)
        run.steps(500)
        assert run.moved == 0


@pytest.mark.parametrize("active", [0, 2])
@pytest.mark.parametrize("slow_steps", [1, 2])
def test_a_short_stall_at_any_step_moves_no_shards(slow_steps: int, active: int) -> None:
    for before in range(1, 12):
        run = Run(3, 21, active_groups=active)
        run.steps(before)
        for _ in range(3):
            run.steps(slow_steps, 50)
            run.steps(5)
        assert run.moved == 0


@pytest.mark.parametrize(
    ("microbatches", "factors", "counts"),
    [
        (21, (3, 1, 1), [3, 9, 9]),
        (20, (3, 3, 1), [4, 4, 12]),
        (30, (1, 2), [20, 10]),
        (55, (1.2, 1), [25, 30]),
        (3, (3, 1, 1), [0, 2, 1]),
        (76, (1, 1, 1, 1, 1, 1, 1, 1, 1, 2), [8] * 9 + [4]),
    ],
)
def test_shares_follow_the_speeds_and_are_even_again_after_a_recovery(
    microbatches: int, factors: tuple[float, ...], counts: list[int]
) -> None:
    run = Run(len(factors), microbatches)
    run.steps(10)
    run.steps(100, *factors)
    assert run.counts == counts
    run.steps(100)
    assert max(run.counts) - min(run.counts) <= 1


def test_a_straggler_is_rebalanced_after_three_slow_steps_and_the_shares_stay_stable() -> None:
    run = Run(3, 21)
    run.steps(6)
    run.steps(3, 3)
    assert run.counts == [3, 9, 9]
    chance = random.Random(0)
    run.noise, run.moved = lambda: chance.uniform(0.9, 1.1), 0
    assert run.steps(500, 3) > 0.72 and run.moved == 0
    run.steps(3)
    assert run.counts == [7, 7, 7]


def test_a_shard_moves_only_after_its_new_reader_is_open() -> None:
    run = Run(3, 21)
    run.opens = False
    run.steps(30, 3)
    assert (run.moved, len(run.announced)) == (0, 4)
    run.opens = True
    run.steps(1, 3)
    assert run.counts == [3, 9, 9]


def test_balancing_respects_max_micro_batches() -> None:
    run = Run(3, 21, max_micro_batches=8)
    run.steps(30, 3)
    assert run.counts == [5, 8, 8]


def test_trials_of_a_group_without_shards_are_rare_and_end_with_its_recovery() -> None:
    run = Run(3, 6)
    run.steps(600, 10)
    assert run.steps(1_000, 10) > 0.97 * 2 / 3
    run.steps(LAST_RETRY_STEPS + 6)
    assert run.counts == [2, 2, 2]


@pytest.mark.parametrize("before", [0, 30], ids=["a new process", "a donor"])
@pytest.mark.parametrize("slow_steps", [4, 5, 8, 12])
def test_a_group_slowed_by_a_recovery_is_idle_no_longer_than_it_was_slow(
    before: int, slow_steps: int
) -> None:
    run, idle = Run(3, 3), []
    if before:
        run.steps(before)
    for step in range(60):
        run.steps(1, 5 if step < slow_steps else 1)
        idle += [step] * (run.counts[0] == 0)
    assert idle and max(idle) <= 2 * slow_steps and run.counts == [1, 1, 1]


@pytest.mark.parametrize(("active", "counts"), [(2, [0, 3, 3]), (1, [0, 6, 0])])
def test_a_slow_group_is_exchanged_for_a_spare_once(active: int, counts: list[int]) -> None:
    run = Run(3, 6, active_groups=active)
    run.steps(10)
    run.steps(3, 3)
    assert run.counts == counts
    assert run.steps(600, 3) == 1 and run.moved == 6 // active


def test_a_spare_that_is_even_slower_is_exchanged_back() -> None:
    run = Run(3, 12, active_groups=2)
    run.steps(10)
    run.steps(14, 2, 1, 6)
    assert run.counts == [4, 8, 0]
    assert run.steps(2_000, 2, 1, 6) > 0.93 * 6 / 8


def test_any_round_gives_a_valid_assignment() -> None:
    chance = random.Random(0)
    for _ in range(1_000):
        microbatches, most, active = (
            chance.randint(1, 12),
            chance.choice((0, 0, 2, 5)),
            chance.choice((0, 0, 1, 2)),
        )
        policy = pb.BatchPolicy(shards=microbatches, max_micro_batches=most, active_groups=active)
        work = [
            pb.ShardWork(
                replica_rank=rank,
                shards=chance.sample(
                    range(microbatches + 1), chance.randint(0, microbatches) * chance.randrange(2)
                ),
                opened=chance.choices(range(microbatches + 1), k=chance.randint(0, 2 * microbatches)),
                cost_us=chance.choice((0, 1, COST_US, 3 * COST_US, 2**64 - 1)),
                best_us=chance.choice((0, COST_US)),
                samples=chance.choice((0, 2, 100)),
                retry=chance.random() < 0.3,
                abstains=chance.random() < 0.2,
            )
            for rank in range(chance.randint(1, 5))
        ]
        shares = cover(policy, work, by_speed=True).next_step.values()
        dealt, working = list(itertools.chain(*shares)), min(len(work), active or len(work))
        assert (
            len(dealt)
            == len(set(dealt) & set(range(microbatches)))
            == min(microbatches, working * (most or microbatches))
        )
        assert max(map(len, shares)) <= (most or microbatches) and sum(map(bool, shares)) <= working


def test_a_fast_group_tops_up_for_a_dead_one() -> None:
    work = [
        pb.ShardWork(replica_rank=0, shards=[0], cost_us=4 * COST_US, samples=50),
        pb.ShardWork(replica_rank=1, shards=[1, 2, 3, 4], cost_us=COST_US, samples=50),
    ]
    found = cover(pb.BatchPolicy(shards=10, top_up=True), work, by_speed=True)
    assert [len(found.top_ups[rank]) for rank in (0, 1)] == [1, 4]


# --- in the step core ---

SLOW_PEER = {"work": [{"replica_rank": 1, "shards": [4, 5, 6, 7], "cost_us": 3 * COST_US, "samples": 50}]}
OURS = {"shards": [0, 1, 2, 3], "own_us": 5 * COST_US, "compute_us": 4 * COST_US}


def balancing(members: str = "ab", ranks: int = 1) -> Driver:
    return Driver(members, ranks, batch=pb.BatchPolicy(shards=8, top_up=True, balance=True))


def test_a_shard_moves_once_every_rank_has_opened_it() -> None:
    a, theirs = balancing(ranks=2), SLOW_PEER | {"balances": True}
    commit = [a.step(theirs, **OURS) for _ in range(5)][-1].of["commit"]
    assert (commit.shards, commit.coming) == ([0, 1, 2, 3], [7, 6])
    a.block(1, **theirs)
    a.post(0, opened=[6, 7], **OURS), a.post(1, opened=[6], **OURS), a.done(0), a.done(1)
    effects = a.yes(1)
    assert (effects.of["commit"].shards, effects.of["commit"].coming) == ([0, 1, 2, 3, 6], [7])
    assert effects.of["log shards_moved"] == {"step": 9, "shards": [6], "source": ["b"]}
    assert (effects.of["log commit"]["own_s"], effects.of["log commit"]["units"]) == (0.5, 4)


def test_with_a_member_of_an_earlier_version_all_spread_the_shards_evenly() -> None:
    """That member computes ``assign`` from the same blocks, even if it is only a joiner."""
    a, ours = balancing("abC"), OURS | {"shards": range(6), "compute_us": 6 * COST_US}
    slow = {"work": [SLOW_PEER["work"][0] | {"shards": [6, 7]}], "balances": True}
    for joiner, microbatches in (({"balances": True}, range(6)), ({}, range(4))):
        commit = [a.step(slow, {"weight": 0} | joiner, **ours) for _ in range(5)][-1].of["commit"]
        assert (commit.shards, commit.coming) == (list(microbatches), [])


def test_every_tenth_step_reports_the_mean_of_the_slowest_rank() -> None:
    a, reported = Driver(ranks=2), {}
    for step in range(4, 21):
        a.block(1, speeds=[{"replica_id": "b", "own_us": 7}] * (step % 10 == 0))
        a.post(0, own_us=1, scalars={"tokens": 8}), a.post(1, own_us=1_000 * step, scalars={"tokens": 8})
        a.done(0), a.done(1)
        if speeds := a.yes(1).of["commit"].speeds:
            reported[step] = [(one.replica_id, one.own_us, one.tokens) for one in speeds]
    assert reported == {10: [("a", 7_000, 16), ("b", 7, 0)], 20: [("a", 15_500, 16), ("b", 7, 0)]}


def test_speeds_do_not_split_a_cohort() -> None:
    blocks = [pb.ControlBlock(weight=1, speeds=[{"own_us": 1 + rank}]) for rank in range(3)]
    total, *others = (tally.tally_of(block, rank) for rank, block in enumerate(blocks))
    tally.add(total, others)
    (cohort,) = tally.blocks_of(total)
    assert [speed.own_us for speed in cohort.speeds] == [1, 2, 3]
