"""A constant batch and its audits in the step core (rules M13, M14)."""

from __future__ import annotations

import itertools
import math
from typing import Any

import pytest
from step_driver import NEXT, Driver

from lighthouse.common import exit_status
from torchft_plus.core.manager.protocol.audit import judge
from torchft_plus.core.manager.protocol.gradient_check import Rules
from torchft_plus.core.manager.protocol.microbatches import assign
from torchft_plus.pb import peer_pb2 as pb


def group(members: str = "ab", ranks: int = 1, **policy: Any) -> Driver:
    return Driver(members, ranks, batch=pb.BatchPolicy(**{"shards": 4, "top_up": True} | policy))


def has(rank: int, *microbatches: int, digests: tuple[int, ...] = (), **fields: Any) -> dict[str, Any]:
    work = {
        "replica_rank": rank,
        "shards": microbatches,
        "fingerprints": [{"digest": one} for one in digests],
    }
    return {"work": [work | fields], "weight": float(bool(microbatches) and not fields)}


def test_every_assignment_is_complete_even_and_stable() -> None:
    for microbatches, before, now, most, active in itertools.product(
        (1, 4, 7), (1, 3, 4), (1, 2, 5), (0, 2), (0, 2)
    ):
        policy = pb.BatchPolicy(shards=microbatches, max_micro_batches=most, active_groups=active)
        old = assign(policy, dict.fromkeys(range(before), ()))
        held = {rank: old.get(now - rank, []) for rank in range(now)}
        new, working = assign(policy, held), min(now, active or now)
        everything, sizes = list(itertools.chain(*new.values())), sorted(map(len, new.values()))[-working:]
        assert (
            len(everything)
            == len(set(everything))
            == sum(sizes)
            == min(microbatches, working * (most or microbatches))
        )
        assert sizes[-1] - sizes[0] <= 1
        assert all(set(new[rank]) <= set(own) or set(own) <= set(new[rank]) for rank, own in held.items())
        assert assign(policy, new) == new


def test_the_first_quorum_gives_shards_to_the_holders_of_the_state() -> None:
    for members, microbatches in (("baC", [2, 3]), ("bA", [])):
        a = group("")
        a.adopt(7, members)
        assert a.connect().of["configure"].shards == microbatches


def test_a_whole_batch_is_committed_and_a_newcomer_gets_its_part_of_the_next() -> None:
    effects = group().step(has(1), shards=[0, 1, 2, 3])
    assert (effects.of["commit"].micro_batches, effects.of["commit"].shards) == (4, [0, 1])
    assert (effects.of["log commit"]["micro_batches"], effects.of["log commit"]["spare"]) == (4, False)


def test_only_a_group_in_sync_with_a_constant_batch_offers_work() -> None:
    assert not group("bA").post().of["block"].work and not Driver().post().of["block"].work
    offered = pb.ShardWork(replica_rank=1, shards=[2], abstains=True, dropped=True)
    assert group("ba", top_up=False).post(shards=[2], finite=False).of["block"].work == [offered]


def test_missing_shards_are_topped_up_and_the_step_can_be_rolled_forward() -> None:
    a = group()
    effects = a.reduce(has(1, 3), shards=[0], weight=8)
    retry = effects.of["retry"]
    assert effects.of["log top_up"] == {"step": 4, "shards": [1]}
    assert (retry.top_up, retry.abstains, retry.keep_recorded, retry.scale_exponent) == ([1], False, False, 4)
    assert a.reduce(has(1, 3, 2), shards=[0, 1], weight=16) == ["vote"]
    assert a.adopt(8, "a", NEXT).of["commit"].shards == [0, 1]


def test_without_top_ups_the_step_is_short() -> None:
    commit = group(top_up=False).step(has(1, 3), shards=[0]).of["commit"]
    assert (commit.micro_batches, commit.shards) == (2, [0, 1])


def test_if_two_groups_computed_one_shard_the_later_one_abstains() -> None:
    first, later = (
        group("ab").reduce(has(1, 2, 3), shards=[0, 1, 2]),
        group("ba").reduce(has(0, 0, 1, 2, 3), shards=[2]),
    )
    assert (first.of["retry"].abstains, first.of["retry"].top_up) == (False, [3])
    assert later == ["retry"] and later.of["retry"].abstains


def test_the_shards_of_an_abstention_are_taken_over_unless_they_were_dropped() -> None:
    assert group().reduce(has(1, 2, 3, abstains=True), shards=[0, 1]).of["retry"].top_up == [2, 3]
    assert group().reduce(has(1, 2, 3, abstains=True, dropped=True), shards=[0, 1]) == ["vote"]


def test_a_spare_stands_by_until_a_group_is_lost() -> None:
    a = group("abc", active_groups=2)
    assert a.step(has(1, 0, 1), has(2, 2, 3), weight=0).of["log commit"]["spare"]
    assert group(active_groups=2).reduce(has(1, 0, 1), weight=0).of["retry"].top_up == [2, 3]


def test_the_last_holder_may_leave_once_a_spare_has_the_state() -> None:
    for theirs, may_leave in (({"weight": 0}, False), (has(1), True)):
        a = group(active_groups=1)
        a.leave_wanted(idle=False)
        a.adopt(8, "aB")
        a.connect()
        a.step(theirs, shards=range(4))
        assert a.post().of["block"].change_wanted == may_leave


def test_an_outvoted_group_ends_and_names_its_ranks() -> None:
    theirs = has(1, 2, digests=(5, 6)), has(2, 3, digests=(5, 6))
    effects = group("abc", ranks=2).reduce(*theirs, shards=[0, 1], fingerprint={"digest": 5})
    assert effects[-1] == "fatal" and effects.of["fatal"].status == exit_status.FAILED_AUDIT
    assert "ranks [1] of a (leader at here:1)" in effects.of["fatal"].reason


def test_the_majority_computes_the_shards_of_an_outvoted_group() -> None:
    effects = group("abc").reduce(
        has(1, 1, digests=(6,)), has(2, 2, 3, digests=(5,)), shards=[0], fingerprint={"digest": 5}
    )
    assert effects == ["log audit", "log top_up", "retry"] and effects.of["retry"].top_up == [1]
    assert effects.of["log audit"] == {"step": 4, "groups": 3, "distrusted": ["b"]}


def test_without_a_majority_no_group_is_blamed_and_no_gradient_is_used() -> None:
    a, ours = group(), {"shards": [0, 1], "fingerprint": {"digest": 5}}
    effects = a.reduce(has(1, 2, 3, digests=(6,)), **ours)
    assert effects.of["retry"].abstains and "no majority among a, b" in effects.of["log warning"]["text"]
    assert a.reduce(has(1, 2, 3, digests=(6,), abstains=True), abstains=True, weight=0, **ours) == ["vote"]
    assert a.yes(1).of["commit"].skip
    assert "log audit" not in group("a").reduce(**ours)


@pytest.mark.parametrize(
    ("tolerance", "value", "norm", "wrong"),
    [
        (0, 1, 4, True),
        (0.25, 1.9, 4, False),
        (0.25, 2, 4, True),
        (0.25, 9, 99, True),
        (0.25, math.nan, math.nan, True),
    ],
)
def test_the_tolerance_is_a_share_of_the_smaller_norm(
    tolerance: float, value: float, norm: float, wrong: bool
) -> None:
    good, odd = {"digest": 1, "norm": 4, "sketch": [1]}, {"digest": 2, "norm": norm, "sketch": [value, 7]}
    found = [[odd, good], [good], [good], []]
    work = [pb.ShardWork(replica_rank=rank, fingerprints=one) for rank, one in enumerate(found)]
    assert judge(work, Rules(tolerance)) == (3, [0] * wrong, False)


def test_no_group_is_outvoted_if_all_are_within_tolerance_of_one_group() -> None:
    found = [{"digest": rank, "norm": 1, "sketch": [value]} for rank, value in enumerate((0.6, 0, -0.6))]
    work = [pb.ShardWork(replica_rank=rank, fingerprints=[one]) for rank, one in enumerate(found)]
    assert judge(work, Rules(1.0)) == (3, [], False)


def test_a_batch_that_waits_holds_the_vote_for_a_joiner_whose_fetch_has_failed() -> None:
    effects = group("aB", shards=2, wait=True).reduce({"weight": 0, "fetch_failed": True}, shards=[0])
    assert "abort" in effects and "vote" not in effects


def test_in_a_batch_that_waits_all_abstain_if_one_does() -> None:
    retry = group(shards=2, wait=True).reduce(has(1, 1, abstains=True), shards=[0]).of["retry"]
    assert retry.abstains and not retry.top_up


@pytest.mark.parametrize(
    ("own", "settled", "expected"), [(0, 0, "vote"), (0, 1, "retry"), (1, 1, "retry"), (1, 0, "abort")]
)
def test_an_arriving_group_counts_only_where_all_have_drawn_a_batch(
    own: int, settled: int, expected: str
) -> None:
    effects = Driver().reduce({"loop_phase": settled}, loop_phase=own)
    assert [kind for kind in ("vote", "retry", "abort") if kind in effects] == [expected]
    assert expected != "retry" or effects.of["retry"].rejected


@pytest.mark.parametrize("exact_sums", [False, True])
def test_with_exact_sums_a_step_that_lacks_dropped_shards_is_skipped(exact_sums: bool) -> None:
    def commit(peer: dict[str, Any]) -> Any:
        policy = pb.BatchPolicy(shards=4, top_up=True)
        return Driver("ab", batch=policy, exact_sums=exact_sums).step(peer, shards=[0, 1]).of["commit"]

    assert commit(has(1, 2, 3, abstains=True, dropped=True) | {"finite": False}).skip == exact_sums
    assert not commit(has(1, 2, 3)).skip


def test_only_a_step_that_lacks_micro_batches_is_logged_as_short() -> None:
    assert group(top_up=False).step(has(1, 3), shards=[0]).of["log commit"]["short"]
    assert group(max_micro_batches=1).step(has(1, 3), shards=[0]).of["log commit"]["short"]
    assert "short" not in group(top_up=False).step(has(1, 2, 3), shards=[0, 1]).of["log commit"]
