"""Gives the ranks of a script's group equal initial values, and tells the Manager their declared or detected ``Layout``.

A buffer is averaged if its module's parameters are, and a group's weight is the mean of its ranks' weights.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

import xxhash

from torchft_plus.core.manager.job.notes import against_first
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan, UnsupportedLoopError
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.scripting.watch import rank_layout
from torchft_plus.scripting.watch.layout import LayoutDetection
from torchft_plus.scripting.watch.rank_layout import Start
from torchft_plus.scripting.watch.tensor_inventory import PER_RANK, Declarations, TensorInventory

logger = logging.getLogger(__name__)


class ScriptRanks(StepObserver):
    """Sets up ``Manager.ranks`` for a script. It does nothing in a group of one rank.

    Args:
        manager: this rank's Manager.
        declared: the script's declarations, which are complete at the first step.
    """

    stage = Stage.SCRIPT

    def __init__(self, manager: Manager, declared: Declarations) -> None:
        self._manager = manager
        self._ranks = manager.ranks
        self._declared = declared
        self._inventory: TensorInventory | None = None
        self._detection: LayoutDetection | None = None

    def averages_everything(self) -> bool:
        """Whether the ranks are plain data-parallel replicas, each of which should read its own data."""
        if self._inventory is None or not (self._detection is None or self._detection.replicated):
            return False
        averaged = {id(member.shared) for member in self._inventory.averaged}
        held = (parameter for part in self._manager.attached for _, parameter in part.held_parameters())
        return all(id(parameter) in averaged for parameter in held if parameter.requires_grad)

    def holds_parts(self) -> bool:
        """Whether the ranks were declared or found to hold different parts of the model."""
        return bool(self._declared.local) or (
            self._detection is not None and self._detection.suggests_parts()
        )

    def attached(self, reduction: AttachedReduction) -> None:
        if isinstance(reduction, GradientReducer) and reduction.module is not None:
            self._declared.add_model(reduction.module, "averaged")

    def first_start(self) -> None:
        """Compare what the ranks hold, and copy rank 0's values where they are replicas. All state is registered."""
        if self._ranks.size == 1:
            return
        self._inventory = inventory = TensorInventory(self._manager, self._declared)
        _refuse_declarations(inventory)
        if inventory.start is not Start.OTHER_SHAPES:
            for device in dict.fromkeys(member.parameter.device for member in inventory.averaged):
                self._ranks.collectives().connect(device)  # now, so that no other group waits for the build
        trains_plain = any(
            tensor.trained for report in inventory.reports for tensor in report.tensors.values()
        )
        if self._declared.local is None and trains_plain:
            models = [model for model, _ in self._declared.models]
            self._detection = LayoutDetection(self._manager, inventory, models)
        else:
            self._ranks.declare(inventory.layout(replicated=True, compared=inventory.plain))
        if (
            self._declared.local is not None
        ):  # A detected layout is known too late: all groups must post alike.
            self._ranks.shard_gradients(self._manager.attached)
        has_computed = inventory.start in (Start.EQUAL, Start.UNSEEDED) and self._copy_from_first(inventory)
        if self._detection is not None:
            self._detection.begin(has_computed)

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        if self._detection is not None and (plan.catching_up or plan.caught_up):
            self._detection.drop_own_values()

    def notes(self) -> Mapping[str, float]:
        notes = {} if self._detection is None else self._detection.notes()
        ranks = self._ranks
        if ranks.size > 1 and ranks.reducer is not None and (weight := ranks.reducer.weight) != 1:
            notes["weights"] = against_first(_hash(weight) - _hash(1.0), ranks.rank, ranks.size)
        return notes

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        """Raise UnsupportedLoopError if the layout cannot be decided, or the ranks' weights cannot be honoured."""
        if self._detection is not None:
            if (layout := self._detection.step_committed(outcome, notes)) is not None:
                self._ranks.declare(layout)
            if self._detection.replicated is None:
                return
        if self._inventory is not None and notes.get("weights"):
            self._refuse_unequal_weights(self._inventory)

    def close(self, wait: bool) -> None:
        if self._detection is not None:
            self._detection.stop()

    def _copy_from_first(self, inventory: TensorInventory) -> bool:
        """Give this rank the values of rank 0. Return whether it had to drop gradients of its own values."""
        names = rank_layout.differing(inventory.reports)
        if inventory.start is Start.EQUAL and self._declared.local is None:
            # The script does not appear to rely on a copy, so copy only the tensors that are about to be averaged.
            averaged = {place.name for place in inventory.buffers}
            names = [name for name in names if name in averaged]
        if not names:
            return False
        if inventory.has_gradients():
            raise UnsupportedLoopError(
                f"{names[0]!r} starts with different values on the ranks of a group, and a backward has used them already: "
                "call manager.start_quorum() before the first forward"
            )
        if self._ranks.rank == 0:
            logger.warning(
                "%r and %d other tensors start with different values on the ranks of this group: all ranks take the values of "
                "rank 0. If they differ on purpose, call manager.set_rank_local",
                names[0],
                len(names) - 1,
            )
        inventory.first_difference = inventory.first_difference or names[0]
        shared = {
            member.name: member.shared for member in inventory.plain if member.shared is not member.parameter
        }
        for name in names:
            for tensor in [inventory.tensors[name], *([shared[name]] if name in shared else [])]:
                if self._detection is not None:
                    self._detection.keep_own_values(tensor)
                self._ranks.collectives().copy_from_first(tensor.data)
        # DiLoCo may start within its first inner step.
        stale = [
            member.parameter
            for member in inventory.plain
            if self._ranks.rank and member.parameter.grad is not None
        ]
        for parameter in stale:
            parameter.grad = None
        return bool(stale)

    def _refuse_unequal_weights(self, inventory: TensorInventory) -> None:
        if any(member.summed for member in inventory.plain):
            raise UnsupportedLoopError(
                f"count returned different numbers on the ranks of a group: {PER_RANK}"
            )
        if not self.averages_everything():
            raise UnsupportedLoopError(
                "the ranks of a group passed different numbers to set_weight (or ConstantBatch's count), and they compute "
                "one gradient together (FSDP, TP, torch's DDP or a pipeline): pass the mean over the ranks on every rank, "
                "and divide the summed loss by it"
            )


def _refuse_declarations(inventory: TensorInventory) -> None:
    declared = [report.declared for report in inventory.reports]
    if any(declared) and not all(declared):
        raise UnsupportedLoopError(
            f"rank {declared.index(True)} of this group calls manager.set_rank_local, and rank "
            f"{declared.index(False)} does not: call it on every rank, with [] where nothing is rank-local"
        )
    if all(declared) and inventory.start is Start.OTHER_SHAPES:
        raise UnsupportedLoopError(
            f"parameter {inventory.first_difference!r} is not on every rank of this group with the same shape and dtype, "
            "so it cannot be averaged: add it to manager.set_rank_local"
        )


def _hash(weight: float) -> int:
    return xxhash.xxh3_64_intdigest(float(weight).hex().encode())
