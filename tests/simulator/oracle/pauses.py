"""Checks that no timeout destroys the newest state (promise P14, rule M27)."""

from __future__ import annotations

from simulator.oracle.quorums import QuorumOracle
from simulator.oracle.views import GroupView
from simulator.world import World


def check_end(world: World, quorums: QuorumOracle, group: GroupView, reason: str, was_killed: bool) -> None:
    """Check the first exit of a group's process. If pauses are the only faults, a timeout must have caused it."""
    if not world.settings.only_pauses:
        return
    if not was_killed:
        world.fail("M27", f"a rank of {group.process} exits although nothing has died: {reason}")
    others = [_held_step(other) for other in quorums.groups if other is not group and other.ended is None]
    if _held_step(group) > max([0, *others]):
        world.fail("P14", f"{group.process} is the last holder of step {_held_step(group)}, and is {reason}")


def _held_step(group: GroupView) -> int:
    """A member that has voted holds the averages of the next step too (rule M5)."""
    core = group.core
    return 0 if core is None or not core.in_sync else core.head.step + (core.voted is not None)
