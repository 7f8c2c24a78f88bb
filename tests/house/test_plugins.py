"""The tests' own machinery: forks, ports, shared runs, covering variants and costs."""

import itertools
import json
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import covering, forks
from support.ports import free_port
from support.shared_runs import SharedRuns

SHOW = """
import os, sys, beside, on_path
print(sys.argv[1:], os.getcwd(), os.getppid(), os.environ["GIVEN"], "PYTEST_VERSION" in os.environ)
sys.exit(__name__)
"""
VARIANTS = """
import pytest

@pytest.mark.covering({size})
@pytest.mark.parametrize("third", ["a", pytest.param("b", marks=pytest.mark.long), pytest.param("c", marks=pytest.mark.long)])
@pytest.mark.parametrize("second", ["a", pytest.param("b", marks=pytest.mark.long), pytest.param("c", marks=pytest.mark.long)])
@pytest.mark.parametrize("first", "abc")
def test_it(first, second, third): ...
"""


@pytest.mark.parametrize("words", [["show.py"], ["-m", "show"]])
def test_a_fork_behaves_like_a_new_interpreter(tmp_path, words):
    (tmp_path / "path").mkdir()
    files = {"show": SHOW, "beside": "", "path/on_path": "", "path/sitecustomize": "print('customized')"}
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text)
    command = [sys.executable, *words, "two words"]
    variables = {"GIVEN": "1", "PYTHONPATH": str(tmp_path / "path")}
    options = {"cwd": tmp_path, "env": variables, "capture_output": True, "text": True, "timeout": 100}
    cold = subprocess.run(command, **options)
    assert cold.stdout.startswith("customized") and f" {os.getpid()} 1 False" in cold.stdout
    assert vars(forks.run(command, preload=(), **options)) == vars(cold)


def test_a_server_that_cannot_import_says_why():
    with pytest.raises(AssertionError, match="No module named 'absent'"):
        forks.run([sys.executable, "-m", "this"], preload=("absent",), timeout=100)


def test_a_port_is_given_only_once_however_late_its_server_starts():
    port = free_port()
    ask = [sys.executable, "-c", f"from support import ports; ports.free_port([{port}])"]
    other = subprocess.run(ask, cwd=forks.ROOT / "tests", capture_output=True, text=True, timeout=100)
    assert "is free" in other.stderr
    with socket.socket() as server:
        server.bind(("", port))  # Only a closed connection, which expires, would stand in its way.


def test_a_shared_run_happens_once_unless_it_fails(tmp_path):
    folders = []

    def make(folder):
        (folder / "half").mkdir()
        folders.append(folder)
        return 10 // (len(folders) - 1)

    with pytest.raises(ZeroDivisionError):
        SharedRuns(tmp_path)("one", make)
    with ThreadPoolExecutor(4) as workers:
        assert list(workers.map(lambda _: SharedRuns(tmp_path)("one", make), range(4))) == [10] * 4
    assert SharedRuns(tmp_path)("another", make) == 5


def variants(pytester, *arguments):
    lines = pytester.runpytest(
        "-p", "support.covering", "-o", "markers=long", "--collect-only", "-q", *arguments
    ).outlines
    return {tuple(line[-6:-1].split("-")) for line in lines if "::" in line}


@pytest.mark.parametrize(("size", "most"), [(1, 5), (2, 14)])
def test_few_variants_cover_all_combinations_and_those_of_ci_remain(pytester, size, most):
    file = pytester.makepyfile(VARIANTS.format(size=size))
    chosen = variants(pytester)
    assert {(first, "a", "a") for first in "abc"} < chosen and len(chosen) <= most
    for places in itertools.combinations(range(3), size):
        assert len({tuple(one[place] for place in places) for one in chosen}) == 3**size
    assert len(variants(pytester, "--all-variants")) == len(variants(pytester, f"{file}::test_it")) == 27


def test_ci_runs_the_first_variants_and_the_seed_chooses_among_the_others(pytester, monkeypatch):
    file = pytester.makepyfile(VARIANTS.replace("covering({size})", "variants(ci=2, long=4)"))
    assert variants(pytester, "-m", "not long") == {("a", "a", "a"), ("b", "a", "a")}
    assert len(variants(pytester, "--all-variants")) == len(variants(pytester, f"{file}::test_it")) == 27
    chosen = []
    for seed in range(2):
        monkeypatch.setattr(covering, "FIRST_SEED", seed)
        chosen.append(variants(pytester, "-m", "long"))
    assert chosen[0] != chosen[1] and len(chosen[0]) == len(chosen[1]) == 4


def test_a_test_runs_in_its_turn_or_on_request(pytester, monkeypatch):
    file = pytester.makepyfile(VARIANTS.replace("covering({size})", "turn(1)"))
    for seed, count in ((4, 27), (5, 0)):
        monkeypatch.setattr(covering, "FIRST_SEED", seed)
        assert len(variants(pytester)) == count
    assert len(variants(pytester, "--all-variants")) == len(variants(pytester, f"{file}::test_it")) == 27


def test_one_variant_remains_of_those_that_the_marks_select_in_a_named_folder(pytester):
    pytester.makepyfile(**{"costly/test_costly": VARIANTS.format(size=1)})
    assert variants(pytester, "--one-variant-in=costly") == {("a", "a", "a")}
    assert variants(pytester, "--one-variant-in=costly", "--all-variants", "-m", "long") == {("a", "a", "b")}
    assert variants(pytester, "--one-variant-in=cost") == variants(pytester)


def test_the_cpu_time_of_a_child_is_recorded(pytester):
    busy = "import time\nwhile time.process_time() < 0.3: pass"
    pytester.makepyfile(
        f"import subprocess, sys\ndef test_it(): subprocess.run([sys.executable, '-c', {busy!r}])"
    )
    pytester.runpytest("-p", "support.costs", "--record-costs=costs.json").assert_outcomes(passed=1)
    row = json.loads((pytester.path / "costs.json").read_text())
    assert row["test"].endswith("::test_it") and row["cpu_s"] > 0.25
