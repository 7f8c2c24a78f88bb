"""Mixture of experts: updates the load-balancing bias from the token counts of all groups.

torchtitan counts tokens in the forward, and an optimizer hook sums the counts within the group and updates the
bias. Here each rank's counts are first summed across groups, along with the gradients and under the same vote.

The hook is a collective, but each rank of a joiner replays recorded steps at its own pace. The hook therefore runs
right after the commit, on a joiner too, and only computes the change of the bias (the *move*). The optimizer step,
replayed or not, then adds it.
"""

# torch's operations on lists of tensors, which take one kernel for all layers, have no public names:
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, cast

import torch

from torchft_plus.core.communicators.base import Communicator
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
"""The names of the count and bias buffers in torchtitan 0.2, 0.3 and (twice) 0.4. A module uses its first match.

Quantile balancing keeps its own hook, which reads the summed histogram. Joiners replay that hook in lock-step.
"""


class ExpertBalance:
    """The ``AttachedReduction`` of one rank's token counts: a plain sum over the groups whose weight is not 0.

    Args:
        model_parts: This rank's model parts, with their buffers initialized.
    """

    def __init__(self, model_parts: Iterable[torch.nn.Module]) -> None:
        self._counts: list[torch.Tensor] = []
        self._biases: list[torch.Tensor] = []
        for module in (module for part in model_parts for module in part.modules()):
            buffers = dict(module.named_buffers())
            for counts, bias in _BUFFERS:
                if counts in buffers and bias in buffers:
                    self._counts.append(local_part(buffers[counts]).view(-1))
                    self._biases.append(local_part(buffers[bias]))
                    break
        self._moves = [torch.zeros_like(bias) for bias in self._biases]
        self._stock_hook: Callable[[], None] | None = None
        self._predecessor: AttachedReduction | None = None
        self._in_step = False
        self._contributes = False
        """Whether this group has weight in the running step. If not, it adds zeros."""
        self._posted_on: Communicator | None = None
        """The communicator on which this try's sum was posted, or None if it is still to be posted."""
        self._posted = Posted(())
        self._sums = torch.empty(0)

    def join(self, manager: Manager, optimizers: Optimizers) -> None:
        """Attach to each step after the gradients, and replace torchtitan's hook in the container ``optimizers``.

        Does nothing on a rank without load-balanced experts.
        """
        if not self._counts:
            return
        manager.attach(self)
        hooks = cast(Any, optimizers)._optimizer_step_pre_hooks
        for key, hook in hooks.items():
            if "moe_load_balancing" in getattr(hook, "__qualname__", ""):
                self._stock_hook = hook
                hooks[key] = self._add_moves

    def find_moves(self) -> None:
        """Compute the bias changes after a commit, before the optimizers step or are recorded. Collective within the group."""
        if self._stock_hook is None:
            return
        kept = torch.cat(self._biases)
        torch._foreach_zero_(self._biases)
        try:
            self._stock_hook()
            torch._foreach_copy_(self._moves, self._biases)
        finally:
            _spread(kept, self._biases)

    def _add_moves(self, *_: Any) -> None:
        torch._foreach_add_(self._biases, self._moves)

    # --- AttachedReduction, which documents these ----------------------------------------------------------------------

    def digest(self) -> str:
        return f"experts {[len(counts) for counts in self._counts]}"

    def set_scale(self, exponent: int) -> None:
        """Counts are not weighted."""

    def begin(self, communicator: Communicator | None, weight: float) -> None:
        if not self._in_step:
            # A refused or skipped step leaves its counts behind, and so does a validation of torchtitan 0.2.
            torch._foreach_zero_(self._counts)
        self._in_step = True
        self._contributes = weight > 0
        self._posted_on = None

    def post(self, communicator: Communicator) -> Posted:
        if self._predecessor is not None:
            self._predecessor.post(communicator)
        if communicator is not self._posted_on:
            self._sums = torch.cat(self._counts).to(torch.int64) * self._contributes
            alone = communicator.spec.world_size == 1
            self._posted = Posted(() if alone else (communicator.allreduce(self._sums),))
            self._posted_on = communicator
        return self._posted

    def retry(self) -> None:
        self._posted_on = None

    def write_back(self, total_weight: float) -> None:
        _spread(self._sums, self._counts)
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
        torch._foreach_zero_(self._counts)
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
        """Return the buffers that a replayed step reads: the moves if the hook was replaced, else the counts."""
        return self._counts if self._stock_hook is None else self._moves

    def memory_bytes(self) -> dict[str, int]:
        return {}

    def caught_up(self) -> None:
        """Do nothing, because no state carries over between steps."""


def _spread(flat: torch.Tensor, tensors: list[torch.Tensor]) -> None:
    torch._foreach_copy_(tensors, flat.to(tensors[0].dtype).split([len(tensor) for tensor in tensors]))
