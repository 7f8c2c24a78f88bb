"""Runs the accumulations of a constant batch within Trainer's loop, which sees only the first of each step."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from typing import Any

import torch

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.integrations.common.framework_steps import FrameworkLoader, FrameworkStep
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.common.known_code import HookCount
from torchft_plus.integrations.hf.gradient_reads import noting_gradient_reads
from torchft_plus.integrations.hf.trainer_totals import take_over_counts
from torchft_plus.scripting.loaders.step_loader import services_of

_FIX = (
    'Move that code to a callback\'s on_pre_optimizer_step, or use batch="wait", which gives the same result'
)
_SAW_SOME_BATCHES = Reservation(
    Code.SPLIT_ACCUMULATION,
    "code that was added during training saw only some of a rank's accumulated batches",
    is_guess=True,
)
"""Most such code treats every batch alike."""


class TrainerSteps:
    """Calls a trainer's ``get_batch_samples`` and ``training_step`` for every accumulation, and sums their results over the job.

    Args:
        trainer: a ``transformers.Trainer``.
        job: its job.
        train_on: runs ``training_step``.
        scale: returns the weight of the accumulation, or None, and the factor that was applied to the loss.
    """

    def __init__(
        self,
        trainer: Any,
        job: Job,
        train_on: Callable[[Any, Any, Any], torch.Tensor],
        scale: Callable[[], tuple[float | None, int]],
    ) -> None:
        self._trainer = trainer
        self._job = job
        self._train_on = train_on
        self._scale = scale
        self._collect = trainer.get_batch_samples
        self._count_tokens = take_over_counts(trainer)
        self._steps: Iterator[FrameworkStep] = iter(())
        self.step: FrameworkStep | None = None
        """The step whose batches are running."""
        self._accumulation: tuple[list[Any], Any] = [], None
        """What ``get_batch_samples`` has returned for the running accumulation."""
        self._calls = 0
        """How often Trainer has called ``training_step`` in the running step."""
        self._is_weighed = False
        self._watching = ExitStack()
        """In this process's first step, lasts from the end of a backward to the next one, or to the end of ``training_step``."""
        self._gradient_readers: list[str] = []
        self._hooks: HookCount | None = None
        self._has_warned_of_split = False
        state = trainer.state
        self._totals = ("total_flos", "num_input_tokens_seen")
        job.manager.state.register_values(
            "trainer totals",
            lambda names=self._totals: {name: getattr(state, name) for name in names},
            vars(state).update,
            shared=False,
        )

    def epoch_begins(self) -> None:
        """Continue at the run's position."""
        self._steps = self._job.steps()

    def draw(self, step_begins: Callable[[], object]) -> tuple[list[Any], Any]:
        """Begin a step, and return its first accumulation as ``get_batch_samples`` does. At the end of the epoch it is empty."""
        if (step := next(self._steps, None)) is None:
            return [], None
        assert isinstance(self._job.loader, FrameworkLoader)
        self._job.loader.read_ahead()  # What on_step_begin does to the data counts from the next step on.
        step_begins()
        self._stop_splitting_for_new_code(self._job.loader)
        self.step = step
        step.advise(f"Under Trainer, that loop calls training_step(). {_FIX}")
        step.let_fsdp_defer()
        next(step)
        self._calls = 0
        return self._begin_accumulation(step)

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> torch.Tensor:
        """Train on a batch of the first accumulation. After the last one, run the other accumulations, and return the job's loss.

        Trainer also makes this call for batches that other groups compute. This group's last batch of the accumulation waits for
        the last call, in which Trainer lets the gradients be reduced.
        """
        step = self.step
        state = self._trainer.state
        loss = 0.0
        assert step is not None
        place = self._calls
        self._calls = self._calls + 1
        is_last = self._calls == len(step.accumulation)
        if not is_last and (step.index != place or step.ends_accumulation):
            return torch.full((), loss, device=self._trainer.args.device)
        self._compute(
            step,
            model,
            inputs if step.index == place else self._accumulation[0][step.index],
            num_items_in_batch,
        )
        if step.advance(lambda _: self._compute_further(step, model)):
            self.step, sums = None, step.sums
            if step.has_split_accumulation:
                self._check_split()
            if step.outcome is not None and step.outcome.applied:
                loss = sums["weighted_loss"] / sums["weight"] if sums["weight"] else 0.0
                # The totals travel with each step, because a group that replays steps has missed their counts.
                state.total_flos = sums["total_flos"] / sums["batches"] + sums["flos"]
                seen = sums["num_input_tokens_seen"] / sums["batches"] + sums["input_tokens"]
                state.num_input_tokens_seen = round(seen)
        return torch.full((), loss, device=self._trainer.args.device)

    def backward(self, tokens: float | None, run: Callable[[], object]) -> None:
        """Weigh the accumulation by ``tokens``, and call ``run``, which is a backward."""
        if self.step is not None and not self._is_weighed:
            self.step.weigh_accumulation(1.0 if tokens is None else tokens)
            self._is_weighed = True
        self._watching.close()
        run()
        if self.step is not None and self._job.manager.last_outcome is None:
            parameters = self._trainer.model.parameters()
            self._watching.enter_context(noting_gradient_reads(parameters, self._gradient_readers))

    def _stop_splitting_for_new_code(self, loader: FrameworkLoader) -> None:
        """The groups have decided to split accumulations before the first step, but a callback may add code later."""
        if not loader.may_split:
            return
        self._hooks = self._hooks or HookCount(self._trainer)
        if self._hooks.has_changed() and not services_of(loader).is_known_code():
            loader.stop_splitting()

    def _check_split(self) -> None:
        """The groups need one step to agree that they stop splitting, and ``HookCount`` does not see all new code."""
        loader = self._job.loader
        assert isinstance(loader, FrameworkLoader)
        if self._has_warned_of_split or services_of(loader).is_known_code():
            return
        self._has_warned_of_split = True
        loader.stop_splitting()
        self._job.storage.warn(
            "the script has added a hook or replaced a method during training, while several groups shared one rank's "
            "batches. If that code depends on a batch's place in the accumulation, pass split_turns=False",
            _SAW_SOME_BATCHES,
        )

    def _begin_accumulation(self, step: FrameworkStep) -> tuple[list[Any], Any]:
        self._accumulation = self._collect(
            iter(step.accumulation), len(step.accumulation), self._trainer.args.device
        )
        self._trainer.current_gradient_accumulation_steps = len(step.accumulation)
        return self._accumulation

    def _compute_further(self, step: FrameworkStep, model: Any) -> None:
        batches, items = self._begin_accumulation(step) if step.begins_accumulation else self._accumulation
        accelerator = self._trainer.accelerator
        accelerator.sync_gradients = step.ends_accumulation
        syncs = step.ends_accumulation or accelerator.gradient_state.plugin_kwargs.get(
            "sync_each_batch", False
        )
        with nullcontext() if syncs else accelerator.no_sync(model):
            self._compute(step, model, batches[step.index], items)

    def _compute(self, step: FrameworkStep, model: Any, inputs: Any, items: Any) -> None:
        trainer = self._trainer
        state = self._trainer.state
        self._is_weighed = False
        with self._watching:
            loss = self._train_on(model, inputs, items)
        if self._gradient_readers:
            raise UnsupportedLoopError(
                f"{self._gradient_readers[0]}() uses the gradients within training_step(), but with a constant batch they "
                f"are averaged only after the last one of a step. {_FIX}"
            )
        tokens, factor = self._scale()
        weight = 1.0 if tokens is None else tokens
        totals = {name: getattr(state, name) for name in self._totals}
        self._count_tokens(inputs)  # It sums over the group's ranks.
        input_tokens = state.num_input_tokens_seen - totals["num_input_tokens_seen"]
        vars(state).update(totals)
        step.note_loss(loss)
        weighted_loss = loss.detach().double() * (factor * weight)
        step.show_loss(weighted_loss, weight / len(step.accumulation))
        step.add(
            weighted_loss=weighted_loss,
            weight=weight / len(step.accumulation),
            batches=1,
            flos=trainer.floating_point_ops(inputs),
            input_tokens=input_tokens / trainer.args.world_size,
            **totals,
        )
