"""Corrects the number of lost steps in the Lighthouse's messages. Pure.

The Lighthouse counts them from heartbeats, which lag. The commits in the logs may show more.
"""

from __future__ import annotations

import re
from dataclasses import replace

from lighthouse.history.event import Event

_LOSS = re.compile(r"resumes from step (\d{1,18}), (\d{1,18}) steps are lost")


class LostSteps:
    """Follows the last committed step."""

    def __init__(self) -> None:
        self._step = 0

    def corrected(self, event: Event) -> Event:
        """Process one event, and return it with the lost steps that the logs show. Its messages count commits."""
        if event.kind == "commit":
            self._step = max(self._step, event.integer("step"))
        if event.replica_id != "lighthouse" or event.kind not in ("announce", "formed"):
            return event
        names = [name for name in ("text", "reason", "sentence") if event.text(name)]
        messages = {name: _LOSS.sub(self._with_known_count, event.text(name)) for name in names}
        if event.kind == "formed":
            self._step = event.integer("base_step")
        return replace(event, fields=event.fields | messages)

    def _with_known_count(self, loss: re.Match[str]) -> str:
        base_step = int(loss[1])
        return f"resumes from step {base_step}, {max(int(loss[2]), self._step - base_step)} steps are lost"
