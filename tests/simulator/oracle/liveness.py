"""Checks that a run never stalls: it commits while it can, and otherwise saves and exits (rules L17 to L19).

What is possible follows from the injected faults alone. The Lighthouse's opinion is not consulted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import Any

from lighthouse.common.deadlines import LINK_TEST_FLOOR_S
from lighthouse.common.messages import Head, Process
from simulator.fabric import Fabric
from simulator.network import Network
from simulator.oracle.quorums import QuorumOracle
from simulator.oracle.views import GroupView

BOUND_TIMEOUTS = 15
"""The bound on a standstill, in multiples of ``timeout_ms``."""
BOUND_FLOORS = 5
"""The bound also has this many least durations of a silent link test, which do not shrink with ``timeout_ms``."""
LEAST_GOODPUT = 0.9
"""The share of the steps with a dead link that a run must also commit if that link flaps."""


class Outlook(Enum):
    """What the faults allow."""

    CAN_COMMIT = "enough healthy groups can reach each other, and one of them holds the newest state"
    CUT_APART = "enough groups are healthy and one holds the newest state, but too few can reach each other"
    UNKNOWN = "other faults are being injected, too few groups are healthy, or none holds the newest state"


class LivenessOracle:
    """Measures the time without a commit since the faults last changed."""

    def __init__(self, network: Network, fabric: Fabric, quorums: QuorumOracle) -> None:
        self._world = network.world
        self._network = network
        self._fabric = fabric
        self._quorums = quorums
        settings = self._world.settings
        self.bound_ms = BOUND_TIMEOUTS * settings.timeouts.timeout_ms + BOUND_FLOORS * round(
            1000 * LINK_TEST_FLOOR_S
        )
        self.give_up_ms = min(settings.busy_timeout_ms, settings.timeouts.outage_limit_ms)
        self.outlook = Outlook.UNKNOWN
        self.longest_ms = 0
        """The longest standstill during which the run could have committed."""
        self._outlook_ms = 0
        self._commit_ms = 0
        self._step_times_ms: dict[int, int] = {}
        self._gave_up_ms = 0
        self._unsaved: Head | None = None
        """The newest state among the groups that have given up, until one of them has saved it."""
        self._saved = Head()

    @property
    def has_settled(self) -> bool:
        """True if the run has committed, or has saved and ended, since the faults last changed."""
        acted_ms = max(self._commit_ms, self._gave_up_ms if self._unsaved is None else 0)
        return acted_ms > max(self._outlook_ms, self._fabric.changed_ms)

    def read(self, writer: str, process: Process, kind: str, fields: Mapping[str, Any]) -> None:
        """Handle an event about ``process`` in the log of ``writer``: "lighthouse" or "group"."""
        if writer == "group" and kind == "commit":
            self._commit_ms = self._world.now_ms
            self._step_times_ms.setdefault(fields["step"], self._commit_ms)

    def steps_since(self, since_ms: int) -> int:
        """Return how many steps were first committed after that time."""
        return sum(time_ms > since_ms for time_ms in self._step_times_ms.values())

    def check_goodput(self, control: LivenessOracle, since_ms: int) -> None:
        """Compare this run, whose links have flapped since that time, with one in which they have stayed down."""
        steps = self.steps_since(since_ms)
        with_dead_links = control.steps_since(since_ms)
        if steps < LEAST_GOODPUT * with_dead_links:
            self._world.fail(
                "L19", f"{steps} steps with flapping links, but {with_dead_links} with dead ones"
            )

    def gives_up(self, group: GroupView) -> None:
        """Check that a group is told to give up only after the limit, and note the state that must be saved."""
        world = self._world
        world.hit("a run gives up")
        self._gave_up_ms = world.now_ms
        # Among other faults, the news of a commit can reach the Lighthouse too late, and its order the groups.
        still_ms = world.now_ms - self._commit_ms
        if world.settings.only_dead_nics and still_ms < 0.9 * self.give_up_ms:
            world.fail("L18", f"{group.process} gives up only {still_ms} ms after the last commit")
        able_ms = world.now_ms - max(self._outlook_ms, self._fabric.changed_ms)
        is_needless = self.outlook is Outlook.CAN_COMMIT and able_ms > self.give_up_ms / 2
        if world.settings.only_dead_nics and is_needless:
            world.fail("L18", f"{group.process} gives up, although {self.outlook.value}")
        if self._holds_state(group) and group.core is not None and group.core.head.step > self._saved.step:
            self._unsaved = group.core.head

    def saved(self, head: Head) -> None:
        """Note a save by a group that has given up."""
        self._saved = max(self._saved, head, key=lambda one: one.order)
        if self._unsaved is not None and head.order >= self._unsaved.order:
            self._unsaved = None

    def check(self) -> None:
        """Look at the faults, and fail if the run has stood still for longer than they excuse."""
        world = self._world
        outlook = self._look()
        if outlook is not self.outlook:
            self.outlook = outlook
            self._outlook_ms = world.now_ms
        since_ms = max(self._outlook_ms, self._fabric.changed_ms, self._commit_ms)
        if outlook is Outlook.CAN_COMMIT:
            self.longest_ms = max(self.longest_ms, world.now_ms - since_ms)
            if world.now_ms - since_ms > self.bound_ms:
                world.fail("liveness", f"no commit since {since_ms} ms, although {outlook.value}")
        elif outlook is Outlook.CUT_APART:
            since_ms = max(since_ms, self._gave_up_ms)
            if world.now_ms - since_ms > self.give_up_ms + self.bound_ms:
                world.fail("L18", f"the run has not ended since {since_ms} ms, although {outlook.value}")
        if self._unsaved is not None and world.now_ms - self._gave_up_ms > self.bound_ms:
            if world.settings.only_dead_nics:
                world.fail("L18", f"the run has given up without saving {self._unsaved}")
            self._unsaved = None  # Another fault has killed the holder.

    def _look(self) -> Outlook:
        settings = self._world.settings
        if not self._world.calm:
            return Outlook.UNKNOWN
        newest = {
            group.process.replica_id: group for group in self._quorums.groups if self._is_healthy(group)
        }
        holders = [
            group for group in self._quorums.groups if self._is_healthy(group) and self._holds_state(group)
        ]
        # A standby or a successor is newer than the process that holds the state.
        healthy = list({**newest, **{group.process.replica_id: group for group in holders}}.values())
        needed = max(
            settings.lighthouse.min_replicas,
            settings.min_replica_size,
            settings.batch.wait * settings.batch.shards,
        )
        if not holders or len(healthy) < needed:
            return Outlook.UNKNOWN
        for holder in holders:
            peers = [group for group in healthy if group is not holder and self._can_work(holder, group)]
            if has_clique(peers, needed - 1, self._can_work):
                return Outlook.CAN_COMMIT
        return Outlook.CUT_APART

    def _is_healthy(self, group: GroupView) -> bool:
        is_running = all(life.alive and not life.paused for life in group.lives)
        return is_running and not group.hung

    def _holds_state(self, group: GroupView) -> bool:
        core = group.core
        lineage = self._quorums.lineage
        if core is None or core.ended is not None or not core.in_sync or group.stranded:
            return False
        if core.head.step == 0 and self._has_other_initial_state(core.head):
            return False
        # A member that has voted holds the averages of the next step too (rule M5).
        return lineage.has(core.head) and core.head.step + (core.voted is not None) >= lineage.last_step

    def _has_other_initial_state(self, head: Head) -> bool:
        """Return True if the run starts from another state than ``head``, and a hung member still holds it (rule L5)."""
        by_id = self._quorums.by_id
        if not by_id or (last := by_id[max(by_id)]).base == head:
            return False
        members = {member.process for member in last.members}
        hung = [one.core for one in self._quorums.groups if one.process in members and one.alive and one.hung]
        return any(core is not None and core.in_sync and core.head == last.base for core in hung)

    def _can_work(self, one: GroupView, other: GroupView) -> bool:
        if self._network.blocked(one.leader.host, other.leader.host):
            return False
        ranks = zip(one.lives, other.lives, strict=True)
        return not any(self._fabric.fault_between(mine, [theirs]) for mine, theirs in ranks)


def has_clique(
    groups: Sequence[GroupView], size: int, can_work: Callable[[GroupView, GroupView], bool]
) -> bool:
    """Return True if ``size`` of the groups all work with each other."""
    if size <= 0:
        return True
    for index in range(len(groups) - size + 1):
        peers = [other for other in groups[index + 1 :] if can_work(groups[index], other)]
        if has_clique(peers, size - 1, can_work):
            return True
    return False
