"""Logs and secrets on a mount that stores only whole files."""

from __future__ import annotations

import errno
import os
import threading
from pathlib import Path

import pytest
from support import netfs

from lighthouse.common import buckets
from lighthouse.common.events import event_line
from lighthouse.common.io_queue import IoQueue, flush_all
from lighthouse.common.log_file import QueuedLog
from torchft_plus.core.launch import open_mounts
from torchft_plus.core.launch.events.event_folder import events_so_far

pytestmark = netfs.needs_fuse


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setattr(buckets, "_is_bucket", {})  # A later mount gets the same device.
    monkeypatch.setattr(buckets, "_uploads", buckets._Uploads())  # Its threads must see this test's mounts.
    with netfs.serving(tmp_path / "shared") as server:
        yield server
        assert flush_all(60)


def write(path: Path, *lines: bytes, limit_bytes: int = 1 << 20) -> None:
    log = QueuedLog(path, limit_bytes, IoQueue("test"))
    for line in lines:
        log.append(line)
    log.close()
    assert flush_all(60)


def test_only_a_mount_that_refuses_changes_is_a_bucket_and_it_gets_no_secrets(server):
    bucket = server.mount("a", is_bucket=True).path
    failing = server.mount("b")
    failing.fault = lambda operation, _: errno.EIO if operation == "write" else None
    folders = (bucket / "new/run", failing.path, server.mount("c").path, server.folder)
    assert list(map(buckets.is_on_bucket, folders)) == [True, False, False, False]
    assert open_mounts.is_on_open_mount(bucket) and not open_mounts.is_writable_by_all(bucket)
    assert os.listdir(server.folder) == []


def test_a_log_is_continued_and_rotated(server):
    path = server.mount("a", is_bucket=True).path / "logs/log"
    write(path, b"1\n", b"2\n", limit_bytes=7)
    write(path, b"3\n", limit_bytes=7)
    assert (server.folder / "logs/log").read_bytes() == b"1\n2\n3\n"
    write(path, b"4\n", limit_bytes=7)
    assert [(server.folder / "logs" / name).read_bytes() for name in ("log.1", "log")] == [
        b"1\n2\n3\n",
        b"4\n",
    ]


def test_a_launcher_that_adopts_reads_the_earlier_events_after_its_own_uploads(server):
    folder = server.mount("a", is_bucket=True).path
    write(folder / "events/launcher.jsonl", event_line("launcher", "warning", text="earlier"))
    events = events_so_far(folder)
    write(folder / "events/launcher.jsonl", event_line("launcher", "warning", text="later"))
    assert [event.text("text") for event in events] == ["earlier"]


@pytest.mark.parametrize("failing", ["read", "write"])
def test_lines_are_kept_and_not_acknowledged_while_the_bucket_fails(server, failing):
    mount = server.mount("a", is_bucket=True)
    write(mount.path / "log", b"1\n")
    mount.fault = lambda operation, _: errno.EIO if operation == failing else None
    write(mount.path / "log", b"2\n")
    is_acknowledged = threading.Event()
    buckets.after_uploads(is_acknowledged.set)
    assert (server.folder / "log").read_bytes() == b"1\n" and not is_acknowledged.is_set()
    mount.fault = lambda *_: None
    write(mount.path / "log", b"3\n")
    assert (server.folder / "log").read_bytes() == b"1\n2\n3\n" and is_acknowledged.is_set()
