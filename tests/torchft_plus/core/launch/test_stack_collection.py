"""The launcher reads the stacks of real processes that are stuck in different ways."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support import launching
from support.event_logs import violations
from support.launching import Launched, eventually, launch

from lighthouse.common.events import EventLog
from lighthouse.history.stacks import RankName
from torchft_plus.core.launch.host import stack_reader
from torchft_plus.core.launch.host.process import ChildProcess
from torchft_plus.core.process import own_stacks

TRAINER = Path(__file__).with_name("stuck_trainer.py")
Start = Callable[..., Launched]
pytestmark = pytest.mark.e2e


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setattr(launching, "TRAINER", TRAINER)
    runs: list[Launched] = []

    def start(how: str, **options: Any) -> Launched:
        runs.append(
            run := launch(tmp_path, table="ranks_per_replica = 2\nstop_grace_s = 0.5", STUCK=how, **options)
        )
        eventually(lambda: len(run.events("warning")) == 4)
        return run

    yield start
    for run in runs:
        run.process.kill()
        run.process.communicate()


def line_of(text: str) -> int:
    return next(number for number, line in enumerate(TRAINER.read_text().splitlines(), 1) if text in line)


def found(run: Launched) -> dict[str, Any]:
    (run.folder / "report").touch()
    eventually(lambda: bool(run.events("stacks")))
    return run.events("stacks")[0]


@pytest.mark.variants(ci=1, long=2)
@pytest.mark.parametrize(
    ("how", "line", "words"),
    [
        ("python", line_of("the hang was interrupted") - 1, "is at"),
        ("gil", line_of(".pause()"), "is holding the GIL at"),
        ("stop", line_of("SIGSTOP"), "is stopped at"),
        pytest.param("early", line_of("the hang was interrupted") - 1, "is at", marks=pytest.mark.long),
    ],
)
def test_the_stuck_rank_is_named_everywhere(start: Start, how: str, line: int, words: str) -> None:
    run = start(how)
    event = found(run)
    run.process.send_signal(signal.SIGINT)
    output = run.finish()[1]

    place = {"replica_id": "replica_1", "rank": 1, "host": "host_1"}
    place |= {"file": str(TRAINER), "line": line, "function": "läuft_fest"}
    assert {name: event[name] for name in place} == place
    sentence = f"replica_1.1 on host_1 {words} {TRAINER}:{line} in läuft_fest"
    assert f"step 2 is overdue: {sentence}" in output.partition("Run NOT FINISHED")[0]
    assert sentence in output.partition("Run NOT FINISHED")[2]
    assert {name: run.summary()["hangs"][0][name] for name in place} == place
    assert "in prefetch" in output
    assert [len(stack["ranks"]) for stack in event["stacks"]] == [1, 1, 2]
    assert "in läuft_fest" in (run.folder / "logs/replica_1.1.log").read_text()
    assert len(run.events("stacks")) == 1
    if how != "stop":  # The launcher resumes a stopped rank when it ends the run.
        assert len(run.events("warning")) == 4, "reading the stacks has disturbed the rank"
    for one in (event, *run.events("host_stacks")):
        fields = {k: v for k, v in one.items() if k not in ("time", "kind", "process", "log_format")}
        assert violations("launcher", one["kind"], fields) == []


def test_a_stuck_rank_is_read_before_its_group_is_killed(start: Start) -> None:
    run = start("gil", STUCK_LEADER="exits")
    event = found(run)
    assert (event["cause"], event["rank"], event["function"]) == ("overdue", 1, "läuft_fest")
    eventually(lambda: run.came_back("replica_1"))


def test_the_command_prints_all_stacks(start: Start) -> None:
    run = start("gil", lighthouse=True)
    command = [sys.executable, "-m", "torchft_plus", "stacks", str(run.folder)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert (
        lines[0]
        == f"replica_1.1 on host_1 is holding the GIL at {TRAINER}:{line_of('.pause()')} in läuft_fest"
    )
    assert any(
        line.startswith("replica_0.0, replica_0.1, replica_1.0 on host_0 and host_1 are") for line in lines
    )
    run.process.send_signal(signal.SIGINT)
    run.finish()
    assert run.summary()["hangs"] == []


def test_without_py_spy_a_stopped_rank_is_named_and_a_foreign_process_is_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stack_reader.shutil, "which", lambda *_, **__: None)
    log, lines = EventLog(None, "agent"), list[bytes]()
    log.share = lines.append
    reader = stack_reader.StackReader(log)
    reader.open()
    environment = {"PYTHONPATH": str(launching.ROOT), own_stacks.VARIABLE: reader.address}
    code = "import os, time, torchft_plus.core.process.own_stacks as s; s.serve('a', 0); print(1); time.sleep(60)"
    command = [sys.executable, "-u", "-c", code]
    child = ChildProcess(command, environment, tmp_path / "rank.log")
    eventually(lambda: child.last_lines() == ["1"])
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as stranger:
        try:
            assert stranger.stdout is not None and stranger.stdout.readline()
            reader.poll({child.pid})
            child.signal(signal.SIGSTOP)
            eventually(lambda: ") T " in Path(f"/proc/{child.pid}/stat").read_text())
            reader.start("1", "here", {RankName("a", 0, "here"): child})
            eventually(lambda: bool(lines))
        finally:
            stranger.kill()
            child.signal(signal.SIGKILL)
            eventually(child.reap)
            reader.close()
    [stack] = json.loads(lines[0])["stacks"]
    assert (stack["state"], stack["frames"], stack["note"]) == (
        "stopped",
        [],
        "install py-spy to see its stack",
    )
