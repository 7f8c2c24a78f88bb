"""One line of an event log (docs/events.md), as its readers see it."""

from __future__ import annotations

import json
import math
import re
from dataclasses import dataclass, field
from typing import Any, cast

from lighthouse.common.event_schema import FORMAT, FORMAT_FIELD
from lighthouse.migrations.events import completed, from_format_1


@dataclass(frozen=True, slots=True)
class Event:
    """One line of an event log.

    ``replica_id`` and ``group_rank`` identify the log that it came from ("lighthouse" and "launcher" have rank 0).
    """

    replica_id: str
    group_rank: int
    time: float
    kind: str
    process: str = ""
    fields: dict[str, Any] = field(default_factory=dict[str, Any])
    format: object = FORMAT
    """``parse_event`` upgrades older formats, so any other value means that the event cannot be understood."""

    def number(self, name: str, default: float = 0.0) -> float:
        """Return a numeric field, or ``default`` if it is missing or has another type."""
        value = self.fields.get(name)
        return value if isinstance(value, int | float) else default

    def integer(self, name: str, default: int = 0) -> int:
        """Return an integer field, or ``default`` if it is missing or has another type."""
        value = self.fields.get(name)
        return value if isinstance(value, int) else default

    def text(self, name: str) -> str:
        """Return a string field, or "" if it is missing or has another type."""
        value = self.fields.get(name)
        return value if isinstance(value, str) else ""

    def texts(self, name: str) -> tuple[str, ...]:
        """Return a list field as strings, or () if it is missing or has another type."""
        values: object = self.fields.get(name)
        return tuple(str(value) for value in cast("list[object]", values)) if isinstance(values, list) else ()

    @property
    def did_its_part(self) -> bool:
        """For a commit event, True if the group contributed or was a hot spare."""
        return bool(self.fields.get("contributed") or self.fields.get("spare"))

    @property
    def subject(self) -> str:
        """The group that the event is about. The launcher and the Lighthouse log events about other processes."""
        return self.text("replica_id") or self.text("target").partition(".")[0] or self.replica_id


def parse_event(replica_id: str, group_rank: int, line: bytes) -> Event | None:
    """Parse one line. Return None if it is not an event, such as a partial line from a killed process."""
    try:
        value: object = json.loads(line)
    except (ValueError, RecursionError):
        return None
    if not isinstance(value, dict):
        return None
    fields = cast(dict[str, Any], value)
    moment = fields.pop("time", None)
    kind = fields.pop("kind", None)
    process = fields.pop("process", "")
    if not (isinstance(moment, int | float) and abs(moment) < math.inf and isinstance(kind, str)):
        return None
    version: object = fields.pop(FORMAT_FIELD, 1)
    if version == 1:
        (kind, fields), version = from_format_1(replica_id, kind, fields), FORMAT
    if version == FORMAT:
        fields = completed(kind, fields)
    return Event(replica_id, group_rank, float(moment), kind, str(process), fields, version)


def source_of(log: str) -> tuple[str, int]:
    """Return the group and rank that write a log, given its name, such as "replica_1.0" or "launcher"."""
    match = re.fullmatch(r"(.+)\.(\d+)", log)
    return (match[1], int(match[2])) if match else (log, 0)


def line_of(event: Event) -> bytes:
    """Serialize an event as one line, including the newline."""
    head = {"time": event.time, "kind": event.kind, "process": event.process, FORMAT_FIELD: event.format}
    return json.dumps(head | event.fields).encode() + b"\n"
