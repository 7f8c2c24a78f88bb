"""Computes the batches of further virtual ranks within Lightning's backward."""

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.trainer import call
from lightning.pytorch.utilities.model_helpers import is_overridden
from torch.utils._pytree import tree_leaves  # pyright: ignore[reportPrivateImportUsage]

from torchft_plus.integrations.frozen_weights import FrozenWeights
from torchft_plus.integrations.lightning_logs import JobLogs
from torchft_plus.integrations.turns import FrameworkStep
from torchft_plus.state.joiner.fsdp import reshard_all

_call: Any = call
_ONE_TURN_ONLY = {
    "training_step": ("set_weight", "allreduce", "zero_grad"),
    "backward": ("set_weight", "allreduce", "zero_grad", "grad", "clip_grad_norm_", "clip_grad_value_"),
    "on_train_batch_start": ("set_weight", "allreduce"),
    "on_before_backward": ("set_weight", "allreduce", "zero_grad"),
}
"""By hook, names whose use suggests that it takes its batch for the group's only one, or its gradients for averages."""


class Turns:
    """Runs the batches of a step. Lightning's loop gets the first turn, and the others see only the hooks of a batch.

    Args:
        trainer: Lightning's trainer.
        warn: reports a warning.
    """

    def __init__(self, trainer: Any, warn: Callable[[str], None]) -> None:
        self._trainer, self._warn = trainer, warn
        self._logs = JobLogs(trainer.fit_loop.epoch_loop._results, trainer.strategy.root_device)
        self.step: FrameworkStep
        """The running step, or the last one."""
        self._hooked = [
            one
            for one in (*trainer.callbacks, trainer.lightning_module)
            if not one.on_train_batch_start.__module__.startswith("lightning.")
        ]
        """The owners of the script's own ``on_train_batch_start`` hooks."""
        self._frozen: FrozenWeights | None = None
        self._before_hooks: list[tuple[Any, int]] = []
        self._hooks_change_batch = False

    def batch_moved(self, batch: Any) -> None:
        """Call with a batch that is on its device."""
        self._before_hooks = _contents(batch) if self._hooked else []

    def batch_begins(self, batch: Any) -> None:
        """Call after the ``on_train_batch_start`` hooks. Once they have changed a batch, they get all turns' batches."""
        before, self._before_hooks = self._before_hooks, []
        if not self._hooked or self._hooks_change_batch:
            return
        if [(id(one), at) for one, at in before] != [(id(one), at) for one, at in _contents(batch)]:
            self._hooks_change_batch = True
            self._warn(
                "on_train_batch_start changes the batch, so it now also runs for the batches that this group computes "
                "for others. If it counts its calls, or changes only some batches, failures change the result: change "
                "the batch in on_after_batch_transfer instead"
            )

    def training_step(self, run: Callable[[], Any], batch: Any) -> Any:
        """Return the result of ``run``, which calls the module's ``training_step``."""
        if self.step.index == 0:
            self._turn_begins()
        self.step.seed("forward")  # Only the first turn has run all hooks, which may draw random numbers.
        with self._logs.recording(self.step, batch):
            return run()

    def backward(self, loss: torch.Tensor, run: Callable[[torch.Tensor], torch.Tensor]) -> torch.Tensor:
        """Return ``run(loss)``, which is the backward of Lightning's batch. After the turn's last, finish the step."""
        step = self.step
        if step.index == 0:
            step.gradients_were_cleared()
        loss = run(loss)
        if step.advance(lambda batch: run(self._loss_of(batch))):
            self._logs.step_ended(step)
            assert self._frozen is not None
            self._frozen.look()
        return loss

    def _turn_begins(self) -> None:
        trainer = self._trainer
        if self._frozen is None:
            optimized = [one for group in trainer.optimizers[0].param_groups for one in group["params"]]
            reshard_all()  # After a validation, FSDP2 holds gathered parameters in place of the shards.
            self._frozen = FrozenWeights(trainer.lightning_module.parameters(), optimized)
        if self.step.is_first_turn:
            self._frozen.step_begins(trainer.strategy.manager.is_participating())
        else:
            self._frozen.further_turn_begins()

    def _loss_of(self, batch: Any) -> torch.Tensor:
        trainer, index = self._trainer, self.step.first_batch + self.step.index
        loop = trainer.fit_loop.epoch_loop
        batch = trainer.precision_plugin.convert_input(batch)
        batch = trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
        batch = _call._call_strategy_hook(trainer, "batch_to_device", batch, dataloader_idx=0)
        for owner in self._hooked if self._hooks_change_batch else ():
            if isinstance(owner, LightningModule):
                _call._call_lightning_module_hook(trainer, "on_train_batch_start", batch, index)
            else:
                owner.on_train_batch_start(trainer, trainer.lightning_module, batch, index)
        arguments = loop._build_kwargs(OrderedDict(), batch, index)
        return loop.automatic_optimization._training_step(arguments).closure_loss


def obstacle_in(module: Any) -> str:
    """Return what keeps ``module`` from computing the batches of several virtual ranks, or an empty string."""
    takes_iterator = "dataloader_iter" in inspect.signature(module.training_step).parameters
    return "a training_step that takes dataloader_iter" if takes_iterator else ""


def doubt_about(module: Any) -> str:
    """Like ``obstacle_in``, for code that a step would probably refuse once it runs."""
    for hook, names in _ONE_TURN_ONLY.items():
        code = getattr(inspect.unwrap(getattr(module, hook)), "__code__", None)
        if code and is_overridden(hook, module) and (used := [one for one in names if one in code.co_names]):
            return f"a {hook} that uses {used[0]}"
    return ""


def _contents(batch: Any) -> list[tuple[Any, int]]:
    """Return the values in ``batch``, each with the number of writes to it."""
    leaves = tree_leaves(dict(batch) if hasattr(batch, "keys") and hasattr(batch, "items") else batch)
    return [
        (one, one._version if isinstance(one, torch.Tensor) and not one.is_inference() else 0)  # pyright: ignore[reportPrivateUsage]
        for one in leaves
    ]
