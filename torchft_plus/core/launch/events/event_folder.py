"""Reads a run's history from the event logs in its folder. It writes nothing, so the run may still be in progress."""

from __future__ import annotations

import contextlib
import heapq
import json
import os
import re
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

from lighthouse.common import strict_paths
from lighthouse.common.buckets import is_on_bucket
from lighthouse.common.event_schema import FORMAT
from lighthouse.common.formats import FormatError, check_format
from lighthouse.history.event import Event, parse_event, source_of
from lighthouse.history.run import RunHistory
from lighthouse.history.summary import SUMMARY_FORMAT
from lighthouse.migrations.run_folder import complete
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.events.line_buffer import LineBuffer

_BLOCK_BYTES = 1 << 16
_NOT_ROUTINE = re.compile(
    rb'"kind": "(?!(?:commit|digest|checked|loss|metrics|phase|audit|top_up|shards_moved|batches_skipped)")'
)
_Lines = Callable[[Path], Iterator[bytes]]


def read_history(folder: Path, with_hosts: bool = False, skim: bool = False) -> RunHistory:
    """Build the history from all event logs in ``folder``.

    Args:
        folder: a run folder, or the folder of ``TORCHFT_PLUS_EVENTS`` of a run without a launcher.
        with_hosts: include what hosts that share the folder wrote after their launcher died. A launcher that adopts the
            run does not need this, because the agents send it those lines.
        skim: leave out the events that every step logs, except at the end of each file. This is a hundred times faster.

    Raises:
        ConfigError: a later release wrote the folder, in a format that this one cannot read.
    """
    history = RunHistory()
    read_into(history, folder, with_hosts, skim)
    return history


def read_into(history: RunHistory, folder: Path, with_hosts: bool = False, skim: bool = False) -> list[str]:
    """Like ``read_history``, but fill a given history. Return the names of the logs that have unreadable lines."""
    damaged: set[str] = set()
    try:
        _fold(history, folder, with_hosts, _skimmed if skim else _lines, damaged)
    except FormatError as error:
        raise ConfigError(f"{error}.") from error
    return sorted(damaged)


def events_so_far(folder: Path) -> Iterator[Event]:
    """Return the events that the logs of a run folder hold now, in order of time. They are read later, as they are needed."""
    paths = sorted(strict_paths.glob(folder / "events", "*.jsonl"))
    sizes: dict[Path, os.stat_result] = {}
    for part in (part for path in paths for part in _parts(path)):
        with contextlib.suppress(OSError):
            sizes[part] = part.stat()
    # On a bucket, each upload replaces a log with another file, so it could not be recognized later.
    copied = sizes if is_on_bucket(folder) else ()
    copies = {part: [zlib.compress(block, 1) for block in _blocks(part)] for part in copied}

    def lines(part: Path) -> Iterator[bytes]:
        if part in sizes:
            for block in (
                map(zlib.decompress, copies.pop(part)) if part in copies else _blocks(part, sizes[part])
            ):
                yield from block.splitlines()

    return heapq.merge(
        *(_read(path, lines, is_checked=False) for path in paths), key=lambda event: event.time
    )


def skimmed_events(folder: Path) -> Iterator[Event]:
    """Return the events of a run folder in order of time, without most of those that every step logs."""
    paths = sorted(strict_paths.glob(folder / "events", "*.jsonl"))
    return heapq.merge(
        *(_read(path, _skimmed, is_checked=False) for path in paths), key=lambda event: event.time
    )


def _fold(history: RunHistory, folder: Path, with_hosts: bool, lines: _Lines, damaged: set[str]) -> None:
    events = folder / "events" if strict_paths.is_dir(folder / "events") else folder
    logs: defaultdict[str, list[Path]] = defaultdict(list)
    for path in [
        *strict_paths.glob(events, "*.jsonl"),
        *(sorted(strict_paths.glob(folder, "hosts/*/events/*.jsonl")) if with_hosts else ()),
    ]:
        logs[path.name].append(path)
    sources = (_of_one_name(events / name, paths, lines, damaged) for name, paths in sorted(logs.items()))
    merged = heapq.merge(*sources, key=lambda event: event.time)
    for event in complete(merged, _read_summary(events), _read(events / "launcher.jsonl", lines)):
        if history.over is None:
            history.add(event)


def _read_summary(events: Path) -> dict[str, Any]:
    """Return the summary.json of the run whose logs are in ``events``, or nothing if it is missing or damaged."""
    if not strict_paths.exists(events / "launcher.jsonl"):
        return {}
    path = events.absolute().parent / "summary.json"
    try:
        value: object = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError):
        return {}
    summary = cast(dict[str, Any], value) if isinstance(value, dict) else {}
    check_format(str(path), summary.get("format"), SUMMARY_FORMAT)
    return summary


def _of_one_name(copy: Path, paths: list[Path], lines: _Lines, damaged: set[str]) -> Iterator[Event]:
    """Yield the events of the launcher's copy, which uses the launcher's clock, and then any newer ones on the hosts."""
    last = None
    for last in _read(copy, lines, damaged=damaged):
        yield last
    tails = (_after(last, path) for path in paths if path != copy)
    yield from heapq.merge(*tails, key=lambda event: event.time)


def _after(last: Event | None, path: Path) -> Iterator[Event]:
    return (event for event in _read(path, _lines) if last is None or event.time > last.time)


def _parts(path: Path) -> tuple[Path, Path]:
    return path.with_name(f"{path.name}.1"), path


def _read(
    path: Path, lines: _Lines, is_checked: bool = True, damaged: set[str] | None = None
) -> Iterator[Event]:
    source = source_of(path.stem)
    for part in _parts(path):
        for line in lines(part):
            if (event := parse_event(*source, line)) is None:
                if damaged is not None and line:
                    damaged.add(path.name)
                continue
            if is_checked and event.format != FORMAT:
                check_format(f"the event log {part}", event.format, FORMAT)
            yield event


def _lines(path: Path) -> Iterator[bytes]:
    for block in _blocks(path):
        yield from block.splitlines()


def _skimmed(path: Path) -> Iterator[bytes]:
    """Yield the lines that are not routine, and all lines of the last two blocks."""
    last: list[bytes] = []
    for newest in _blocks(path):
        last.append(newest)
        block = last.pop(0) if len(last) > 2 else b""
        for start in dict.fromkeys(
            block.rfind(b"\n", 0, match.start()) + 1 for match in _NOT_ROUTINE.finditer(block)
        ):
            yield block[start : block.index(b"\n", start)]
    yield from b"".join(last).splitlines()


def _blocks(path: Path, then: os.stat_result | None = None) -> Iterator[bytes]:
    """Yield a file in blocks of whole lines.

    It is reopened for each block, since a run may have more logs than a process has descriptors.
    With ``then``, yield what the file held at that ``stat``, even if it has grown or been rotated since.
    """
    offset = 0
    buffer = LineBuffer()
    with contextlib.suppress(OSError):
        while True:
            is_rotated = then is not None and not (
                strict_paths.exists(path) and os.path.samestat(path.stat(), then)
            )
            with (_parts(path)[0] if is_rotated else path).open("rb") as file:
                if then is not None and not os.path.samestat(os.fstat(file.fileno()), then):
                    return
                file.seek(offset)
                block = file.read(_BLOCK_BYTES if then is None else min(_BLOCK_BYTES, then.st_size - offset))
            if not block:
                return
            offset += len(block)
            if whole := buffer.add(block):
                yield whole
