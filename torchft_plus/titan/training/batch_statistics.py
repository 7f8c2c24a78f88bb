"""Statistics over the whole batch: the experts' token counts, and the attention's largest logits for QK clipping.

torchtitan gathers them in the forward, and an optimizer hook reduces them within the group and changes the model. Here
each rank's statistics are first reduced across groups, along with the gradients and under the same vote. All of them are
kept in buffers, so whatever undoes a forward undoes its statistics too: an audit, a proof or a pipeline's shape inference.

The hooks are collectives, but each rank of a joiner replays recorded steps at its own pace. The hook that balances the
experts by their counts therefore runs right after the commit, on a joiner too, and only computes the change of the bias
(the *move*). The optimizer step, replayed or not, then adds it. The hooks of quantile balancing and QK clipping need the
model's current state, so they stay in the optimizer step, and joiners replay that in lock-step.
"""

# torch's operations on lists of tensors, which take one kernel for all layers, have no public names:
# pyright: reportPrivateUsage=false

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.base import Communicator, Operation
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.reduce.reduction import AttachedReduction, Posted
from torchft_plus.titan.training.port import Optimizers

_BUFFERS = (
    ("tokens_per_expert", "expert_bias"),
    ("tokens_per_expert_E", "expert_bias_E"),
    ("router.quantile_balancer.required_bias_histogram_EB", "expert_bias_E"),
    ("router.tokens_per_expert_E", "expert_bias_E"),
)
"""The names of the count and bias buffers in torchtitan 0.2, 0.3 and (twice) 0.4. A module uses its first match."""


@dataclass
class _Statistic:
    """The buffers that one collective reduces. No value is negative, so zeros stand for an empty batch."""

    name: str
    buffers: list[torch.Tensor]
    dtype: torch.dtype
    """The type in which they are sent."""
    operation: ReduceOp.RedOpType
    combine: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
    """The same operation on this rank."""
    reduced: torch.Tensor | None = None
    """The tensor of the last collective."""
    carried: torch.Tensor | None = None
    """What the committed steps since the last update have left, if the trainer has skipped their updates."""

    def joined(self) -> torch.Tensor:
        """Return a copy of all buffers in one tensor."""
        return torch.cat(self.buffers).to(self.dtype)


class BatchStatistics:
    """The ``AttachedReduction`` of one rank's statistics: a plain sum or maximum over the groups whose weight is not 0.

    Args:
        model_parts: This rank's model parts, with their buffers initialized.
        device: The device of their forward.
        tensor_parallel_degree: The number of ranks among which the heads of an attention are divided.
    """

    def __init__(
        self, model_parts: Iterable[torch.nn.Module], device: torch.device, tensor_parallel_degree: int
    ) -> None:
        modules = [module for part in model_parts for module in part.modules()]
        experts = list(_counts_and_biases(modules))
        self._counts = [counts for counts, _ in experts]
        self._biases = [bias for _, bias in experts]
        self._maxima = [
            _keep_maxima_in_buffer(attention, torch.zeros(heads // tensor_parallel_degree, device=device))
            for attention, heads in _clipped_attentions(modules).items()
        ]
        statistics = (
            _Statistic("experts", self._counts, torch.int64, ReduceOp.SUM, torch.add),
            _Statistic("logits", self._maxima, torch.float32, ReduceOp.MAX, torch.maximum),
        )
        self._statistics = [statistic for statistic in statistics if statistic.buffers]
        self._moves = [torch.zeros_like(bias) for bias in self._biases]
        self._stock_hook: Callable[[], None] | None = None
        self._predecessor: AttachedReduction | None = None
        self._in_step = False
        self._awaits_update = False
        """Whether the buffers hold the results of a committed step whose update has not begun."""
        self._contributes = False
        """Whether this group has weight in the running step. If not, it sends zeros."""
        self._posted_on: Communicator | None = None
        """The communicator on which this try's collectives were posted, or None if they are still to be posted."""
        self._posted = Posted(())

    def join(self, manager: Manager, optimizers: Optimizers) -> None:
        """Attach to each step after the gradients, and replace the balancing hook in the container ``optimizers``.

        Does nothing on a rank without statistics.
        """
        if not self._statistics:
            return
        manager.attach(self)
        manager.state.register_values("batch_statistics", self._get_carried, self._set_carried)
        hooks = cast(Any, optimizers)._optimizer_step_pre_hooks
        for key, hook in hooks.items():
            if "moe_load_balancing" in getattr(hook, "__qualname__", ""):
                self._stock_hook = hook
                hooks[key] = self._add_moves

    def update_begins(self) -> None:
        """Compute the bias changes after a commit, before the optimizers step or are recorded. Collective within the group."""
        self._awaits_update = False
        for statistic in self._statistics:
            statistic.carried = None
        if self._stock_hook is None:
            return
        kept = torch.cat(self._biases)
        torch._foreach_zero_(self._biases)
        try:
            self._stock_hook()
            torch._foreach_copy_(self._moves, self._biases)
        finally:
            _spread(kept, self._biases)

    def step_ended(self) -> None:
        """Keep the statistics for the next step if the trainer has skipped the update, because only its hooks clear them."""
        if self._awaits_update:
            for statistic in self._statistics:
                statistic.carried = statistic.joined()
        self._awaits_update = False

    def _add_moves(self, *_: Any) -> None:
        torch._foreach_add_(self._biases, self._moves)

    def _get_carried(self) -> dict[str, list[float]]:
        return {
            statistic.name: cast(Any, statistic.carried).tolist()
            for statistic in self._statistics
            if statistic.carried is not None
        }

    def _set_carried(self, values: dict[str, list[float]]) -> None:
        for statistic in self._statistics:
            statistic.carried = None
            if statistic.name in values:
                device = statistic.buffers[0].device
                statistic.carried = torch.tensor(values[statistic.name], dtype=statistic.dtype, device=device)

    def _clear(self) -> None:
        for statistic in self._statistics:
            torch._foreach_zero_(statistic.buffers)

    # --- AttachedReduction, which documents these ----------------------------------------------------------------------

    def digest(self) -> str:
        return " ".join(f"{one.name} {[len(buffer) for buffer in one.buffers]}" for one in self._statistics)

    def set_scale(self, exponent: int) -> None:
        """Statistics are not weighted."""

    def begin(self, communicator: Communicator | None, weight: float) -> None:
        if not self._in_step:
            # A refused or skipped step leaves its statistics behind, and so does a validation of torchtitan 0.2.
            self._clear()
        self._in_step = True
        self._contributes = weight > 0
        self._posted_on = None

    def post(self, communicator: Communicator) -> Posted:
        if self._predecessor is not None:
            self._predecessor.post(communicator)
        if communicator is not self._posted_on:
            operations: list[Operation] = []
            for statistic in self._statistics:
                statistic.reduced = statistic.joined()
                if not self._contributes:
                    statistic.reduced.zero_()
                if communicator.spec.world_size > 1:
                    operations.append(communicator.allreduce(statistic.reduced, statistic.operation))
            self._posted = Posted(tuple(operations))
            self._posted_on = communicator
        return self._posted

    def retry(self) -> None:
        self._posted_on = None

    def write_back(self, total_weight: float) -> None:
        for statistic in self._statistics:
            total = statistic.reduced
            assert total is not None
            if statistic.carried is not None:
                total = statistic.combine(total, statistic.carried)
            _spread(total, statistic.buffers)
        self._awaits_update = True
        self.discard()

    def discard(self) -> None:
        self._in_step = False
        self._posted_on = None
        self._posted = Posted(())

    def has_posted(self) -> bool:
        return bool(self._posted.operations)

    def follow(self, predecessor: AttachedReduction) -> None:
        self._predecessor = predecessor

    def is_posted(self) -> bool:
        return self._posted_on is not None

    def may_post(self) -> bool:
        return self._predecessor is None or self._predecessor.may_post()

    def has_inputs(self) -> bool:
        return self._predecessor is not None and self._predecessor.has_inputs()

    def inputs_changed(self) -> None:
        self._clear()
        self.retry()

    def reduced_parameters(self) -> Sequence[tuple[str, torch.Tensor]]:
        return ()

    def held_parameters(self) -> Sequence[tuple[str, torch.Tensor]]:
        return ()

    def kept_buffers(self) -> Sequence[torch.Tensor]:
        return self._biases

    def buffers_at_boundary(self) -> Sequence[tuple[torch.Tensor, torch.Tensor]]:
        """Return nothing, because no bias changes before the commit."""
        return ()

    def reduced_buffers(self) -> Sequence[torch.Tensor]:
        """Return the buffers that a replayed step reads: the maxima, and the counts or the moves made of them."""
        return [*self._maxima, *(self._counts if self._stock_hook is None else self._moves)]

    def memory_bytes(self) -> dict[str, int]:
        return {}

    def caught_up(self) -> None:
        """Do nothing, because a joiner follows the carried statistics itself."""


class _RunningMaximum(list[torch.Tensor]):
    """Stands in for the list to which an attention appends each forward's maxima. Its only item is their maximum."""

    def __init__(self, buffer: torch.Tensor) -> None:
        super().__init__([buffer])
        # The buffer has no SPMD type. torchtitan 0.2 lacks this package.
        self._unchecked = importlib.import_module("spmd_types").no_typecheck

    def append(self, maxima: torch.Tensor) -> None:
        with self._unchecked():
            self[0].clamp_(min=maxima)

    def clear(self) -> None:
        self[0].zero_()


def _keep_maxima_in_buffer(attention: Any, buffer: torch.Tensor) -> torch.Tensor:
    attention.register_buffer("largest_logits_H", buffer, persistent=False)
    attention.max_attention_logits_H = _RunningMaximum(buffer)
    return buffer


def _clipped_attentions(modules: Sequence[torch.nn.Module]) -> dict[torch.nn.Module, int]:
    """Map each inner attention that records its largest logits to the heads of the nearest module around it."""
    return {
        inner: cast(Any, module).n_heads
        for module in modules
        if hasattr(module, "n_heads")
        for inner in module.modules()
        if hasattr(inner, "max_attention_logits_H")
    }


def _counts_and_biases(modules: Sequence[torch.nn.Module]) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield the flat counts and the bias of each layer of load-balanced experts."""
    for module in modules:
        buffers = dict(module.named_buffers())
        for counts, bias in _BUFFERS:
            if counts in buffers and bias in buffers:
                yield local_part(buffers[counts]).view(-1), local_part(buffers[bias])
                break


def _spread(flat: torch.Tensor, tensors: list[torch.Tensor]) -> None:
    torch._foreach_copy_(tensors, flat.to(tensors[0].dtype).split([len(tensor) for tensor in tensors]))
