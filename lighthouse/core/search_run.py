"""Plays one search of ``link_search`` with the groups of a planned quorum, round by round (rule L17)."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial

from lighthouse.common.messages import Process
from lighthouse.core.link_search import Finding, Groups, Results, search
from lighthouse.core.link_tests import MOST_BUILD_FACTOR, Experiment, LinkTests
from lighthouse.core.peer import Peer


class SearchRun:
    """One search.

    Args:
        tests: Sends the tests.
        peers: The planned members, in order.
        holders: Those that hold the state.
        doubted: See ``search``.
        attempt: The number of earlier searches for this failure. Later ones are thorough, and end no slow test early.
    """

    def __init__(
        self,
        tests: LinkTests,
        peers: Sequence[Peer],
        holders: Collection[Process],
        doubted: Collection[Process],
        attempt: int,
    ) -> None:
        self.peers = tuple(peers)
        self.rounds = 0
        self._tests = tests
        self._is_first = attempt == 0
        self._new_search = partial(
            search, len(peers), self._indices(holders), self._indices(doubted), not self._is_first, attempt
        )
        self._search = self._new_search()
        # The tests since the search last started over, including those of ``_round``.
        self._all: list[Experiment] = []
        self._round: dict[Groups, Experiment] = {}
        # The longest duration of a test that has passed; None until one has.
        self._slowest_pass_ms: int | None = None
        self._build_factor = 1

    @property
    def has_only_failed(self) -> bool:
        """True if a whole round has ended, and no test has passed."""
        return self.rounds > 1 and self._slowest_pass_ms is None

    def _indices(self, processes: Collection[Process]) -> set[int]:
        return {index for index, peer in enumerate(self.peers) if peer.process in processes}

    def advance(self) -> Finding | None:
        """Start the next round if the running one has ended. Return the result once there is one."""
        self._follow_round()
        if any(test.is_running for test in self._round.values()):
            return None
        results: Results = {groups: test.has_passed for groups, test in self._round.items()}
        if self._were_limits_too_short():
            self.close()
            self._all = []
            self._search = self._new_search()
        try:
            planned = self._search.send(results) if self._all else next(self._search)
        except StopIteration as end:
            return end.value
        if self.rounds and self._slowest_pass_ms is None:
            self._build_factor *= 2  # Perhaps every build is slower than its limit (rule M28).
        self.rounds += 1
        self._round = {groups: self._start(groups) for groups in planned}
        self._all += self._round.values()
        self._follow_round()
        return None

    def _were_limits_too_short(self) -> bool:
        """Return True if this round has the first pass, which took longer than earlier tests were given."""
        earlier = [test for test in self._all if test not in self._round.values()]
        if self._slowest_pass_ms is None or any(test.has_passed for test in earlier):
            return False
        spans_ms = [test.took_ms for test in earlier if not test.is_running]
        return bool(spans_ms) and self._slowest_pass_ms > max(self._tests.least_wait_ms, min(spans_ms))

    def _start(self, groups: Groups) -> Experiment:
        # A larger set takes longer to build, and no other test shows how much longer.
        build_factor = self._build_factor if len(groups) == 2 else MOST_BUILD_FACTOR
        return self._tests.start([self.peers[index] for index in groups], build_factor)

    def _follow_round(self) -> None:
        for test in self._round.values():
            if test.has_passed:
                self._slowest_pass_ms = max(self._slowest_pass_ms or 0, test.took_ms)
        limit_ms = self._tests.limit_after(self._slowest_pass_ms) if self._is_first else None
        for test in self._round.values():
            self._tests.follow(test, limit_ms)

    def failed_tests(self) -> dict[Peer, list[Experiment]]:
        """Return the tests that each group has failed."""
        failed: dict[Peer, list[Experiment]] = {peer: [] for peer in self.peers}
        for test in self._all:
            if not test.has_passed:
                for peer in test.peers:
                    failed[peer].append(test)
        return failed

    def close(self) -> None:
        """End the running tests."""
        for test in self._all:
            self._tests.forget(test)
