"""Assembles a rank's forwards, backwards and updates into one note for each step.

The job's loss is the one whose gradient the optimizer receives. In the stock job that is the mean over the ranks of what
they pass to ``backward``. In ours, each backward has the weight that its gradient has, and dropped accumulations have none.
"""

from __future__ import annotations

import functools
import os
import time
import uuid
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import torch

from torchft_plus.core.device import usage
from torchft_plus.core.process.recorder_notes import (
    COMPARED_STEPS,
    TOTAL_STEPS,
    BatchFingerprint,
    RecorderSettings,
    StepNote,
)
from torchft_plus.core.process.verify_orders import stock_group_size
from torchft_plus.core.recording import channel, generators, measures

if TYPE_CHECKING:
    from torchft_plus.core.manager.manager import Manager


class Framework(NamedTuple):
    """How to ask a framework's trainer."""

    steps_done: Callable[[Any], int]
    settings: Callable[[Any], Mapping[str, object]]
    stop_after_step: Callable[[Any], None]
    stop_saving: Callable[[Any], None]
    """Turns off the checkpoints, and ends the process if training stops early, because a final save would follow."""
    sums_losses: bool = False
    """The trainer reports its losses itself, and the ranks' losses add up to the job's."""


class Recorder:
    """The state of the recorder in one rank. Training thread only."""

    def __init__(self) -> None:
        self.manager: Manager | None = None
        """None in the stock job."""
        self.accumulation_sums: Any = None
        """The ``AccumulationSums`` of the last accumulation, if the loop has accumulations."""
        self.accumulation_counts = True
        self.framework: Framework | None = None
        self.unseen: list[BatchFingerprint] = []
        """The batches that the next backward belongs to."""
        self._note: StepNote | None = None
        """Of the running step, unless that is not compared."""
        self._step = 0
        self._steps_begun = 0
        self._planned_steps: object = None
        self._has_updated = True
        self._updated: set[int] = set()
        """The ids of the parameters that the note covers. An optimizer may call another one."""
        self._losses: list[tuple[float | None, torch.Tensor]] = []
        """With their weights. None stands for the weight that the rank has at the end of the step."""
        self._last_outcome: object = None
        self._has_measured_weights = False
        self._seed_key: list[str] = []
        self._generators: object = None
        self._is_seeded = False
        self._has_given_up = False

    @functools.cached_property
    def recorder_settings(self) -> RecorderSettings:
        """The instructions."""
        return RecorderSettings.of_process()

    @property
    def is_rehearsed_stock_job(self) -> bool:
        """Whether this is the stock job of a rehearsal, which uses the real job's folders and must leave nothing there."""
        return bool(stock_group_size() and self.recorder_settings.port)

    @property
    def is_noting(self) -> bool:
        """Whether the running step is compared. Nothing can be read while a CUDA graph is captured."""
        return self._note is not None and not (
            torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
        )

    def give_up(self, reason: str) -> None:
        """Report that this job's steps cannot be compared, and stop noting them."""
        if not self._has_given_up:
            channel.send(self.recorder_settings, obstacle=reason)
        self._has_given_up = True
        self._note = None

    # --- the beginning of a step ---

    def follow_trainer(self, framework: Framework, trainer: Any) -> None:
        """Call before each forward of a framework's trainer."""
        step = framework.steps_done(trainer) + 1
        if self.framework is None:
            self.framework = framework
            self._step = self._steps_begun = 0
            settings = framework.settings(trainer)
            self._planned_steps = settings[TOTAL_STEPS]
            if os.environ.get("RANK") == "0" and self._is_wanted(step):
                channel.send(self.recorder_settings, settings=settings)
        if self.is_rehearsed_stock_job:
            framework.stop_saving(trainer)
        elif stock_group_size() and 0 < self.recorder_settings.last_step <= step:
            framework.stop_after_step(trainer)
        self._enter(step)

    def follow_loop(self) -> None:
        """Call before each forward of a script's own loop."""
        if self.manager is not None:
            self._enter(self.manager.current_step() + 1)
        elif stock_group_size():
            if self._has_updated and self._step == self.recorder_settings.last_step > 0:
                channel.send(self.recorder_settings, is_stopped=True)
                end_process()
            self._enter(self._step + self._has_updated)

    def _is_wanted(self, step: int) -> bool:
        return not (self._has_given_up or 0 < self.recorder_settings.last_step < step)

    def _enter(self, step: int) -> None:
        is_repeated = False
        if self.manager is not None:
            if self.manager.windowed:
                self.give_up("DiLoCo and LocalSGD train another model by design")
            outcome = self.manager.last_outcome
            is_repeated = outcome is not None and outcome is not self._last_outcome and outcome.refused
            self._last_outcome = outcome
        if step == self._step and not is_repeated:
            return
        self._step = step
        self._steps_begun += 1
        self._has_updated = False
        self._updated = set()
        self._losses = []
        self._seed_key = []
        self._note = StepNote(step, uuid.uuid4().hex) if self._is_wanted(step) else None
        if self.is_rehearsed_stock_job:
            self._time_stock_step()

    def _time_stock_step(self) -> None:
        """In a rehearsal, the stock job ends before it would save anything."""
        if os.environ["RANK"] == "0":
            host = os.environ["MASTER_ADDR"]
            channel.send(
                self.recorder_settings, began_s=time.monotonic(), usage=usage.peak_usage(), host=host
            )
        if self._steps_begun > COMPARED_STEPS or self._step == self._planned_steps:
            end_process()

    # --- within a step ---

    @contextmanager
    def forward(self, batch: object, continues: bool = False) -> Generator[list[BatchFingerprint]]:
        """Seed the block from ``batch``. Yield the batch's print, or nothing if this forward is not compared.

        A forward that ``continues`` the last one has no data of its own, and derives its seed from that one's.
        """
        if not self.is_noting or self._is_seeded:
            yield []
            return
        self._look_for_draws()
        found = measures.print_of(batch)
        self._seed_key = [*self._seed_key, ""] if continues else [found.exact, f"{found.checksum:.1e}"]
        self._is_seeded = True
        try:
            with generators.seeded(self.recorder_settings.seed, self._step, self._seed_key):
                yield [found]
        finally:
            self._is_seeded = False

    def backward_begins(self, roots: Sequence[torch.Tensor]) -> None:
        """Call with the tensors from which a backward starts."""
        assert self._note is not None
        if not self._is_seeded:
            self._look_for_draws()
        if not (self._has_measured_weights or self._note.is_coarse):
            self._note.is_coarse = any(map(measures.is_coarse, roots))

    def backward_ended(self, losses: Sequence[torch.Tensor]) -> None:
        """Add ``unseen`` and ``losses`` to the step, unless their gradients are dropped."""
        batches = self.unseen
        self.unseen = []
        in_accumulation = getattr(self.accumulation_sums, "in_batch", False)
        is_dropped = not self.accumulation_counts if in_accumulation else self._is_warming_up()
        if self._note is None or is_dropped:
            return
        self._note.batches += batches
        weight = self.accumulation_sums.unit if in_accumulation else None
        self._losses += [(weight, measures.local(loss).clone()) for loss in losses]

    def _is_warming_up(self) -> bool:
        """A restarted TorchTitan rank may warm up before it has a Manager, while its trainer is still at step 1."""
        return not stock_group_size() if self.manager is None else self.manager.warming_up

    def _look_for_draws(self) -> None:
        if self._note is not None and stock_group_size():
            states = generators.states()
            self._note.draws_unseeded |= self._generators not in (None, states)
            self._generators = states

    # --- the end of a step ---

    def clipped(self, norm: Any) -> None:
        """Call with the norm by which gradients are clipped."""
        if self._note is not None and self.is_noting:
            whole = float(norm.full_tensor() if measures.is_partial(norm) else measures.local(norm))
            self._note.unclipped_norm = ((self._note.unclipped_norm or 0.0) ** 2 + whole**2) ** 0.5

    def update_ended(self) -> None:
        """Call when a gradient scaler has finished a step, which it may have skipped."""
        self._has_updated = True

    def update_begins(self, optimizer: Any) -> None:
        """Send the step's note. The note after a further optimizer of the step replaces it."""
        self._has_updated = True
        note = self._note
        # A container calls its optimizers, and a fused optimizer skips the step itself after an overflow.
        if note is None or not self.is_noting or hasattr(optimizer, "optimizers"):
            return
        if getattr(optimizer, "found_inf", False) or not note.batches:
            return
        if self.manager is not None and not getattr(self.manager.last_outcome, "contributed", False):
            return
        self._measure(note, optimizer)
        self._weigh(note)
        channel.send(self.recorder_settings, step=asdict(note))

    def _measure(self, note: StepNote, optimizer: Any) -> None:
        parameters: list[Any] = []
        for group in optimizer.param_groups:
            new = [one for one in group["params"] if one.requires_grad and id(one) not in self._updated]
            parameters += new
            if new and group.get("lr") is not None:
                note.rates.append(float(group["lr"]))
        self._updated.update(map(id, parameters))
        note.parameters += measures.elements(parameters)
        if note.weight_squares or not self._has_measured_weights:
            self._has_measured_weights = True
            note.weight_sum += measures.total(parameters)
            note.weight_squares += measures.squares(parameters)
        gradients = [one.grad for one in parameters if one.grad is not None]
        if note.gradient_squares is None or any(map(measures.is_partial, gradients)):
            note.gradient_squares = None
        else:
            scale = float(getattr(optimizer, "grad_scale", None) or 1.0)
            note.gradient_squares += measures.squares(gradients) / scale**2

    def _weigh(self, note: StepNote) -> None:
        if self.manager is None:
            ranks = note.ranks = int(os.environ["WORLD_SIZE"])
            own_weight = total_weight = 1.0
        else:
            # The stock job imports this module too, and must load none of the Manager's.
            from torchft_plus.core.manager.job.services import job_of
            from torchft_plus.core.manager.stepper import Stepper

            outcome = self.manager.last_outcome
            assert outcome is not None
            ranks = job_of(self.manager).settings.group_world_size
            # Without accumulations, nobody computes the batch of a group that has started late.
            note.ranks = ranks * (
                outcome.contributors if self.accumulation_sums else self.recorder_settings.groups
            )
            own_weight = job_of(self.manager).parts.get(Stepper).step_weight
            total_weight = outcome.total_weight
        if self._losses and total_weight:
            weighted = sum((own_weight if one is None else one) * float(loss) for one, loss in self._losses)
            is_sum = self.framework is not None and self.framework.sums_losses
            note.loss = weighted / total_weight / (1 if is_sum else ranks)


RECORDER = Recorder()
"""The recorder of this process."""


def skip(*_: Any, **__: Any) -> None:
    """Do nothing, in place of a method that would save."""


def end_process(*_: Any, **__: Any) -> NoReturn:
    """End a rank of the stock job, without running the script's further code."""
    os._exit(0)
