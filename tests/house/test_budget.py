"""The suite's budget: work is counted wherever it happens, no tier hides it, and CI runs the mission."""

import json
import os
import subprocess
import sys

import pytest
from support import budget, forks
from work_counter import KINDS

LIMITS = dict.fromkeys(KINDS, 10)
COUNTED = """
import os, subprocess, sys, time

def python(*arguments, **variables):
    subprocess.run([sys.executable, *arguments], env=os.environ | variables, timeout=200, capture_output=True)

def test_nothing():
    python("-c", "pass")
    python("-m", "torchft_plus", "--help")
    time.sleep(0.01)

def test_job():
    python("-m", "torchft_plus", "run", "--help")

def test_ranks():
    python("-c", "import os; os.environ['RANK'] = '1'", RANK="0")
    python("-c", "import os; os.fork(); os.environ.update(RANK='0')")

def test_import():
    python("-c", "import torch")

def test_pause():
    time.sleep(1)
    assert False
"""


def row(test, passed=True, is_long=False, **work):
    times = {"clock_s": 1.0, "cpu_s": 1.0}
    return {"test": test, "passed": passed, "is_long": is_long} | times | dict.fromkeys(KINDS, 0) | work


@pytest.mark.slow
def test_each_kind_of_work_is_counted_for_the_test_that_causes_it(pytester, monkeypatch):
    pytester.makepyfile(test_counted=COUNTED)
    site = pytester.mkdir("site")
    (site / "sitecustomize.py").write_text("import work_counter; work_counter.watch()")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(site), str(budget.TESTS)]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    # In this process, the recorder of the present run would count the pause too.
    result = pytester.runpytest_subprocess("-p", "support.costs", "--record-costs=costs.jsonl")
    result.assert_outcomes(passed=4, failed=1)
    rows = [json.loads(line) for line in (pytester.path / "costs.jsonl").read_text().splitlines()]
    counted = [{kind: one[kind] for kind in KINDS if one[kind]} for one in rows]
    assert counted == [{}, {"jobs": 1}, {"ranks": 3}, {"imports": 1}, {"pauses_s": 1}]
    assert [one["passed"] for one in rows] == [True, True, True, True, False]


@pytest.mark.parametrize("kind", KINDS)
def test_a_move_to_the_long_tier_saves_nothing(kind):
    first, second = (row(f"tests/a.py::test_old[{name}]", **{kind: 5}) for name in "ab")
    new = row("tests/a.py::test_new", **{kind: 1})
    table = budget.by_function([first, second])
    assert budget.complaints([first, second], table, LIMITS, {}) == []
    for still_in_ci in ([first, second], [first], []):
        [complaint] = budget.complaints([*still_in_ci, new], table, LIMITS, {})
        assert f"11 {kind}" in complaint


@pytest.mark.parametrize(
    ("rows", "complains"),
    [
        ([row("tests/a.py::test_it[b]@queue")], False),
        ([row("tests/a.py::test_it[c]")], True),
        ([row("tests/a.py::test_it[b]", passed=False)], True),
        ([row("tests/a.py::test_it[b]", is_long=True)], True),
    ],
    ids=["passed", "absent", "skipped", "long"],
)
def test_a_run_of_the_mission_must_pass_as_a_test_of_ci(rows, complains):
    assert bool(budget.complaints(rows, {}, LIMITS, {"SLURM": "tests/a.py::test_it[b]"})) == complains


@pytest.mark.slow
def test_ci_selects_every_run_of_the_mission():
    mission = budget.read_mission()
    assert mission.keys() >= {
        "rccl",
        "dead_link",
        "tensor",
        "pipeline",
        "diloco",
        "slurm",
        "kubernetes",
        "monarch",
    }
    assert unselected(mission, "not long") == {}
    assert unselected(budget.read_mission(is_long=True), "long") == {}


def unselected(mission, marks):
    files = {test.partition("::")[0] for test in mission.values()}
    command = [sys.executable, "-m", "pytest", "--collect-only", "-o", "addopts=", "-q", "-m", marks, *files]
    listed = subprocess.check_output(command, cwd=forks.ROOT, text=True, timeout=110).splitlines()
    return {name: test for name, test in mission.items() if test not in listed}
