"""A store that the Lighthouse does without, once it fails or hangs (rule L1).

Only a Lighthouse that no other can replace may use it, because it detects a successor only in the store. Code that restarts
that Lighthouse must not give it the outdated store again, so that it asks the members for the quorum (rule R2).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from lighthouse.common.background_calls import ends_within, start_reading
from lighthouse.core.interface import Record
from lighthouse.server.storage import MemoryStorage, SqliteStorage, Storage, StorageError

PATIENCE_S = 10.0
"""The wait for an optional store. Then the Lighthouse continues without it."""


class OptionalStore:
    """A ``Storage`` in an SQLite file, which continues in memory from the records that it has read and written.

    Args:
        path: the file.
        on_drop: called once with the reason, before anything is decided that the file lacks.
    """

    def __init__(self, path: Path, on_drop: Callable[[str], object]) -> None:
        self._path = path
        self._on_drop = on_drop
        self._records: dict[str, Record] = {}
        """What the file holds, as far as this Lighthouse has used it."""
        self._memory: MemoryStorage | None = None
        """None until the file is dropped."""
        with contextlib.suppress(StorageError):
            self._file = self._in_time(lambda: SqliteStorage(path))

    def load(self, job_id: str) -> Record | None:
        """See Storage."""
        record = self._call(lambda storage: storage.load(job_id))
        if record is not None:
            self._records[job_id] = record
        return record

    def epoch(self, job_id: str) -> int | None:
        """See Storage."""
        return self._call(lambda storage: storage.epoch(job_id))

    def store(self, job_id: str, expected_epoch: int | None, record: Record) -> bool:
        """See Storage."""
        if is_written := self._call(lambda storage: storage.store(job_id, expected_epoch, record)):
            self._records[job_id] = record
        return is_written

    def claim(self, job_id: str, loaded: Record | None, record: Record) -> bool:
        """See Storage."""
        if is_written := self._call(lambda storage: storage.claim(job_id, loaded, record)):
            self._records[job_id] = record
        return is_written

    def close(self) -> None:
        """See Storage. A dropped file stays open, since closing it may hang too."""
        self._call(lambda storage: storage.close())

    def _call[T](self, call: Callable[[Storage], T]) -> T:
        if self._memory is None:
            with contextlib.suppress(StorageError):
                return self._in_time(lambda: call(self._file))
        assert self._memory is not None
        return call(self._memory)

    def _in_time[T](self, call: Callable[[], T]) -> T:
        """Return the result of a call of the file, or drop the file and raise StorageError."""
        running = start_reading(call)
        if not ends_within(running, PATIENCE_S):
            reason = f"the store {self._path} has not answered for {PATIENCE_S:g} s"
        elif (error := running.exception()) is not None:
            reason = str(error)
        else:
            return running.result()
        self._memory = MemoryStorage()
        for job_id, record in self._records.items():
            self._memory.store(job_id, None, record)
        self._on_drop(reason)
        raise StorageError(reason)
