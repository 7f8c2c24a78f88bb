"""Translates collectives on tensors into NCCL calls without running them. Invalid arguments raise ``ValueError``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.nccl.api import DTYPES, REDUCTIONS

_BYTE = DTYPES[torch.uint8]


@dataclass(frozen=True, slots=True)
class Call:
    """``nccl<name>(*arguments, handle, stream)``."""

    name: str
    arguments: tuple[int, ...]
    tensors: tuple[Tensor, ...]
    """Kept alive until the kernel has ended."""

    @property
    def route(self) -> tuple[object, ...]:
        """A key shared by calls that use the same connections. NCCL picks them by peer, or by size, dtype and reduction."""
        return self.name, *self.arguments[-1 if self.name in ("Send", "Recv") else len(self.tensors) :]

    @property
    def use(self) -> tuple[object, ...]:
        """A key shared by calls that probably use the same buffers. Unlike ``route``, it has few values however sizes vary."""
        if self.name in ("Send", "Recv"):
            return self.route
        # NCCL picks another algorithm for another order of magnitude.
        return self.name, (self.tensors[0].nbytes.bit_length() - 1) // 4


class Calls:
    """Builds the calls of one member. Tensors must be contiguous and on ``device``. Data that is not reduced is sent as bytes.

    Args:
        device: The communicator's device.
        rank: This member's rank.
        members: The number of members.
    """

    def __init__(self, device: torch.device, rank: int, members: int) -> None:
        self._device = device
        self._rank = rank
        self._members = members

    def allreduce(self, tensor: Tensor, op: ReduceOp.RedOpType) -> list[Call]:
        return [self._call("AllReduce", (tensor, tensor), *_reduction(tensor, op))]

    def reduce(self, output: Tensor, input: Tensor, op: ReduceOp.RedOpType, root: int) -> list[Call]:
        _check_fit(output, input)
        return [self._call("Reduce", (input, output), *_reduction(input, op), self._peer(root))]

    def broadcast(self, output: Tensor, input: Tensor, root: int) -> list[Call]:
        _check_fit(output, input)
        return [self._call("Broadcast", (input, output), input.nbytes, _BYTE, self._peer(root))]

    def send(self, tensor: Tensor, peer: int) -> list[Call]:
        return [self._call("Send", (tensor,), tensor.nbytes, _BYTE, self._peer(peer))]

    def recv(self, tensor: Tensor, peer: int) -> list[Call]:
        return [self._call("Recv", (tensor,), tensor.nbytes, _BYTE, self._peer(peer))]

    def send_each(self, parts: Tensor | Sequence[Tensor]) -> list[Call]:
        """Send part r to member r. Here and in the methods below, a single tensor is split into equal parts."""
        return [call for peer, part in enumerate(self._parts(parts)) for call in self.send(part, peer)]

    def recv_each(self, parts: Tensor | Sequence[Tensor]) -> list[Call]:
        return [call for peer, part in enumerate(self._parts(parts)) for call in self.recv(part, peer)]

    def all_to_all(self, outputs: Tensor | Sequence[Tensor], inputs: Tensor | Sequence[Tensor]) -> list[Call]:
        outputs = self._parts(outputs)
        inputs = self._parts(inputs)
        _check_fit(outputs[self._rank], inputs[self._rank])
        return self.send_each(inputs) + self.recv_each(outputs)

    def all_gather(self, outputs: Tensor | Sequence[Tensor], input: Tensor) -> list[Call]:
        parts = self._parts(outputs)
        _check_fit(parts[self._rank], input)
        if isinstance(outputs, Tensor):
            return [self._call("AllGather", (input, outputs), input.nbytes, _BYTE)]
        return [
            self.broadcast(part, input if root == self._rank else part, root)[0]
            for root, part in enumerate(parts)
        ]

    def reduce_scatter(
        self, output: Tensor, inputs: Tensor | Sequence[Tensor], op: ReduceOp.RedOpType
    ) -> list[Call]:
        parts = self._parts(inputs)
        _check_fit(output, parts[self._rank])
        if isinstance(inputs, Tensor):
            return [self._call("ReduceScatter", (inputs, output), *_reduction(output, op))]
        return [
            self.reduce(output if root == self._rank else part, part, op, root)[0]
            for root, part in enumerate(parts)
        ]

    def _call(self, name: str, tensors: tuple[Tensor, ...], *rest: int) -> Call:
        return Call(name, (*(self._checked(tensor).data_ptr() for tensor in tensors), *rest), tensors)

    def _checked(self, tensor: Tensor) -> Tensor:
        if tensor.device.type != self._device.type or tensor.device.index not in (None, self._device.index):
            raise ValueError(
                f"the tensor is on {tensor.device}, but this rank's NCCL communicator is on {self._device}: move the tensor,"
                " or call torch.cuda.set_device before the first step"
            )
        if (
            tensor.layout != torch.strided
            or not tensor.is_contiguous()
            or (tensor.numel() and not tensor.data_ptr())
        ):
            raise ValueError(
                f"the tensor of shape {tuple(tensor.shape)} is not contiguous in memory: pass a dense, contiguous copy"
            )
        return tensor

    def _parts(self, parts: Tensor | Sequence[Tensor]) -> Sequence[Tensor]:
        members = self._members
        count = parts.numel() if isinstance(parts, Tensor) else len(parts)
        if isinstance(parts, Tensor) and count % members == 0:
            return self._checked(parts).view(members, count // members).unbind()
        if isinstance(parts, Tensor) or count != members:
            raise ValueError(f"{count} elements or tensors cannot be split equally among {members} members")
        return parts

    def _peer(self, rank: int) -> int:
        if not 0 <= rank < self._members:
            raise ValueError(f"rank {rank} is not one of the {self._members} members")
        return rank


def _reduction(tensor: Tensor, op: ReduceOp.RedOpType) -> tuple[int, int, int]:
    if op.name not in REDUCTIONS:
        raise ValueError(
            f"op is {op.name}, which an NCCL communicator does not reduce: use one of {', '.join(REDUCTIONS)}"
        )
    if tensor.dtype not in DTYPES:
        raise ValueError(
            f"the tensor is {tensor.dtype}, which NCCL does not reduce: cast it to another dtype"
        )
    name = "MAX" if tensor.dtype == torch.bool and op.name == "SUM" else op.name  # A bool must stay 0 or 1.
    return tensor.numel(), DTYPES[tensor.dtype], REDUCTIONS[name]


def _check_fit(output: Tensor, input: Tensor) -> None:
    if (output.numel(), output.dtype) != (input.numel(), input.dtype):
        raise ValueError(
            f"{input.numel()} x {input.dtype} do not fit into {output.numel()} x {output.dtype}: give parts of one size and dtype"
        )
