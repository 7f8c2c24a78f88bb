"""The Lighthouse's persistent store."""

from __future__ import annotations

import pwd
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from lighthouse.common import wire
from lighthouse.common.messages import Head, Member, Process, Quorum
from lighthouse.core.interface import Record
from lighthouse.server import storage
from lighthouse.server.storage import (
    RESERVE_BYTES,
    MemoryStorage,
    SqliteStorage,
    Storage,
    StorageError,
    default_path,
)

QUORUM = Quorum(
    (1 << 62) + 5,
    (Member(Process("a", "1"), "[::1]:9", True), Member(Process("b", "2"), "h:1", False)),
    Head(7, (1 << 62) + 4),
    reload=True,
    reason="b wants to join",
)


@pytest.fixture(params=["memory", "sqlite"])
def reopen(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[], Storage]:
    """Opens the same store again (the one in memory cannot be closed and opened)."""
    memory = MemoryStorage()
    return lambda: memory if request.param == "memory" else SqliteStorage(tmp_path / "deep" / "q.sqlite")


def test_a_record_round_trips(reopen: Callable[[], Storage]) -> None:
    store = reopen()
    assert store.load("job") is None
    assert store.store("job", None, Record(5, None))
    assert store.load("job") == Record(5, None)
    assert store.store("job", 5, Record(6, QUORUM, ended=True))
    assert store.load("other") is None
    store.close()
    again = reopen()
    assert again.load("job") == Record(6, QUORUM, ended=True)
    assert (again.epoch("job"), again.epoch("other")) == (6, None)
    again.close()


def test_only_the_holder_of_the_epoch_may_write(reopen: Callable[[], Storage]) -> None:
    older, newer = reopen(), reopen()
    assert older.store("job", None, Record(5, None))
    assert newer.store("job", 5, Record(6, QUORUM))
    assert not older.store("job", 5, Record(5, None))
    assert not older.store("job", None, Record(9, None))
    assert newer.load("job") == Record(6, QUORUM)
    assert newer.store("job", 6, Record(6, None))
    older.close()
    newer.close()


def test_a_claim_does_not_erase_what_the_older_lighthouse_has_stored_since(reopen) -> None:
    older, newer = reopen(), reopen()
    assert older.claim("job", None, Record(5, None))
    assert not newer.claim("job", None, Record(6, None))
    loaded = newer.load("job")
    assert older.store("job", 5, Record(5, QUORUM))
    assert not newer.claim("job", loaded, Record(6, None))
    assert newer.claim("job", newer.load("job"), Record(6, QUORUM))
    assert older.load("job") == Record(6, QUORUM)
    older.close()
    newer.close()


def test_a_store_of_another_version_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "q.sqlite"
    database = sqlite3.connect(path)
    database.execute("PRAGMA user_version = 7")
    database.close()
    with pytest.raises(StorageError, match=r"has format version 7, .* up to 5"):
        SqliteStorage(path)


def test_an_older_store_without_the_gone_column_is_upgraded(tmp_path: Path) -> None:
    path = tmp_path / "q.sqlite"
    database = sqlite3.connect(path)
    database.executescript(
        "CREATE TABLE job (job_id TEXT PRIMARY KEY, epoch INTEGER NOT NULL, quorum BLOB, ended INTEGER NOT NULL);"
        "PRAGMA user_version = 2"
    )
    row = ("job", 1_796_000_000, wire.quorum_out(QUORUM).SerializeToString(), 0)
    database.execute("INSERT INTO job VALUES (?, ?, ?, ?)", row)
    database.commit()
    database.close()
    for _ in range(2):
        store = SqliteStorage(path)
        assert store.load("job") == Record(1_796_000_000, QUORUM)
        store.close()
    store = SqliteStorage(path)
    assert store.store("job", 1_796_000_000, Record(5, QUORUM, gone=((Process("b", "2"), "its exit"),)))
    assert store.load("job") == Record(5, QUORUM, gone=((Process("b", "2"), "its exit"),))
    store.close()


def test_a_file_that_is_not_a_store_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "q.sqlite"
    path.write_bytes(b"certainly no database, but long enough to look like one" * 100)
    with pytest.raises(StorageError, match="cannot be opened"):
        SqliteStorage(path)
    with pytest.raises(StorageError, match="cannot be opened"):
        SqliteStorage(path / "below-a-file")


def test_a_damaged_record_raises_a_storage_error(tmp_path: Path) -> None:
    path = tmp_path / "q.sqlite"
    store = SqliteStorage(path)
    store.store("job", None, Record(5, QUORUM))
    database = sqlite3.connect(path)
    database.execute("UPDATE job SET quorum = ?", (b"\x00\xff",))
    database.commit()
    database.close()
    with pytest.raises(StorageError, match="cannot be read"):
        store.load("job")
    store.close()


def test_each_port_has_its_own_default_store(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert default_path(29510) == tmp_path / "torchft_plus" / "lighthouse-29510.sqlite"
    monkeypatch.delenv("XDG_STATE_HOME")
    assert default_path(1).parent == Path.home() / ".local/state/torchft_plus"
    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    with pytest.raises(StorageError, match="give --store"):
        default_path(1)


def test_the_disk_reserve_survives_a_crash_during_a_write(tmp_path: Path) -> None:
    path = tmp_path / "store"
    SqliteStorage(path).close()
    write = "PRAGMA journal_mode = PERSIST; PRAGMA cache_size = 1; BEGIN; INSERT INTO reserve VALUES (randomblob(500000))"
    dies = f"import os, sqlite3; store = sqlite3.connect({str(path)!r}); store.executescript({write!r}); os._exit(0)"
    subprocess.run([sys.executable, "-c", dies], check=True, timeout=60)
    SqliteStorage(path).close()
    assert (tmp_path / "store-journal").stat().st_size >= RESERVE_BYTES


def test_a_closed_store_raises_a_storage_error(tmp_path: Path) -> None:
    store = SqliteStorage(tmp_path / "two" / "folders" / "store")
    store.close()
    with pytest.raises(StorageError, match="cannot be read"):
        store.epoch("job")
    with pytest.raises(StorageError, match="cannot be written"):
        store.store("job", None, Record(1, None))


def test_a_mebibyte_is_reserved_once(tmp_path: Path) -> None:
    path, contents = tmp_path / "store", set()
    for _ in range(2):
        SqliteStorage(path).close()
        contents.add(path.with_name("store-journal").read_bytes()[100_000:])
    assert len(contents) == 1 and path.stat().st_size >> 20 == 1


def test_a_store_always_syncs_and_opens_even_without_its_disk_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    database = sqlite3.connect(tmp_path / "store", isolation_level=None)
    database.executescript("PRAGMA synchronous = OFF; PRAGMA max_page_count = 10")
    monkeypatch.setattr(sqlite3, "connect", lambda *_, **__: database)
    store = SqliteStorage(tmp_path / "store")
    assert store.store("job", None, Record(5, QUORUM)) and "cannot reserve disk space" in caplog.text
    assert database.execute("PRAGMA synchronous").fetchone() == (2,)
    store.close()


def test_a_locked_store_is_awaited_with_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(storage, "SLOW_STORE_S", 0.01)
    with ThreadPoolExecutor(1) as pool:
        with closing(sqlite3.connect(tmp_path / "store")) as other:
            other.execute("BEGIN IMMEDIATE")
            opened, end_s = pool.submit(SqliteStorage, tmp_path / "store"), time.monotonic() + 30
            while "waiting for the store" not in caplog.text:
                assert time.monotonic() < end_s
                time.sleep(0.01)
        opened.result(30).close()
