"""The workers of a run (docs/reinforcement-learning.md), from the launcher's events. Pure, with bounded memory."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.event import Event
from lighthouse.history.units import first_few

MOST_WORKERS = 10_000
_KEPT_FAILURES = 1_000


@dataclass(slots=True)
class WorkerRecord:
    """One worker. A launcher that adopts the run continues from this."""

    state: str = "unknown"
    """The state in its last ``worker`` event, or "frozen"."""
    last: Event | None = None
    last_failure: Event | None = None
    counted: deque[float] = field(default_factory=lambda: deque[float](maxlen=_KEPT_FAILURES))
    """The times of the failures that count against its budget."""

    @property
    def restarts(self) -> int:
        """How often it was restarted."""
        return 0 if self.last is None else max(0, self.last.integer("life") - 1)


class WorkerRecords(dict[str, WorkerRecord]):
    """All workers, by name."""

    def add(self, event: Event) -> bool:
        """Process one event. Return whether it is about a worker, and so says nothing about a group."""
        if event.replica_id != "launcher":
            return False
        if event.kind == "run":
            for name in event.texts("workers")[:MOST_WORKERS]:
                self.setdefault(name, WorkerRecord())
        elif event.kind == "worker" and (worker := self.get(event.text("name"))):
            worker.state = event.text("state")
            worker.last = event
            if event.text("failure"):
                worker.last_failure = event
            if event.fields.get("counted"):
                worker.counted.append(event.time)
            return True
        elif event.kind == "chaos" and (worker := self.get(event.text("target"))):
            if worker.state in ("running", "frozen"):
                worker.state = "frozen" if event.text("action") == "stop" else "running"
            return True
        return False

    def reservations(self) -> list[Reservation]:
        """Return the verdict's caveats: the workers that were given up, and those that were left without a host."""
        found: list[Reservation] = []
        for state, code, verb in (
            ("given_up", Code.WORKER_GIVEN_UP, "gave up"),
            ("waiting", Code.WORKER_WITHOUT_HOST, "had no host for"),
        ):
            if names := [name for name, worker in self.items() if worker.state == state]:
                text = f"it {verb} the worker{'s' * (len(names) > 1)} {first_few(names)}"
                found.append(Reservation(code, text))
        return found
