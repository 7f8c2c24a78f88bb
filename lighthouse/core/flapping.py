"""Finds the group that keeps breaking quorums, although its links work when a search tests them (rule L19)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from lighthouse.common.messages import Process
from lighthouse.core.forming import Plan, count_groups
from lighthouse.core.link_tests import Experiment, LinkTests
from lighthouse.core.offenders import MEMORY_TIMEOUTS, RECENT_TIMEOUTS, Offenders
from lighthouse.core.patrol import Catch, Patrol
from lighthouse.core.peer import Peer
from lighthouse.core.roster import Roster
from lighthouse.core.suspects import Suspect, Suspects, first_names

_REPORTS = 4
"""A group that was the first to report this many breaks in a row is left out on trial."""
_DROPOUTS = 4
"""Fewer losses of a connection within ``RECENT_TIMEOUTS`` cost too little to act on."""


@dataclass(frozen=True, slots=True)
class _Break:
    """A quorum that has failed in its communicator, after which all links passed their tests."""

    at_ms: int
    reporter: str
    """The group that reported it first. Empty if the quorum before it had failed at the same step."""


@dataclass(frozen=True, slots=True)
class _Accusation:
    """A group that the next quorum should do without."""

    peer: Peer
    breaks: int
    finding: str
    is_proven: bool
    partners: tuple[str, ...] = ()
    tests: Sequence[Experiment] = ()
    is_trial: bool = False
    """No test has failed. The quorums without the group will show whether it was the cause."""


class Flapping:
    """Keeps the broken quorums that no search explains, and charges them to a group once there is evidence."""

    def __init__(self, roster: Roster, tests: LinkTests, suspects: Suspects, offenders: Offenders) -> None:
        self._roster = roster
        self._suspects = suspects
        self._offenders = offenders
        self._patrol = Patrol(roster, tests)
        self._breaks: list[_Break] = []
        # When each process has recently dropped out of a quorum by losing its connection.
        self._dropouts: dict[Process, list[int]] = {}
        self._accusation: _Accusation | None = None
        # The group that was last left out on trial, until the next break decides the trial.
        self._on_trial = ""
        # The groups without which the quorums broke as well.
        self._acquitted: set[str] = set()

    @property
    def wanted_change(self) -> str | None:
        """Why the last quorum should end, or None."""
        if self._accusation is None:
            return None
        return f"{self._accusation.peer.replica_id} keeps breaking quorums"

    # --- evidence ---

    def note_culprit(self, peer: Peer, suspect: Suspect) -> None:
        """Charge a broken quorum to a group that a search has found. A proven fault also explains the recent ones."""
        breaks = 1
        if suspect.is_proven:
            breaks += sum(self._is_within(RECENT_TIMEOUTS, one.at_ms) for one in self._breaks)
            self._breaks = []
        self._offenders.charge(peer, breaks, suspect.partners, suspect.is_proven)

    def note_break(self, members: Sequence[Peer], reporter: str) -> None:
        """Record a broken quorum whose ``members`` have all passed their tests."""
        self._breaks = [one for one in self._breaks if self._is_within(MEMORY_TIMEOUTS, one.at_ms)]
        if not self._breaks and not self._on_trial:
            self._acquitted.clear()
        self._breaks.append(_Break(self._roster.timer.now_ms, reporter))
        if len(self._breaks) > 1:
            timeouts = min(RECENT_TIMEOUTS * (len(self._breaks) - 1), MEMORY_TIMEOUTS)
            self._patrol.extend(timeouts * self._roster.config.timeouts.timeout_ms)
        tried = self._on_trial
        self._on_trial = ""
        if tried in self._suspects:
            self._acquitted.add(tried)
            self._offenders.acquit(tried)
        self._accusation = self._accusation or self._relapse(members, reporter, tried) or self._trial(members)

    def note_dropouts(self) -> None:
        """Record the members that the last quorum has lost, unless they are so many that the fault is not theirs."""
        self._dropouts = {
            process: recent
            for process, times_ms in self._dropouts.items()
            if (recent := [at_ms for at_ms in times_ms if self._is_within(RECENT_TIMEOUTS, at_ms)])
        }
        lost = [peer for peer in self._roster.members() if peer.lost]
        if 2 * len(lost) <= len(self._roster.ranks):
            for peer in lost:
                self._dropouts.setdefault(peer.process, []).append(self._roster.timer.now_ms)

    def follow_tests(self) -> None:
        """Take the results of the tests that run beside the quorum."""
        if catch := self._patrol.follow_round():
            self._accusation = self._accusation or self._caught(catch)

    def start_tests(self) -> None:
        """Begin the tests that are due. Call only while a quorum is in force."""
        self._patrol.start_round()

    def cancel_tests(self) -> None:
        """End the running tests without a result."""
        self._patrol.cancel_round()

    def _is_within(self, timeouts: int, at_ms: int) -> bool:
        return self._roster.timer.now_ms - at_ms < timeouts * self._roster.config.timeouts.timeout_ms

    # --- who is accused ---

    def _caught(self, catch: Catch) -> _Accusation:
        """Accuse the group that has failed its tests. Of a link's ends, prefer a joiner, and then a reporter."""
        reporters = [one.reporter for one in self._breaks]
        peer = max(
            reversed(catch.ends),
            key=lambda end: (self._roster.is_joiner(end), reporters.count(end.replica_id)),
        )
        names = (other.replica_id for test in catch.tests for other in test.peers if other is not peer)
        partners = tuple(dict.fromkeys(names))
        is_proven = len(catch.ends) == 1
        finding = f"fails link tests with {first_names(partners)} from time to time"
        if not is_proven:
            finding += "; either side may be at fault"
        return _Accusation(peer, max(len(self._breaks), 2), finding, is_proven, partners, catch.tests)

    def _relapse(self, members: Sequence[Peer], reporter: str, tried: str) -> _Accusation | None:
        """Accuse a member that has been on probation. The break may be unrelated, unless that member has reported it."""
        peer = self._offenders.last_to_return(members)
        offender = None if peer is None else self._offenders.of(peer)
        if peer is None or offender is None:
            return None
        # The quorums held while it was out. That means something only if they had links.
        has_failed_trial = peer.replica_id == tried and len(members) > 2
        finding = "was in another quorum that broke after its return"
        is_proven = peer.replica_id == reporter and (offender.is_proven or has_failed_trial)
        return _Accusation(peer, 1, finding, is_proven, offender.partners)

    def _trial(self, members: Sequence[Peer]) -> _Accusation | None:
        """Accuse the group that always reports first. It may only be the culprit's neighbor, so tests come first."""
        reporters = [one.reporter for one in self._breaks if one.reporter][-_REPORTS:]
        if self._patrol.has_seen_failure:
            return None
        for peer in members:
            if reporters.count(peer.replica_id) == _REPORTS and peer.replica_id not in self._acquitted:
                finding = f"passes its link tests, but was the first to fail in {_REPORTS} quorums in a row"
                return _Accusation(peer, _REPORTS, finding, is_proven=False, is_trial=True)
        return None

    def _returning_dropout(self, plan: Plan) -> _Accusation | None:
        """Accuse a process that is back once more after losing its connection. One that has died never is."""
        for peer in plan.members:
            dropouts = len(self._dropouts.get(peer.process, ()))
            if not dropouts or self._roster.is_member(peer):
                continue
            if dropouts >= _DROPOUTS or self._offenders.last_to_return([peer]):
                del self._dropouts[peer.process]
                return _Accusation(
                    peer, dropouts, "keeps losing its connection to the Lighthouse", is_proven=True
                )
        return None

    # --- the next quorum ---

    def drop_accusation(self) -> None:
        """Forget the accused group, because the next quorum has members that cannot be tested."""
        self._accusation = None

    def apply(self, plan: Plan, least_groups: int) -> Plan:
        """Return the plan without the accused group. If the run needs that group, it is only named."""
        accusation = self._accusation or self._returning_dropout(plan)
        self._accusation = None
        if accusation is None or accusation.peer not in plan.members:
            return plan
        peer = accusation.peer
        members = tuple(other for other in plan.members if other is not peer)
        holders = plan.holders - {peer.process}
        if not holders or peer.replica_id in self._roster.successors:
            self._patrol.stop()  # It would end one quorum after another, while the others fetch the state.
            return plan
        self._breaks = []
        self._offenders.charge(peer, accusation.breaks, accusation.partners, accusation.is_proven)
        suspect = Suspect(peer.process, accusation.partners, accusation.is_proven, finding=accusation.finding)
        self._suspects.add([(peer, suspect, accusation.tests)])
        if count_groups(members) < least_groups:
            # A launcher has seen the event, and moves the group if it has a spare.
            self._suspects.clear(peer)
            self._patrol.stop()
            return plan
        if accusation.is_trial:
            self._on_trial = peer.replica_id
        return replace(plan, members=members, holders=holders)
