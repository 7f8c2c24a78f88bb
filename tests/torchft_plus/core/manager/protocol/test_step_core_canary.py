"""The canary of an update in the step core (rule M14)."""

from __future__ import annotations

from typing import Any

import pytest
from step_driver import Driver

from lighthouse.common import exit_status
from torchft_plus.pb import peer_pb2 as pb

POLICY = pb.BatchPolicy(shards=4, top_up=True)


def block(rank: int, *microbatches: int, digest: int = 0, **fields: Any) -> dict[str, Any]:
    fingerprints = [{"digest": digest, "for_canary": True}] * bool(digest)
    work = {"replica_rank": rank, "shards": microbatches, "fingerprints": fingerprints}
    return {"work": [work], "weight": float(bool(microbatches)), "version": 1} | fields


def own(digest: int, *microbatches: int) -> dict[str, Any]:
    return {"shards": microbatches, "fingerprint": {"digest": digest, "for_canary": True}}


def canary(members: str = "ab") -> Driver:
    return Driver(members, batch=POLICY, version=2, canary=True)


def test_a_canary_asks_for_an_audit_and_counts_from_the_step_in_which_it_passes() -> None:
    a = canary()
    effects = a.step(block(1, 0, 1, 2, 3), weight=0)
    assert effects.of["commit"].audits_canary and effects.of["log commit"]["on_trial"]
    effects = a.step(block(1, 0, 1, digest=5), **own(5, 2, 3))
    logged = effects.of["log commit"]
    assert (logged["contributed"], logged["version"], logged["on_trial"]) == (True, 2, False)
    assert not effects.of["commit"].audits_canary and not a.post().of["block"].canary


def test_a_canary_that_computes_another_gradient_ends_before_it_votes() -> None:
    effects = canary().reduce(block(1, 0, 1, digest=5), **own(6, 2, 3))
    assert effects[-1] == "fatal" and effects.of["fatal"].status == exit_status.FAILED_AUDIT


@pytest.mark.parametrize("digest", [0, 6])
def test_one_old_group_suffices_to_recompute_the_shards_of_a_canary_that_has_not_passed(digest: int) -> None:
    old = Driver("ab", batch=POLICY, version=1)
    retry = old.reduce(block(1, 2, 3, digest=digest, canary=True, version=2), **own(5, 0, 1)).of["retry"]
    assert (retry.abstains, retry.top_up) == (False, [2, 3])


def test_an_audit_for_a_canary_does_not_judge_the_old_groups() -> None:
    old = Driver("abc", batch=POLICY, version=1)
    theirs = block(1, 2, digest=6), block(2, 3, digest=6, canary=True, version=2)
    assert old.reduce(*theirs, **own(5, 0, 1)) == ["vote"]


@pytest.mark.parametrize(("version", "third", "last"), [(1, 5, "fatal"), (1, 7, "vote"), (2, 7, "fatal")])
def test_a_group_may_return_after_a_revert_if_the_others_differ_too(
    version: int, third: int, last: str
) -> None:
    returning = Driver("abc", batch=POLICY, version=version, canary=True)
    effects = returning.reduce(block(1, 0, digest=5), block(2, 1, digest=third), **own(6, 2, 3))
    assert effects[-1] == last


def test_a_canary_does_not_train_alone() -> None:
    assert canary("a").reduce(shards=[0, 1, 2, 3]).of["fatal"].status == exit_status.TRY_AGAIN


def test_a_canary_drops_no_batch() -> None:
    retry = canary().reduce(block(1, 0, 1), shards=[2, 3], finite=False).of["retry"]
    assert retry.abstains
    a = Driver(batch=pb.BatchPolicy(shards=2, max_micro_batches=1), version=2, canary=True)
    effects = a.reduce(block(1, 0), shards=[1], finite=False)
    assert effects.of["fatal"].status == exit_status.FAILED_AUDIT


def test_with_an_elastic_batch_there_is_no_audit() -> None:
    assert not Driver("ab", version=2, canary=True).step({"version": 1}).of["log commit"]["on_trial"]


@pytest.mark.parametrize(("ours", "theirs", "last"), [(2, 1, "fatal"), (1, 2, "retry"), (2, 2, "retry")])
def test_if_replicas_differ_the_newer_version_ends(ours: int, theirs: int, last: str) -> None:
    effects = Driver("ab", version=ours).reduce(
        {"version": theirs, "evidence": [{"options": 1}]}, evidence={"options": 2}
    )
    assert effects[-1] == last
