"""Checks promise P11 on the simulated ranks, whose flipped bits it sees."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from torchft_plus.manager.core.effects import Effect, Emit, Tell
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.simulator.content import WRONG
from torchft_plus.simulator.doubles.replica import Fetched
from torchft_plus.simulator.oracle.views import GroupView, RankView
from torchft_plus.simulator.world import World

SLACK_COMMITS = 4
"""A digest rides in the block of the next step, or of the one after that; the verdict may be lost with a connection."""
Flips = tuple[frozenset[int], ...]
"""Of each rank of a group."""


class SentinelOracle:
    """Part of the oracle."""

    def __init__(self, world: World, groups: list[GroupView]) -> None:
        self._world, self._groups = world, groups
        self._condemned: set[GroupView] = set()
        """Whoever knows that it differs from the majority, until it is a joiner."""

    def applied(self, rank: RankView, contributors: int) -> None:
        """An in-sync rank has committed a step: within N commits with two others its flip is named, and it is a joiner."""
        if rank.group in self._condemned:
            self._world.fail("P11", f"{rank.name} takes part as in sync although it is condemned")
        slices = self._world.settings.slices
        if not rank.replica.flips or not slices or contributors < 3:
            return
        if len({_flips(group) for group in self._in_sync(rank.group)}) < 2:
            return  # all who are in sync hold the same, so nothing differs
        rank.unheeded_commits += 1
        if rank.unheeded_commits > slices + SLACK_COMMITS * max(1, slices):
            self._world.fail("P11", f"{rank.name} differs since {rank.unheeded_commits} commits, unnamed")

    def leader_decided(self, group: GroupView, effects: list[Effect]) -> None:
        """A step core has handled an event."""
        for effect in effects:
            if isinstance(effect, Tell):
                self._told(group, effect.command)
            elif isinstance(effect, Emit) and effect.kind == "divergence":
                self._verdict(group, effect.fields)
            elif isinstance(effect, Emit) and effect.kind == "replay_rejected":
                self._rejected(group, effect.fields)
            elif isinstance(effect, Emit) and effect.kind == "catching_up":
                self._condemned.discard(group)

    def _told(self, group: GroupView, command: pb.Command) -> None:
        """A round is repeated to look into a difference only if there is one."""
        if command.WhichOneof("body") == "retry" and command.retry.HasField("inspect"):
            self._world.hit("a difference is looked into")
            if not any(rank.replica.flips for other in self._groups for rank in other.ranks.values()):
                self._world.fail("P11", f"{group.process} looks into a difference, and there is none")

    def _rejected(self, group: GroupView, fields: Mapping[str, Any]) -> None:
        """A replay that was right is not said to differ (M15)."""
        self._world.hit("a replay is rejected" if fields["items"] else "a replay cannot be compared")
        wrong = any(rank.replica.content.startswith(WRONG) for rank in group.ranks.values())
        flipped = any(rank.replica.flips for other in self._groups for rank in other.ranks.values())
        if fields["items"] and not (wrong or flipped):
            self._world.fail("M15", f"{group.process} has replayed correctly, and is said to differ")

    def _verdict(self, group: GroupView, fields: Mapping[str, Any]) -> None:
        """A leader has come to a verdict: whoever is condemned differs from the majority of those who are in sync."""
        in_sync = {other.process.replica_id: _flips(other) for other in self._in_sync(group)}
        majority = [
            _majority([flips[index] for flips in in_sync.values()]) for index in range(len(group.ranks))
        ]
        self._world.hit(f"a verdict: {fields['outcome']}")
        for name in fields["condemned"] if fields["outcome"] == "heal" else ():
            if name not in in_sync:
                self._world.fail("P11", f"{name} is condemned, and it is not in sync")
            if all(own == common for own, common in zip(in_sync[name], majority, strict=True)):
                self._world.fail("P11", f"{name} is condemned, and has what the majority has: {in_sync}")
            if name == group.process.replica_id:
                self._condemned.add(group)
        decided = all(common is not None for common in majority)
        clean = any(list(flips) == majority for flips in in_sync.values())
        if fields["outcome"] == "end" and decided and clean and "again" not in fields["reason"]:
            self._world.fail("P11", f"{group.process} ends although a majority is equal: {in_sync}")

    def fetched(self, rank: RankView, fetched: Fetched) -> None:
        """A joiner takes a state over: never that of the minority of its donors."""
        state, held, rank.unheeded_commits = fetched.state, fetched.donors_flips, 0
        if state.content.startswith(WRONG):
            self._world.fail("M15", f"{rank.name} has fetched a wrongly replayed state")
        if held and 2 * sum(flips == state.flips for flips in held) < len(held):
            self._world.fail("P11", f"{rank.name} takes the state of a minority of {len(held)} donors")

    def _in_sync(self, group: GroupView) -> list[GroupView]:
        """Members of the group's quorum that are in sync, or were until the verdict that is just being told."""
        core = group.core
        assert core is not None and core.adopted is not None
        members = {member.process for member in core.adopted.members}
        return [
            other
            for other in self._groups
            if other.process in members
            and (other.alive or (other.ended or "").startswith("replicas "))
            and not any(rank.core.catching_up for rank in other.ranks.values())
        ]


def _flips(group: GroupView) -> Flips:
    return tuple(rank.replica.flips for _, rank in sorted(group.ranks.items()))


def _majority(values: list[frozenset[int]]) -> frozenset[int] | None:
    value, count = Counter(values).most_common(1)[0]
    return value if 2 * count > len(values) else None
