"""Adds the events that release 5e2441e did not log: ``run``, ``end`` and ``over``.

Its launcher kept the description and the outcome of a run only in summary.json.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from lighthouse.common import exit_status
from lighthouse.history.event import Event
from lighthouse.history.summary import ExitCode


def complete(
    events: Iterable[Event], summary: Mapping[str, Any], launcher: Iterable[Event]
) -> Iterator[Event]:
    """Return ``events`` with those added that are missing if 5e2441e wrote the folder.

    Args:
        events: all logs of a folder, in order of time.
        summary: the folder's summary.json, or an empty mapping.
        launcher: the launcher's log, read only if it is needed.
    """
    if "exit_code" in summary and "failure_count" not in summary:
        groups = {event.subject for event in launcher if event.kind == "spawn"} - {"lighthouse"}
        return _with_summary(events, Event("launcher", 0, 0.0, "", "launcher", dict(summary)), sorted(groups))
    return _without_summary(events)


def _with_summary(events: Iterable[Event], summary: Event, groups: list[str]) -> Iterator[Event]:
    digests = summary.fields.get("digests")
    finished = bool(summary.fields.get("finished"))
    event = None
    description = {
        "groups": groups,
        "steps_wanted": summary.integer("steps_wanted") or None,
        "steps_per_commit": summary.integer("steps_per_commit", 1),
        "digests_expected": isinstance(digests, dict) and bool(digests.get("expected")),
    }
    for number, event in enumerate(events):
        if not number:
            yield replace(summary, time=event.time, kind="run", fields=description)
        yield event
        if finished and event.kind == "commit" and event.integer("step") == summary.integer("steps"):
            yield _end(event, event.integer("step"))
    if event is not None:
        code = summary.integer("exit_code")
        status = exit_status.REFUSED if code == ExitCode.REFUSED else 0
        outcome = {
            "finished": finished,
            "reason": summary.text("reason"),
            "status": status,
            "exit_code": code,
        }
        yield replace(summary, time=event.time, kind="over", fields=outcome)


def _without_summary(events: Iterable[Event]) -> Iterator[Event]:
    """5e2441e counted every group that left as finished. Its ``start`` events have no ``hosts``."""
    steps: dict[str, int] = {}
    for event in events:
        name = event.replica_id
        if event.kind == "start" and "hosts" not in event.fields and "pid" in event.fields:
            steps[name] = 0
        elif event.kind == "start":
            steps.pop(name, None)
        elif event.kind == "commit" and name in steps:
            steps[name] = event.integer("step")
        elif event.kind == "left" and name in steps:
            yield _end(event, steps[name])
        yield event


def _end(event: Event, step: int) -> Event:
    return replace(event, kind="end", fields={"step": step, "done": True})
