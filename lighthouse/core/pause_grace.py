"""Lets groups that have paused together continue together (rule L12).

They neither fall silent nor wake at exactly the same time. Without this rule, the first to wake would train alone.
"""

from __future__ import annotations

from lighthouse.common.messages import SILENT, Process
from lighthouse.core.clock import NEVER_MS
from lighthouse.core.forming import Plan, Wait
from lighthouse.core.peer import Liveness, Peer
from lighthouse.core.roster import Roster


class PauseGrace:
    """Notices a *standstill*, in which every member is silent, and delays the first quorum after it."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._earlier: set[Process] = set()
        """The members of the quorums before the last one, back to the newest of them that has committed a step."""
        self._until_ms = 0
        """The end of the grace time after the last standstill; ``NEVER_MS`` during one."""

    def watch(self) -> None:
        """Note whether a standstill has begun or ended. Call before each decision."""
        roster = self._roster
        members = roster.members()
        if members and all(map(_is_silent, members)) and not any(map(self._is_back, self._earlier)):
            self._until_ms = NEVER_MS
        elif self._until_ms == NEVER_MS:
            self._until_ms = roster.timer.now_ms + roster.config.restart_grace_ms

    def hold_back(self, plan: Plan) -> Plan | Wait:
        """Return ``plan``, unless it leaves out a group that may be about to wake."""
        roster = self._roster
        if plan.reload or not roster.timer.now_ms < self._until_ms < NEVER_MS:
            return plan
        names = sorted(process.replica_id for process in self._companions(plan) if self._may_wake(process))
        if not names:
            return plan
        return Wait(
            f"for {', '.join(names)} to wake, after a pause of all groups", self._until_ms, could_form=True
        )

    def was_with_members(self, process: Process) -> bool:
        """Return True if ``process`` left the quorum just before the standstill that is now ending."""
        return process in self._earlier and self._roster.timer.now_ms < self._until_ms

    def quorum_ends(self, plan: Plan) -> None:
        """Note that ``plan`` is about to replace the last quorum."""
        self._earlier = self._companions(plan)

    def _companions(self, plan: Plan) -> set[Process]:
        """Return the processes that have missed no step, and are not known to be gone."""
        earlier = () if plan.committed else self._earlier
        return {process for process in (*earlier, *self._roster.ranks) if process not in self._roster.gone}

    def _is_back(self, process: Process) -> bool:
        """Return True if a group that is no longer a member has woken. The first to fall silent may wake first."""
        peer = self._roster.peer(process)
        return peer is not None and peer.connected and not peer.is_absent

    def _may_wake(self, process: Process) -> bool:
        peer = self._roster.peer(process)
        if peer is None:
            return process.replica_id not in self._roster.peers
        return peer.overdue or not self._roster.counts(peer)


def _is_silent(peer: Peer) -> bool:
    return peer.phase == SILENT or peer.liveness in (Liveness.UNHEARD, Liveness.LOST)
