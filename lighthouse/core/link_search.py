"""Finds the largest set of groups that can reduce together, by experiment (rule L17). Pure.

A test that passes ends quickly, while one that fails may take a timeout. So each round tests many disjoint pairs at once,
and a pair that passes joins the *clusters* of its two groups. One dead NIC takes two rounds, however many groups there are.

Pairs do not cover every link. A *thorough* search therefore also tests the chosen set as a whole, and bisects it if it fails.

Groups are numbered in the order of the planned quorum, in which the holders of the state come first.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Generator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from random import Random

Groups = tuple[int, ...]
"""The members of one test, in ascending order."""
Results = Mapping[Groups, bool]
"""Whether each test of a round has passed."""

_MOST_BISECTIONS = 3


@dataclass(frozen=True, slots=True)
class Evidence:
    """Why a group is left out."""

    partners: Groups
    """Groups with which it has failed. Those that continue come first."""
    is_proven: bool = False
    """It has passed with nobody, and has failed with two groups that work with each other."""
    fails_only_with_all: bool = False
    """It passes in pairs, so only a test with all ``partners`` shows its fault."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of a search."""

    kept: Groups
    """The largest set that works and has a holder."""
    left_out: Mapping[int, Evidence]
    is_holder_cut_off: bool = False
    """``kept`` is a single holder, although other groups work with each other. They lack the state."""


def search(
    count: int, holders: Collection[int], doubted: Collection[int], is_thorough: bool, attempt: int
) -> Generator[Sequence[Groups], Results, Finding]:
    """Yield the tests of each round, and receive their results. No group is in two tests of a round.

    Args:
        count: The number of groups.
        holders: The groups that hold the state; at least one.
        doubted: Groups that lose a tie, as when only two groups are left.
        is_thorough: Whether to test the chosen set as a whole.
        attempt: The number of earlier searches for this failure. Each tries other pairs.
    """
    # One failure may be a passing one. Two groups have no other pair to test, so theirs gets a second try.
    if count == 2 and (yield from _passes((0, 1))):
        return Finding((0, 1), {})
    clusters = _Clusters(count, attempt)
    for round_ in range(2 * count.bit_length() + 2):
        is_hopeless = not clusters.has_any_passed and round_ >= max(3, count.bit_length())
        if is_hopeless or clusters.is_final(clusters.best(holders, doubted)):
            break
        pairs = clusters.next_pairs()
        if not pairs:
            break
        clusters.record((yield pairs))
    # In a partition, a group that was tested only with the other side looks like one with a dead NIC.
    while pairs := clusters.pairs_outside(clusters.best(holders, doubted)):
        clusters.record((yield pairs))
    best = clusters.best(holders, doubted)
    left_out = {group: clusters.evidence(group, best) for group in set(range(count)) - set(best)}
    left_out |= yield from _ends_of_broken_links(clusters.failed_within(best), best)
    kept = [group for group in best if group not in left_out]
    if is_thorough:
        left_out |= yield from _bisect(kept)
        kept = [group for group in kept if group not in left_out]
    return Finding(tuple(kept), left_out, is_holder_cut_off=len(best) == 1 and clusters.has_any_passed)


class _Clusters:
    """The sets of groups that are connected by passed tests, and the pairs that have failed."""

    def __init__(self, count: int, attempt: int) -> None:
        order = list(range(count))
        if attempt:
            Random(attempt).shuffle(order)
        self._members = {group: [group] for group in order}
        """The groups of each cluster. A cluster is named after one of them."""
        self._cluster_of = list(range(count))
        self._failed_with: list[list[int]] = [[] for _ in range(count)]

    @property
    def has_any_passed(self) -> bool:
        return len(self._members) < len(self._cluster_of)

    def record(self, results: Results) -> None:
        for (one, other), has_passed in results.items():
            if has_passed:
                self._join(self._cluster_of[one], self._cluster_of[other])
            else:
                self._failed_with[one].append(other)
                self._failed_with[other].append(one)

    def _join(self, one: int, other: int) -> None:
        smaller, larger = sorted((one, other), key=lambda cluster: len(self._members[cluster]))
        for group in self._members.pop(smaller):
            self._cluster_of[group] = larger
            self._members[larger].append(group)

    def best(self, holders: Collection[int], doubted: Collection[int]) -> Groups:
        """Return the largest cluster that has a holder."""

        def merit(members: list[int]) -> tuple[bool, int, int, int]:
            has_holder = any(group in holders for group in members)
            doubts = len([group for group in members if group in doubted])
            return has_holder, len(members), -doubts, -min(members)

        return tuple(sorted(max(self._members.values(), key=merit)))

    def is_final(self, best: Groups) -> bool:
        """Return True if no other cluster can join ``best``, and all the others together are no larger."""
        cluster = self._cluster_of[best[0]]
        is_apart_from_all = len(self._apart_from(cluster)) == len(self._members) - 1
        return is_apart_from_all and 2 * len(best) >= len(self._cluster_of)

    def _apart_from(self, cluster: int) -> set[int]:
        """Return the clusters that cannot join this one. A single failure may be that of one link, so it takes two."""
        members = self._members[cluster]
        failures = Counter(self._cluster_of[other] for group in members for other in self._failed_with[group])
        return {
            other
            for other, count in failures.items()
            if other != cluster and count >= min(2, len(members) * len(self._members[other]))
        }

    def next_pairs(self) -> list[Groups]:
        """Pair each cluster with a larger one if possible. If all these tests pass, they join every cluster only once."""
        likely = () if self.has_any_passed else self._likely_pair()
        pairs = [likely] if likely else []
        idle: list[int] = []

        def precedence(cluster: int) -> tuple[int, int]:
            # Of an odd number of clusters, the last is not tested, so that must not always be the same one.
            return -len(self._members[cluster]), len(self._failed_with[cluster])

        for cluster in sorted((one for one in self._members if one not in likely), key=precedence):
            members = sorted(self._members[cluster], key=lambda group: len(self._failed_with[group]))
            apart = self._apart_from(cluster)
            untested = (
                (group, partner)
                for partner in idle
                if self._cluster_of[partner] not in apart
                for group in members
                if partner not in self._failed_with[group]
            )
            pair = next(untested, None)
            if pair is not None:
                group, partner = pair
                members.remove(group)
                idle.remove(partner)
                pairs.append(tuple(sorted(pair)))
            idle += members
        return pairs

    def _likely_pair(self) -> Groups:
        """Return two groups that have failed with the same third one and not with each other, or an empty tuple.

        In a partition they are on one side. Other pairs may all cross it, which would look like an outage of all links.
        """
        for group in self._members:
            for one, other in combinations(sorted(self._failed_with[group]), 2):
                if other not in self._failed_with[one]:
                    return one, other
        return ()

    def pairs_outside(self, best: Groups) -> list[Groups]:
        """Pair each group that would be proven faulty with another one outside ``best``, unless it was tested with one."""
        outside = set(range(len(self._cluster_of))) - set(best)
        untested = {
            group
            for group in outside
            if self.evidence(group, best).is_proven and outside.isdisjoint(self._failed_with[group])
        }
        order = [*sorted(untested), *sorted(outside - untested)]
        pairs = zip(order[::2], order[1::2], strict=False)
        return [(min(pair), max(pair)) for pair in pairs if pair[0] in untested]

    def evidence(self, group: int, best: Groups) -> Evidence:
        """Return what speaks against a group outside ``best``."""
        members = self._members[self._cluster_of[group]]
        best_cluster = self._cluster_of[best[0]]
        failed_with = self._failed_with[group]
        continuing = [other for other in failed_with if self._cluster_of[other] == best_cluster]
        others = [other for other in failed_with if other not in continuing]
        return Evidence((*continuing, *others), is_proven=len(members) == 1 and len(continuing) >= 2)

    def failed_within(self, cluster: Groups) -> list[Groups]:
        """Return the pairs that have failed although other groups connect them."""
        return [
            (group, other)
            for group in cluster
            for other in self._failed_with[group]
            if group < other and self._cluster_of[group] == self._cluster_of[other]
        ]


def _ends_of_broken_links(
    failed: list[Groups], cluster: Groups
) -> Generator[Sequence[Groups], Results, dict[int, Evidence]]:
    """Repeat disjoint ones of the ``failed`` pairs within ``cluster``. Return one group of each that fails again.

    That is the later one, unless the earlier one fails with a third group too: its NIC may have died during the search.
    """
    busy: set[int] = set()
    pairs: list[Groups] = []
    for pair in failed:
        if busy.isdisjoint(pair):
            busy.update(pair)
            pairs.append(pair)
    if not pairs:
        return {}
    results = yield pairs
    broken = [pair for pair in pairs if not results[pair]]
    ends = {group for pair in broken for group in pair}
    others = (group for group in cluster if group not in ends)
    thirds = dict(zip(broken, others, strict=False))
    checks = {pair: tuple(sorted((pair[0], third))) for pair, third in thirds.items()}
    if checks:
        results = yield list(checks.values())
    left_out: dict[int, Evidence] = {}
    for pair in broken:
        earlier, later = pair
        if pair in checks and not results[checks[pair]]:
            left_out[earlier] = Evidence((later, thirds[pair]))
        else:
            left_out[later] = Evidence((earlier,))
    return left_out


def _bisect(groups: Sequence[int]) -> Generator[Sequence[Groups], Results, dict[int, Evidence]]:
    """Return the groups without which the others pass together. Each is the last of the shortest prefix that fails."""
    kept = list(groups)
    left_out: dict[int, Evidence] = {}
    passing = 1
    for _ in range(_MOST_BISECTIONS):
        if len(kept) <= 2 or (yield from _passes(kept)):
            return left_out
        failing = len(kept)
        while failing - passing > 1:
            middle = (passing + failing) // 2
            if (yield from _passes(kept[:middle])):
                passing = middle
            else:
                failing = middle
        # One passing failure would have misled the bisection, so the decisive test is repeated.
        if not (yield from _passes(kept[:failing])):
            culprit = kept.pop(passing)
            left_out[culprit] = Evidence(tuple(kept[:passing]), fails_only_with_all=True)
    if len(kept) > passing and not (yield from _passes(kept)):
        left_out |= dict.fromkeys(kept[passing:], Evidence(tuple(kept[:passing]), fails_only_with_all=True))
    return left_out


def _passes(groups: Sequence[int]) -> Generator[Sequence[Groups], Results, bool]:
    test = tuple(groups)
    results = yield [test]
    return results[test]
