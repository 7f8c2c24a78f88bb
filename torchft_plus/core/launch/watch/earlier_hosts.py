"""Reads what the training's earlier launches have found out about their machines."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from lighthouse.common.background_calls import ends_within, start_reading
from lighthouse.history.bad_hosts import LOGS, BadHost, BadHosts
from lighthouse.history.event import Event, parse_event
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.lineage.search import SEARCH_S, earlier_launches

_MOST_LAUNCHES = 100
"""More than six launches a day give in the two weeks for which evidence counts."""


def bad_hosts_before(run: RunFile, folder: Path, environment: Mapping[str, str]) -> list[BadHost]:
    """Return the machines that the launch in ``folder`` should avoid, or none if the storage is too slow."""
    if run.launch.is_local:
        return []
    launches = earlier_launches(run, folder, environment)[-_MOST_LAUNCHES:]
    reading = start_reading(lambda: bad_hosts_in(Path(one.folder) for one in launches if one.folder))
    return reading.result() if ends_within(reading, SEARCH_S) and reading.exception() is None else []


def bad_hosts_in(folders: Iterable[Path]) -> list[BadHost]:
    """Return the machines that the logs in these run folders speak against today. A missing log is skipped."""
    bad_hosts = BadHosts()
    for folder in folders:
        events: list[Event] = []
        for log in LOGS:
            for name in (f"{log}.jsonl.1", f"{log}.jsonl"):
                with contextlib.suppress(OSError), (folder / "events" / name).open("rb") as lines:
                    events += filter(None, (parse_event(log, 0, line) for line in lines))
        for event in sorted(events, key=lambda event: event.time):
            bad_hosts.add(event)
    return bad_hosts.current(time.time())
