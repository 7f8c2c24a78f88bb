"""The changes that the timeline marks: versions, migrations, gradient spikes and communicator failures. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from lighthouse.history.event import Event

KEPT = 200


@dataclass(frozen=True, slots=True)
class Mark:
    """One change. ``replica_id`` is empty if it concerns the whole run."""

    time: float
    step: int
    kind: str
    replica_id: str
    text: str


def mark_of(event: Event, step: int) -> Mark | None:
    """Return the mark for an event that arrived at the run's ``step``, or None."""
    step = event.integer("step", step)
    text = event.text("text")
    if event.kind == "migration":
        return Mark(event.time, step, "migration", event.subject, text)
    if event.kind == "spike":
        return Mark(event.time, step, "spike", event.replica_id, f"{event.replica_id}: {text}")
    if event.kind == "update":
        return Mark(event.time, step, "version", "", text)
    if event.kind == "spawn" and (version := event.integer("version")) > 1:
        return Mark(event.time, step, "version", event.subject, f"{event.subject} starts version {version}")
    return None
