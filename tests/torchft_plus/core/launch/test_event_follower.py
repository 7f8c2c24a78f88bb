from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from lighthouse.common.events import EventLog
from lighthouse.common.io_queue import flush_all
from lighthouse.common.log_file import LIMIT_VARIABLE
from lighthouse.history.event import Event
from lighthouse.history.progress import Activity, ReplicaProgress, RunProgress
from torchft_plus.core.launch.events import event_follower, foreign_logs
from torchft_plus.core.launch.events.event_follower import EventFollower
from torchft_plus.core.launch.events.line_buffer import MOST_LINE_BYTES, LineBuffer


@pytest.fixture(autouse=True)
def search_at_each_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_follower, "SEARCH_EVERY_S", 0)


def read_files(follower: EventFollower) -> list[Event]:
    """Let the follower find the files that others write, and read them."""
    return [event for _ in range(2) if flush_all(30) for event in follower.read()]


def start_rank(follower: EventFollower, folder: Path, code: str) -> subprocess.Popen[bytes]:
    head = "import os\nfrom lighthouse.common.events import EventLog\nlog = EventLog.from_environment('a.0', 'a')\n"
    variables = follower.environment | {"TORCHFT_PLUS_EVENTS": str(folder)}
    return subprocess.Popen([sys.executable, "-c", head + code], env=variables, stdout=subprocess.PIPE)


def kinds_in(path: Path) -> list[str]:
    return [json.loads(line)["kind"] for line in path.read_text().splitlines()]


@pytest.mark.parametrize("end", ["os.kill(os.getpid(), 9)", "os._exit(0)"])
def test_the_last_events_survive_a_kill_while_the_disk_pauses(tmp_path: Path, end: str) -> None:
    follower, disk = EventFollower(tmp_path), threading.Event()
    follower.after_writes(lambda: disk.wait(60))
    code = f"log.emit('start')\nif os.fork(): os.wait(); log.emit('end')\nelse: log.emit('warning')\n{end}"
    start_rank(follower, tmp_path, code).communicate(timeout=60)
    assert [event.kind for event in follower.read()] == ["start", "warning", "end"]
    assert not list(tmp_path.iterdir())
    disk.set()
    assert read_files(follower) == [], "its own writes are not read back"
    follower.close()
    assert sorted(kinds_in(tmp_path / "a.0.jsonl")) == ["end", "start", "warning"]


def test_a_paused_follower_blocks_no_rank_and_every_event_arrives_or_is_counted(tmp_path: Path) -> None:
    follower, events = EventFollower(tmp_path), list[Event]()
    code = "for step in range(300): log.emit('commit', step=step, text='x' * 100_000)\nlog.close()\nprint(flush=True)"
    with start_rank(follower, tmp_path, code) as rank:
        assert rank.stdout.readline()
        while rank.poll() is None:
            events += follower.read()
            time.sleep(0.005)
    events += follower.read()
    follower.close()
    steps = [event.integer("step") for event in events if event.kind == "commit"]
    assert 50 < len(steps) < 300 and steps == list(range(len(steps)))
    assert sum(event.integer("unseen") for event in events) == 300 - len(steps)


def test_a_process_that_outlives_its_follower_writes_the_file(tmp_path: Path) -> None:
    follower = EventFollower(tmp_path)
    log = EventLog(tmp_path / "a.0.jsonl", "a", follower.environment)
    log.emit("start")
    follower.close()
    log.emit("end")
    assert flush_all(30)
    log.close()
    start_rank(follower, tmp_path, "log.emit('crashed')").communicate(timeout=60)
    assert kinds_in(tmp_path / "a.0.jsonl") == ["start", "end", "crashed"]


def test_ranks_with_and_without_the_socket_take_turns_in_one_log(tmp_path: Path) -> None:
    follower, steps = EventFollower(tmp_path), list[int]()
    for step in range(4):
        without = "log = EventLog(log._sink._file.path, 'a', {})\n" * (step % 2)
        start_rank(follower, tmp_path, f"{without}log.emit('commit', step={step})").communicate(timeout=60)
        steps += [event.integer("step") for event in read_files(follower)]
    follower.close()
    assert steps == [0, 1, 2, 3]


def test_appended_events_are_read_once_and_in_order_for_any_chunking(tmp_path: Path) -> None:
    logs = {
        name: EventLog(tmp_path / f"{name}.jsonl", name) for name in ("replica_0.0", "team.7.1", "lighthouse")
    }
    for number in range(50):
        for name, log in logs.items():
            log.emit("commit", step=number, name=name)
    flush_all(30)
    whole = {path.name: path.read_bytes() for path in tmp_path.glob("*.jsonl")}
    folder = tmp_path / "follow"
    folder.mkdir()
    follower = EventFollower(folder)
    draw = random.Random(1)
    at = dict.fromkeys(whole, 0)
    events = follower.read()
    while any(at[name] < len(data) for name, data in whole.items()):
        for name, data in whole.items():
            size = draw.randrange(200)
            with (folder / name).open("ab") as file:
                file.write(data[at[name] : at[name] + size])
            at[name] += size
        events += read_files(follower)
    assert follower.read() == []
    follower.close()
    by_source = {(e.replica_id, e.group_rank): [] for e in events}
    for event in events:
        by_source[(event.replica_id, event.group_rank)].append(event.integer("step"))
    assert by_source == {
        source: list(range(50)) for source in [("replica_0", 0), ("team.7", 1), ("lighthouse", 0)]
    }


def test_a_torn_line_of_a_killed_process_is_skipped(tmp_path: Path) -> None:
    log = tmp_path / "replica_0.0.jsonl"
    follower = EventFollower(tmp_path)
    log.write_bytes(
        b'{"time": 1.0, "kind": "commit", "st\n[1]\n{"kind": "x"}\n{"time": 2.0, "kind": "in_sync", "step": 3}\n'
    )
    (event,) = read_files(follower)
    assert (event.kind, event.time, event.integer("step")) == ("in_sync", 2.0, 3)
    assert (event.number("none"), event.text("step"), event.integer("kind", 5)) == (0.0, "", 5)
    follower.close()


@pytest.mark.parametrize(("missing", "commits"), [(0, 2), (1, 2), (2, 1), (40, 1)])
def test_a_successor_begins_on_a_new_line(missing: int, commits: int, tmp_path: Path) -> None:
    path = tmp_path / "replica_0.0.jsonl"
    follower = EventFollower(tmp_path)
    killed = EventLog(path, "replica_0.0")
    killed.emit("commit", step=1)
    killed.emit("commit", step=2)
    killed.close()
    os.truncate(path, path.stat().st_size - missing)
    events = read_files(follower)
    successor = EventLog(path, "replica_0.0")
    successor.emit("start")
    successor.close()
    events += follower.read()
    follower.close()
    assert [event.kind for event in events] == ["commit"] * commits + ["start"]
    assert path.read_bytes().count(b"\n") == 3


def test_progress_distinguishes_an_old_incarnation_from_a_new_one(tmp_path: Path) -> None:
    follower, progress = EventFollower(tmp_path), RunProgress({"replica_0": ReplicaProgress("replica_0")})
    launcher = follower.open_log("launcher", "launcher")
    log = EventLog(tmp_path / "replica_0.0.jsonl", "replica_0.0", follower.environment)

    def apply() -> list[bool]:
        current: list[bool] = []
        for event in follower.read():
            progress.apply(event)
            current.append(
                progress.replicas["replica_0"].logged_incarnation
                == progress.replicas["replica_0"].incarnation
            )
        return current

    replica = progress.replicas["replica_0"]
    launcher.emit("spawn", replica_id="replica_0", incarnation="a", pids=[1])
    log.emit("start", incarnation="a")
    log.emit("commit", step=1, quorum_id=5, contributors=1, contributed=True, scalars={"loss": 4.0})
    assert apply()[-1] is True
    assert (replica.state, replica.loss, progress.training) == (Activity.TRAINING, 4.0, ["replica_0"])
    launcher.emit("exit", replica_id="replica_0", status=0, signal="SIGKILL", first=True)
    apply()
    assert (replica.state, progress.training) == (Activity.RESTARTING, [])
    launcher.emit("spawn", replica_id="replica_0", incarnation="b", pids=[2])
    apply()
    assert (replica.state, replica.lives, replica.committed) == (Activity.STARTING, 2, False)
    log.emit("start", incarnation="b")
    log.emit("catching_up", base_step=7)
    apply()
    assert replica.state is Activity.CATCHING_UP
    log.emit("commit", step=8, quorum_id=6, contributors=2, contributed=False, scalars={"loss": 4.0})
    apply()
    assert (replica.state, replica.committed, progress.step) == (Activity.CATCHING_UP, True, 8)
    log.emit("in_sync", step=9)
    apply()
    assert progress.training == ["replica_0"]
    follower.close()


def test_no_event_is_missed_when_logs_rotate(tmp_path: Path) -> None:
    log, follower = EventLog(tmp_path / "a.0.jsonl", "a", {LIMIT_VARIABLE: "1000"}), EventFollower(tmp_path)
    steps: list[int] = []
    for step in range(200):
        log.emit("commit", step=step)
        steps += [event.integer("step") for event in read_files(follower)] if step % 5 == 4 else []
    follower.close()
    assert steps == list(range(200))
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= 2000


def test_events_that_cannot_be_written_reach_the_launcher_and_are_counted(tmp_path: Path) -> None:
    path = tmp_path / "a.0.jsonl"
    path.mkdir()
    follower = EventFollower(tmp_path)
    log = EventLog(path, "a", follower.environment)
    log.emit("commit")
    log.emit("commit", text="too long for a pipe" * 1000)
    before = read_files(follower)
    path.rmdir()
    log.emit("left")
    events = {event.kind: event for event in before + read_files(follower)}
    follower.close()
    assert events.keys() == {"warning", "commit", "dropped", "left"} and events["commit"].replica_id == "a"
    assert events["dropped"].fields == {"lines": 2, "unseen": 0}


def test_an_endless_line_is_dropped_and_its_neighbours_are_kept() -> None:
    blocks = [b"a", b"b\nc\nd", *[bytes(MOST_LINE_BYTES // 4)] * 9, b"d\ne\nf", b"", b"g\n", b"h"]
    assert list(filter(None, map(LineBuffer().add, blocks))) == [b"ab\nc\n", b"e\n", b"fg\n"]


def test_a_folder_that_fails_is_named_once_for_all_its_logs(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    follower = EventFollower(tmp_path / "file/events")
    for name in "abc":
        follower.open_log(name, name).emit("commit")
    (warning,) = (event for event in read_files(follower) if event.kind == "warning")
    follower.close()
    assert str(tmp_path / "file/events") in warning.text("text")


def test_a_folder_that_hangs_is_named_and_holds_up_neither_events_nor_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    follower, disk, hangs = EventFollower(tmp_path), threading.Event(), threading.Event()
    log = follower.open_log("launcher", "launcher")
    (tmp_path / "foreign.0.jsonl").write_bytes(b'{"time": 1.0, "kind": "start"}\n')
    assert [event.kind for event in read_files(follower)] == ["start"]
    monkeypatch.setattr(event_follower, "SILENT_FOLDER_S", 0)
    monkeypatch.setattr(foreign_logs, "_READ_S", 0.1)
    monkeypatch.setattr(foreign_logs._Tail, "read", lambda _: [] * disk.wait(60))
    monkeypatch.setattr("lighthouse.common.io_queue.HUNG_WRITE_S", 0)
    follower.after_writes(lambda: hangs.set() or disk.wait(60))
    assert hangs.wait(60)
    log.emit("exit")
    events = follower.read() + follower.read()
    follower.close()
    assert not (tmp_path / "launcher.jsonl").exists()
    disk.set()
    assert [event.kind for event in events] == ["exit", "warning"] and str(tmp_path) in events[1].text("text")
    monkeypatch.undo()
    assert flush_all(30)
