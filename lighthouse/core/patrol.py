"""Tests pairs of members beside the running quorum, to catch a link that is down only at times (rule L19)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from lighthouse.common.messages import BUSY
from lighthouse.core.link_tests import Experiment, LinkTests
from lighthouse.core.peer import Peer
from lighthouse.core.roster import Roster

_Pair = tuple[Peer, Peer]

_PARTNERS = 3
"""A healthy group can fail with two others, if both of them flap."""
_FAILURES_OF_THREE = 3
"""Three groups have no second pair to rule out an outage of the whole network, so each pair must fail this often."""
_FAILURES_OF_LINK = 4
"""A link is at fault once it has failed this many times as often as the other links of its ends, plus one."""


@dataclass(frozen=True, slots=True)
class Catch:
    """What the failed tests have in common."""

    ends: tuple[Peer, ...]
    """One group that has failed with several others, or the two ends of one link."""
    tests: Sequence[Experiment]


class Patrol:
    """Plays rounds of tests in random pairs, at irregular intervals, and collects the failures."""

    def __init__(self, roster: Roster, tests: LinkTests) -> None:
        self._roster = roster
        self._tests = tests
        self._random = Random(0)
        self._until_ms = 0
        self._next_round_ms = 0
        self._round: list[Experiment] = []
        # The pairs that the next rounds must have. They follow up a failure, without a pause.
        self._planned: list[list[_Pair]] = []
        self._is_follow_up = False
        self._failed: list[Experiment] = []
        self._slowest_pass_ms: int | None = None
        self.has_seen_failure = False
        """Whether any test has failed since the patrol began, even one that says nothing about a group."""

    def extend(self, for_ms: int) -> None:
        """Begin the patrol, or keep it going."""
        now_ms = self._roster.timer.now_ms
        if now_ms >= self._until_ms:
            self.stop()
        self._until_ms = max(self._until_ms, now_ms + for_ms)

    def stop(self) -> None:
        """End the patrol, and forget its results."""
        self.cancel_round()
        self._until_ms = 0
        self._failed = []
        self._slowest_pass_ms = None
        self.has_seen_failure = False

    def cancel_round(self) -> None:
        """End the running tests without a result."""
        for test in self._round:
            self._tests.forget(test)
        self._round = []
        self._planned = []

    def start_round(self) -> None:
        """Begin the next round if it is due. Call only while a quorum is in force."""
        timer = self._roster.timer
        if self._round or timer.now_ms >= self._until_ms or not timer.poll(self._next_round_ms):
            return
        busy = self._tests.busy()
        idle = [peer for peer in self._roster.members() if self._can_test(peer) and peer not in busy]
        self._is_follow_up = bool(self._planned)
        pairs = [pair for pair in self._planned.pop(0) if set(pair) <= set(idle)] if self._planned else []
        rest = [peer for peer in idle if not any(peer in pair for pair in pairs)]
        self._random.shuffle(rest)
        pairs += zip(rest[::2], rest[1::2], strict=False)
        self._round = [self._tests.start(pair, 1) for pair in pairs]
        self._next_round_ms = timer.now_ms + self._tests.pause_ms(0)
        timer.poll(self._next_round_ms)

    def follow_round(self) -> Catch | None:
        """Record the round's results if it has ended. Return the culprit once the failures show one."""
        passes_ms = [test.took_ms for test in self._round if test.has_passed]
        if passes_ms:
            self._slowest_pass_ms = max(passes_ms)
        for test in self._round:
            self._tests.follow(test, self._tests.limit_after(self._slowest_pass_ms))
        if not self._round or any(test.is_running for test in self._round):
            return None
        ended = self._round
        self._round = []
        for test in ended:
            self._tests.forget(test)
        # A death or a save may explain a failure.
        failed = [test for test in ended if not test.has_passed and all(map(self._can_test, test.peers))]
        self.has_seen_failure |= bool(failed)
        has_followed_up = self._is_follow_up and not self._planned
        if (
            len(failed) == len(ended) > 1
        ):  # The whole network is down, which may explain the earlier failures too.
            self._failed = []
            self._planned = []
        elif failed:
            self._failed += failed
            self._planned = self._planned or self._follow_ups(failed[0].peers)
        pause_ms = (
            0 if self._planned and not has_followed_up else self._tests.pause_ms(self._slowest_pass_ms or 0)
        )
        self._next_round_ms = self._roster.timer.now_ms + pause_ms
        return self._catch() if failed else None

    def _can_test(self, peer: Peer) -> bool:
        is_available = self._tests.is_present(peer) and not (peer.is_absent or peer.phase == BUSY)
        return is_available and peer.link_tests is not None

    def _follow_ups(self, pair: Sequence[Peer]) -> list[list[_Pair]]:
        """Plan to test both groups of a failed pair with others, and then the pair again."""
        one, other = pair
        rest = [peer for peer in self._roster.members() if peer not in pair]
        self._random.shuffle(rest)
        if len(rest) > 1:
            return [[(one, rest[0]), (other, rest[1])], [(one, other)]]
        return [*([(end, third)] for third in rest for end in pair), [(one, other)]]

    def _catch(self) -> Catch | None:
        """Return what the failures have in common if that is clear, and forget those that it explains."""
        members = self._roster.members()
        self._failed = [test for test in self._failed if set(test.peers) <= set(members)]
        links = Counter(frozenset(test.peers) for test in self._failed)
        if not links or len(members) == len(links) == 3:  # All links of three groups: the whole network.
            self._failed = []
            return None
        failures = Counter(peer for test in self._failed for peer in test.peers)
        [(worst, _)] = failures.most_common(1)
        own = [count for link, count in links.items() if worst in link]
        is_cut_off_from_both = len(members) == 3 and len(own) == 2 and min(own) >= _FAILURES_OF_THREE
        [(link, count)] = links.most_common(1)
        elsewhere = sum(failures[end] - count for end in link)
        if len(own) >= _PARTNERS or is_cut_off_from_both:
            ends: tuple[Peer, ...] = (worst,)
        elif count >= _FAILURES_OF_LINK * (1 + elsewhere):
            ends = tuple(peer for peer in members if peer in link)
        else:
            return None
        explained = [test for test in self._failed if set(ends) <= set(test.peers)]
        self._failed = [test for test in self._failed if test not in explained]
        self._planned = []
        return Catch(ends, explained)
