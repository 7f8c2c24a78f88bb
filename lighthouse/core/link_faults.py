"""Decides when failed quorums call for a search, and when the run gives up (rules L17 to L19)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from lighthouse.common.messages import INJECTED_DEAD_LINK, INJECTED_FAILURE, Fault, GiveUp, Head, Process
from lighthouse.core.decision_log import DecisionLog
from lighthouse.core.flapping import Flapping
from lighthouse.core.forming import Plan, Wait, count_groups
from lighthouse.core.link_search import Finding
from lighthouse.core.link_tests import LinkTests
from lighthouse.core.peer import Peer
from lighthouse.core.roster import Roster
from lighthouse.core.search_run import SearchRun
from lighthouse.core.suspects import Suspect, Suspects, first_names

_LEAST_FAILURES = 3
"""The run gives up only after this many failures, however long ago the first one was."""
_MOST_REASONS = 3
_SOUND_TIMEOUTS = 8
"""A repeated reduction and its build fail within this many timeouts. A quorum that has lasted longer was sound."""


@dataclass(slots=True)
class _Failure:
    """The faults that members have reported in the last quorum."""

    reason: str
    first_reporter: str
    is_late: bool
    """The quorum had been sound for a long time, as in a DiLoCo window."""
    reporters: set[Process] = field(default_factory=set[Process])
    """The members whose communicator has failed."""
    may_be_slow: bool = True
    """All of them have said so; see ``Fault``."""
    is_injected: bool = False


@dataclass(slots=True)
class _Standstill:
    """The failures since the last commit that no death explains."""

    base: Head
    # Those that were planned when it began.
    processes: frozenset[Process]
    since_ms: int
    reason: str
    # Failed quorums, and searches that found too few groups (rule L18).
    failures: int = 0
    # When the last of them was counted.
    failed_ms: int = 0
    # How many searches have begun.
    searches: int = 0
    next_search_ms: int = 0
    # The last failure was in a communicator, and no search has followed it yet.
    owes_search: bool = False
    # Of the last failure; see ``_Failure``.
    may_be_slow: bool = False
    # The members that reported the last failure. They lose a tie in the search.
    doubted: frozenset[Process] = frozenset()
    # The group that reported the first failure. Empty after a further failure.
    first_reporter: str = ""
    # Whether the last failure may have been caused by a host's links.
    is_evidence: bool = False

    def count_failure(self, now_ms: int) -> None:
        self.failures += 1
        self.failed_ms = now_ms

    def is_ended_by(self, plan: Plan) -> bool:
        """Return True after a commit, or if all groups have been started again."""
        return plan.base != self.base or self.processes.isdisjoint(peer.process for peer in plan.members)


def least_groups(roster: Roster, peers: Iterable[Peer]) -> int:
    """Return the size of the smallest quorum in which the Lighthouse and all ``peers`` allow a step."""
    wanted = (
        max(peer.link_tests.least_groups, peer.least_groups) for peer in peers if peer.link_tests is not None
    )
    return max([roster.config.min_replicas, *wanted])


class LinkFaults:
    """Reviews each planned quorum. A restarted Lighthouse knows only the ``Offenders``, and searches again."""

    def __init__(
        self, roster: Roster, tests: LinkTests, suspects: Suspects, flapping: Flapping, decisions: DecisionLog
    ) -> None:
        self._roster = roster
        self._tests = tests
        self._suspects = suspects
        self._flapping = flapping
        self._decisions = decisions
        self._formed_ms = roster.timer.now_ms
        # The faults of the last quorum that have not been counted yet. ``_count_failure`` takes them.
        self._failure: _Failure | None = None
        # A plan has been reviewed since the last quorum formed. Later faults are ignored, so a quorum fails only
        # once.
        self._is_reviewed = False
        self._standstill: _Standstill | None = None
        self._search: SearchRun | None = None
        # The order to save and end, once the run has given up.
        self._give_up: GiveUp | None = None
        # For each process that must get that order and is not gone, the session on which it got it, or -1.
        self._told: dict[Process, int] = {}

    def on_quorum(self) -> None:
        """Note that a quorum has formed."""
        self._end_search()
        self._formed_ms = self._roster.timer.now_ms
        self._failure = None
        self._is_reviewed = False
        if self._standstill is not None:
            self._standstill.owes_search = False

    def on_fault(self, reporter: Peer, fault: Fault) -> None:
        """Record a member's fault in the last quorum."""
        if self._is_reviewed:
            return
        if self._failure is None:
            self._failure = _Failure(
                f"{reporter.replica_id} reported: {fault.reason}", reporter.replica_id, self._has_lasted()
            )
        if fault.in_communicator:
            self._failure.reporters.add(reporter.process)
            self._failure.may_be_slow &= fault.may_be_slow
            self._failure.is_injected |= (
                INJECTED_FAILURE in fault.reason or INJECTED_DEAD_LINK in fault.reason
            )

    def review(self, plan: Plan) -> Plan | Wait:
        """Return the plan without the groups that fail their link tests, or what to wait for."""
        if any(peer.link_tests is None for peer in plan.members):
            self._end_search()
            self._flapping.drop_accusation()
            return plan
        if self._is_ending(plan):
            return Wait("for the groups to save and leave")
        if self._search is not None and not set(self._search.peers) <= set(plan.members):
            self._end_search()
        self._count_failure(plan)
        if self._search is None and self._gives_up(plan):
            return Wait("for the groups to save and leave")
        needs_search = self._search is not None or self._needs_search(plan)
        result = self._advance_search(plan) if needs_search else plan
        return result if isinstance(result, Wait) else self._flapping.apply(result, self._least(plan))

    # --- rule L17 ---

    def _count_failure(self, plan: Plan) -> None:
        """Count the last quorum as failed if it had a fault that no missing member explains."""
        if not self._is_reviewed:
            self._flapping.note_dropouts()
        failure = self._failure
        was_sound = not self._is_reviewed and self._has_lasted()
        if failure is not None:
            was_sound = failure.is_late
        self._failure = None
        self._is_reviewed = True
        if self._standstill is not None and (was_sound or self._standstill.is_ended_by(plan)):
            self._standstill = None
        if failure is None or not self._has_all_members(plan):
            return
        standstill = self._standstill_at(plan)
        standstill.first_reporter = "" if standstill.failures else failure.first_reporter
        standstill.count_failure(self._roster.timer.now_ms)
        standstill.reason = failure.reason
        standstill.may_be_slow = failure.may_be_slow
        standstill.is_evidence = not (failure.may_be_slow or failure.is_injected)
        # If every build is slow, link tests expire too. One round with several pairs shows whether that is so.
        is_worth_a_round = not standstill.searches and len(plan.members) >= 4
        standstill.owes_search = bool(failure.reporters) and (is_worth_a_round or not failure.may_be_slow)
        standstill.doubted = frozenset(failure.reporters)

    def _has_lasted(self) -> bool:
        age_ms = self._roster.timer.now_ms - self._formed_ms
        return age_ms > _SOUND_TIMEOUTS * self._roster.config.timeouts.timeout_ms

    def _standstill_at(self, plan: Plan) -> _Standstill:
        if self._standstill is None:
            processes = frozenset(peer.process for peer in plan.members)
            self._standstill = _Standstill(plan.base, processes, self._roster.timer.now_ms, "")
        return self._standstill

    def _has_all_members(self, plan: Plan) -> bool:
        """Return False if a member of the last quorum is missing, which explains its failure."""
        return self._roster.ranks.keys() <= {peer.process for peer in plan.members}

    def _needs_search(self, plan: Plan) -> bool:
        if len(plan.members) == 1:
            self._suspects.clear(plan.members[0])  # A group on its own needs no link.
            return False
        owes_search = self._standstill is not None and self._standstill.owes_search
        return self._has_suspect(plan) or (owes_search and self._has_all_members(plan))

    def _has_suspect(self, plan: Plan) -> bool:
        """Return whether the plan has a suspect, which it has only if no quorum can form without them."""
        return any(peer.replica_id in self._suspects for peer in plan.members)

    def _advance_search(self, plan: Plan) -> Plan | Wait:
        """Begin or continue a search. Return the plan that results from it, or what to wait for."""
        standstill = self._standstill_at(plan)
        if self._search is None:
            if not self._roster.timer.poll(standstill.next_search_ms):
                return self._wait_for_links(plan)
            self._search = self._begin_search(plan, standstill)
        finding = self._search.advance()
        if standstill.may_be_slow and self._search.has_only_failed and not self._has_suspect(plan):
            self._end_search()
            standstill.owes_search = False
            return plan
        if finding is None:
            return self._wait_for_links(plan)
        self._conclude(self._search, finding, standstill)
        self._end_search()
        standstill.owes_search = False
        return self._without_suspects(plan, standstill)

    def _without_suspects(self, plan: Plan, standstill: _Standstill) -> Plan | Wait:
        """Return the plan without the groups that a search has left out, or schedule another if too few remain."""
        members = tuple(
            peer
            for peer in plan.members
            if peer.replica_id not in self._suspects and peer.process not in self._roster.gone
        )
        holders = plan.holders & {peer.process for peer in members}
        is_enough = len(members) == len(plan.members) or count_groups(members) >= self._least(plan)
        if holders and is_enough:
            return replace(plan, members=members, holders=holders)
        timeouts = self._roster.config.timeouts
        standstill.count_failure(self._roster.timer.now_ms)
        delay_ms = min(timeouts.heartbeat_timeout_ms * standstill.searches, timeouts.timeout_ms)
        standstill.next_search_ms = self._roster.timer.now_ms + delay_ms
        self._roster.timer.poll(standstill.next_search_ms)
        return self._wait_for_links(plan)

    def _least(self, plan: Plan) -> int:
        return least_groups(self._roster, plan.members)

    def _wait_for_links(self, plan: Plan) -> Wait:
        text = "for link tests to show which groups work together"
        if self._has_suspect(plan):
            text = f"for {self._least(plan)} groups that pass their link tests together"
        return Wait(text, total_loss=plan.lost_steps is not None)

    def _begin_search(self, plan: Plan, standstill: _Standstill) -> SearchRun:
        self._suspects.cancel_retests()
        self._flapping.cancel_tests()
        attempt = standstill.searches
        if attempt == 0 and self._has_suspect(plan):
            attempt = 1  # An earlier search has found that suspect.
        standstill.searches += 1
        self._decisions.log(f"testing the links between {len(plan.members)} groups")
        return SearchRun(self._tests, plan.members, plan.holders, standstill.doubted, attempt)

    def _end_search(self) -> None:
        if self._search is not None:
            self._search.close()
            self._search = None

    def _conclude(self, run: SearchRun, finding: Finding, standstill: _Standstill) -> None:
        """Report the result of a search, clear the groups that it has kept, and make the others suspects."""
        peers = run.peers
        for index in finding.kept:
            self._suspects.clear(peers[index])
        names = first_names([peers[index].replica_id for index in sorted(finding.left_out)])
        outcome = f"without {names}, {len(finding.kept)} of" if names else "all"
        noun = "rounds" if run.rounds > 1 else "round"
        text = f"{run.rounds} {noun} of link tests: {outcome} {len(peers)} groups pass"
        if finding.is_holder_cut_off:
            holder = peers[finding.kept[0]].replica_id
            text += (
                f". Only {holder} has the state, and it fails with groups that work with each other:"
                " check its network, or stop the run so that it saves, and start it again"
            )
        if names:
            self._decisions.announce(text)
        else:
            self._decisions.log(text)
        has_broken = standstill.owes_search and standstill.is_evidence
        if has_broken and not finding.left_out:
            self._flapping.note_break(peers, standstill.first_reporter)
        # If most groups fail, the network is down, and that is no evidence against any of them.
        is_their_fault = has_broken and len(finding.left_out) <= len(finding.kept)
        failed = run.failed_tests()
        found = []
        for index, evidence in sorted(finding.left_out.items()):
            peer = peers[index]
            if self._roster.successors.get(peer.replica_id) is peer:
                self._roster.retire(peer.process, "this successor has failed its link tests")
                continue
            partners = tuple(peers[partner].replica_id for partner in evidence.partners)
            suspect = Suspect(peer.process, partners, evidence.is_proven, evidence.fails_only_with_all)
            if is_their_fault:
                self._flapping.note_culprit(peer, suspect)
            found.append((peer, suspect, failed[peer]))
        self._suspects.add(found)

    # --- rule L18 ---

    def _gives_up(self, plan: Plan) -> bool:
        """Tell all groups to save and end if the failures have lasted too long. Return whether it has done so."""
        standstill = self._standstill
        if standstill is None or standstill.failures < _LEAST_FAILURES:
            return False
        limit_ms = max(peer.link_tests.give_up_ms for peer in plan.members if peer.link_tests is not None)
        outage_limit_ms = self._roster.config.timeouts.outage_limit_ms
        key = "outage_limit_ms" if outage_limit_ms < limit_ms else "busy_timeout_ms"
        limit_ms = min(limit_ms, outage_limit_ms)
        if standstill.failed_ms - standstill.since_ms < limit_ms:
            return False
        evidence = self._suspects.reasons()[:_MOST_REASONS] or [standstill.reason]
        reason = (
            f"no quorum has been able to commit step {standstill.base.step + 1} for {limit_ms / 1000:g} s"
            f" ({key}): {'; '.join(evidence)}"
        )
        self._decisions.log(f"the run saves and ends, because {reason}", "gave_up", {"reason": reason})
        self._give_up = GiveUp(reason)
        self._told = {peer.process: -1 for peer in self._roster.peers.values() if peer.link_tests is not None}
        self._standstill = None
        self._suspects.forget_all()
        self.repeat_order()
        return True

    def repeat_order(self) -> None:
        """Send ``GiveUp`` once per session to each process that was connected when the run gave up."""
        for process, session in list(self._told.items()):
            peer = self._roster.peer(process)
            if process in self._roster.gone:
                del self._told[process]
            elif self._give_up is not None and peer and peer.connected and peer.session != session:
                self._told[process] = peer.session
                self._roster.send(peer, self._give_up)

    def _is_ending(self, plan: Plan) -> bool:
        return any(peer.process in self._told for peer in plan.members)
