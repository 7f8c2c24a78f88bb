"""The communicator of a quorum with one member. Every operation completes immediately."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.core.communicators.operation import PostedOperation, check_arguments, check_exchange, ended
from torchft_plus.core.communicators.posting_order import Place


class LocalCommunicator(Communicator):
    """A communicator with one member. It sends nothing, because a reduction over one member returns that member's input.

    Args:
        spec: Its world size must be 1.
        make_group: Builds a single-rank torch process group. Called on the first use of ``process_group``.
        free_group: Called on ``retire``, if dropping that group does not free it.
    """

    def __init__(
        self,
        spec: CommunicatorSpec,
        make_group: Callable[[], Any],
        free_group: Callable[[], object] = lambda: None,
    ) -> None:
        super().__init__(spec)
        self._make_group = make_group
        self._free_group = free_group
        self._group: Any = None

    def allreduce(
        self, tensor: torch.Tensor, op: ReduceOp.RedOpType = ReduceOp.SUM, place: Place | None = None
    ) -> PostedOperation:
        """Complete immediately, leaving ``tensor`` unchanged."""
        check_arguments(tensor, op, "local", tensor.device.type)
        return ended(self.error) if place is None else place.take(lambda: ended(self.error))

    def all_to_all(self, output: torch.Tensor, input: torch.Tensor) -> PostedOperation:
        """Copy ``input`` to ``output`` and complete immediately."""
        return self.all_gather(output, input)

    def all_gather(
        self, output: torch.Tensor, input: torch.Tensor, place: Place | None = None
    ) -> PostedOperation:
        """Copy ``input`` to ``output`` and complete immediately."""
        check_exchange(output, input, 1, 1, input.device.type)
        output.copy_(input)
        return ended(self.error) if place is None else place.take(lambda: ended(self.error))

    def process_group(self) -> Any:
        if self._group is None:
            self._group = self._make_group()
        return self._group

    def retire(self) -> None:
        super().retire()
        self._free_group()
        self._group = None

    def _stop(self) -> None:
        """No operation is ever pending."""
