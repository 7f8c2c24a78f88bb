"""Stores each job's epoch and last quorum across restarts of the Lighthouse (rule L1).

The SQLite store reserves 2 MiB, so quorums still form on a full disk, except on copy-on-write file systems.

An eviction outlasts a restart of the Lighthouse. If the Lighthouse has also lost its store, a hung group may stall the
others once more.
"""

from __future__ import annotations

import contextlib
import json
import logging
import sqlite3
import threading
from collections.abc import Generator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Protocol

from lighthouse.common import wire
from lighthouse.common.deadlines import STORE_S
from lighthouse.common.formats import FormatError, check_format
from lighthouse.common.messages import Process
from lighthouse.common.user_state import state_folder
from lighthouse.core.interface import FinishedRun, Offender, Record
from lighthouse.migrations.store import upgrade
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.server.folder_lock import folder_lock, has_locks

logger = logging.getLogger(__name__)

SLOW_STORE_S = 5.0
"""The wait for the store to open."""
SCHEMA_VERSION = 5
RESERVE_BYTES = 1 << 20
_COLUMNS = ("epoch", "quorum", "ended", "gone", "finished", "offenders")


class StorageError(RuntimeError):
    """The store cannot be used; the text says why and what to do."""


class Superseded(RuntimeError):
    """Another Lighthouse has taken over the store, so this one must stop (F19)."""


class Storage(Protocol):
    """Holds one record per job. Every write is conditional, so that a superseded Lighthouse notices."""

    def load(self, job_id: str) -> Record | None:
        """Return the job's record, or None. Raises StorageError."""
        ...

    def epoch(self, job_id: str) -> int | None:
        """Return only the job's stored epoch, or None. Raises StorageError."""
        ...

    def store(self, job_id: str, expected_epoch: int | None, record: Record) -> bool:
        """Write ``record`` if the stored epoch is ``expected_epoch`` (None: nothing is stored).

        Returns False, and writes nothing, if it is not. The record is safe on disk when this returns True.
        Raises StorageError.
        """
        ...

    def claim(self, job_id: str, loaded: Record | None, record: Record) -> bool:
        """Like ``store``, but write only if the whole stored record is still ``loaded``.

        An older Lighthouse may have stored another quorum since then, under the same epoch.
        """
        ...

    def close(self) -> None:
        """Release the store."""
        ...


class MemoryStorage:
    """Forgets everything when the process ends; members report the running quorum to the next one (rule R2)."""

    def __init__(self) -> None:
        self._records: dict[str, Record] = {}
        self._lock = threading.RLock()

    def load(self, job_id: str) -> Record | None:
        """See Storage."""
        with self._lock:
            return self._records.get(job_id)

    def epoch(self, job_id: str) -> int | None:
        """See Storage."""
        record = self.load(job_id)
        return record.epoch if record is not None else None

    def store(self, job_id: str, expected_epoch: int | None, record: Record) -> bool:
        """See Storage."""
        with self._lock:
            stored = self._records.get(job_id)
            stored_epoch = stored.epoch if stored is not None else None
            if stored_epoch != expected_epoch:
                return False
            self._records[job_id] = record
            return True

    def claim(self, job_id: str, loaded: Record | None, record: Record) -> bool:
        """See Storage."""
        with self._lock:
            epoch = None if loaded is None else loaded.epoch
            return self.load(job_id) == loaded and self.store(job_id, epoch, record)

    def close(self) -> None:
        """See Storage."""


class SqliteStorage:
    """One SQLite file; two Lighthouses may open it, and conditional writes let only the newer one proceed.

    Args:
        path: the file; its folder is created if needed.

    Raises:
        StorageError: the file cannot be opened or was written by another version.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._in_use = threading.Lock()
        text = "waiting for the store %s: another process has locked it, or its storage does not answer"
        notice = threading.Timer(SLOW_STORE_S, logger.warning, (text, path))
        notice.start()
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            file = path.resolve()
            self._lock_folder = None if has_locks(file.parent) else Path(f"{file}.lock")
            # The VFS "unix-none" takes no locks, which the lock folder then replaces.
            self._database = sqlite3.connect(
                file.as_uri() + ("?vfs=unix-none" if self._lock_folder else ""),
                timeout=STORE_S,
                isolation_level=None,
                check_same_thread=False,
                uri=True,
            )
            with self._locked():
                self._database.execute("PRAGMA synchronous = FULL")
                # The journal is kept between writes, so that its reserved space is too.
                self._database.execute("PRAGMA journal_mode = PERSIST")
                self._create_or_upgrade()
                self._reserve()
        except FormatError as error:
            self._database.close()
            raise StorageError(f"{error}, or give another --store") from error
        except (OSError, sqlite3.Error) as error:
            raise StorageError(f"the store {path} cannot be opened: {error}; give another --store") from error
        finally:
            notice.cancel()

    def _create_or_upgrade(self) -> None:
        """Bring the schema to ``SCHEMA_VERSION`` in one transaction. Raises FormatError."""
        self._database.execute("BEGIN IMMEDIATE")
        version = self._database.execute("PRAGMA user_version").fetchone()[0]
        if version:
            name = f"the store {self._path}"
            upgrade(self._database, name, check_format(name, version, SCHEMA_VERSION), SCHEMA_VERSION)
        else:  # A new file has version 0.
            self._database.execute(
                "CREATE TABLE IF NOT EXISTS job (job_id TEXT PRIMARY KEY, epoch INTEGER NOT NULL, quorum BLOB,"
                " ended INTEGER NOT NULL, gone TEXT NOT NULL, finished TEXT NOT NULL DEFAULT 'null',"
                " offenders TEXT NOT NULL DEFAULT '[]')"
            )
        self._database.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
        self._database.execute("COMMIT")

    def _reserve(self) -> None:
        """Preallocate the database and its journal, so that quorums can still be stored on a full disk.

        The journal's size is checked, because SQLite deletes the journal when it recovers from an interrupted write.
        """
        try:
            if Path(f"{self._path.resolve()}-journal").stat().st_size < RESERVE_BYTES:
                self._database.executescript(
                    f"CREATE TABLE IF NOT EXISTS reserve (room); INSERT INTO reserve VALUES (zeroblob({RESERVE_BYTES}));"
                    f"UPDATE reserve SET room = randomblob({RESERVE_BYTES}); DELETE FROM reserve;"
                )
        except (OSError, sqlite3.OperationalError) as error:
            logger.warning("cannot reserve disk space for the store %s: %s", self._path, error)

    def load(self, job_id: str) -> Record | None:
        """See Storage."""
        _, record = self._read(job_id)
        return record

    def epoch(self, job_id: str) -> int | None:
        """See Storage."""
        try:
            row = self._row("SELECT epoch FROM job WHERE job_id = ?", job_id)
        except sqlite3.Error as error:
            raise StorageError(f"the store {self._path} cannot be read: {error}") from error
        return row[0] if row is not None else None

    def store(self, job_id: str, expected_epoch: int | None, record: Record) -> bool:
        """See Storage."""
        return self._write(job_id, record, () if expected_epoch is None else (expected_epoch,))

    def claim(self, job_id: str, loaded: Record | None, record: Record) -> bool:
        """See Storage."""
        columns, stored = self._read(job_id)
        return stored == loaded and self._write(job_id, record, columns)

    def close(self) -> None:
        """See Storage."""
        with self._in_use:
            self._database.close()

    def _read(self, job_id: str) -> tuple[tuple[object, ...], Record | None]:
        """Return the job's columns, and the record that they encode."""
        try:
            row = self._row(f"SELECT {', '.join(_COLUMNS)} FROM job WHERE job_id = ?", job_id)
            if row is None:
                return (), None
            epoch, quorum_bytes, ended, gone_json, finished_json, offenders_json = row
            quorum = pb.Quorum.FromString(quorum_bytes) if quorum_bytes is not None else None
            gone = tuple(
                (Process(name, incarnation), why) for name, incarnation, why in json.loads(gone_json)
            )
            q_last = wire.quorum_in(quorum) if quorum is not None else None
            finished = finished_in(json.loads(finished_json))
            offenders = offenders_in(json.loads(offenders_json))
            return row, Record(epoch, q_last, bool(ended), gone, finished, offenders)
        except (sqlite3.Error, wire.WireError, wire.DecodeError, ValueError, TypeError) as error:
            raise StorageError(f"the store {self._path} cannot be read: {error}") from error

    def _write(self, job_id: str, record: Record, expected: tuple[object, ...]) -> bool:
        """Write if the job's first columns have the ``expected`` values. Without any, the job must be new."""
        condition = " AND ".join(f"{name} IS ?" for name in _COLUMNS[: len(expected)])
        quorum = wire.quorum_out(record.q_last).SerializeToString() if record.q_last is not None else None
        gone = json.dumps([(process.replica_id, process.incarnation, why) for process, why in record.gone])
        finished = json.dumps(finished_out(record.finished))
        offenders = json.dumps(offenders_out(record.offenders))
        values = (record.epoch, quorum, record.ended, gone, finished, offenders)
        try:
            if not expected:
                return self._change(
                    f"INSERT OR IGNORE INTO job (job_id, {', '.join(_COLUMNS)}) VALUES (?{', ?' * len(_COLUMNS)})",
                    (job_id, *values),
                )
            return self._change(
                f"UPDATE job SET {', '.join(f'{name} = ?' for name in _COLUMNS)} WHERE job_id = ? AND {condition}",
                (*values, job_id, *expected),
            )
        except sqlite3.Error as error:
            raise StorageError(f"the store {self._path} cannot be written: {error}") from error

    def _row(self, query: str, job_id: str) -> Any:
        with self._locked():
            return self._database.execute(query, (job_id,)).fetchone()

    def _change(self, statement: str, values: tuple[object, ...]) -> bool:
        with self._locked():
            return self._database.execute(statement, values).rowcount == 1

    @contextlib.contextmanager
    def _locked(self) -> Generator[None]:
        between_processes = folder_lock(self._lock_folder) if self._lock_folder else contextlib.nullcontext()
        with self._in_use, between_processes:
            yield


def finished_out(run: FinishedRun | None) -> object:
    """Return ``Record.finished`` as a value for JSON."""
    return None if run is None else (run.quorum_id, run.step, dict(run.missed))


def finished_in(value: Any) -> FinishedRun | None:
    """Decode the result of ``finished_out``. Raises ValueError or TypeError."""
    if value is None:
        return None
    quorum_id, step, missed = value
    attempts = {launch: int(attempt) for launch, attempt in dict[str, Any](missed).items()}
    return FinishedRun(int(quorum_id), int(step), attempts)


def offenders_out(offenders: Sequence[Offender]) -> object:
    """Return ``Record.offenders`` as a value for JSON."""
    return [asdict(offender) for offender in offenders]


def offenders_in(value: Any) -> tuple[Offender, ...]:
    """Decode the result of ``offenders_out``. Raises TypeError."""
    decoded = (Offender(**fields) for fields in value)
    return tuple(replace(one, partners=tuple(one.partners)) for one in decoded)


def default_path(port: int) -> Path:
    """Return the store of a Lighthouse on ``port``, in the ``state_folder``. Raises StorageError."""
    try:
        return state_folder() / f"lighthouse-{port}.sqlite"
    except OSError as error:
        raise StorageError("this user has no home folder for the store: give --store FILE") from error
