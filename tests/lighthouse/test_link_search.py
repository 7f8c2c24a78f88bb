"""The search for the groups that work together, against networks whose faults the test knows (rule L17)."""

from __future__ import annotations

import math
from itertools import combinations, product
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lighthouse.core.link_search import search


def play(count, works, holders=None, doubted=(), is_thorough=False, attempt=0):
    """Return the finding and the number of rounds."""
    steps = search(count, set(range(count) if holders is None else holders), doubted, is_thorough, attempt)
    results = None
    for rounds in range(1000):
        try:
            tests = steps.send(results)
        except StopIteration as end:
            assert sorted([*end.value.kept, *end.value.left_out]) == list(range(count))
            return end.value, rounds
        tested = [group for test in tests for group in test]
        assert tested and len(set(tested)) == len(tested), "a group is in one test at a time"
        results = {test: works(test) for test in tests}
    pytest.fail("the search does not end")


def without(dead):
    return lambda test: not set(dead) & set(test)


def most_rounds(count):
    return 2 * math.log2(count) + 5


@pytest.mark.parametrize("count", [16, 128, 1024])
def test_one_dead_nic_takes_two_rounds_at_any_size(count):
    for dead in (0, 1, 7, count // 2, count - 2, count - 1):
        finding, rounds = play(count, without([dead]))
        assert (list(finding.left_out), rounds) == ([dead], 2)
        assert finding.left_out[dead].is_proven


@pytest.mark.parametrize("count", range(3, 18))
def test_any_one_or_two_dead_nics_are_found_and_nobody_else_is_left_out(count):
    for dead in [*combinations(range(count), 1), *combinations(range(count), 2 if count > 3 else 1)]:
        finding, rounds = play(count, without(dead))
        assert sorted(finding.left_out) == list(dead)
        assert all(evidence.is_proven for evidence in finding.left_out.values())
        assert rounds <= 6


@pytest.mark.parametrize("count", [2, 3, 16, 1024])
def test_a_fault_that_has_passed_leaves_nobody_out(count):
    finding, rounds = play(count, lambda test: True)
    assert not finding.left_out and rounds <= 2


HALVES = {
    "contiguous": lambda group, count: group < count // 2,
    "interleaved": lambda group, count: group % 2 == 0,
    "scattered": lambda group, count: Random(f"{group} of {count}").random() < 0.5,
}


@pytest.mark.parametrize("count", [16, 128, 1024])
@pytest.mark.parametrize("half", HALVES)
def test_a_dead_half_is_left_out(count, half):
    dead = [group for group in range(count) if HALVES[half](group, count)]
    finding, rounds = play(count, without(dead))
    assert sorted(finding.left_out) == dead and rounds <= most_rounds(count)


@given(st.lists(st.booleans(), min_size=4, max_size=70), st.integers(0, 3))
def test_the_larger_side_of_a_partition_continues(sides, attempt):
    def works(test):
        return len({sides[group] for group in test}) == 1

    finding, rounds = play(len(sides), works, attempt=attempt)
    smaller = min(sides.count(True), sides.count(False))
    assert works(finding.kept) and len(finding.left_out) == smaller
    assert rounds <= most_rounds(len(sides))


@pytest.mark.parametrize("count", range(4, 9))
def test_no_partition_is_taken_for_an_outage_of_all_links(count):
    for sides, attempt in product(product((0, 1), repeat=count), range(4)):
        finding, _ = play(
            count, lambda test, sides=sides: len({sides[g] for g in test}) == 1, attempt=attempt
        )
        assert len(finding.kept) == max(sides.count(0), sides.count(1))


@pytest.mark.parametrize("count", [3, 5, 16])
def test_any_broken_link_costs_one_of_its_ends_in_a_thorough_search(count):
    for link in combinations(range(count), 2):
        finding, rounds = play(count, lambda test, link=link: not set(link) <= set(test), is_thorough=True)
        [(left_out, evidence)] = finding.left_out.items()
        assert left_out in link and not evidence.is_proven
        assert set(link) - {left_out} <= set(evidence.partners)
        assert rounds <= most_rounds(count)


@pytest.mark.parametrize("dying", range(4))
def test_a_nic_that_dies_after_its_first_test_costs_no_healthy_group(dying):
    tested = set()

    def works(test):
        is_dead = dying in test and dying in tested
        tested.update(test)
        return not is_dead

    finding, _ = play(7, works)
    assert set(finding.left_out) <= {dying}


def test_two_broken_links_among_many_groups_cost_two_groups():
    def works(test):
        return not ({3, 500} <= set(test) or {77, 900} <= set(test))

    finding, rounds = play(1024, works, is_thorough=True)
    assert sorted(finding.left_out) == [500, 900] and rounds <= 3 * (math.log2(1024) + 2)


def test_a_failure_that_does_not_repeat_leaves_nobody_out():
    for failing_call in range(20):
        calls = iter(range(1000))
        finding, _ = play(
            16, lambda test, calls=calls, failing=failing_call: next(calls) != failing, is_thorough=True
        )
        assert not finding.left_out


def test_two_groups_stay_together_if_only_their_first_test_fails():
    results = iter([False, True])
    assert play(2, lambda test: next(results))[0].kept == (0, 1)


def test_a_fault_of_all_large_sets_keeps_the_longest_prefix_that_passes():
    finding, _ = play(16, lambda test: len(test) <= 9, is_thorough=True)
    assert finding.kept == tuple(range(9))


@pytest.mark.parametrize("count", [2, 16, 1024])
def test_an_outage_of_all_links_proves_nothing(count):
    finding, rounds = play(count, lambda test: False)
    assert finding.kept == (0,) and rounds <= math.log2(count) + 1
    assert not any(evidence.is_proven for evidence in finding.left_out.values())


def test_later_searches_find_the_only_pair_that_works():
    findings = [play(8, lambda test: test == (2, 7), attempt=attempt)[0] for attempt in range(8)]
    assert (2, 7) in [finding.kept for finding in findings]


def test_of_two_groups_the_holder_continues_or_else_the_one_that_saw_no_error():
    assert play(2, lambda test: False, doubted={0})[0].kept == (1,)
    assert play(2, lambda test: False, holders={0}, doubted={0})[0].kept == (0,)


def test_the_only_holder_continues_even_if_it_is_at_fault():
    finding, _ = play(5, without([0]), holders={0})
    assert finding.kept == (0,) and finding.is_holder_cut_off
    assert not any(evidence.is_proven for evidence in finding.left_out.values())


def test_the_manual_gives_the_most_rounds_of_five_random_placements():
    def rounds(count, fault, seed):
        size = {"One dead NIC": 1, "Two dead NICs": 2, "One broken link": 2}.get(fault, count // 2)
        hit = set(Random(seed).sample(range(count), size))
        if fault == "One broken link":
            return play(count, lambda test: not hit <= set(test), is_thorough=True)[1]
        if fault == "Two halves that cannot reach each other":
            return play(count, lambda test: len({group in hit for group in test}) == 1)[1]
        return play(count, lambda test: hit.isdisjoint(test))[1]

    page = (Path(__file__).parents[2] / "docs/reference/fault-detection.md").read_text()
    faults = ["One dead NIC", "Two dead NICs", "Half of the NICs", "Two halves that cannot reach each other"]
    for fault in [*faults, "One broken link"]:
        most = [max(rounds(count, fault, seed) for seed in range(5)) for count in (16, 128, 1024)]
        assert f"| {fault} | {most[0]} | {most[1]} | {most[2]} |" in page
