"""Measures what each test costs, and starts the longest tests first.

``--record-costs=FILE`` appends a line for each test, with its outcome, its times and its work (see ``work_counter.py``).
``budget.py`` judges such a record, and keeps ``costs.tsv``.
"""

import contextlib
import json
import os
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

import pytest
import work_counter

from support.budget import function_of, read_table

_UNMEASURED_S = {"long": 30.0, "e2e": 10.0, "slow": 1.0}
_EARLY_S = 30.0
"""Shorter tests keep their order, in which those that compute alternate with those that wait."""
_SHORTEST_PAUSE_S = 1
"""Shorter sleeps poll for a condition, so a slow machine has more of them."""


def seconds_of(item):
    if row := read_table().get(function_of(item.nodeid)):
        return row["clock_s"]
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


class Recorder:
    """The plugin of a process that runs tests."""

    def __init__(self, file):
        self._file = file
        self._outcomes = set()
        self._used_s = None
        self._log = tempfile.NamedTemporaryFile("r", prefix="test-work-")  # noqa: SIM115
        os.chmod(self._log.name, 0o622)  # A test may run a process as another user.
        self._patches = pytest.MonkeyPatch()
        self._patches.setenv(work_counter.VARIABLE, self._log.name)
        self._patches.setattr(work_counter, "log", self._log.name)
        self._patches.setattr(time, "sleep", self._counting(time.sleep))

    @staticmethod
    def _counting(sleep):
        pid = os.getpid()

        def counting_sleep(seconds):
            is_the_test = os.getpid() == pid and threading.current_thread() is threading.main_thread()
            if seconds >= _SHORTEST_PAUSE_S and is_the_test:
                work_counter.note("pauses_s", seconds)
            sleep(seconds)

        return counting_sleep

    def pytest_unconfigure(self):
        self._patches.undo()
        self._log.close()

    def pytest_runtest_logreport(self, report):
        self._outcomes.add(report.outcome)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self._outcomes.clear()
        began_s = time.monotonic()
        before_s = self._used_s or cpu_seconds(os.getpid())
        result = yield
        self._used_s = cpu_seconds(os.getpid())
        work = Counter()
        for kind, amount in map(str.split, self._log.read().splitlines()):
            work[kind] += float(amount)
        row = {
            "environment": Path(sys.prefix).name,
            "test": item.nodeid,
            "passed": self._outcomes == {"passed"},
            "is_long": bool(item.get_closest_marker("long")),
            "clock_s": time.monotonic() - began_s,
            "cpu_s": max(0.0, self._used_s - before_s),
            **{kind: work[kind] for kind in work_counter.KINDS},
        }
        with open(self._file, "a") as output:
            print(json.dumps(row), file=output)
        return result


def pytest_addoption(parser):
    parser.addoption("--record-costs", type=os.path.abspath, metavar="FILE", help="append each test's costs")


def pytest_configure(config):
    leads_workers = config.getoption("numprocesses", None) and not hasattr(config, "workerinput")
    if (file := config.getoption("record_costs")) and not leads_workers:
        config.pluginmanager.register(Recorder(file))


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
