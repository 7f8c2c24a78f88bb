"""Measures how much longer the steps of a constant batch take while groups are absent. Pure and bounded."""

from __future__ import annotations

import math
from collections import deque
from statistics import median

from lighthouse.history.event import Event

_NORMAL_STEPS = 20
_MEASURED_STEPS = 3
_LEAST_FACTOR = 1.1


def longest_stretch(micro_batches: int, present: int, groups: int) -> float:
    """Return by what factor at most these micro-batches take longer in ``present`` groups than in all ``groups``."""
    return math.ceil(micro_batches / max(1, present)) * groups / micro_batches


def lengthens_steps(micro_batches: int, present: int, groups: int) -> bool:
    """Return whether the busiest of ``present`` groups computes more than that of all ``groups``."""
    return math.ceil(micro_batches / max(1, present)) > math.ceil(micro_batches / groups)


def without_absence(seconds: float, usual_s: float, stretch: float) -> float:
    """Estimate how long a step of ``seconds`` would have taken with all groups.

    That is the usual time, unless the absence cannot explain the difference. So the estimate follows a job whose speed
    changes during a long absence. ``usual_s`` is 0 if it is unknown.
    """
    estimate_s = min(seconds, max(usual_s, seconds / stretch))
    # Jitter would move the estimate in one direction only.
    return usual_s if usual_s / _LEAST_FACTOR < estimate_s < usual_s * _LEAST_FACTOR else estimate_s


class Slowdown:
    """Compares the steps after a quorum has lost contributors with those before. It reports each loss once."""

    def __init__(self) -> None:
        self._last: dict[str, Event] = {}
        """Each group's last commit."""
        self._step = self._quorum_id = 0
        self._groups = 0
        """The number of contributors in a normal step; 0 if none has been seen."""
        self._present = 0
        """The number of contributors in the last step."""
        self._normal_s: deque[float] = deque(maxlen=_NORMAL_STEPS)
        self._slow_s: list[float] | None = None
        """The steps since the last loss, until they are reported. None at other times."""

    def add(self, event: Event) -> str | None:
        """Process one event, and return a message if it completes a measurement."""
        if event.kind == "scale":
            self._groups = 0
            self._slow_s = None
        if event.kind != "commit" or not event.integer("micro_batches"):
            return None
        before = self._last.get(event.replica_id)
        self._last[event.replica_id] = event
        if before is None or not self._step <= before.integer("step") == event.integer("step") - 1:
            return None
        present = event.integer("contributors")
        quorum_id = event.integer("quorum_id")
        # Without a new quorum, fewer contributors mean that a slow group stands by.
        is_loss = present < min(self._present, self._groups) and quorum_id != self._quorum_id
        self._step = event.integer("step")
        self._quorum_id = quorum_id
        self._present = present
        if present > self._groups:
            self._groups = present
            self._normal_s.clear()
        if present == self._groups:
            self._normal_s.append(event.time - before.time)
            self._slow_s = None
        elif is_loss:
            self._slow_s = []  # This step includes the failure, so it is not measured.
        elif self._slow_s is not None:
            self._slow_s.append(event.time - before.time)
            if len(self._slow_s) == _MEASURED_STEPS:
                slow_s = median(self._slow_s)
                self._slow_s = None
                return self._message(median(self._normal_s), slow_s)
        return None

    def _message(self, normal_s: float, slow_s: float) -> str | None:
        if not 0 < _LEAST_FACTOR * normal_s <= slow_s:
            return None
        return (
            f"with {self._present} of {self._groups} groups computing the whole batch, a step takes {slow_s / normal_s:.2f} times "
            f"as long ({slow_s:.3g} s instead of {normal_s:.3g} s); a hot spare avoids that: see active_groups in "
            "docs/constant-batch.md"
        )
