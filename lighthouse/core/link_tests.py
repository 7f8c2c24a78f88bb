"""Sends link tests to the groups, and collects their answers (rule L17)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random

from lighthouse.common.deadlines import LINK_TEST_FLOOR_S, SLOWEST_GROUP
from lighthouse.common.messages import EndLinkTest, LinkTest, LinkTested, Member
from lighthouse.core.ids import QuorumIds, link_test_id
from lighthouse.core.peer import Peer
from lighthouse.core.roster import Roster

MOST_BUILD_FACTOR = 16
"""The most that rule M28 allows."""


@dataclass(slots=True, eq=False)
class Experiment:
    """One link test, running or ended."""

    order: LinkTest
    peers: tuple[Peer, ...]
    began_ms: int
    awaited: set[Peer]
    sessions: dict[Peer, int] = field(default_factory=dict[Peer, int])
    """The session on which each group got the order."""
    ended_ms: int | None = None
    has_passed: bool = False
    failure: LinkTested | None = None
    """The first failure that a group has reported. Later ones may only follow from it."""

    @property
    def is_running(self) -> bool:
        """True until the test has passed, has failed or was ended."""
        return self.ended_ms is None

    @property
    def took_ms(self) -> int:
        """The duration of a test that has ended."""
        return 0 if self.ended_ms is None else self.ended_ms - self.began_ms


class LinkTests:
    """The link tests of one job."""

    def __init__(self, roster: Roster, ids: QuorumIds) -> None:
        self._roster = roster
        self._ids = ids
        self._count = 0
        self._by_id: dict[int, Experiment] = {}
        self._random = Random(0)

    @property
    def least_wait_ms(self) -> int:
        """No test is ended earlier, however fast the others have passed."""
        return max(self._roster.config.timeouts.heartbeat_timeout_ms, round(1000 * LINK_TEST_FLOOR_S))

    def limit_after(self, slowest_pass_ms: int | None) -> int | None:
        """Return the limit for ``follow``, given how long similar tests took to pass. None if none has passed."""
        return None if slowest_pass_ms is None else max(self.least_wait_ms, SLOWEST_GROUP * slowest_pass_ms)

    def pause_ms(self, took_ms: int) -> int:
        """Return the time between repeated tests beside a quorum. It varies, so that no periodic fault slips through."""
        heartbeat_ms = self._roster.config.timeouts.heartbeat_timeout_ms
        return self._random.randint(1, heartbeat_ms) + SLOWEST_GROUP * took_ms

    def busy(self) -> set[Peer]:
        """Return the groups that are in a running test."""
        return {peer for test in self._by_id.values() if test.is_running for peer in test.peers}

    def start(self, peers: Sequence[Peer], build_factor: int) -> Experiment:
        """Begin a test. None of ``peers`` may be in another running one."""
        members = tuple(Member(peer.process, peer.address, False) for peer in peers)
        test_id = link_test_id(self._ids.epoch, self._count)
        self._count += 1
        order = LinkTest(test_id, members, min(build_factor, MOST_BUILD_FACTOR))
        test = Experiment(order, tuple(peers), self._roster.timer.now_ms, set(peers))
        self._by_id[test_id] = test
        self.follow(test)
        return test

    def follow(self, test: Experiment, limit_ms: int | None = None) -> None:
        """Send a running test to each group that lacks it, and fail it after ``limit_ms``.

        The groups apply their own deadlines, so by default the limit only guards against one that never answers.
        """
        if not test.is_running:
            return
        roster = self._roster
        if roster.timer.poll(test.began_ms + (limit_ms or roster.config.timeouts.outage_limit_ms)):
            self.end(test)
            return
        for peer in test.peers:
            if peer in test.awaited and self.is_present(peer) and test.sessions.get(peer) != peer.session:
                test.sessions[peer] = peer.session
                roster.send(peer, test.order)

    def on_tested(self, peer: Peer, answer: LinkTested) -> None:
        """Record an answer. That to the end of a test says which ranks had not finished."""
        test = self._by_id.get(answer.id)
        if test is None or peer not in test.awaited:
            return
        test.awaited.remove(peer)
        if answer.failure:
            test.failure = test.failure or answer
        if test.is_running and (answer.failure or not test.awaited):
            test.has_passed = not answer.failure
            self.end(test)

    def end(self, test: Experiment) -> None:
        """End a test if it is running. It has then failed, unless all groups have passed."""
        if test.is_running:
            test.ended_ms = self._roster.timer.now_ms
            for peer in filter(self.is_present, test.peers):
                self._roster.send(peer, EndLinkTest(test.order.id))

    def forget(self, test: Experiment) -> None:
        """End a test, and ignore its further answers."""
        self.end(test)
        self._by_id.pop(test.order.id, None)

    def is_present(self, peer: Peer) -> bool:
        """Return True if ``peer`` is connected and has not been retired."""
        return peer.connected and self._roster.peer(peer.process) is peer
