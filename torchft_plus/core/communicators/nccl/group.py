"""The collectives of ``torch.distributed.ProcessGroup``, with the same names and arguments, on an NCCL communicator."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from torchft_plus.core.communicators.base import CommunicatorSpec, Operation
from torchft_plus.core.communicators.nccl.calls import Call, Calls
from torchft_plus.core.communicators.works import OperationWork, as_sum

Tensors = list[Tensor]


class NcclGroup:
    """Collectives that share the communicator's order, timeout and failures. As in torch's NCCL backend, tags are ignored.

    Bitwise and premultiplied reductions are rejected. Callbacks of different futures may run concurrently, as with gloo.
    """

    def __init__(
        self,
        spec: CommunicatorSpec,
        device: torch.device,
        calls: Calls,
        start: Callable[[Sequence[Call]], Operation],
    ) -> None:
        self._spec = spec
        self._device = device
        self._calls = calls
        self._start = start

    def allgather(self, outputs: list[Tensors] | Tensors, inputs: Tensors, opts: Any = None) -> OperationWork:
        return self._run(
            outputs, *(self._calls.all_gather(*pair) for pair in zip(outputs, inputs, strict=True))
        )

    allgather_into_tensor_coalesced = allgather

    def reduce_scatter(self, outputs: Tensors, inputs: list[Tensors] | Tensors, opts: Any) -> OperationWork:
        op, divide = as_sum(opts, outputs, self._spec.world_size)
        pairs = zip(outputs, inputs, strict=True)
        return self._run(outputs, *(self._calls.reduce_scatter(*pair, op) for pair in pairs), finish=divide)

    reduce_scatter_tensor_coalesced = reduce_scatter

    def reduce(self, tensors: Tensors, opts: Any) -> OperationWork:
        op, divide = as_sum(opts, tensors, self._spec.world_size)
        calls = (self._calls.reduce(tensor, tensor, op, opts.rootRank) for tensor in tensors)
        return self._run(tensors, *calls, finish=divide if opts.rootRank == self._spec.rank else None)

    def broadcast(self, tensors: Tensors, opts: Any) -> OperationWork:
        return self._run(
            tensors, *(self._calls.broadcast(tensor, tensor, opts.rootRank) for tensor in tensors)
        )

    def gather(self, outputs: list[Tensors], inputs: Tensors, opts: Any) -> OperationWork:
        at_root = self._calls.recv_each(outputs[0]) if opts.rootRank == self._spec.rank else []
        return self._run(outputs, self._calls.send(inputs[0], opts.rootRank), at_root)

    def scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any) -> OperationWork:
        at_root = self._calls.send_each(inputs[0]) if opts.rootRank == self._spec.rank else []
        return self._run(outputs, at_root, self._calls.recv(outputs[0], opts.rootRank))

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> OperationWork:
        return self._run(outputs, self._calls.all_to_all(outputs, inputs))

    def alltoall_base(
        self, output: Tensor, input: Tensor, output_sizes: list[int], input_sizes: list[int], opts: Any = None
    ) -> OperationWork:
        outputs = output.split(output_sizes) if output_sizes else output
        return self._run(
            [output], self._calls.all_to_all(outputs, input.split(input_sizes) if input_sizes else input)
        )

    def send(self, tensors: Tensors, peer: int, tag: int = 0) -> OperationWork:
        return self._run(tensors, *(self._calls.send(tensor, peer) for tensor in tensors))

    def recv(self, tensors: Tensors, peer: int, tag: int = 0) -> OperationWork:
        return self._run(tensors, *(self._calls.recv(tensor, peer) for tensor in tensors))

    def barrier(self, opts: Any = None) -> OperationWork:
        token = torch.empty(1, dtype=torch.uint8, device=self._device)
        return self._run([], self._calls.allreduce(token, torch.distributed.ReduceOp.MAX))

    def _run(
        self, results: Sequence[Any], *calls: list[Call], finish: Callable[[], None] | None = None
    ) -> OperationWork:
        return OperationWork([self._start(list(chain(*calls)))], results, finish)
