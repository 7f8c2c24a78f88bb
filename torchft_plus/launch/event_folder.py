"""Reads a run's history from the event logs in its folder. It writes nothing, so the run may still be in progress."""

from __future__ import annotations

import contextlib
import heapq
import json
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

from lighthouse.common.event_schema import FORMAT
from lighthouse.common.formats import FormatError, check_format
from lighthouse.compat.run_folder import complete
from lighthouse.history.event import Event, parse_event, source_of
from lighthouse.history.run import RunHistory
from lighthouse.history.summary import SUMMARY_FORMAT
from torchft_plus.config.strict_table import ConfigError

_BLOCK_BYTES = 1 << 16


def read_history(folder: Path, with_hosts: bool = False) -> RunHistory:
    """Build the history from all event logs in ``folder``.

    Args:
        folder: a run folder, or the folder of ``TORCHFT_PLUS_EVENTS`` of a run without a launcher.
        with_hosts: include what hosts that share the folder wrote after their launcher died. A launcher that adopts the
            run does not need this, because the agents send it those lines.

    Raises:
        ConfigError: a later release wrote the folder, in a format that this one cannot read.
    """
    try:
        return _fold(folder, with_hosts)
    except FormatError as error:
        raise ConfigError(f"{error}.") from error


def _fold(folder: Path, with_hosts: bool) -> RunHistory:
    events = folder / "events" if (folder / "events").is_dir() else folder
    logs: defaultdict[str, list[Path]] = defaultdict(list)
    for path in [
        *events.glob("*.jsonl"),
        *(sorted(folder.glob("hosts/*/events/*.jsonl")) if with_hosts else ()),
    ]:
        logs[path.name].append(path)
    history = RunHistory()
    sources = (_of_one_name(events / name, paths) for name, paths in sorted(logs.items()))
    merged = heapq.merge(*sources, key=lambda event: event.time)
    for event in complete(merged, _read_summary(events), _read(events / "launcher.jsonl")):
        if history.over is None:
            history.add(event)
    return history


def _read_summary(events: Path) -> dict[str, Any]:
    """Return the summary.json of the run whose logs are in ``events``, or nothing if it is missing or damaged."""
    if not (events / "launcher.jsonl").exists():
        return {}
    path = events.absolute().parent / "summary.json"
    try:
        value: object = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError):
        return {}
    summary = cast(dict[str, Any], value) if isinstance(value, dict) else {}
    check_format(str(path), summary.get("format"), SUMMARY_FORMAT)
    return summary


def _of_one_name(copy: Path, paths: list[Path]) -> Iterator[Event]:
    """Yield the events of the launcher's copy, which uses the launcher's clock, and then any newer ones on the hosts."""
    last = None
    for last in _read(copy):
        yield last
    tails = (_after(last, path) for path in paths if path != copy)
    yield from heapq.merge(*tails, key=lambda event: event.time)


def _after(last: Event | None, path: Path) -> Iterator[Event]:
    return (event for event in _read(path) if last is None or event.time > last.time)


def _read(path: Path) -> Iterator[Event]:
    source = source_of(path.stem)
    for part in (path.with_name(f"{path.name}.1"), path):
        for event in filter(None, (parse_event(*source, line) for line in _lines(part))):
            if event.format != FORMAT:
                check_format(f"the event log {part}", event.format, FORMAT)
            yield event


def _lines(path: Path) -> Iterator[bytes]:
    """Yield a file's lines, reopening it for each block, since a run may have more logs than a process has descriptors."""
    offset, rest = 0, b""
    with contextlib.suppress(OSError):
        while True:
            with path.open("rb") as file:
                file.seek(offset)
                block = file.read(_BLOCK_BYTES)
            if not block:
                return
            offset += len(block)
            *lines, rest = (rest + block).split(b"\n")
            yield from lines
