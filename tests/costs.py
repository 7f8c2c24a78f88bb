"""Measures what each test costs, and starts the longest tests first.

``--record-costs=FILE`` appends a line for each test. ``python tests/costs.py FILE`` prints that profile, and updates
``costs.tsv`` from it. That table has the mean seconds of a test function's variants, if they take a second or more.
"""

import contextlib
import functools
import json
import os
import re
import statistics
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

TABLE = Path(__file__).with_name("costs.tsv")
_UNMEASURED_S = {"long": 30.0, "e2e": 10.0, "slow": 1.0}
_EARLY_S = 30.0
"""Shorter tests keep their order, in which those that compute alternate with those that wait."""


def function_of(test):
    return re.split(r"[\[@]", test)[0].removeprefix("tests/")


@functools.cache
def read_table():
    """Return the seconds on the clock and of CPU time, by test function."""
    rows = (line.split("\t") for line in TABLE.read_text().splitlines()[1:])
    return {name: (float(clock_s), float(cpu_s)) for clock_s, cpu_s, name in rows}


def seconds_of(item):
    if row := read_table().get(function_of(item.nodeid)):
        return row[0]
    return next((seconds for mark, seconds in _UNMEASURED_S.items() if item.get_closest_marker(mark)), 0.1)


def cpu_seconds(pid):
    """Return the CPU time of a process and its descendants, living or reaped. Orphans are missed."""
    seconds = 0.0
    with contextlib.suppress(OSError):  # It has just ended.
        ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
        seconds += sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError):
                seconds += sum(
                    map(cpu_seconds, Path(f"/proc/{pid}/task/{thread}/children").read_text().split())
                )
    return seconds


def pytest_addoption(parser):
    parser.addoption("--record-costs", type=os.path.abspath, metavar="FILE", help="append each test's times")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    if not (file := item.config.getoption("record_costs")):
        return (yield)
    began_s = time.monotonic()
    used_s = cpu_seconds(os.getpid())
    result = yield
    row = {
        "environment": Path(sys.prefix).name,
        "test": item.nodeid,
        "clock_s": time.monotonic() - began_s,
        "cpu_s": max(0.0, cpu_seconds(os.getpid()) - used_s),
    }
    with open(file, "a") as output:
        print(json.dumps(row), file=output)
    return result


def _queue_of(item):
    """Name the tests that one worker runs in sequence."""
    group = item.get_closest_marker("xdist_group")
    return group.args[0] if group else item.nodeid


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if not hasattr(config, "workerinput"):
        return
    seconds = Counter()
    for item in items:
        seconds[_queue_of(item)] += seconds_of(item)
    items.sort(key=lambda item: -max(seconds[_queue_of(item)], _EARLY_S))


def print_profile(rows):
    folders = defaultdict(list)
    for row in rows:
        folders[row["environment"], os.path.dirname(function_of(row["test"]))].append(row)
    print("tests  clock_s  cpu_s")
    for name, own in [*sorted(folders.items()), (["all"], rows)]:
        clock_s, cpu_s = (sum(row[key] for row in own) for key in ("clock_s", "cpu_s"))
        print(f"{len(own):5} {clock_s:8.0f} {cpu_s:6.0f} ", *name)


def _exists(function):
    file, _, name = function.partition("::")
    path = TABLE.parent / file
    return path.exists() and f"def {name}(" in path.read_text()


def update_table(rows):
    measured = defaultdict(list)
    for row in rows:
        measured[function_of(row["test"])].append((row["clock_s"], row["cpu_s"]))
    means = {name: tuple(map(statistics.mean, zip(*own, strict=True))) for name, own in measured.items()}
    lines = [
        f"{clock_s:.0f}\t{cpu_s:.0f}\t{name}\n"
        for name, (clock_s, cpu_s) in sorted((read_table() | means).items())
        if clock_s >= 1 and _exists(name)
    ]
    TABLE.write_text("".join(["clock_s\tcpu_s\ttest\n", *lines]))


if __name__ == "__main__":
    recorded = [json.loads(line) for line in Path(sys.argv[1]).read_text().splitlines()]
    print_profile(recorded)
    update_table(recorded)
