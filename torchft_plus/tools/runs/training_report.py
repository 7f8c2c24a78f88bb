"""Reads the launches of a training, one at a time, and builds its report."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from lighthouse.history.bad_hosts import BadHost, BadHosts
from lighthouse.history.ledger import Ledger
from lighthouse.history.report import report_of
from lighthouse.history.run import RunHistory
from lighthouse.history.training import Launch, training_of
from lighthouse.history.units import first_few
from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.backends import BACKENDS
from torchft_plus.core.launch.events.event_folder import read_into
from torchft_plus.core.process.provenance import Provenance


def training_report(records: Sequence[Provenance]) -> dict[str, Any]:
    """Return the report of the newest launch that has logs, with the totals of all as ``training``.

    Raises:
        ConfigError: a later release has written the logs of the last launch.
    """
    bad_hosts = BadHosts()
    launches: list[Launch] = []
    newest = RunHistory()
    for record in records:
        launch = Launch(
            record.folder, record.began, record.id, record.continues, record.from_step, record.changes
        )
        launches.append(launch)
        ledger = Ledger(_gpus_per_rank(record), bad_hosts.add)
        try:
            damaged = read_into(ledger, Path(record.folder), with_hosts=True) if record.folder else []
        except (ConfigError, OSError) as error:
            if record is records[-1] and isinstance(error, ConfigError):
                raise
            launch.why_unread = f"cannot be read: {str(error).removesuffix('.')}"
            continue
        if ledger.charts.began is None:
            launch.why_unread = (
                "has no event logs in its run folder" if record.folder else "has no run folder any more"
            )
            continue
        launch.account = ledger.close()
        launch.began = launch.began or launch.account.began
        launch.account.missing += [f"has unreadable lines in {first_few(damaged)}"] if damaged else []
        newest = ledger
    backend = newest.description.text("backend") if newest.description else ""
    training = training_of(launches) | {"exclude": _exclusion(bad_hosts.current(), backend)}
    report = report_of(newest) | {"training": training}
    return report | {"summary": []} if report["began"] is None else report


def _gpus_per_rank(record: Provenance) -> int:
    count = record.settings.get("launch.gpus_per_rank", "")
    return max(1, int(count)) if count.isdecimal() else 1


def _exclusion(hosts: Sequence[BadHost], backend: str) -> dict[str, Any]:
    nodes = [host.node for host in hosts]
    names = {"commas": ",".join(nodes), "words": " ".join(nodes), "array": json.dumps(nodes)}
    advice = next((traits.exclusion for name, traits in BACKENDS.items() if name == backend), ())
    return {
        "hosts": [
            {"host": host.node, "faults": host.faults, "time": host.time, "reason": host.reason}
            for host in hosts
        ],
        "advice": [line.format(**names) for line in advice if nodes],
    }
