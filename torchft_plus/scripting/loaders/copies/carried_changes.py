"""Sends the script's changes to map-style data, such as a curriculum's level, with the state.

A script that loads its own checkpoint can repeat them. The state of an autosave or of another group arrives only after the
script has set its data up for an earlier step.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

from torchft_plus.core.data.copies.changes import ScriptChanges
from torchft_plus.core.data.streams.reader_state import from_json, to_json
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.training.outcome import StepPlan
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.state.joiner.fetch import FetchReport
from torchft_plus.core.state.model.attributes import ChangedAttributes
from torchft_plus.scripting.loaders.sources.epoch_source import EpochSource


class CarriedChanges(StepObserver):
    """Restores the changes before a step begins, so that the script's later code overrides them.

    Args:
        attributes: stores them with the state.
        name: the loader's name.
        source: returns the loader's source, which must have ``changes``.
        to_joiners: returns whether they also reach a returning group. Under a constant batch, its proof checks its data instead.
    """

    stage = Stage.DATA

    def __init__(
        self,
        attributes: ChangedAttributes,
        name: str,
        source: Callable[[], EpochSource],
        to_joiners: Callable[[], bool],
    ) -> None:
        self._attributes = attributes
        self._name = name
        self._source = source
        self._to_joiners = to_joiners
        self._in_autosave = False
        self._has_begun = False
        attributes.attachments[name] = self._capture

    def autosaving(self) -> AbstractContextManager[None]:
        """Return the block in which an autosave reads the state."""
        return replaced(self, _in_autosave=True)

    def caught_up(self, report: FetchReport, replayed_steps: int) -> None:
        self._restore(from_donor=True)

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        if not self._has_begun:
            self._restore(from_donor=False)

    @property
    def _changes(self) -> ScriptChanges:
        changes = self._source().changes
        assert changes is not None
        return changes

    def _capture(self) -> str:
        if not self._has_begun:  # Another group may fetch the state that this one has only just loaded.
            return self._attributes.received_attachments.get(self._name, "")
        if not (self._in_autosave or self._to_joiners()) or (made := self._changes.during_training()) == []:
            return ""
        return to_json({"made": made, "is_autosave": self._in_autosave}) or ""

    def _restore(self, from_donor: bool) -> None:
        changes = self._changes
        if not self._has_begun:
            self._has_begun = True
            changes.training_begins()
        if not (text := self._attributes.received_attachments.pop(self._name, "")):
            return
        received = from_json(text)
        if from_donor or received["is_autosave"]:
            # Changes that this process has made itself may be newer.
            can_restore = received["made"] is not None and changes.during_training() == []
            self._source().reservations.restarted_after_changes(
                can_restore and changes.restore(received["made"])
            )
