"""A single TensorBoard run that successive writers continue, each in its own file."""

from __future__ import annotations

import importlib
import io
import os
import re
import struct
from collections.abc import Sequence
from typing import Any

from torchft_plus.titan.metrics.handover import Row, Term

# TensorBoard reads files in name order. Its own writer starts the names with the host's time in seconds, which cannot
# order files created in quick succession, so ours have a sequence number.
_NAME = re.compile(r"events\.out\.tfevents\.(?P<number>\d{10})\.(?P<start_id>[\d-]+)\.\d+")
_HEADER = struct.Struct("<QI")
_CHECKSUM_BYTES = 4


class TensorBoardSink:
    """See ``Sink``. Writes into ``folder/<run id>/rank``; ``rank`` is empty unless all ranks write."""

    name = "TensorBoard"

    def __init__(self, folder: str, rank: str = "") -> None:
        self._gfile = importlib.import_module("tensorboard.compat").tf.io.gfile
        self._event = importlib.import_module("tensorboard.compat.proto.event_pb2").Event
        self._records = importlib.import_module("tensorboard.summary.writer.record_writer").RecordWriter
        self._base = folder
        self._rank = rank
        self._folder = ""
        self._name = ""
        """The name of this term's file, which sorts after those of all earlier writers."""
        self._wanted = 0
        self.first_missing: int | None = None
        self._file: Any = None

    def open(self, term: Term) -> int:
        """See ``Sink``."""
        self._folder = os.path.join(self._base, term.run_id, self._rank)
        self._gfile.makedirs(self._folder)
        names = self._names()
        number = int(names[-1]["number"]) + 1 if names else 0
        self._name = f"events.out.tfevents.{number:010d}.{term.start_id}.{os.getpid()}"
        self._wanted = 1  # An earlier start may have died before its first write.
        for name in reversed(names):
            if (last := self._last_step(name.string)) is not None:
                # What an earlier start of the run has written beyond the resumed step was rolled back.
                is_this_start = name["start_id"] == term.start_id
                self._wanted = (last if is_this_start else min(last, term.start_step)) + 1
                break
        self.first_missing = self._wanted
        return self._wanted

    def write(self, rows: Sequence[Row]) -> None:
        """See ``Sink``."""
        # One late point from a frozen writer would make a running TensorBoard drop all of its successor's points.
        if any(name.string > self._name for name in self._names()):
            raise FileExistsError(f"another group has started writing to {self._folder}")
        events: list[Any] = []
        if self._file is None:
            self._file = self._gfile.GFile(os.path.join(self._folder, self._name), "wb")
            now = rows[0].wall_time
            events.append(self._event(wall_time=now, file_version="brain.Event:2"))
            # This makes readers discard the data of older files from that step on.
            events.append(self._event(wall_time=now, step=self._wanted, session_log={"status": "START"}))
        for row in rows:
            values = [{"tag": name, "simple_value": float(value)} for name, value in row.values.items()]
            events.append(self._event(wall_time=row.wall_time, step=row.step, summary={"value": values}))
        data = io.BytesIO()
        for event in events:
            self._records(data).write(event.SerializeToString())
        self._file.write(data.getvalue())
        self._file.flush()

    def close(self, done: bool) -> None:
        """See ``Sink``."""
        file = self._file
        self._file = None
        if file is not None:
            file.close()

    def _names(self) -> list[re.Match[str]]:
        """Return the parsed names of all writers' files, the oldest first."""
        return [
            match for name in sorted(self._gfile.listdir(self._folder)) if (match := _NAME.fullmatch(name))
        ]

    def _last_step(self, name: str) -> int | None:
        """Return the step of a file's last complete row. TensorBoard's reader checksums in Python, which is too slow."""
        last = b""
        with self._gfile.GFile(os.path.join(self._folder, name), "rb") as file:
            while len(header := file.read(_HEADER.size)) == _HEADER.size:
                size, _ = _HEADER.unpack(header)
                record = file.read(size + _CHECKSUM_BYTES)
                if not size or len(record) < size + _CHECKSUM_BYTES:  # A host that crashes may leave zeros.
                    break
                last = record[:size]
        event = self._event.FromString(last)
        return event.step if event.HasField("summary") else None
