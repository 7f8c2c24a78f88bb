"""Fault tolerance for Lightning's ``Trainer``, from the package ``lightning`` or ``pytorch_lightning``."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

from torchft_plus.core.config.batch import BatchMode
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.job.folders.staging import local_path
from torchft_plus.integrations import fabric
from torchft_plus.integrations.common.support import refuse
from torchft_plus.integrations.pl.package import (
    ROOTS,
    Convertible,
    Package,
    default_package,
    offer_to_imported,
    refuse_ddp_settings,
)
from torchft_plus.integrations.pl.strategy import FaultTolerant
from torchft_plus.scripting.torchft_api.manager import Manager

_PACKAGE = default_package()
_DDPStrategy: Any = _PACKAGE.pytorch("strategies.DDPStrategy")
_ModelParallelStrategy: Any = _PACKAGE.pytorch("strategies.ModelParallelStrategy")


class _Replicated(Convertible, FaultTolerant):
    def __init__(
        self,
        manager: Manager | None = None,
        *,
        batch: BatchMode | None = None,
        split_turns: bool = False,
        **kwargs: Any,
    ) -> None:
        refuse_ddp_settings(kwargs)
        super().__init__(manager, batch, split_turns, **kwargs)

    @classmethod
    def _class_for(cls, root: str) -> type:
        if root == ROOTS[root].fabric_root:
            return fabric.strategy_of(ROOTS[root])
        mixin: Any = _Replicated
        return _strategy_of(ROOTS[root], mixin, "DDPStrategy", "FaultTolerantStrategy")

    def _setup_model(self, model: Any) -> Any:
        return self._job.wrap_model(model, **self._ddp_kwargs)

    def load_optimizer_state_dict(self, checkpoint: Any) -> None:
        """Load the optimizers' state from a checkpoint, as Lightning does."""
        super().load_optimizer_state_dict(checkpoint)


class _Sharded(Convertible, FaultTolerant):
    def __init__(
        self,
        manager: Manager | None = None,
        *,
        batch: BatchMode | None = None,
        split_turns: bool = False,
        **kwargs: Any,
    ) -> None:
        super().__init__(manager, batch, split_turns, **kwargs)

    @classmethod
    def _class_for(cls, root: str) -> type:
        refuse(
            {"ModelParallelStrategy under Fabric": root == ROOTS[root].fabric_root},
            "Use FaultTolerantStrategy, or shard the model under Lightning's Trainer or in a plain loop",
        )
        mixin: Any = _Sharded
        return _strategy_of(ROOTS[root], mixin, "ModelParallelStrategy", "FaultTolerantModelParallelStrategy")

    def setup_optimizers(self, trainer: Any) -> None:
        require(Feature.MODEL_PARALLEL, self._package.name)
        refuse(
            {"tensor_parallel_size above 1 (its default is devices)": self._tensor_parallel_size != 1},
            "Pass tensor_parallel_size=1",
        )
        refuse(
            {"manual optimization with FSDP2": not self.lightning_module.automatic_optimization},
            "Use FaultTolerantStrategy, or automatic optimization",
        )
        # self.model stays unwrapped, because Lightning's checkpoints use its parameter names.
        self._job.wrap_model(self.model, sharded=True)
        for saver in self._savers:
            local_path(saver.dirpath or "", "the dirpath of ModelCheckpoint")
        super().setup_optimizers(trainer)

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> Any:
        """Read a checkpoint, as Lightning does."""
        return super().load_checkpoint(*args, **kwargs)

    def optimizer_state(self, optimizer: Any) -> Any:
        # torch would step an optimizer that has no state yet, as in a group that is catching up.
        has_stepped = self.manager.last_outcome is not None
        may_write = self.manager.is_writer_group() or (
            (has_stepped or self._is_over) and self._job.holds_state
        )
        return super().optimizer_state(optimizer) if may_write else {}

    def _path_to_stage(self, filepath: Any) -> Path | None:
        path = local_path(filepath, "the checkpoint's path")
        return path if self._save_distributed_checkpoint else super()._path_to_stage(path)


class FaultTolerantStrategy(_Replicated, _DDPStrategy):
    """A fault-tolerant replacement for Lightning's ``DDPStrategy``.

    ``devices`` and ``num_nodes`` of the ``Trainer`` describe one group. The ``Trainer`` may be that of
    ``lightning`` or of ``pytorch_lightning``. Only the first group shows a progress bar.

    Lightning's loop sees the batches of one virtual rank, and a group computes its other batches within the step's last
    backward. A teacher whose parameters ``training_step`` updates changes once per batch of a virtual rank. A group
    without work gets batches that do not count: in a stream without a length always ``accumulate_grad_batches`` of them,
    also in an epoch's short last step.

    ``set_epoch`` of a dataset is left to the script's hooks, as in Lightning.

    If ``last.ckpt`` is missing or damaged, ``ckpt_path="last"`` tries the other checkpoints of a ``ModelCheckpoint`` with
    ``save_last``, newest first. A ``CheckpointIO`` plugin, such as ``AsyncCheckpointIO``, writes its files in place.
    ``prepare_data`` runs in the writer group first, and then in the others unless ``prepare_data_per_node`` is False.

    Under manual optimization, every ``manual_backward`` averages the gradients, also under
    ``toggle_model(sync_grad=False)``, and is one step in the launcher's output. ``global_step`` stays Lightning's.
    Checkpoints include the gradients, so a run can resume within an accumulation.

    Example::

        trainer = lightning.Trainer(strategy=FaultTolerantStrategy(), max_epochs=3)

    Args:
        manager: this rank's Manager. Default: one that is configured by the environment.
        batch: what happens to the batches of a group that is down. Default: ``fault_tolerance.batch`` of the run file,
            else "constant", with which the other groups compute them. Manual optimization needs "wait", its default.
        split_turns: whether several groups may each compute some of one rank's accumulated batches. Pass True only if
            the script treats every batch alike, whatever its place in the accumulation.
        kwargs: passed to ``DDPStrategy``.

    Raises:
        SettingsError: a setting is not supported. The message names it. Most are checked when ``fit`` starts.
    """

    _package = _PACKAGE


class FaultTolerantModelParallelStrategy(_Sharded, _ModelParallelStrategy):
    """A fault-tolerant replacement for Lightning's ``ModelParallelStrategy``, for FSDP2 within each group.

    As with Lightning's class, call ``fully_shard`` in the module's ``configure_model``. The mesh covers one group.

    Example::

        strategy = FaultTolerantModelParallelStrategy(data_parallel_size=8, tensor_parallel_size=1)
        trainer = lightning.Trainer(strategy=strategy, devices=8)

    Args:
        manager: this rank's Manager. Default: one that is configured by the environment.
        batch, split_turns: as in ``FaultTolerantStrategy``.
        kwargs: passed to ``ModelParallelStrategy``. ``tensor_parallel_size`` must be 1.

    Raises:
        SettingsError: a setting is not supported. The message names it. Most are checked when ``fit`` starts.
    """

    _package = _PACKAGE


@functools.cache
def _strategy_of(package: Package, mixin: type, base: str, name: str) -> type:
    return type(name, (mixin, package.pytorch(f"strategies.{base}")), {"_package": package})


# LightningCLI checks the class before there is an instance.
offer_to_imported(FaultTolerantStrategy)
offer_to_imported(FaultTolerantModelParallelStrategy)
