"""Which of the saves that a run requested were never written. Pure, with bounded memory."""

from __future__ import annotations

import re
from collections import OrderedDict
from dataclasses import dataclass

from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.absences import KEPT
from lighthouse.history.event import Event
from lighthouse.history.resumable import Resumable, Written

_SHOWN = 5


@dataclass(slots=True)
class _Save:
    commit: int
    """The committed step that it holds, or -1 if the log does not say."""
    last: bool = False
    best: bool = False
    periodic: bool = False
    written: bool = False
    begun: bool = False
    """Some group has started to write it."""
    writer: str = ""
    """The group that the others expected to write it."""
    may_be_unwanted: bool = False
    """That group has exited without asking for it, perhaps because of an error. If the run goes on, it was one."""
    author: str = ""
    """The group that has last started to write it."""
    has_failed: bool = False
    """The last attempt has ended with an error."""
    is_orphaned: bool = False
    """The group that was to write it has died. Until the next step, another may take it over."""


class Saves:
    """Follows the events of saves. Every group that holds the state logs a request, so a dead writer cannot hide one."""

    def __init__(self) -> None:
        self._saves: OrderedDict[tuple[int, str], _Save] = OrderedDict()
        """The newest saves, by step and name."""
        self._forgotten = 0
        """How many older ones were not written."""
        self._has_forgotten_loss = False
        """Whether no later save has replaced one of those."""
        self._last_commit: dict[str, int] = {}
        """The last step that the current process of each group has committed."""
        self._unbroken_since: dict[str, int] = {}
        """The step from which that process has committed every step."""
        self._awaited: dict[tuple[int, str], _Save] = {}
        """The saves that are neither begun nor last."""
        self._step = 0
        """The newest commit of any group."""
        self.resumable = Resumable()

    def add(self, event: Event) -> None:
        """Process one event."""
        self.resumable.follow_losses(event)
        if event.group_rank == 0 and event.kind in ("start", "commit", "end"):
            self._follow_writer(event)
        if event.kind == "exit" and event.fields.get("first"):
            for save in self._saves.values():
                save.is_orphaned |= (save.author or save.writer) == event.subject
        if event.kind not in ("save_due", "save_settled", "saving", "saved", "not_saved"):
            return
        key = (event.integer("step"), event.text("name"))
        if event.kind == "save_settled":
            self._forget_request(key)
            return
        if event.kind == "save_due" and self._has_passed(event.text("writer"), event.integer("commit", -1)):
            return
        save = self._saves.setdefault(key, _Save(event.integer("commit", -1)))
        if event.kind == "saved" and event.fields.get("resumable", True) and save.commit >= 0:
            self.resumable.add(Written(save.commit, *key, event.text("path"), event.time))
        save.last |= bool(event.fields.get("last"))
        save.best |= bool(event.fields.get("best"))
        save.periodic |= bool(event.fields.get("periodic"))
        save.written = (save.written or event.kind == "saved") and not event.fields.get("retracts")
        save.begun |= event.kind != "save_due"
        if event.kind != "save_due":
            save.author = event.replica_id
            save.has_failed = event.kind == "not_saved"
            save.is_orphaned = False
        save.may_be_unwanted = False
        save.writer = event.text("writer") or save.writer
        self._awaited.pop(key, None)
        if not (save.begun or save.last):
            self._awaited[key] = save
        if len(self._saves) > KEPT:
            oldest, dropped = next(iter(self._saves.items()))
            self._has_forgotten_loss |= self._is_lost(oldest)
            del self._saves[oldest]
            self._awaited.pop(oldest, None)
            self._forgotten += self._is_missing(dropped)

    def _forget_request(self, key: tuple[int, str]) -> None:
        """If the writer does want this save, its own events show that."""
        if key in self._saves and not self._saves[key].begun:
            del self._saves[key]
            self._awaited.pop(key, None)

    def _has_passed(self, group: str, commit: int) -> bool:
        """Return whether one process of ``group`` has committed this step and the next. Events may arrive late."""
        return group in self._last_commit and self._unbroken_since[group] <= commit < self._last_commit[group]

    def _follow_writer(self, event: Event) -> None:
        """Forget a request that the writer has passed without making it, as in a script that saves by the clock."""
        group = event.replica_id
        passed = self._last_commit.pop(group, None)
        if event.kind == "commit":
            self._last_commit[group] = event.integer("step")
            if passed != event.integer("step") - 1:
                self._unbroken_since[group] = event.integer("step")
            self._step = max(self._step, event.integer("step"))
        if event.kind == "commit" or event.fields.get("done"):
            for key in [
                key for key, save in self._awaited.items() if (save.writer, save.commit) == (group, passed)
            ]:
                self._awaited.pop(key).may_be_unwanted = True
                if not event.fields.get("exiting"):
                    del self._saves[key]

    def _is_missing(self, save: _Save) -> bool:
        return not (save.written or (save.may_be_unwanted and save.commit >= self._step))

    def _is_lost(self, key: tuple[int, str]) -> bool:
        """Return whether a save is missing, and no later one replaces it. Names of one series differ only in numbers."""
        save = self._saves[key]
        if not self._is_missing(save):
            return False
        step, name = key
        later = (other for (at, other), one in self._saves.items() if at > step and one.written)
        return save.best or not any(save.periodic or series_of(other) == series_of(name) for other in later)

    @property
    def are_all_replaced(self) -> bool:
        """Whether a later save has replaced each one that is missing."""
        return not (self._has_forgotten_loss or any(map(self._is_lost, self._saves)))

    def _may_be_under_way(self, save: _Save) -> bool:
        return not (save.has_failed or (save.is_orphaned and save.commit < self._step))

    def final_is_missing(self, last_step: int) -> bool:
        """Return whether a save is missing that was marked as the last, or holds the run's ``last_step``."""
        return any(
            (save.last or save.commit == last_step) and self._is_missing(save)
            for save in self._saves.values()
        )

    def reservations(self, is_over: bool = True) -> list[Reservation]:
        """Return the reservation for the verdict, if a requested save is missing."""
        steps = sorted(
            {
                step
                for (step, _), save in self._saves.items()
                if self._is_missing(save) and (is_over or not self._may_be_under_way(save))
            }
        )
        if not (steps or self._forgotten):
            return []
        shown = steps[-_SHOWN:]
        more = len(steps[:-_SHOWN]) + self._forgotten
        which = [f"step {step}" for step in shown] + [f"{more} earlier"] * bool(more)
        return [
            Reservation(Code.CHECKPOINTS_NOT_WRITTEN, f"checkpoints were not written ({', '.join(which)})")
        ]


def series_of(name: str) -> str:
    """Return what the names of saves that replace one another have in common."""
    return re.sub(r"\d+", "", name)
