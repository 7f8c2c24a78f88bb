"""One call of a trainer's ``train_step``, which ends with a commit however many attempts that takes.

A refused attempt is repeated within the trainer's last backward, so the code before and after that runs once for each step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress

import torch

from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.job.bad_batches import BatchPlace, on_batch
from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import Batch
from torchft_plus.titan.training.profiling import Profiler
from torchft_plus.titan.training.step_mode import Divisor, StepMode
from torchft_plus.titan.training.stock_copies import StockCopies


class _Overtaken(BaseException):
    """Unwinds a ``train_step`` whose step the other groups have taken without this one. Their state replaces its effects."""


class TrainerStep:
    """Runs the trainer's steps, and answers the calls that they make.

    Args:
        context: The rank's context.
        mode: Coordinates the steps with the other groups.
        profilers: Those that the trainer is running.
    """

    def __init__(self, context: Context, mode: StepMode, profilers: Sequence[Profiler]) -> None:
        self._context = context
        self._port = context.port
        self._mode = mode
        self._profilers = profilers
        self._copies = StockCopies()
        self._computed: list[tuple[Callable[[], torch.Tensor], Divisor]] = []
        """The arguments of the running step's calls of ``forward_backward``."""
        self._patches = ExitStack()
        """What is undone when the step ends."""
        self._has_voted = False
        self._has_next = False
        """Whether another step has been started in place of one that was overtaken."""

    @property
    def computes(self) -> bool:
        """Whether the batches that the trainer passes are computed. Otherwise the mode chooses them, or there are none."""
        return self._context.joined is None or self._mode.computes

    @property
    def shows_nonfinite(self) -> bool:
        """See ``StepMode``."""
        return self._mode.shows_nonfinite

    @property
    def is_shared(self) -> bool:
        """Whether the gradients and the loss of a step are other than those of the batches that the trainer passes."""
        context = self._context
        if context.joined is None or context.is_windowed:
            return False
        return context.batch == "constant" or context.virtual_group.size > 1

    def run(self) -> None:
        """Take a step. It does not count if the other groups have finished the run meanwhile."""
        try:
            self._context.step = self._mode.start()
            self._has_next = True
            while self._has_next:
                self._has_next = False
                self._call_trainer()
        finally:
            self._mode.end()

    def _call_trainer(self) -> None:
        context = self._context
        context.losses.clear()
        self._has_voted = False
        self._computed.clear()  # A warm-up has left its own.
        for profiler in self._profilers:
            if self._mode.catching_up:
                profiler.interrupt()
            else:
                profiler.step_begins(context.step)
        with self._patches, suppress(_Overtaken):
            self._patches.callback(self._computed.clear)
            self._patches.callback(self._copies.end)
            self._port.run_step(context.step, self._batches())

    def _batches(self) -> Iterator[Batch]:
        context = self._context
        batches = self._mode.batches()
        # An inner step has no vote, so its copies are all that keeps the host near the device.
        if self._port.device.type == "cuda" and self._port.is_stock and not context.is_windowed:
            return self._copies.after(batches, context.batches_per_step)
        return batches

    # --- the trainer's calls ------------------------------------------------------------------------------------------

    def passes(self, batches: Sequence[Batch], divisor: Divisor) -> None:
        """Call before ``forward_backward`` with what a user's ``train_step`` wants computed, which it may have changed."""
        if self._context.joined is not None:
            self._mode.trainer_passes(batches, divisor)

    def engine_passes(self, batches: Sequence[Batch], has_same_counts: bool) -> None:
        """Call with what a user's engine passes on to torchtitan's."""
        self._mode.engine_passes(batches, has_same_counts)

    def job_counts(self, own: Callable[[], torch.Tensor]) -> torch.Tensor | None:
        """Return the whole job's token counts in this step, or None if this group's, which ``own`` returns, will do."""
        if not self.is_shared:
            return None
        self._copies.end()
        return self._mode.job_counts(own)

    def forward_backward(
        self, compute: Callable[[], torch.Tensor], divisor: Divisor, is_last: bool = True
    ) -> torch.Tensor:
        """Call ``compute`` if this step ``computes``. After the last call, finish the gradients with the other groups.

        Args:
            compute: Runs forwards and backwards, and returns this rank's summed loss, divided by ``divisor``.
            divisor: The valid tokens of the group's step. None if a user's trainer does not pass them.
            is_last: Whether this is the trainer's last backward in the step.

        Returns:
            The loss for the trainer. If the step ``is_shared``, the results of its calls on all ranks of the loss mesh
            add up to the whole job's mean. Unless it ``shows_nonfinite``, it is finite, or torchtitan would exit the process.

        Raises:
            ConfigError: The step has had its last backward.
        """
        if self._has_voted:
            raise ConfigError(
                "the trainer finished its backward twice in one step: its train_step must pass all micro-batches to one"
                " call of engine.forward_backward, and that must call the stock method once."
            )
        if self.computes:
            self._computed.append((compute, divisor))
            with self._copies.paused():
                self._compute(compute, divisor)
        if is_last and self._context.joined is not None:  # A warm-up involves no other group.
            self._copies.end()
            self._commit()
        if self.is_shared:
            return torch.full((), self._share_of_loss() if is_last else 0.0, device=self._port.device)
        own = self._context.losses[-1]
        return own.clone() if self.shows_nonfinite else own.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)

    def loss_metrics(self) -> Mapping[str, float]:
        """Return the whole job's values of the loss's own metrics, if a user's code may read them."""
        return self._mode.loss_metrics()

    # --- attempts -----------------------------------------------------------------------------------------------------

    def _compute(self, compute: Callable[[], torch.Tensor], divisor: Divisor) -> None:
        context = self._context
        if context.joined is not None and not context.losses:
            self._mode.weigh(divisor)
        with context.computing(), on_batch(self._own_place):
            loss = compute()
        context.losses.append(loss.detach().clone())
        if divisor is not None:
            self._mode.computed(loss, divisor)

    def _own_place(self) -> BatchPlace | None:
        """Return the first of this group's own batches in the step. One call may compute all of them."""
        context = self._context
        if context.joined is None:
            return None
        index = context.virtual_group.index
        return context.place(index, context.all_positions.get(str(index), 0))

    def _commit(self) -> None:
        self._mode.compute_and_vote()
        while not self._mode.counts:
            self._start_again()
            for compute, divisor in self._computed:
                self._compute(compute, divisor)
            self._mode.compute_and_vote()
        self._has_voted = not self._context.is_windowed
        if self._mode.shows_nonfinite:
            # If the user's code does not skip the update, the Manager withholds it, and the run saves and stops.
            self._patches.enter_context(replaced(torch, _assert_async=lambda *_, **__: None))

    def _start_again(self) -> None:
        """Start another attempt at the running step, or unwind the trainer if the run or this group's state has moved on."""
        context = self._context
        mode = self._mode
        if context.manager.current_step() >= self._port.total_steps:
            raise _Overtaken
        before = (context.step, mode.catching_up)
        context.step = mode.start()
        if before != (context.step, mode.catching_up) or mode.has_caught_up:
            self._has_next = True
            raise _Overtaken
        context.losses.clear()
        self._port.drop_attempt()

    def _share_of_loss(self) -> float:
        layout = self._port.layout
        if not layout.has_loss:
            return -float(self._port.accumulation_steps)  # torchtitan's value for each micro-batch is -1.
        return self._mode.job_loss() / layout.loss_ranks
