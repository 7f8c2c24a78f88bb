"""A Lighthouse whose storage pauses, is slow or has no locks keeps its members, and announces only what it has stored."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from fake_member import QUIET_HOST, FakeMember, start
from run_security import TOKEN
from support.event_logs import events_in
from support.file_calls import FileCalls, until
from test_server_client import settle

from lighthouse import client
from lighthouse.calls import LighthouseUnreachable, fetch_status
from lighthouse.common import challenge
from lighthouse.common.security import Security
from lighthouse.server import folder_lock
from lighthouse.server.storage import SqliteStorage
from lighthouse.server.threaded import LighthouseServer


@contextlib.contextmanager
def lighthouse_on(disk: FileCalls) -> Iterator[str]:
    flags = ["--bind=127.0.0.1:0", f"--store={disk.shared}/a store?", "--expected-replicas=2"]
    command = [sys.executable, "-m", "lighthouse", *flags, "--heartbeat-timeout-ms=2000"]
    variables = disk.environment | {"TORCHFT_PLUS_EVENTS": str(disk.shared)}
    with (
        (disk.shared / "log").open("w") as log,
        subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, stderr=log, text=True) as process,
    ):
        try:
            yield process.stdout.readline().split()[-1]
        finally:
            process.terminate()
    assert process.returncode == 0


@pytest.mark.slow
def test_a_pause_of_storage_without_locks_loses_nobody(tmp_path: Path, members: list[FakeMember]) -> None:
    disk = FileCalls(tmp_path)
    (tmp_path / "no-locks").touch()
    with lighthouse_on(disk) as address:
        a, b = start(members, address, "ab")
        with disk.paused():
            members.append(c := FakeMember(address, "c"))
            time.sleep(3)  # Longer than the heartbeat limit.
            assert fetch_status(address).jobs[0].waiting == "for its store" and c.quorum is None
        settle([a, b, c], "abc")
        assert a.connections == b.connections == c.connections == [True]
    assert "lost" not in [event["kind"] for event in events_in(disk.shared / "lighthouse.jsonl")]
    assert any(call.path.endswith(".lock") for call in disk.calls())
    with contextlib.closing(SqliteStorage(disk.shared / "a store?")) as store:
        assert store.load("job").q_last == c.quorum


def test_a_quorum_is_not_sent_while_its_write_waits(
    tmp_path: Path, members: list[FakeMember], monkeypatch: pytest.MonkeyPatch
) -> None:
    store, writing, answers = SqliteStorage.store, threading.Event(), threading.Event()

    def slow_store(self, job_id, epoch, record):
        if record.q_last is not None:
            writing.set()
            answers.wait(60)
        return store(self, job_id, epoch, record)

    monkeypatch.setattr(SqliteStorage, "store", slow_store)
    with LighthouseServer("127.0.0.1:0", expected_replicas=1, store=tmp_path / "store") as server:
        members.append(a := FakeMember(server.address(), "a"))
        assert writing.wait(30)
        since_s = time.monotonic()
        until(lambda: a.client.last_heard > since_s + 0.05, 30)
        assert a.quorum is None and a.client.last_answered < since_s
        answers.set()
        settle([a], "a")


@pytest.mark.long
def test_quorums_form_although_every_call_of_the_store_outlasts_the_heartbeat_limit(
    tmp_path: Path, members: list[FakeMember], monkeypatch: pytest.MonkeyPatch
) -> None:
    locked = SqliteStorage._locked
    monkeypatch.setattr(SqliteStorage, "_locked", lambda self: time.sleep(1.2) or locked(self))
    with LighthouseServer(
        "127.0.0.1:0", expected_replicas=2, heartbeat_timeout_ms=1_000, store=tmp_path / "store"
    ) as server:
        a, b = start(members, server.address(), "ab")
        settle([a, b], "ab")
        b.close()
        settle([a], "a")
        assert a.connections == [True]


def test_the_lock_folder_of_a_killed_lighthouse_is_taken_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[float] = []
    monkeypatch.setattr(folder_lock, "time", SimpleNamespace(sleep=waits.append))
    (path := tmp_path / "lock").mkdir()
    for _ in range(2):
        with folder_lock.folder_lock(path):
            assert path.exists() and sum(waits) == pytest.approx(5)
        assert not path.exists()


def test_a_member_reconnects_while_its_address_file_does_not_answer(
    tmp_path: Path, members: list[FakeMember], monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = threading.Event()
    with LighthouseServer(f"{QUIET_HOST}:0", expected_replicas=1) as server:
        (tmp_path / "address").write_text(address := server.address())
        (a,) = start(members, f"file:{tmp_path}/address", "a")
        monkeypatch.setattr(client, "candidates", lambda _: (answers.wait(60), [address])[1])
    with LighthouseServer(address):
        a.wait_for(lambda member: member.connections == [True, False, True])
    answers.set()


def test_a_pause_within_the_handshake_is_no_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(challenge, "LIFETIME_S", -1)
    with (
        LighthouseServer("127.0.0.1:0", security=Security(TOKEN)) as server,
        pytest.raises(LighthouseUnreachable, match="expired"),
    ):
        fetch_status(server.address(), security=Security(TOKEN))
