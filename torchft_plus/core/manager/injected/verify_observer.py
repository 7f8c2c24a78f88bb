"""The part of ``torchft-plus verify`` that runs in a rank: it kills, waits for the victim, and cuts training off.

The launcher learns of a step too late for that if steps take a millisecond. The ranks coordinate through these marks:

- ``killed-N``, ``ready-N``, ``returned-N``: kill N has happened, its victim has started again, and it has trained.
- ``due-N``, ``doomed-N-GROUP-RANK``, ``resumed-N``: the step at which all groups die, a rank that waits for that, and the
  step from which they continue. ``ready-N-GROUP`` and ``returned-N-GROUP`` then precede the marks for all groups.
- ``give-up``: the victim will not return.
- ``last-step``: the step at which training is cut off.
- ``stopped-GROUP``: the group's loop did not end at that step, so the script is stopped there.
- ``first-weights``, ``last-weights``, ``settings``, ``autosaves``: facts for the verdict.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import torch

from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan
from torchft_plus.core.process.verify_orders import ALL, AUTOSAVE, VARIABLE, Marks
from torchft_plus.core.state.model.registry import StateRegistry

_POLL_S = 0.02
_FIRST_PAUSE_S = 0.25
_LONGEST_PAUSE_S = 30.0
_STEPS_OF_A_SPARE = 3
_CUT_NOTICE_STEPS = 2
"""All groups see a mark that was put this many steps earlier, because they commit steps together."""


class _Manager(Protocol):
    state: StateRegistry

    @property
    def windowed(self) -> bool: ...
    @property
    def last_outcome(self) -> StepOutcome | None: ...
    def current_step(self) -> int: ...
    def phase(self, name: str) -> AbstractContextManager[None]: ...


class _Absence(NamedTuple):
    """A kill whose victim has not trained since."""

    number: int
    victim: str
    """A replica id, or ``ALL``."""
    step: int


def attach(manager: _Manager, job: JobServices) -> None:
    """Follow the orders of ``verify``, if this rank runs under it."""
    if not (folder := os.environ.get(VARIABLE)):
        return
    marks = Marks(Path(folder))
    ordered_step = marks.orders().last_step

    def is_cut_off() -> bool:
        last_step = ordered_step or marks.get("last-step")
        return bool(last_step) and manager.current_step() >= last_step

    job.end.is_cut_off = is_cut_off
    job.parts.add(_VerifyObserver(manager, job, marks))


class _VerifyObserver(StepObserver):
    stage = Stage.ORDERS

    def __init__(self, manager: _Manager, job: JobServices, marks: Marks) -> None:
        self._manager = manager
        self._job = job
        self._marks = marks
        self._orders = marks.orders()
        self._name = job.settings.replica_id
        self._is_leader = job.settings.group_rank == 0
        self._began: tuple[int, float] | None = None
        """The step and the time at which this process began to train."""
        self._steps_in_sync = 0
        self._pauses: dict[int, float] = {}
        """For each kill, the seconds of this rank's next pause for the victim. They double with each step."""
        self._in_save: int | None = None
        """The kill that ends the running save."""
        job.events.listeners.append(self._on_event)

    def first_start(self) -> None:
        if self._is_leader:
            self._marks.put(
                "settings", {"exact": self._job.settings.exact_sums, "windowed": self._manager.windowed}
            )
        self._mark_own("ready")

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        self._die_with_all()
        if plan.catching_up:
            return
        step = self._manager.current_step()
        if self._began is None:
            self._began = step, time.monotonic()
            self._put_weights("first-weights")
            self._put_start(step)
        if self._job.end.is_cut_off():
            self._stop()
        if self._is_leader:
            self._choose_last_step(step, *self._began)
            self._kill_if_due(step)
        self._wait_for_victim(step)

    def step_finished(self, outcome: StepOutcome) -> None:
        self._steps_in_sync = self._steps_in_sync + 1 if self._holds_state() else 0
        # A group contributes only once its state is verified. A spare never does.
        if outcome.contributed or self._steps_in_sync >= _STEPS_OF_A_SPARE:
            self._mark_own("returned")

    @torch.no_grad()
    def before_update(self) -> None:
        step = self._manager.current_step()
        if self._job.settings.exact_sums or not 0 < self._orders.perturb_from <= step:
            return
        for optimizer in self._manager.state.optimizers():
            for parameter in (tensor for group in optimizer.param_groups for tensor in group["params"]):
                if (gradient := parameter.grad) is not None:
                    kind = torch.finfo(gradient.dtype)
                    # The sign alternates, because Adam ignores a constant factor.
                    gradient.mul_(1 + (-1) ** step * kind.eps * (16 if kind.bits > 16 else 1))

    def close(self, wait: bool) -> None:
        if self._holds_state():
            self._put_weights("last-weights")

    # --- the end of training ---

    def _choose_last_step(self, step: int, first_step: int, began_s: float) -> None:
        orders = self._orders
        has_enough_steps = step + _CUT_NOTICE_STEPS - first_step >= orders.least_steps
        has_run_long_enough = time.monotonic() - began_s >= orders.cut_after_s
        is_due = has_enough_steps and has_run_long_enough
        if orders.least_steps and is_due and self._job.writer.role.is_writer_group:
            self._marks.put("last-step", step + _CUT_NOTICE_STEPS)

    def _stop(self) -> None:
        """End a script whose loop goes on after the last step, once all groups have run their code for that step."""
        if self._is_leader:
            self._marks.put(f"stopped-{self._name}")
        names = [f"stopped-{name}" for name in self._job.writer.role.members]
        self._wait(lambda: all(map(self._marks.has, names)))
        raise SystemExit(0)

    # --- kills ---

    def _absent(self) -> _Absence | None:
        """Return the first kill whose victim has not trained since, if there is one."""
        for number in range(len(self._orders.kills)):
            mark = self._marks.get(f"killed-{number}")
            if mark and not self._marks.has(f"returned-{number}"):
                return _Absence(number, mark["group"], mark["step"])
        return None

    def _mark_own(self, what: str) -> None:
        """Put the mark ``what`` if this group is the victim. If all groups are, the last one to get here puts it."""
        absent = self._absent() if self._is_leader else None
        if absent is None:
            return
        name = f"{what}-{absent.number}"
        victim = absent.victim
        step = self._manager.current_step()
        if victim == ALL:
            self._marks.put(f"{name}-{self._name}")
        if victim == self._name or len(self._marks.names(f"{name}-")) == self._orders.groups:
            self._marks.put(name, step)

    def _holds_state(self) -> bool:
        last = self._manager.last_outcome
        return last is not None and not (last.refused or last.catching_up)

    def _may_die(self) -> bool:
        last = self._manager.last_outcome
        if last is None or not self._holds_state() or self._marks.has("give-up"):
            return False
        is_complete = len(self._job.writer.role.members) >= self._orders.groups
        return is_complete and last.contributors >= self._orders.contributors and self._absent() is None

    def _kill_if_due(self, step: int) -> None:
        for number, kill in enumerate(self._orders.kills):
            if kill.group and not self._marks.has(f"killed-{number}"):
                if kill.group == self._name and step >= kill.step and self._may_die():
                    self._die(number)
                if kill.group == ALL and step >= kill.step and self._may_die():
                    self._announce(number, step)
                return

    def _announce(self, number: int, step: int) -> None:
        """Ask for an autosave of the next step. All groups die one step later, so that they have to repeat a step."""
        if self._job.writer.role.is_writer_group and not self._marks.has(f"due-{number}"):
            self._marks.put(f"due-{number}", step + _CUT_NOTICE_STEPS)
            if (autosave := self._job.saves.automatic) is not None:
                autosave.hasten()

    def _die_with_all(self) -> None:
        """Wait for the writer to kill all ranks, if that is due. They die at once, so none restarts beside a survivor."""
        marks = self._marks
        settings = self._job.settings
        pending = (
            number
            for number, kill in enumerate(self._orders.kills)
            if kill.group == ALL and marks.has(f"due-{number}") and not marks.has(f"killed-{number}")
        )
        number = next(pending, None)
        if number is None or self._manager.current_step() < marks.get(f"due-{number}"):
            return
        prefix = f"doomed-{number}-"
        autosave = self._job.saves.automatic
        marks.put(f"{prefix}{self._name}-{settings.group_rank}", os.getpgrp())
        if not (self._is_leader and self._job.writer.role.is_writer_group):
            self._wait(lambda: False)
            return
        ranks = self._orders.groups * settings.group_world_size
        self._wait(lambda: len(marks.names(prefix)) == ranks and (autosave is None or autosave.is_idle))
        if not marks.has("give-up"):
            # This group's ranks come last, because the launcher kills this rank once one of them has died.
            names = sorted(marks.names(prefix), key=lambda name: name.startswith(f"{prefix}{self._name}-"))
            process_groups = [marks.get(name) for name in names]
            self._die(number, ALL, [group for group in process_groups if group != os.getpgrp()])

    def _on_event(self, kind: str, fields: dict[str, Any]) -> None:
        """Die in a planned save: before its first rename, which would commit it, or else before it is reported."""
        if fields.get("name") == AUTOSAVE and self._marks.has("autosaves"):
            return
        if kind in ("saved", "not_saved"):
            self._die_in_save()
        if kind == "saving":
            for number, kill in enumerate(self._orders.kills):
                is_planned = not kill.group and (kill.step, kill.last) == (fields["commit"], fields["last"])
                if is_planned and not self._marks.has(f"killed-{number}") and self._may_die():
                    self._in_save = number
                    sys.addaudithook(lambda event, _: self._die_in_save() if event == "os.rename" else None)

    def _die_in_save(self) -> None:
        number = self._in_save
        self._in_save = None
        if number is not None:
            self._die(number)

    def _die(self, number: int, victim: str = "", other_ranks: Iterable[int] = ()) -> None:
        mark = {"group": victim or self._name, "step": self._manager.current_step(), "time": time.time()}
        self._marks.put(f"killed-{number}", mark)
        for process_group in other_ranks:
            with contextlib.suppress(ProcessLookupError):  # The launcher ends a group that has lost a rank.
                os.killpg(process_group, signal.SIGKILL)
        os.killpg(0, signal.SIGKILL)  # The launcher gives each rank a session of its own.

    def _wait_for_victim(self, step: int) -> None:
        """After one step without the victim, wait for its restart. It needs further steps to catch up, so pause in each."""
        absent = self._absent()
        if absent is None:
            return
        number = absent.number
        is_awaited = absent.victim != self._name and step > absent.step
        if self._orders.groups > 1 and (is_awaited or absent.victim == ALL):
            self._wait(lambda: self._marks.has(f"ready-{number}"))
            pause_s = self._pauses.get(number, _FIRST_PAUSE_S)
            self._pauses[number] = min(2 * pause_s, _LONGEST_PAUSE_S)
            end_s = time.monotonic() + pause_s
            self._wait(lambda: time.monotonic() >= end_s or self._marks.has(f"returned-{number}"))

    def _wait(self, is_over: Callable[[], bool]) -> None:
        """Wait until ``is_over``. After half of ``busy_timeout_ms``, make all ranks give up."""
        end_s = time.monotonic() + self._job.settings.busy_timeout_ms / 2000
        with self._manager.phase("waiting for verify"):
            while not (is_over() or self._marks.has("give-up")):
                if time.monotonic() >= end_s:
                    self._marks.put("give-up")
                time.sleep(_POLL_S)

    def _put_start(self, step: int) -> None:
        if not self._is_leader:
            return
        autosave = self._job.saves.automatic
        if autosave is not None and autosave.writes_states:
            self._marks.put("autosaves")
        absent = self._absent()
        if absent is not None and absent.victim == ALL:
            self._marks.put(f"resumed-{absent.number}", step)

    def _put_weights(self, name: str) -> None:
        if self._is_leader and not self._marks.has(name):
            text = str(self._job.writer.weights.probe()).replace("nan", "NaN").replace("inf", "Infinity")
            try:
                self._marks.put(name, [value for values in json.loads(text) for value in values])
            except ValueError:  # The weights are complex.
                self._marks.put(name, [])
