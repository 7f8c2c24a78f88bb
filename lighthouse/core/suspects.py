"""The groups that have failed their link tests. Each is tested again beside the running quorum until it passes (rule L17).

A retest involves one member, unless only a larger set has shown the fault. It ends no quorum and stops no step.
A suspect on probation must pass every retest for some time (rule L19).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from lighthouse.common.messages import Announce, Process
from lighthouse.core.blame import MAX_DELAY_MS, Blame
from lighthouse.core.decision_log import DecisionLog
from lighthouse.core.interface import Offender
from lighthouse.core.link_tests import MOST_BUILD_FACTOR, Experiment, LinkTests
from lighthouse.core.offenders import Offenders
from lighthouse.core.peer import Peer
from lighthouse.core.roster import Roster

_MOST_NAMES = 4


@dataclass(slots=True)
class Suspect:
    """What is known against one group. It outlasts the group's process, because the fault may be its host's."""

    process: Process
    partners: tuple[str, ...]
    """See ``link_search.Evidence``, like the next two fields."""
    is_proven: bool
    fails_only_with_all: bool = False
    finding: str = ""
    """What speaks against it, if that is not the result of a search."""
    ranks: tuple[int, ...] = ()
    """The group ranks on which its tests have failed."""
    error: str = ""
    failures: int = 0
    """How often in a row ``process`` was found at fault."""
    retest_ms: int = 0
    retest: Experiment | None = None
    reason: str = ""
    """The evidence, for people."""
    passing_since_ms: int | None = None
    """Since when it has passed every retest of its probation, on ``session``."""
    session: int = -1


class Suspects:
    """Keeps suspects out of quorums, in addition to the groups that ``blame`` has evicted."""

    def __init__(
        self, roster: Roster, blame: Blame, tests: LinkTests, offenders: Offenders, decisions: DecisionLog
    ) -> None:
        self._roster = roster
        self._blame = blame
        self._tests = tests
        self._offenders = offenders
        self._decisions = decisions
        self._suspects: dict[str, Suspect] = {}
        self._delays: dict[str, tuple[int, int]] = {}
        """Each group's last delay and its end. A link that passes tests and then fails again is tried ever less often."""

    def __contains__(self, replica_id: str) -> bool:
        return replica_id in self._suspects

    def __len__(self) -> int:
        return len(self._suspects)

    def is_out(self, replica_id: str, now_ms: int) -> bool:
        """Return whether ``replica_id`` is a suspect or evicted."""
        return replica_id in self._suspects or self._blame.is_out(replica_id, now_ms)

    def reasons(self) -> list[str]:
        """Return the evidence against each suspect that is still there, the strongest first."""
        present = (one for name, one in self._suspects.items() if name in self._roster.peers)
        return [one.reason for one in sorted(present, key=lambda one: not one.is_proven)]

    def restore(self, offenders: Sequence[Offender]) -> None:
        """Take the stored offenders. Those on probation are suspects again."""
        self._offenders.restore(offenders)
        for one in offenders:
            if one.is_on_probation:
                finding = "was on probation before the Lighthouse restarted"
                suspect = Suspect(Process(one.replica_id, ""), one.partners, one.is_proven, finding=finding)
                suspect.reason = _reason(suspect, ())
                self._suspects[one.replica_id] = suspect

    def add(self, found: Sequence[tuple[Peer, Suspect, Sequence[Experiment]]]) -> None:
        """Record the groups that a search has left out, each with the tests that it has failed."""
        for peer, suspect, _ in found:
            before = self._suspects.get(peer.replica_id)
            if before is not None and before.process == peer.process:
                suspect.failures = before.failures
            self._suspects[peer.replica_id] = suspect
        has_holder = self._others_hold_state()
        for peer, suspect, failed in found:
            self._note_failure(peer, suspect, failed, has_holder)

    def clear(self, peer: Peer, has_served: bool = False) -> None:
        """Let a group join again, if it is a suspect. ``has_served`` means that it has completed a probation."""
        if self._suspects.pop(peer.replica_id, None) is not None:
            self._offenders.readmit(peer.replica_id, has_served)
            fields = {"replica_id": peer.replica_id, "incarnation": peer.process.incarnation}
            self._decisions.log(
                f"{peer.replica_id} is no longer a suspect, and may rejoin", "cleared", fields
            )

    def forget_all(self) -> None:
        """Clear all suspects and their delays, because the run has ended."""
        self.cancel_retests()
        self._suspects.clear()
        self._delays.clear()
        self._offenders.end_probations()

    def cancel_retests(self) -> None:
        """End the running retests without a result."""
        for suspect in self._suspects.values():
            if suspect.retest is not None:
                self._tests.forget(suspect.retest)
                suspect.retest = None

    def conclude_retests(self) -> None:
        """Record the results of the retests that have ended."""
        for name, suspect in list(self._suspects.items()):
            peer = self._roster.peers.get(name)
            if suspect.retest is not None:
                self._follow(suspect, suspect.retest)
            if peer is not None and peer.connected and peer.link_tests is None:
                self.clear(peer)  # Its new process has announced no link tests, so it could never pass one.

    def start_retests(self) -> None:
        """Begin the retests that are due. Call only while a quorum is in force."""
        if not self._suspects:
            return
        busy = self._tests.busy()
        members = {
            peer.replica_id: peer
            for peer in self._roster.members()
            if peer.connected and peer.link_tests is not None and peer.replica_id not in self._suspects
        }
        for name, suspect in list(self._suspects.items()):
            peer = self._roster.peers.get(name)
            if peer is None or suspect.retest is not None or not self._is_due(peer, suspect):
                continue
            if partners := _partners(suspect, members, busy):
                busy.update(partners)
                # The limit grows, in case the build is only slow (rule M28).
                build_factor = max(suspect.failures, 1) ** 2 if len(partners) == 1 else MOST_BUILD_FACTOR
                suspect.retest = self._tests.start([*partners, peer], build_factor)

    def _is_due(self, peer: Peer, suspect: Suspect) -> bool:
        if peer.process != suspect.process:  # A restart or a move may have repaired it.
            suspect.process = peer.process
            suspect.failures = 0
            suspect.retest_ms = 0
            suspect.passing_since_ms = None
            self._delays.pop(peer.replica_id, None)
            if self._probation_ms(peer):  # Its launcher must know why it does not train.
                self._report(peer, suspect, self._others_hold_state())
        wants_to_join = peer.request is not None and not (peer.leaving or peer.is_absent)
        return wants_to_join and self._roster.timer.poll(suspect.retest_ms)

    def _follow(self, suspect: Suspect, test: Experiment) -> None:
        self._tests.follow(test)
        are_all_present = all(map(self._tests.is_present, test.peers))
        if test.is_running and are_all_present:
            return
        self._tests.forget(test)
        suspect.retest = None
        peer = test.peers[-1]  # ``start_retests`` puts the suspect last.
        if test.has_passed:
            self._note_pass(peer, suspect, test)
        elif are_all_present:  # Otherwise a death may explain the failure.
            self._note_failure(peer, suspect, [test], self._others_hold_state())

    def _probation_ms(self, peer: Peer) -> int:
        """Return for how long ``peer`` must pass every test, or 0 if one pass is enough."""
        offender = self._offenders.of(peer)
        return offender.probation_ms if offender is not None and offender.is_on_probation else 0

    def _note_pass(self, peer: Peer, suspect: Suspect, test: Experiment) -> None:
        now_ms = self._roster.timer.now_ms
        probation_ms = self._probation_ms(peer)
        # A new session means that its connection to the Lighthouse was down.
        if suspect.passing_since_ms is None or suspect.session != peer.session:
            suspect.passing_since_ms = now_ms
            suspect.session = peer.session
        if now_ms - suspect.passing_since_ms >= probation_ms:
            self.clear(peer, has_served=probation_ms > 0)
        else:
            suspect.failures = 0
            suspect.retest_ms = now_ms + self._tests.pause_ms(test.took_ms)

    def _note_failure(
        self, peer: Peer, suspect: Suspect, failed: Sequence[Experiment], others_hold_state: bool
    ) -> None:
        suspect.failures += 1
        suspect.passing_since_ms = None
        suspect.retest_ms = self._next_retest_ms(peer.replica_id)
        if answers := [test.failure for test in failed if test.failure is not None]:
            suspect.ranks = tuple(sorted({rank for answer in answers for rank in answer.ranks}))
            suspect.error = answers[0].failure
        self._report(peer, suspect, others_hold_state)

    def _report(self, peer: Peer, suspect: Suspect, others_hold_state: bool) -> None:
        hosts = _hosts(peer, suspect.ranks)
        reason = _reason(suspect, hosts)
        offender = self._offenders.of(peer)
        broken_quorums = 0 if offender is None else offender.broken_quorums
        advice = ". It stays out until it passes a link test"
        if probation_ms := self._probation_ms(peer):
            reason += (
                f". After {broken_quorums} broken quorums, it must pass every link test for"
                f" {probation_ms / 1000:g} s, unless the run needs it"
            )
            advice = ""
        if reason != suspect.reason and peer.connected:
            self._roster.send(peer, Announce(reason + advice))
        suspect.reason = reason
        fields = {
            "replica_id": peer.replica_id,
            "incarnation": peer.process.incarnation,
            "ranks": list(suspect.ranks),
            "hosts": hosts,
            "partners": list(suspect.partners[:_MOST_NAMES]),
            "failures": suspect.failures,
            "broken_quorums": broken_quorums,
            "proven": suspect.is_proven,
            "alone": not any(
                name != peer.replica_id and name in self._roster.peers for name in self._suspects
            ),
            "others_hold_state": others_hold_state,
            "reason": reason,
        }
        self._decisions.log(reason, "suspect", fields)

    def _next_retest_ms(self, replica_id: str) -> int:
        now_ms = self._roster.timer.now_ms
        delay_ms = self._roster.config.timeouts.heartbeat_timeout_ms
        if replica_id in self._delays:
            last_delay_ms, ended_ms = self._delays[replica_id]
            if now_ms < ended_ms + MAX_DELAY_MS:
                delay_ms = min(2 * last_delay_ms, MAX_DELAY_MS)
        self._delays[replica_id] = (delay_ms, now_ms + delay_ms)
        return now_ms + delay_ms

    def _others_hold_state(self) -> bool:
        """Return True if a member that stays has the state. A member's position is as old as its last request."""
        return any(
            peer.connected
            and not (peer.leaving or peer.replica_id in self._suspects)
            and (peer.position.in_sync or not self._roster.is_joiner(peer))
            for peer in self._roster.members()
        )


def _partners(suspect: Suspect, members: dict[str, Peer], busy: set[Peer]) -> list[Peer]:
    """Choose the members for a retest, if possible one with which it has failed. Return none if those are ``busy``."""
    if suspect.fails_only_with_all:
        return [] if busy else list(members.values())
    candidates = [members[name] for name in suspect.partners if name in members] or members.values()
    return [peer for peer in candidates if peer not in busy][:1]


def _hosts(peer: Peer, ranks: Sequence[int]) -> list[str]:
    """Return the machines of ``ranks``, or of the whole group if no rank is known."""
    hosts = peer.link_tests.hosts if peer.link_tests is not None else ()
    named = [hosts[rank] for rank in ranks if rank < len(hosts)] if ranks else hosts
    return list(dict.fromkeys(filter(None, named)))[:_MOST_NAMES]


def _reason(suspect: Suspect, hosts: Sequence[str]) -> str:
    places = [f"on {', '.join(hosts)}"] if hosts else []
    if suspect.ranks:
        noun = "ranks" if len(suspect.ranks) > 1 else "rank"
        places.insert(0, f"{noun} {', '.join(map(str, suspect.ranks))}")
    subject = suspect.process.replica_id + (f" ({' '.join(places)})" if places else "")
    partners = first_names(suspect.partners)
    if suspect.finding:
        finding = suspect.finding
    elif not suspect.partners:
        finding = "has passed link tests only with groups that are left out"
    elif suspect.is_proven:
        finding = f"has failed its link tests with {partners}, while those that continue pass theirs"
    elif suspect.fails_only_with_all:
        finding = f"has failed a link test with {partners}, which pass without it; one link may be broken"
    else:
        finding = f"has failed a link test with {partners}; either side may be at fault"
    return f"{subject} {finding}" + (f": {suspect.error}" if suspect.error else "")


def first_names(names: Sequence[str]) -> str:
    """List the first few of ``names``, and count the rest."""
    rest = len(names) - _MOST_NAMES
    return ", ".join(names[:_MOST_NAMES]) + (f" and {rest} more" if rest > 0 else "")
