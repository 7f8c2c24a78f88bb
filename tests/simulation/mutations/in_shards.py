"""Bugs planted in the constant batch and its audits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from mutations.registry import mutation
from torchft_plus.core.manager.protocol import nonfinite, proof, voting
from torchft_plus.core.manager.protocol.audit import AuditResult
from torchft_plus.core.manager.protocol.microbatches import cover
from torchft_plus.core.manager.protocol.rank_core import RankCore
from torchft_plus.pb import peer_pb2 as pb


@mutation("F43: missing micro-batches are computed before the commit", "shards")
def nothing_is_topped_up(m: pytest.MonkeyPatch) -> None:
    m.setattr(voting, "cover", lambda *given: replace(cover(*given), top_ups={}))


@mutation("F44: of two groups with the same micro-batch one takes its contribution back", "shards")
def shard_counts_twice(m: pytest.MonkeyPatch) -> None:
    def lenient(policy, work, distrusted, *more):
        found = cover(policy, work, distrusted, *more)
        return replace(found, excluded=found.excluded.intersection([*distrusted, *more[1]]))

    m.setattr(voting, "cover", lenient)


@mutation("F45: a new quorum does not change the micro-batches of a running step", "shards")
def shards_of_each_quorum(m: pytest.MonkeyPatch) -> None:
    original = RankCore.command

    def command(self: RankCore, command: pb.Command):
        if command.HasField("configure"):
            self._assigned = tuple(command.configure.shards)
        return original(self, command)

    m.setattr(RankCore, "command", command)


@mutation("F46: the majority decides an audit", "shards")
def first_group_decides_the_audit(m: pytest.MonkeyPatch) -> None:
    def judge(work, tolerance):
        return AuditResult(
            len(work), [one.replica_rank for one in work if one.fingerprints != work[0].fingerprints]
        )

    m.setattr(voting, "judge", judge)


@mutation("F101: a returning group's gradient counts only once it agrees with another's", "shards")
def returning_group_is_trusted(m: pytest.MonkeyPatch) -> None:
    m.setattr(proof, "kept_out", lambda findings: set())


@mutation("M11: a micro-batch whose gradient is not finite is computed again", "shards")
def nonfinite_is_not_repaired(m: pytest.MonkeyPatch) -> None:
    original = nonfinite.judge

    def judge(*given):
        verdict = original(*given)
        return verdict and verdict._replace(action=nonfinite.Action.GIVE_UP)

    m.setattr(nonfinite, "judge", judge)


@mutation("M13: a batch that waits is not voted on without a joiner's micro-batch", "shards")
def vote_is_not_held(m: pytest.MonkeyPatch) -> None:
    def impatient(policy, work, distrusted, *more):
        found = cover(policy, work, distrusted, *more)
        return replace(found, awaited=(), excluded=frozenset()) if found.awaited else found

    m.setattr(voting, "cover", impatient)
