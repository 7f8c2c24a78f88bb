"""Checks for silent mistakes in a training loop: shared data, reductions outside a step, and updates in hooks."""

from __future__ import annotations

import logging
import math
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from types import FrameType

import torch

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.notes import against_first
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import StepOutcome, UnsupportedLoopError
from torchft_plus.core.reduce.backward import at_end_of_task, untraced
from torchft_plus.core.reduce.fingerprints import content, of_gradients, read
from torchft_plus.core.reduce.local_tensors import local_part

logger = logging.getLogger(__name__)

IN_BACKWARD = (
    "in a gradient hook, where the gradient is not averaged yet and the step may still be refused: remove the hook "
    "(register_post_accumulate_grad_hook), and call optimizer.step() after loss.backward()"
)
BY_TOKENS = (
    "To normalise by the tokens of all groups, divide the summed loss by this group's own tokens and call "
    "manager.set_weight(tokens) before the backward"
)
WATCHED_STEPS = 2
"""This many steps are checked for updates in gradient hooks, since the first may have a learning rate of 0."""
WATCHED_REDUCTIONS = 4
"""How often each line that reduces outside a step is checked. A check reads all gradients twice and waits for the device."""
_SAME_GRADIENTS = Reservation(Code.SAME_DATA, "groups trained on the same data", is_guess=True)
"""The ranks of the stock job may read the same data too, as in a benchmark."""


class UpdatesInBackward:
    """Refuses a parameter that changes within a backward of the first steps."""

    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self._steps: set[int] = set()

    def backward_begins(self) -> None:
        """Compare the parameters now and at the end of this backward. While catching up, the fetch changes them."""
        manager = self._manager
        if len(self._steps) > WATCHED_STEPS or not manager.is_participating():
            return
        self._steps.add(manager.current_step())
        if len(self._steps) <= WATCHED_STEPS:
            held = [named for part in manager.attached for named in part.reduced_parameters()]
            at_end_of_task(partial(self._compare, held, [content(parameter) for _, parameter in held]))

    @untraced
    def _compare(self, held: list[tuple[str, torch.Tensor]], before: list[torch.Tensor | None]) -> None:
        after = read([content(parameter) for _, parameter in held])
        for (name, _), was, now in zip(held, read(before), after, strict=True):
            if was != now:
                raise UnsupportedLoopError(f"parameter {name!r} was updated {IN_BACKWARD}")


class SameData(StepObserver):
    """Warns once if two groups, or all ranks of each group, have identical first gradients.

    Args:
        manager: this rank's Manager.
        plain_replicas: returns whether only the Manager combines the ranks' gradients.
    """

    stage = Stage.SCRIPT

    def __init__(self, manager: Manager, plain_replicas: Callable[[], bool]) -> None:
        self._manager = manager
        self._plain_replicas = plain_replicas
        self._rank = manager.ranks.rank
        self._ranks = manager.ranks.size
        self._groups_due = self._rank == 0
        self._ranks_due = self._ranks > 1
        self._own = ""

    def stop(self) -> None:
        """Compare nothing, because the ranks are meant to read the same data. Call on all ranks."""
        self._groups_due = False
        self._ranks_due = False

    def notes(self) -> dict[str, float]:
        """Return this rank's additions to the step's scalars. Call before the gradients are averaged."""
        manager = self._manager
        self._own = ""
        if not manager.attached:
            return {}
        groups_due = self._groups_due and manager.num_participants() > 1
        if not (groups_due or self._ranks_due) or not manager.is_participating():
            return {}
        norm, fingerprint = of_gradients(_wrapped_parameters(manager))
        if not 0 < norm < 1e30:
            return {}
        self._own = f"gradient {fingerprint:x}"
        notes = {self._own: 1.0} if groups_due else {}
        if self._ranks_due:
            notes["gradients"] = against_first(fingerprint, self._rank, self._ranks)
        return notes

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        """Warn if the notes show shared data."""
        if not self._own or not outcome.contributed:
            return
        if self._ranks_due and self._rank == 0 and notes.get("gradients") == 0 and self._plain_replicas():
            self._warn(
                "the ranks of this group have identical gradients, so they read the same data: give each rank its own "
                "samples, as CommittedDataLoader and DistributedSampler do"
            )
        self._ranks_due = False
        if self._groups_due and outcome.contributors > 1 and self._own in notes:
            self._groups_due = False
            if notes[self._own] > 1:
                self._warn(
                    f"{notes[self._own]:.0f} groups have identical gradients in step {outcome.head.step}, so they read "
                    "the same data. RANK counts within a group: shard or seed the data by the group too, with "
                    "manager.data_rank(). In a loader function, use the rank that it is given, and draw from a generator of "
                    "your own, because the global ones are equal on all ranks there",
                    reservation=_SAME_GRADIENTS,
                )

    def _warn(self, text: str, reservation: Reservation | None = None) -> None:
        logger.warning("%s", text)
        job_of(self._manager).events.warn(text, reservation)


@dataclass(frozen=True, slots=True)
class _Reduced:
    """A reduction between the end of a step and its update."""

    line: str
    values: torch.Tensor
    gradients: tuple[float, int]


class OutsideReductions(StepObserver):
    """A reduction outside a step is not exchanged. That is refused where it would change the training.

    A script that only logs the result trains correctly and gets a warning. If the gradients change between such a reduction
    and the update, that may be clipping. So the groups then compare what they applied, with the next step.
    """

    stage = Stage.SCRIPT

    def __init__(self, manager: Manager, rank: int) -> None:
        self._manager = manager
        self._rank = rank
        self._line = ""
        self._checks = Counter[str]()
        self._pending: _Reduced | None = None
        self._notes: dict[str, float] = {}

    def reduced(self, tensor: torch.Tensor, before_update: bool) -> None:
        """Record a call of ``Manager.allreduce`` outside a step.

        Raises:
            UnsupportedLoopError: no step has begun yet.
        """
        line = _calling_line()
        if not self._manager.started:
            raise _refusal(line, "comes before the step has begun")
        if not self._line:
            logger.warning(
                "%s: a reduction outside a step is not exchanged, and keeps this group's value", line
            )
        self._line = self._line or line
        if before_update and self._pending is None and self._checks[line] < WATCHED_REDUCTIONS:
            self._checks[line] += 1
            values = local_part(tensor.detach()).flatten()[:8].clone()
            self._pending = _Reduced(line, values, of_gradients(_wrapped_parameters(self._manager)))

    def before_update(self) -> None:
        """Check the gradients just before an optimizer applies the step.

        Raises:
            UnsupportedLoopError: the gradients were divided by the result of such a reduction.
        """
        pending = self._pending
        self._pending = None
        if pending is None or not self._manager.is_participating():
            return
        norm, fingerprint = of_gradients(_wrapped_parameters(self._manager))
        if fingerprint == pending.gradients[1] or not norm:
            return
        self._line, divisor = pending.line, pending.gradients[0] / norm
        for value in map(float, pending.values):
            counts = (1, self._manager.num_participants())
            if value > 1 and any(math.isclose(divisor * count, value, rel_tol=1e-5) for count in counts):
                raise _refusal(pending.line, "comes after the backward has ended the step")
        self._notes = {} if self._rank else {f"update {fingerprint:x}": 1.0}

    def notes(self) -> dict[str, float]:
        """Return this rank's additions to the step's scalars."""
        notes = self._notes
        self._notes = {}
        self._pending = None
        return notes

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        """Raise UnsupportedLoopError if the groups applied different gradients in the previous step."""
        if self._line and sum(name.startswith("update ") for name in notes) > 1:
            raise _refusal(self._line, "comes after the backward has ended the step")


def _refusal(line: str, when: str) -> UnsupportedLoopError:
    return UnsupportedLoopError(
        f"{line}: manager.allreduce is called outside a step, where nothing is exchanged: it {when}. {BY_TOKENS}. Start "
        "any other reduction between manager.start_quorum() and the backward, and read it after the backward"
    )


def _wrapped_parameters(manager: Manager) -> list[torch.Tensor]:
    return [parameter for part in manager.attached for _, parameter in part.held_parameters()]


def _calling_line() -> str:
    """File and line of the innermost caller outside torch and this package."""
    frame: FrameType = sys._getframe()  # pyright: ignore[reportPrivateUsage]
    while frame.f_back and str(frame.f_globals.get("__name__")).startswith(("torch.", "torchft_plus.")):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
