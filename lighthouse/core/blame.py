"""Chooses which member to evict when a quorum repeatedly fails to commit (rule L8, F25)."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterable, Sequence

from lighthouse.common.messages import Process, Quorum
from lighthouse.core.peer import Peer

MAX_DELAY_MS = 600_000
EVERYBODY = ""
"""Placeholder replica_id that is evicted when no member can be spared. It delays the next quorum."""


def last_to_reconnect(peers: Iterable[Peer], now_ms: int) -> Process | None:
    """Return the process whose stream to the Lighthouse was replaced last, unless that was long ago."""
    times_ms = {peer.process: peer.reconnected_ms for peer in peers if peer.reconnected_ms is not None}
    recent = [process for process, time_ms in times_ms.items() if now_ms - time_ms < MAX_DELAY_MS]
    return max(recent, key=times_ms.__getitem__, default=None)


class Blame:
    """Counts quorums of the same members without a commit, and chooses which member to evict and for how long."""

    def __init__(self, first_delay_ms: int) -> None:
        self._first_delay_ms = first_delay_ms
        self._faults: dict[tuple[int, str, str], str] = {}
        """The reason for each fault in the recent quorums, keyed by quorum id, reporter and suspected member."""
        self._unnamed: dict[int, dict[str, str]] = {}
        """By quorum id and reporter, the reason for each fault in the recent quorums that names no peer."""
        self._ended_id = 0
        self._fruitless: deque[frozenset[tuple[Process, bool]]] = deque(maxlen=2)
        """The members of the last quorums that committed nothing, and whether each held the state."""
        self._holders_failed: deque[frozenset[Process]] = deque(maxlen=2)
        """The members of the last failed quorums that had a fault and no joiner. These need not be consecutive."""
        self._evicted_links: set[frozenset[str]] = set()
        """The failed links of the groups that were evicted since the last commit."""
        self._delay_ms: dict[str, int] = {}
        self._out_until_ms: dict[str, int] = {}
        self._unprobed: dict[str, None] = {}
        """Evicted groups that have yet to reach every member."""

    def fault(self, quorum_id: int, reporter: str, peer: str, reason: str = "") -> None:
        """Record that ``reporter`` could not work with ``peer`` under ``quorum_id``."""
        self._faults.setdefault((quorum_id, reporter, peer), reason)

    def unnamed_fault(self, quorum_id: int, reporter: str, reason: str) -> None:
        """Record a fault of ``quorum_id`` that names no peer."""
        self._unnamed.setdefault(quorum_id, {}).setdefault(reporter, reason)

    def _sole_reporter(self) -> str | None:
        """Return the member that has reported all faults without a peer, if two quorums had such faults."""
        reporters = {reporter for faults in self._unnamed.values() for reporter in faults}
        return reporters.pop() if len(reporters) == 1 and len(self._unnamed) > 1 else None

    def has_evidence(self, replica_id: str) -> bool:
        """Return whether the recent faults single out ``replica_id``, or a link of it."""
        return replica_id == self._sole_reporter() or any(replica_id in key[1:] for key in self._faults)

    def quorum_ended(self, quorum: Quorum, committed: bool) -> None:
        """Record whether ``quorum`` committed anything. Call once, when the next quorum is formed."""
        self._faults = {key: reason for key, reason in self._faults.items() if key[0] >= self._ended_id}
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
            if all(m.contributor for m in quorum.members) and any(
                key[0] == quorum.id for key in self._faults
            ):
                self._holders_failed.append(frozenset(m.process for m in quorum.members))

    def failures(self, members: Sequence[Process], holders: Collection[Process]) -> int:
        """How many of the last two quorums in a row had these members in these roles, and committed nothing.

        A death changes the members, and a finished recovery changes the roles, so neither counts. Holders that have
        failed twice without any joiner count as two failures.
        """
        if self._fail_alone(holders):
            return 2
        seats = frozenset((member, member in holders) for member in members)
        return self._fruitless.count(seats) if self._fruitless and self._fruitless[-1] == seats else 0

    def candidates(self, members: Sequence[Process], holders: Collection[Process]) -> list[Process]:
        """Return the candidates for eviction, in member order; empty if the members may try again.

        Joiners are evicted first, because they have no step to lose, and faults cannot distinguish a holder that
        waits for two slow joiners from a joiner that reaches no peer (F49). A joiner that has not committed since its
        last eviction is evicted after one failure. But if the holders have failed twice without a joiner, evicting a
        joiner again cannot help.
        """
        if self._fail_alone(holders):
            return [member for member in members if member in holders]
        failures = self.failures(members, holders)
        joiners = [m for m in members if m not in holders]
        if failures == 1:
            return [joiner for joiner in joiners if joiner.replica_id in self._delay_ms]
        return (joiners or list(members)) if failures else []

    def _fail_alone(self, holders: Collection[Process]) -> bool:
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
            (accuser, other) for _, accuser, other in self._faults if accuser in names and other in names
        )
        links = Counter(name for link in {*map(frozenset, faults), *self._evicted_links} for name in link)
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

        return max(reversed(candidates), key=suspicion)

    def leave_out(self, replica_id: str, now_ms: int) -> int:
        """Evict ``replica_id`` for a delay that doubles with each repetition. Return the delay in milliseconds."""
        delay_ms = min(2 * self._delay_ms.get(replica_id, self._first_delay_ms // 2), MAX_DELAY_MS)
        self._delay_ms[replica_id] = delay_ms
        self._out_until_ms[replica_id] = now_ms + delay_ms
        if replica_id != EVERYBODY:
            self._unprobed[replica_id] = None
            self._evicted_links |= {frozenset(key[1:]) for key in self._faults if replica_id in key[1:]}
        self._fruitless.clear()
        if len(self._holders_failed) == 2:
            self._holders_failed.clear()
        return delay_ms

    def is_out(self, replica_id: str, now_ms: int) -> bool:
        """Return whether ``replica_id`` is evicted and not yet readmitted."""
        return replica_id in self._unprobed or now_ms < self._out_until_ms.get(replica_id, 0)

    def awaiting_probe(self, now_ms: int) -> list[str]:
        """The evicted groups whose delay is over."""
        return [name for name in self._unprobed if self._out_until_ms[name] <= now_ms]

    def readmit(self, replica_id: str) -> None:
        """End the eviction of a group that ``awaiting_probe`` has returned."""
        del self._unprobed[replica_id]
        self._evicted_links = {link for link in self._evicted_links if replica_id not in link}

    def readmissions_ms(self) -> Iterable[int]:
        """Return the time at which each evicted group's delay ends."""
        return self._out_until_ms.values()

    def evidence(self, replica_id: str) -> str:
        """Describe the most frequent fault that ``replica_id`` reported or was named in."""
        reasons = {key[1:]: reason for key, reason in self._faults.items() if replica_id in key[1:]}
        if not reasons and replica_id == self._sole_reporter():
            return f"only {replica_id} reported faults: {self._unnamed[max(self._unnamed)][replica_id]}"
        if not reasons:
            return f"no reported fault involves {replica_id}"
        (reporter, peer), count = Counter(
            key[1:] for key in self._faults if key[1:] in reasons
        ).most_common()[0]
        return (
            f"{reporter} blamed {peer} in {count} fault{'s' if count > 1 else ''}: {reasons[reporter, peer]}"
        )
