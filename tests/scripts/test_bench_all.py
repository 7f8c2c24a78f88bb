"""``scripts/bench all``: the arguments of each bench, deadlines, and failures."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from benchmarks import run_all
from benchmarks.__main__ import parse
from benchmarks.benches import BENCHES
from benchmarks.harness import report, supervised
from benchmarks.harness.about import About, command_line

ROOT = Path(__file__).resolve().parents[2]
ENVIRONMENT = {**os.environ, "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'scripts'}"}


@pytest.mark.parametrize("name", list(BENCHES))
@pytest.mark.parametrize("quick", [False, True])
def test_each_bench_takes_the_arguments_of_its_listing(name: str, quick: bool) -> None:
    options = parse(run_all.bench_arguments(name, quick=quick))
    assert options.command == name
    assert ("torchft" in options.systems) == BENCHES[name].torchft


def test_every_folder_with_a_bench_is_in_the_table() -> None:
    assert {path.parent.name for path in ROOT.glob("scripts/benchmarks/*/bench.py")} == {
        *(one.folder for one in BENCHES.values()),
        "harness",
    }


def test_quick_results_go_to_their_own_folder_and_never_into_the_docs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert parse(["all", "--quick", "--out", str(tmp_path)]).out == tmp_path / "quick"
    assert parse(["all", "--out", str(tmp_path)]).out == tmp_path
    with pytest.raises(SystemExit):
        parse(["all", "--quick", "--docs"])
    assert "leave out --docs" in capsys.readouterr().err


DRIVER = """
import json, sys
from pathlib import Path
from benchmarks.harness import supervised
supervised.INTERRUPT_S = 1.0
deadline_s, log, *command = sys.argv[1:]
ending = supervised.run("it", command, {}, Path(log), float(deadline_s))
print(json.dumps([ending.status, ending.timed_out, ending.left_behind]))
"""

PARENT = """
import signal, subprocess, sys, time
from pathlib import Path
deaf, pids, seconds = sys.argv[1:]
# Both are set, because a job in the background of a shell inherits an ignored SIGINT.
signal.signal(signal.SIGINT, signal.SIG_IGN if deaf == "deaf" else signal.default_int_handler)
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"], start_new_session=True)
Path(pids).write_text(str(child.pid))
print("started", flush=True)
time.sleep(float(seconds))
"""


def _supervise(folder: Path, deadline_s: float, deaf: str, seconds: float) -> tuple[list[Any], int]:
    """Run a parent whose child is in a session of its own. Returns the ending and the id of that child."""
    pids = folder / "pids"
    command = [sys.executable, "-c", DRIVER, str(deadline_s), str(folder / "log")]
    command += [sys.executable, "-c", PARENT, deaf, str(pids), str(seconds)]
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=90, check=True)
    return json.loads(done.stdout), int(pids.read_text())


@pytest.mark.long
@pytest.mark.parametrize("deaf", ["deaf", "hearing"])
def test_a_hung_bench_is_killed_with_all_its_children(tmp_path: Path, deaf: str) -> None:
    (status, timed_out, left_behind), child = _supervise(tmp_path, 3.0, deaf, 600.0)
    assert timed_out
    assert status != 0
    assert left_behind == 1
    assert not Path(f"/proc/{child}").exists()
    assert ("KeyboardInterrupt" in (tmp_path / "log").read_text()) == (deaf == "hearing")


def test_processes_that_outlive_a_bench_are_killed_before_the_next(tmp_path: Path) -> None:
    ending, child = _supervise(tmp_path, 60.0, "hearing", 0.0)
    assert ending == [0, False, 1]
    assert not Path(f"/proc/{child}").exists()


FAILING = """
import sys
from benchmarks import __main__
from benchmarks.benches import BENCHES, Listing
BENCHES["convergence"] = Listing("convergence", 1, "", "--no-such-option", torchft=False)
BENCHES["compression"] = Listing("compression", 2, "", "--rounds 1 --sizes 2 --width 16 --layers 1", torchft=False)
sys.exit(__main__.main(["all", "--only", "convergence", "compression", "--out", sys.argv[1]]))
"""


@pytest.mark.slow
@pytest.mark.long
def test_a_bench_that_fails_does_not_end_the_others(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FAILING, str(tmp_path)]
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=110, check=False)
    assert done.returncode == 1, done.stderr
    assert "scripts/bench: convergence: " in done.stderr
    failure = json.loads((tmp_path / "convergence.failed.json").read_text())
    assert failure["command"] == "scripts/bench convergence --no-such-option"
    assert "--no-such-option" in failure["reason"]
    about = json.loads((tmp_path / "compression.json").read_text())["about"]
    assert about["command"] == "scripts/bench compression --rounds 1 --sizes 2 --width 16 --layers 1"
    assert about["seconds"] > 0
    assert not (tmp_path / "compression.failed.json").exists()


ENDED = """
import sys
from benchmarks import __main__
from benchmarks.benches import BENCHES, Listing
from benchmarks.harness import supervised
supervised.INTERRUPT_S = 1.0
BENCHES["compression"] = Listing("compression", 10, "", "--rounds 1000000 --sizes 2", torchft=False)
sys.exit(__main__.main(["all", "--only", "compression", "--out", sys.argv[1]]))
"""


@pytest.mark.long
def test_sigterm_to_bench_all_also_ends_the_running_bench(tmp_path: Path) -> None:
    command = [sys.executable, "-c", ENDED, str(tmp_path)]
    env = {**ENVIRONMENT, "TMPDIR": str(tmp_path)}  # A terminated bench leaves its logs there.
    every = subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        _until(lambda: len(_descendants(every.pid)) == 3, 60.0)  # the bench and its two workers
        began = _descendants(every.pid)
        every.send_signal(signal.SIGTERM)
        assert every.wait(60.0) == 128 + signal.SIGTERM
    finally:
        every.kill()
        every.wait()
    assert not any(Path(f"/proc/{pid}").exists() for pid in began)


def _until(condition: Callable[[], bool], timeout_s: float) -> None:
    end = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.05)


def _descendants(pid: int) -> set[int]:
    children = supervised.children_of(pid)
    return children.union(*map(_descendants, children))


@pytest.mark.parametrize(
    ("log", "status", "reason"),
    [
        (
            "a table\nscripts/bench: two differ\nscripts/bench: three, too\n/out/x.md\n",
            1,
            "two differ; three, too",
        ),
        ("Traceback ...\nKeyError: 'x'\n\n", 1, "KeyError: 'x'"),
        ("", 3, "exit status 3"),
        ("half a tab", -9, "ended by signal 9"),
    ],
)
def test_the_reason_of_a_failure_is_read_from_the_log(
    tmp_path: Path, log: str, status: int, reason: str
) -> None:
    (tmp_path / "log").write_text(log)
    assert run_all.reason_in(tmp_path / "log", status) == reason


def test_a_new_result_removes_an_older_failure(tmp_path: Path) -> None:
    report.write_failure(tmp_path, "windows", "scripts/bench windows", "it broke")
    report.write(tmp_path, "windows", {}, {"systems": []}, [], [])
    assert not report.failure_file(tmp_path, "windows").exists()


def test_the_command_and_environment_of_a_run_are_recorded_once() -> None:
    arguments = ["recovery", "--kills", "3", "--out", "/somewhere/else", "--torchft-python=/a/python"]
    about = About(arguments, 7, None).finished()
    assert about["command"] == "scripts/bench recovery --kills 3"
    assert about["seed"] == 7
    assert {"time", "seconds", "cpu", "cores", "memory_gib", "kernel", "python", "torch", "commit"} <= set(
        about
    )
    assert about["others_used_cores"] >= 0
    assert "torchft" not in about
    assert command_line(["state", "--parts", "steps"]) == "scripts/bench state --parts steps"
