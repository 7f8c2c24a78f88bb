"""Adds two options to pytest that divide the selected tests.

``--part=K/N`` runs one of N disjoint parts, of about equal cost. With ``--turn=K/N``, N environments take turns at the
tests that are both ``long`` and ``e2e``. The run's seed decides whose turn it is.
"""

import argparse
import random
import re
from collections import Counter

import pytest
from costs import seconds_of
from seeding import FIRST_SEED


def parse_part(text):
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"{text!r} is not K/N with 1 <= K <= N, such as 3/8")
    return int(match[1]), int(match[2])


def pytest_addoption(parser):
    parser.addoption("--part", type=parse_part, metavar="K/N", help="run the K-th of N parts of the tests")
    parser.addoption("--turn", type=parse_part, metavar="K/N", help="run one in N long end-to-end tests")


def unit_of(item):
    """Name the tests that stay in one part: those that share a run of a module's fixture."""
    indices = item.callspec.indices if hasattr(item, "callspec") else {}
    fixtures = item._fixtureinfo.name2fixturedefs
    shared = [(name, index) for name, index in indices.items() if fixtures[name][-1].scope == "module"]
    group = item.get_closest_marker("xdist_group")
    if shared or (group and group.args == (item.path.stem,)):  # conftest.py gives such tests this group.
        return f"{item.path.name} {shared}"
    return f"{item.path.name} {item.name}"


def divide(seconds, count):
    """Return ``count`` sets of the keys of ``seconds``. The longest remaining key goes to the set that has least."""
    parts = [set() for _ in range(count)]
    totals = [0.0] * count
    for name in sorted(seconds, key=lambda name: (-seconds[name], name)):
        least = totals.index(min(totals))
        parts[least].add(name)
        totals[least] += seconds[name]
    return parts


def _has_turn(item, number, count):
    if not (item.get_closest_marker("long") and item.get_closest_marker("e2e")):
        return True
    return random.Random(f"{FIRST_SEED} {unit_of(item)}").randint(1, count) == number


def _keep(config, items, is_chosen):
    config.hook.pytest_deselected(items=[item for item in items if not is_chosen(item)])
    items[:] = filter(is_chosen, items)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if turn := config.getoption("turn"):
        _keep(config, items, lambda item: _has_turn(item, *turn))
    if part := config.getoption("part"):
        number, count = part
        seconds = Counter()
        for item in items:
            seconds[unit_of(item)] += seconds_of(item)
        own = divide(seconds, count)[number - 1]
        _keep(config, items, lambda item: unit_of(item) in own)
