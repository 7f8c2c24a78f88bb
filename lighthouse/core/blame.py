"""Chooses which member to evict when a quorum repeatedly fails to commit (rule L8, F25)."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from lighthouse.common.messages import Process, Quorum
from lighthouse.core.peer import Peer

MAX_DELAY_MS = 600_000
EVERYBODY = ""
"""Placeholder replica_id that is evicted when no member can be spared. It delays the next quorum."""


class _Fault(NamedTuple):
    """A report that ``reporter`` could not work with ``peer``."""

    quorum_id: int
    reporter: str
    peer: str

    @property
    def ends(self) -> tuple[str, str]:
        """The two ends of the failed link, the reporter first."""
        return self.reporter, self.peer


def last_to_reconnect(peers: Iterable[Peer], now_ms: int) -> Process | None:
    """Return the process whose stream to the Lighthouse was replaced last, unless that was long ago."""
    times_ms = {peer.process: peer.reconnected_ms for peer in peers if peer.reconnected_ms is not None}
    recent = [process for process, time_ms in times_ms.items() if now_ms - time_ms < MAX_DELAY_MS]
    return max(recent, key=times_ms.__getitem__, default=None)


class Blame:
    """Counts quorums of the same members without a commit, and chooses which member to evict and for how long."""

    def __init__(self, first_delay_ms: int) -> None:
        self._first_delay_ms = first_delay_ms
        # The reason for each fault that names a peer. ``quorum_ended`` keeps those of the last two quorums, and
        # none after a commit.
        self._faults: dict[_Fault, str] = {}
        # By quorum id and reporter, the reason for each fault that names no peer. Kept as long as ``_faults``.
        self._unnamed: dict[int, dict[str, str]] = {}
        # The id of the quorum that was last passed to ``quorum_ended``.
        self._ended_id = 0
        # The members of the last two quorums in a row that committed nothing, and whether each held the state. A
        # commit or an eviction clears it.
        self._fruitless: deque[frozenset[tuple[Process, bool]]] = deque(maxlen=2)
        # The members of the last failed quorums that had a fault and no joiner. These need not be consecutive.
        self._holders_failed: deque[frozenset[Process]] = deque(maxlen=2)
        # The failed links of the evicted groups. A commit clears it, and ``readmit`` removes one group's links.
        self._evicted_links: set[frozenset[str]] = set()
        # The last delay of each group that has been evicted and has not committed since. The next one is twice as
        # long.
        self._delay_ms: dict[str, int] = {}
        # When each group's last delay ends. Entries stay after that time.
        self._out_until_ms: dict[str, int] = {}
        # Evicted groups that have yet to reach every member. Used as an ordered set.
        # Invariant: each of them is in ``_out_until_ms``, and ``EVERYBODY`` is not among them.
        self._unprobed: dict[str, None] = {}

    # --- recording failures ---------------------------------------------------------------------------------

    def fault(self, quorum_id: int, reporter: str, peer: str, reason: str = "") -> None:
        """Record that ``reporter`` could not work with ``peer`` under ``quorum_id``."""
        self._faults.setdefault(_Fault(quorum_id, reporter, peer), reason)

    def unnamed_fault(self, quorum_id: int, reporter: str, reason: str) -> None:
        """Record a fault of ``quorum_id`` that names no peer."""
        self._unnamed.setdefault(quorum_id, {}).setdefault(reporter, reason)

    def quorum_ended(self, quorum: Quorum, committed: bool) -> None:
        """Record whether ``quorum`` committed anything. Call once, when the next quorum is formed."""
        self._faults = {
            fault: reason for fault, reason in self._faults.items() if fault.quorum_id >= self._ended_id
        }
        self._unnamed = {key: faults for key, faults in self._unnamed.items() if key >= self._ended_id}
        self._ended_id = quorum.id
        if committed:
            self._unnamed.clear()
            self._fruitless.clear()
            self._holders_failed.clear()
            self._faults.clear()
            self._evicted_links.clear()
            for replica_id in (EVERYBODY, *(m.process.replica_id for m in quorum.members)):
                self._delay_ms.pop(replica_id, None)
        else:
            self._fruitless.append(frozenset((m.process, m.contributor) for m in quorum.members))
            had_only_holders = all(m.contributor for m in quorum.members)
            had_fault = any(fault.quorum_id == quorum.id for fault in self._faults)
            if had_only_holders and had_fault:
                self._holders_failed.append(frozenset(m.process for m in quorum.members))

    # --- choosing a member ----------------------------------------------------------------------------------

    def candidates(self, members: Sequence[Process], holders: Collection[Process]) -> list[Process]:
        """Return the candidates for eviction, in member order; empty if the members may try again.

        Joiners are evicted first, because they have no step to lose, and faults cannot distinguish a holder that
        waits for two slow joiners from a joiner that reaches no peer (F49). A joiner that has not committed since its
        last eviction is evicted after one failure. But if the holders have failed twice without a joiner, evicting a
        joiner again cannot help.
        """
        if self._holders_failed_twice(holders):
            return [member for member in members if member in holders]
        failures = self.failures(members, holders)
        if failures == 0:
            return []
        joiners = [m for m in members if m not in holders]
        if failures == 1:
            return [joiner for joiner in joiners if joiner.replica_id in self._delay_ms]
        return joiners or list(members)

    def failures(self, members: Sequence[Process], holders: Collection[Process]) -> int:
        """Return how many of the last two quorums in a row had these members in these roles, and committed nothing.

        A death changes the members, and a finished recovery changes the roles, so neither counts. Holders that have
        failed twice without any joiner count as two failures.
        """
        if self._holders_failed_twice(holders):
            return 2
        roles = frozenset((member, member in holders) for member in members)
        if not self._fruitless or self._fruitless[-1] != roles:
            return 0
        return self._fruitless.count(roles)

    def _holders_failed_twice(self, holders: Collection[Process]) -> bool:
        """Return whether exactly these holders have failed twice in quorums without a joiner."""
        return len(holders) > 1 and self._holders_failed.count(frozenset(holders)) == 2

    def most_blamed(
        self, members: Sequence[Process], candidates: Sequence[Process], unsteady: Process | None = None
    ) -> Process:
        """Return the candidate that explains most of the faults between ``members``.

        A fault shows that a link failed, but not at which end: an isolated group blames every peer. So choose the
        candidate that is on the most failed links. Those include links to groups that were evicted since the last
        commit: evicting them did not help, so the other end may be at fault. Ties go to a candidate that several
        members blame, then to ``unsteady``, then to the one blamed most often, then to one that blames its accusers in
        turn, then to one that alone has reported faults without a peer, and then to the last (candidates are ordered
        by oldest membership first).

        ``unsteady`` is the member that has most recently had to reconnect to the Lighthouse. If it is on a failed
        link, it has had trouble with two others, and the link's other end only with one.
        """
        names = {m.replica_id for m in members}
        faults = Counter(
            fault.ends for fault in self._faults if fault.reporter in names and fault.peer in names
        )
        failed_links = {frozenset(ends) for ends in faults} | self._evicted_links
        # Each of these counts is by replica_id.
        links = Counter(name for link in failed_links for name in link)
        accusers = Counter(peer for _, peer in faults)
        mutual = Counter(peer for reporter, peer in faults if (peer, reporter) in faults)
        votes = Counter(peer for _, peer in faults.elements())
        sole_reporter = self._sole_reporter()

        def suspicion(candidate: Process) -> tuple[int, ...]:
            name = candidate.replica_id
            has_two_accusers = accusers[name] > 1
            is_unsteady_end = candidate == unsteady and links[name] > 0
            is_sole_reporter = name == sole_reporter
            return links[name], has_two_accusers, is_unsteady_end, votes[name], mutual[name], is_sole_reporter

        return max(reversed(candidates), key=suspicion)  # ``max`` returns the first of equals.

    def has_evidence(self, replica_id: str) -> bool:
        """Return whether the recent faults single out ``replica_id``, or a link of it."""
        return replica_id == self._sole_reporter() or any(replica_id in fault.ends for fault in self._faults)

    def evidence(self, replica_id: str) -> str:
        """Describe the most frequent fault that ``replica_id`` reported or was named in."""
        reasons = {fault.ends: reason for fault, reason in self._faults.items() if replica_id in fault.ends}
        if not reasons and replica_id == self._sole_reporter():
            return f"only {replica_id} reported faults: {self._unnamed[max(self._unnamed)][replica_id]}"
        if not reasons:
            return f"no reported fault involves {replica_id}"
        counts = Counter(fault.ends for fault in self._faults if fault.ends in reasons)
        (reporter, peer), count = counts.most_common()[0]
        noun = "faults" if count > 1 else "fault"
        return f"{reporter} blamed {peer} in {count} {noun}: {reasons[reporter, peer]}"

    def _sole_reporter(self) -> str | None:
        """Return the member that has reported all faults without a peer, if two quorums had such faults."""
        reporters = {reporter for faults in self._unnamed.values() for reporter in faults}
        return reporters.pop() if len(reporters) == 1 and len(self._unnamed) > 1 else None

    # --- eviction and readmission ---------------------------------------------------------------------------

    def leave_out(self, replica_id: str, now_ms: int) -> int:
        """Evict ``replica_id`` for a delay that doubles with each repetition. Return the delay in milliseconds."""
        delay_ms = min(2 * self._delay_ms.get(replica_id, self._first_delay_ms // 2), MAX_DELAY_MS)
        self._delay_ms[replica_id] = delay_ms
        self._out_until_ms[replica_id] = now_ms + delay_ms
        if replica_id != EVERYBODY:
            self._unprobed[replica_id] = None
            self._evicted_links |= {
                frozenset(fault.ends) for fault in self._faults if replica_id in fault.ends
            }
        self._fruitless.clear()
        if len(self._holders_failed) == 2:
            self._holders_failed.clear()
        return delay_ms

    def is_out(self, replica_id: str, now_ms: int) -> bool:
        """Return whether ``replica_id`` is evicted and not yet readmitted."""
        return replica_id in self._unprobed or now_ms < self._out_until_ms.get(replica_id, 0)

    def readmissions_ms(self) -> Iterable[int]:
        """Return the time at which each evicted group's delay ends."""
        return self._out_until_ms.values()

    def awaiting_probe(self, now_ms: int) -> list[str]:
        """Return the evicted groups whose delay is over."""
        return [name for name in self._unprobed if self._out_until_ms[name] <= now_ms]

    def readmit(self, replica_id: str) -> None:
        """End the eviction of a group that ``awaiting_probe`` has returned."""
        del self._unprobed[replica_id]
        self._evicted_links = {link for link in self._evicted_links if replica_id not in link}
