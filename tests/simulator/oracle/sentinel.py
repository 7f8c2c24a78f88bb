"""Checks divergence detection (promise P11) against the bits that were actually flipped."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from simulator.content import WRONG
from simulator.doubles.replica import Fetched
from simulator.oracle.views import GroupView, RankView
from simulator.world import World
from torchft_plus.core.manager.protocol.effects import Effect, Emit, Tell
from torchft_plus.pb import peer_pb2 as pb

SLACK_COMMITS = 4
"""Allowed detection delay: a digest is sent one or two steps later, and a verdict may be lost with a connection."""
Flips = tuple[frozenset[int], ...]
"""The flipped bits of each rank of a group."""


class SentinelOracle:
    """Checks that every divergence is detected and that no healthy group is reported as diverged."""

    def __init__(self, world: World, groups: list[GroupView]) -> None:
        self._world = world
        self._groups = groups
        self._diverged: set[GroupView] = set()
        """Groups that know they differ from the majority and have not started to recover."""

    def applied(self, rank: RankView, contributors: int) -> None:
        """Check a commit on an in-sync rank: with two or more other groups, a bit flip must be detected in time."""
        if rank.group in self._diverged:
            self._world.fail("P11", f"{rank.name} participates as in sync although it has diverged")
        slices = self._world.settings.slices
        if not rank.replica.flips or not slices or contributors < 3:
            return
        if len({_flips(group) for group in self._in_sync(rank.group) if group.alive}) < 2:
            return  # All in-sync groups hold the same state.
        rank.unheeded_commits += 1
        if rank.unheeded_commits > slices + SLACK_COMMITS * max(1, slices):
            self._world.fail("P11", f"{rank.name} diverged {rank.unheeded_commits} commits ago, undetected")

    def leader_decided(self, group: GroupView, effects: list[Effect]) -> None:
        """Check the effects that a step core produced for one event."""
        for effect in effects:
            if isinstance(effect, Tell):
                self._check_command(group, effect.command)
            elif isinstance(effect, Emit) and effect.kind == "divergence":
                self._verdict(group, effect.fields)
            elif isinstance(effect, Emit) and effect.kind == "replay_rejected":
                self._rejected(group, effect.fields)
            elif isinstance(effect, Emit) and effect.kind == "catching_up":
                self._diverged.discard(group)

    def _check_command(self, group: GroupView, command: pb.Command) -> None:
        """Check that a round is retried to inspect a divergence only if one exists."""
        if command.WhichOneof("body") == "retry" and command.retry.HasField("inspect"):
            self._world.hit("a difference is looked into")
            if not any(rank.replica.flips for other in self._groups for rank in other.ranks.values()):
                self._world.fail("P11", f"{group.process} inspects a divergence that does not exist")

    def _rejected(self, group: GroupView, fields: Mapping[str, Any]) -> None:
        """Check that a correct replay is not rejected as different (M15)."""
        self._world.hit("a replay is rejected" if fields["items"] else "a replay cannot be compared")
        wrong = any(rank.replica.content.startswith(WRONG) for rank in group.ranks.values())
        flipped = any(rank.replica.flips for other in self._groups for rank in other.ranks.values())
        if fields["items"] and not (wrong or flipped):
            self._world.fail("M15", f"{group.process} replayed correctly, but its replay was rejected")

    def _verdict(self, group: GroupView, fields: Mapping[str, Any]) -> None:
        """Check that every group reported as diverged differs from the majority of the in-sync groups."""
        in_sync = {other.process.replica_id: _flips(other) for other in self._in_sync(group)}
        majority = [
            _majority([flips[index] for flips in in_sync.values()]) for index in range(len(group.ranks))
        ]
        self._world.hit(f"a verdict: {fields['outcome']}")
        if fields["outcome"] == "heal":
            for name in fields["condemned"]:
                if name not in in_sync:
                    self._world.fail("P11", f"{name} is reported as diverged but is not in sync")
                if all(own == common for own, common in zip(in_sync[name], majority, strict=True)):
                    self._world.fail(
                        "P11", f"{name} is reported as diverged but matches the majority: {in_sync}"
                    )
                if name == group.process.replica_id:
                    self._diverged.add(group)
        decided = all(common is not None for common in majority)
        clean = any(list(flips) == majority for flips in in_sync.values())
        if fields["outcome"] == "end" and decided and clean and "again" not in fields["reason"]:
            self._world.fail("P11", f"{group.process} exits although a majority agrees: {in_sync}")

    def fetched(self, rank: RankView, fetched: Fetched) -> None:
        """Check that a joiner never loads the state of a minority of its donors."""
        state = fetched.state
        held = fetched.donors_flips
        rank.unheeded_commits = 0
        if state.content.startswith(WRONG):
            self._world.fail("M15", f"{rank.name} has fetched a wrongly replayed state")
        if held and 2 * sum(flips == state.flips for flips in held) < len(held):
            self._world.fail("P11", f"{rank.name} takes the state of a minority of {len(held)} donors")

    def _in_sync(self, group: GroupView) -> list[GroupView]:
        """Return the members of the group's quorum that are in sync, or were until the current verdict.

        That includes dead members, because a verdict is drawn from their blocks too.
        """
        core = group.core
        assert core is not None and core.adopted is not None
        members = {member.process for member in core.adopted.members}
        return [
            other
            for other in self._groups
            if other.process in members and not any(rank.core.catching_up for rank in other.ranks.values())
        ]


def _flips(group: GroupView) -> Flips:
    return tuple(rank.replica.flips for _, rank in sorted(group.ranks.items()))


def _majority(values: list[frozenset[int]]) -> frozenset[int] | None:
    value, count = Counter(values).most_common(1)[0]
    return value if 2 * count > len(values) else None
