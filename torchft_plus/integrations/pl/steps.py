"""Computes the batches of further virtual ranks within Lightning's backward."""

from __future__ import annotations

import copy
import inspect
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map_only  # pyright: ignore[reportPrivateImportUsage]

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.state.joiner.fsdp import reshard_all
from torchft_plus.core.state.model.composite import version_of
from torchft_plus.integrations.common.framework_steps import FrameworkStep
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.pl.frozen_weights import FrozenWeights
from torchft_plus.integrations.pl.logs import JobLogs
from torchft_plus.integrations.pl.package import package_of

_ONE_RANK_FIX = (
    "Under Lightning that loop is training_step and the backward, which a group runs for other groups' batches too. Move "
    'code that uses gradients to on_before_optimizer_step, or pass batch="wait" to the strategy'
)
_SPLIT_TEACHER = (
    "training_step changes a parameter that was frozen after the set-up, and several groups share one rank's batches: "
    "freeze it in the module's __init__, update it in on_train_batch_end, or remove split_turns=True"
)
_OTHER_TEACHER = Reservation(
    Code.SPLIT_ACCUMULATION, "a step's batches saw other frozen parameters than in the stock job"
)


class LightningSteps:
    """Runs the batches of a step. Lightning's loop gets the first accumulation, and the others see only the hooks of a batch.

    If other groups compute some batches of the first accumulation, Lightning's loop still gets them, because its hooks expect
    the outputs. Such a batch is only *shown*: it has no backward. This group's last batch of the accumulation is computed at the
    accumulation's last place, where Lightning lets the gradients be reduced.

    Args:
        trainer: Lightning's trainer.
        job: its job.
    """

    def __init__(self, trainer: Any, job: Job) -> None:
        self._trainer = trainer
        self._job = job
        self._logs = JobLogs(trainer.fit_loop.epoch_loop._results, trainer.strategy.root_device)
        self.step: FrameworkStep
        """The running step, or the last one."""
        self._place: int | None = None
        """The place of Lightning's batch in the first accumulation. None while this class feeds the batches itself."""
        self._places = 0
        """The length of the first accumulation."""
        self._hooked = [
            owner
            for owner in (*trainer.callbacks, trainer.lightning_module)
            if not owner.on_train_batch_start.__module__.startswith(f"{package_of(trainer).trainer_root}.")
        ]
        """The owners of the script's own ``on_train_batch_start`` hooks."""
        self._frozen: FrozenWeights | None = None
        self._before_hooks: list[tuple[Any, int]] = []
        self._hooks_change_batch = False
        self._has_reported_split = False

    def first_accumulation(self, step: FrameworkStep) -> Iterator[Any]:
        """Begin ``step``, and yield the batches for Lightning's loop. Each backward advances the step."""
        self.step = step
        next(step)
        self._places = len(step.accumulation)
        for self._place, batch in enumerate(step.accumulation):
            step.seed()
            # Hooks may change a batch, and this group may yet have to compute it.
            yield _copy_of(batch) if self._only_shows else batch

    @property
    def is_last_place(self) -> bool:
        """Whether Lightning's batch is the last of the first accumulation."""
        return self._place == self._places - 1

    @property
    def _only_shows(self) -> bool:
        step = self.step
        is_due = step.index == self._place and step.ends_accumulation == self.is_last_place
        return self._place is not None and not is_due

    def batch_moved(self, batch: Any) -> None:
        """Call with a batch that is on its device."""
        self._before_hooks = _contents(batch) if self._hooked else []

    def batch_begins(self, batch: Any) -> None:
        """Call after the ``on_train_batch_start`` hooks. Once they have changed a batch, they get those of all virtual ranks."""
        before = self._before_hooks
        self._before_hooks = []
        if not self._hooked or self._hooks_change_batch:
            return
        if [(id(leaf), at) for leaf, at in before] != [(id(leaf), at) for leaf, at in _contents(batch)]:
            self._hooks_change_batch = True
            self._job.storage.warn(
                "on_train_batch_start changes the batch, so it now also runs for the batches that this group computes "
                "for others. If it counts its calls, or changes only some batches, failures change the result: change "
                "the batch in on_after_batch_transfer instead"
            )

    def training_step(self, run: Callable[[], Any], batch: Any) -> Any:
        """Return the result of ``run``, which calls the module's ``training_step``."""
        step = self.step
        begins_further_accumulation = step.begins_accumulation and not step.is_first_accumulation
        if begins_further_accumulation or self._place == 0:
            self._accumulation_begins()
        step.seed("forward")  # Only the first accumulation has run all hooks, which may draw random numbers.
        if self._only_shows:
            with self._logs.showing():
                return tree_map_only(torch.Tensor, torch.Tensor.detach, run())
        with self._logs.recording(step, batch), self._gradients_hidden(begins_further_accumulation):
            return run()

    def backward(self, loss: torch.Tensor, run: Callable[[torch.Tensor], torch.Tensor]) -> torch.Tensor:
        """Return ``run(loss)``, which is the backward of Lightning's batch. After the accumulation's last, finish the step."""
        step = self.step
        if self._place == 0:
            step.gradients_were_cleared()

        def run_noted(loss: torch.Tensor) -> torch.Tensor:
            self._check_split()
            step.note_loss(loss)
            # Lightning has divided the loss by the accumulation.
            step.show_loss(local_part(loss.detach()), 1 / self._trainer.accumulate_grad_batches)
            return run(loss)

        if not self._only_shows:
            loss = run_noted(loss)
        elif not self.is_last_place:
            return loss
        else:
            step.seed()
            self._place = None
            run_noted(self._loss_of(step.accumulation[step.index]))
        if step.ends_accumulation and self.is_last_place:
            self._place = None
        try:
            has_ended = step.advance(lambda batch: run_noted(self._loss_of(batch)))
        except UnsupportedLoopError as error:
            raise UnsupportedLoopError(f"{error}. {_ONE_RANK_FIX}") from error
        if has_ended:
            self._logs.step_ended(step)
            assert self._frozen is not None
            self._frozen.check_sample()
        return loss

    def undo_unfinished_step(self) -> None:
        """Call if the group leaves. A checkpoint must not include what a step that is not committed did to a teacher."""
        if self._frozen is not None and self.step.outcome is None:
            self._frozen.undo()

    def _check_split(self) -> None:
        """Call after a forward. Another group's batches of the accumulation would lack its changes to frozen parameters."""
        step = self.step
        if self._has_reported_split or step.is_whole_accumulation or not step.counts:
            return
        assert self._frozen is not None
        self._frozen.check_sample()
        if self._frozen.changes:
            self._has_reported_split = True
            self._job.services.differences.report(_OTHER_TEACHER, _SPLIT_TEACHER)

    @contextmanager
    def _gradients_hidden(self, hides: bool) -> Generator[None]:
        """A further accumulation begins without gradients, as its rank would, so that a ``zero_grad`` there drops none."""
        hidden = [(optimized, optimized.grad) for optimized in _optimized(self._trainer)] if hides else []
        for parameter, _ in hidden:
            parameter.grad = None
        yield
        for parameter, gradient in hidden:
            parameter.grad = gradient

    def _accumulation_begins(self) -> None:
        trainer = self._trainer
        if self._frozen is None:
            reshard_all()  # After a validation, FSDP2 holds gathered parameters in place of the shards.
            self._frozen = FrozenWeights(trainer.lightning_module.parameters(), _optimized(trainer))
        if self.step.is_first_accumulation:
            self._frozen.step_begins(trainer.strategy.manager.is_participating())
        else:
            self._frozen.further_accumulation_begins()

    def _loss_of(self, batch: Any) -> torch.Tensor:
        trainer = self._trainer
        index = self.step.first_batch + self.step.index
        loop = trainer.fit_loop.epoch_loop
        call = package_of(trainer).calls
        batch = trainer.precision_plugin.convert_input(batch)
        batch = trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
        batch = trainer.strategy.batch_to_device(batch, dataloader_idx=0)
        if self._hooks_change_batch:
            for owner in self._hooked:
                if owner is trainer.lightning_module:
                    call._call_lightning_module_hook(trainer, "on_train_batch_start", batch, index)
                else:
                    owner.on_train_batch_start(trainer, trainer.lightning_module, batch, index)
        arguments = loop._build_kwargs(OrderedDict(), batch, index)
        return loop.automatic_optimization._training_step(arguments).closure_loss


def can_split_turns(trainer: Any) -> bool:
    """Return False if the module has a frozen parameter, such as a teacher's, which ``training_step`` may update."""
    trained = {id(parameter) for parameter in _optimized(trainer) if parameter.requires_grad}
    return all(id(parameter) in trained for parameter in trainer.lightning_module.parameters())


def _copy_of(batch: Any) -> Any:
    try:
        return copy.deepcopy(batch)
    except Exception:  # noqa: BLE001 - A batch may hold any object of the script's.
        return tree_map_only(torch.Tensor, torch.clone, batch)


def _optimized(trainer: Any) -> list[torch.Tensor]:
    return [parameter for group in trainer.optimizers[0].param_groups for parameter in group["params"]]


def blocker_in(module: Any) -> str:
    """Return what keeps ``module`` from computing the batches of several virtual ranks, or an empty string."""
    if not module.automatic_optimization:
        return "automatic_optimization=False"
    return "a training_step that takes dataloader_iter" if takes_iterator(module) else ""


def takes_iterator(module: Any) -> bool:
    """Return whether ``training_step`` draws its own batches."""
    return "dataloader_iter" in inspect.signature(module.training_step).parameters


def _contents(batch: Any) -> list[tuple[Any, int]]:
    """Return the values in ``batch``, each with the number of writes to it."""
    leaves = tree_leaves(dict(batch) if hasattr(batch, "keys") and hasattr(batch, "items") else batch)
    return [(leaf, version_of(leaf) if isinstance(leaf, torch.Tensor) else 0) for leaf in leaves]
