"""Infers the layout of a group's ranks from their first step. It runs only if the script has not declared one."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from torchft_plus.core.manager.job.group.ranks import Layout
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import StepOutcome, UnsupportedLoopError
from torchft_plus.scripting.watch.exchange_watch import ExchangeWatch
from torchft_plus.scripting.watch.rank_layout import Start
from torchft_plus.scripting.watch.tensor_inventory import DECLARE, HeldParameter, TensorInventory

logger = logging.getLogger(__name__)


class LayoutDetection:
    """Decides whether the ranks hold copies of one model or parts of it, by the rules in ``rank_layout``.

    Args:
        manager: this rank's Manager.
        inventory: what the ranks hold at the start.
        models: the wrapped models.
    """

    def __init__(self, manager: Manager, inventory: TensorInventory, models: Sequence[nn.Module]) -> None:
        self._manager = manager
        self._inventory = inventory
        self._models = models
        self.replicated: bool | None = None
        """Whether the plain parameters are copies of one model; None until the first commit with gradients."""
        self._watch: ExchangeWatch | None = None
        """None once this rank has computed a committed step, or without torch.distributed."""
        if dist.is_initialized():
            # Context parallelism also sends DTensors between replicas, but those start from equal values.
            count_dtensors = not inventory.sharded and inventory.start is not Start.EQUAL
            self._watch = ExchangeWatch(self._before_exchange, count_dtensors)
        self._overwritten: list[tuple[torch.Tensor, torch.Tensor]] = []
        """Tensors that got rank 0's values before the layout was certain, each with its original values."""
        self._forward_hooks: list[Any] = []
        self._computed = False
        self._references: dict[str, int] = {}
        """How many references each plain parameter had at the start. An autograd graph that uses it adds one."""
        self._used_early: set[str] | None = None
        """The parameters that were used before the first exchange."""
        self._sees_use = False
        """A graph was seen to use a parameter. A compiled forward shows none until it has ended."""

    def keep_own_values(self, tensor: torch.Tensor) -> None:
        """Call before ``tensor`` gets rank 0's values, which may turn out to be wrong for this rank."""
        if self._watch is not None and self._manager.ranks.rank:
            self._overwritten.append((tensor, tensor.detach().to("cpu", copy=True)))

    def begin(self, has_computed: bool) -> None:
        """Call when the initial values are final. ``has_computed`` means that a backward has already run."""
        self._computed = has_computed
        if changed := {id(tensor) for tensor, _ in self._overwritten}:
            self._forward_hooks = [
                module.register_forward_pre_hook(self._forward_begins)
                for model in self._models
                for module in model.modules()
                if not changed.isdisjoint(map(id, [*module.parameters(False), *module.buffers(False)]))
            ]
        self._references = {member.name: _references(member.parameter) for member in self._inventory.plain}

    def suggests_parts(self) -> bool:
        """Return whether the ranks hold parts of one model, by the decision or by the evidence so far."""
        if self.replicated is not None:
            return not self.replicated
        has_exchanged = self._watch is not None and bool(self._watch.first)
        return has_exchanged or self._inventory.start in (Start.OTHER_SHAPES, Start.PARTLY_SHARED)

    def notes(self) -> dict[str, float]:
        """Return this rank's evidence, or its decision."""
        if self.replicated is not None:
            # A restarted group adopts this decision, since it may have to average before it has computed anything.
            return {"replicated" if self.replicated else "in parts": 1.0} if self._inventory.plain else {}
        found = {
            "computed": self._inventory.has_gradients(),
            "exchanges": self._watch is not None and bool(self._watch.first),
            "overwritten": bool(self._overwritten),
            "other values": self._inventory.start is Start.OTHER_VALUES,
        }
        return {name: 1.0 for name, is_so in found.items() if is_so}

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> Layout | None:
        """Return the layout, if this step has added to what is known of it.

        Raises:
            UnsupportedLoopError: the layout cannot be decided.
        """
        layout = None
        if self.replicated is None:
            if notes.keys().isdisjoint(("computed", "replicated", "in parts")):
                return None  # A step without gradients shows nothing, and leaves nothing to average.
            self.replicated = self._decide(notes)
            self.drop_own_values()
            compared = self._inventory.plain if self._watch is None else None
            layout = self._inventory.layout(self.replicated, compared)
        if self._watch is not None and outcome.contributed:
            role = "" if self.replicated else self._watch.first
            self.stop()
            layout = self._inventory.layout(self.replicated, self._compared(role), role)
        return layout

    def drop_own_values(self) -> None:
        """Forget this rank's initial values, which it will not return to."""
        for hook in self._forward_hooks:
            hook.remove()
        self._overwritten = []
        self._forward_hooks = []

    def stop(self) -> None:
        """Stop watching for exchanges."""
        watch = self._watch
        self._watch = None
        if watch is not None:
            watch.stop()

    def _forward_begins(self, module: nn.Module, inputs: object) -> None:
        self._computed = True

    def _before_exchange(self) -> None:
        """Note which parameters the forward has used. Hooks miss those of a ``ParameterList``, or of a direct ``forward``."""
        if self._used_early is not None and (self._sees_use or self._inventory.has_gradients()):
            return
        plain = self._inventory.plain
        used = {
            member.name for member in plain if _references(member.parameter) > self._references[member.name]
        }
        self._sees_use = bool(used)
        if self._used_early is None:
            self._used_early = used
            changed = {id(tensor) for tensor, _ in self._overwritten}
            self._computed |= any(
                id(member.parameter) in changed and (member.name in used or member.parameter.grad is not None)
                for member in plain
            )
            self._restore()

    def _restore(self) -> None:
        """Undo the copy from rank 0 if nothing has used it yet, as on a later pipeline stage."""
        if self._overwritten and self._models and not self._computed:
            logger.warning(
                "this rank holds a separate part of the model, so its own initial values are restored"
            )
            for tensor, own in self._overwritten:
                tensor.data.copy_(own)
            self.drop_own_values()
            if not self._manager.windowed:
                self._manager.state.movement.begin(catching_up=False, replayed=True)

    def _decide(self, notes: Mapping[str, float]) -> bool:
        if "replicated" in notes or "in parts" in notes:
            return "replicated" in notes
        exchanges = "exchanges" in notes
        difference = self._inventory.first_difference
        if "overwritten" in notes if exchanges else "other values" in notes:
            raise UnsupportedLoopError(
                f"{difference!r} starts with different values on the ranks of a group, and it is unclear "
                f"whether they hold copies of one model or parts of it: {DECLARE}"
            )
        if not exchanges and self._inventory.start not in (Start.OTHER_SHAPES, Start.PARTLY_SHARED):
            return True
        if self._manager.ranks.rank == 0:
            logger.warning(
                "the ranks of this group %s, so their plain parameters are treated as parts of one model and are not "
                "averaged within the group. To state the layout, %s",
                "exchange activations" if exchanges else f"differ in {difference!r}",
                DECLARE,
            )
        return False

    def _compared(self, first_exchange: str) -> list[HeldParameter]:
        """Leave out later pipeline stages and experts, which often start from equal values and then differ.

        The layers before them are still compared, which is enough to notice replicas that nothing averages.
        """
        if first_exchange.startswith("recv"):
            return []
        if first_exchange.startswith("alltoall") and self._sees_use:
            return [member for member in self._inventory.plain if member.name in (self._used_early or ())]
        return self._inventory.plain


def _references(tensor: torch.Tensor) -> int:
    return tensor._use_count()  # pyright: ignore
