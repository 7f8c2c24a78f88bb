"""Passes the arguments of ``init_trackers`` to the other groups, because many scripts call it on the main process only."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan
from torchft_plus.scripting.torchft_api.manager import Manager

_NAME = "trackers"
_MAX_CHARS = 64_000
"""The arguments travel in the control messages of a step."""


class TrackerArguments(StepObserver):
    """The main process sends its arguments with the next step. A restarted group gets them with the state."""

    stage = Stage.FRAMEWORK

    def __init__(self, manager: Manager) -> None:
        services = job_of(manager)
        self._notes = services.step.notes
        self._is_leader = services.settings.group_rank == 0
        self._own: dict[str, Any] | None = None
        self._offers = False
        self._shared = {"arguments": ""}
        """The arguments as JSON, once the groups have agreed on them. "null" if they cannot be sent."""
        manager.state.register_values(_NAME, self._shared.copy, self._shared.update, shared=False)
        job_of(manager).parts.add(self)

    def set(self, arguments: dict[str, Any], is_main: bool) -> None:
        """Call with the keyword arguments of this process's ``init_trackers``."""
        self._own = arguments
        self._offers = is_main

    def get(self) -> dict[str, Any] | None:
        """Return this process's arguments, or else the main process's, or None."""
        return self._own or json.loads(self._shared["arguments"] or "null")

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        if self._own and self._offers and not self._shared["arguments"]:
            self._notes.offer(_NAME, _as_json(self._own))

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        if not self._shared["arguments"]:
            self._shared["arguments"] = self._notes.chosen(_NAME, "")

    def check(self) -> None:
        """Raise SettingsError if this process can become the writer, but could not start the trackers then."""
        if self._is_leader and self._own is None and self._shared["arguments"] == "null":
            raise SettingsError(
                "init_trackers() was called only on the main process, with init_kwargs that are not JSON or a very large "
                "config, so a group that takes over could not log: call it on every process"
            )


def _as_json(arguments: dict[str, Any]) -> str:
    """A value of ``config`` is only displayed, so its text will do."""
    try:
        config = json.loads(json.dumps(arguments["config"], default=str))
        text = json.dumps(arguments | {"config": config})
    except (TypeError, ValueError):
        return "null"
    return text if len(text) <= _MAX_CHARS else "null"


class SilentTracker:
    """Ignores every call. A writer without trackers must not crash, because it may hold the only copy of the state."""

    def __getattr__(self, name: str) -> SilentTracker:
        return self

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        return None
