"""Remembers which groups have broken quorums, across commits and restarts (rule L19)."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from dataclasses import replace

from lighthouse.core.interface import Offender
from lighthouse.core.peer import Peer
from lighthouse.core.roster import Roster

RECENT_TIMEOUTS = 10
"""The first probation, in multiples of ``timeout_ms``. A broken quorum can cost one timeout, so at most a tenth of it."""
MEMORY_TIMEOUTS = 60
"""A group that has trained for this many timeouts, and for four times its last probation, is forgiven."""
_LONGEST_TIMEOUTS = 64 * RECENT_TIMEOUTS
_MOST_STORED = 256
_MOST_PARTNERS = 4
"""These two keep the job's record within the size of a Kubernetes Lease."""


class Offenders:
    """The evidence against each group. It applies for as long as the group runs on the same machines."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._offenders: dict[str, Offender] = {}
        # When each of them was last let back in. An offender without an entry is still left out.
        self._returned_ms: dict[str, int] = {}

    def save(self) -> tuple[Offender, ...]:
        """Return the offenders that a restarted Lighthouse should know."""
        known = [one for one in self._offenders.values() if not self._is_forgiven(one)]
        return tuple(sorted(known, key=lambda one: -one.broken_quorums)[:_MOST_STORED])

    def restore(self, offenders: Iterable[Offender]) -> None:
        """Take the result of ``save``. Probations and the time to forgiveness start again."""
        for offender in offenders:
            self._offenders[offender.replica_id] = offender
            if not offender.is_on_probation:
                self._returned_ms[offender.replica_id] = self._roster.timer.now_ms

    def of(self, peer: Peer) -> Offender | None:
        """Return the evidence against ``peer``, unless it has moved or is forgiven."""
        offender = self._offenders.get(peer.replica_id)
        if offender is None or offender.machines != _machines(peer) or self._is_forgiven(offender):
            return None
        return offender

    def last_to_return(self, peers: Iterable[Peer]) -> Peer | None:
        """Return the one of ``peers`` that has most recently returned from a probation, if any has."""
        returned = [
            peer
            for peer in peers
            if peer.replica_id in self._returned_ms and (offender := self.of(peer)) and offender.probation_ms
        ]
        return max(returned, key=lambda peer: self._returned_ms[peer.replica_id], default=None)

    def charge(self, peer: Peer, breaks: int, partners: tuple[str, ...], is_proven: bool) -> None:
        """Count broken quorums against a group that is being left out. From the second on, it is on probation."""
        before = self.of(peer) or Offender(peer.replica_id, _machines(peer))
        offender = replace(
            before,
            broken_quorums=before.broken_quorums + breaks,
            partners=partners[:_MOST_PARTNERS],
            is_proven=is_proven,
        )
        if offender.broken_quorums > 1:
            first_ms = RECENT_TIMEOUTS * self._timeout_ms
            offender = replace(offender, is_on_probation=True, probation_ms=before.probation_ms or first_ms)
        self._offenders[peer.replica_id] = offender
        self._returned_ms.pop(peer.replica_id, None)

    def readmit(self, replica_id: str, has_served: bool) -> None:
        """Note that a group may join again. If it has served a probation, the next one is twice as long."""
        offender = self._offenders.get(replica_id)
        if offender is None or replica_id in self._returned_ms:
            return
        probation_ms = offender.probation_ms
        if has_served:
            probation_ms = min(2 * probation_ms, _LONGEST_TIMEOUTS * self._timeout_ms)
        self._offenders[replica_id] = replace(offender, is_on_probation=False, probation_ms=probation_ms)
        self._returned_ms[replica_id] = self._roster.timer.now_ms

    def end_probations(self) -> None:
        """Let every offender return after one passed test, but keep the evidence."""
        for replica_id in self._offenders:
            self.readmit(replica_id, has_served=False)

    def acquit(self, replica_id: str) -> None:
        """Drop the evidence against a group."""
        self._offenders.pop(replica_id, None)
        self._returned_ms.pop(replica_id, None)

    @property
    def _timeout_ms(self) -> int:
        return self._roster.config.timeouts.timeout_ms

    def _is_forgiven(self, offender: Offender) -> bool:
        returned_ms = self._returned_ms.get(offender.replica_id)
        if returned_ms is None:
            return False
        # One failure without a proven culprit may have been anybody's.
        is_weak = not (offender.is_proven or offender.probation_ms)
        least_ms = (RECENT_TIMEOUTS if is_weak else MEMORY_TIMEOUTS) * self._timeout_ms
        # ``probation_ms`` is already twice the probation that it has served.
        return self._roster.timer.now_ms - returned_ms > max(least_ms, 2 * offender.probation_ms)


def _machines(peer: Peer) -> str:
    hosts = peer.link_tests.hosts if peer.link_tests is not None else ()
    # A pod keeps its name on another node, but not its address.
    address = re.sub(r":\d+(?=,|$)", "", peer.address)
    return hashlib.sha256("\n".join([address, *hosts]).encode()).hexdigest()[:16]
