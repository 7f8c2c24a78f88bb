"""A sum over the members of a communicator in which values are sent only in encoded form.

Each member owns one part of the values. Stage 1 is an all-to-all: every member encodes its values and sends each part
to its owner. The owner decodes the parts, sums them in float32 in rank order, and encodes the sum. Stage 2 is an
all-gather of the encoded sums. All members decode the same bytes, so their results are bitwise identical.

A non-finite value makes its block NaN. Buffers, presence flags and a lone group's gradients are not quantized. Error
feedback is local to the group, changes only on commit, and is dropped when the group heals. ``should_quantize`` selects
int8; torchft's fp8 has the same size and a larger error.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch

from torchft_plus.core.communicators.base import Communicator
from torchft_plus.core.device.threads import wait_for_stream
from torchft_plus.core.reduce.codec import Codec
from torchft_plus.core.reduce.two_stages import TwoStages

_ALIGNMENT = 8
_EXACT_BYTES = 4


@dataclass(frozen=True, slots=True)
class Parts:
    """How ``elements`` values and ``exact`` numbers are split among ``members``, at multiples of the codec's block.

    Block boundaries do not depend on the number of members, so neither does the encoding of a value in stage 1.
    """

    elements: int
    exact: int
    members: int
    block: int

    @property
    def part(self) -> int:
        """Number of values per part. The last parts may be shorter, or empty."""
        return -(-self.elements // (self.block * self.members)) * self.block

    @property
    def exact_part(self) -> int:
        """Number of exact numbers per part, including zero padding."""
        return -(-self.exact // self.members)

    def of(self, rank: int) -> slice:
        """Return the values that ``rank`` owns."""
        return slice(min(rank * self.part, self.elements), min((rank + 1) * self.part, self.elements))

    def exact_of(self, rank: int) -> slice:
        """Return the exact numbers that ``rank`` owns."""
        start = min(rank * self.exact_part, self.exact)
        return slice(start, min(start + self.exact_part, self.exact))


class CompressedReduction(TwoStages):
    """An ``Operation`` that sums float32 values over the members of a communicator, in place.

    Numbers that must not be rounded (counts, flags) follow the values, and are sent as float32. They are called exact.

    Args:
        communicator: must have at least two members.
        codec: compresses the values.
        flat: contiguous float32 tensor of the values followed by the exact numbers. It holds the sums after success,
            and is undefined while the operation runs and after a failure.
        exact: how many exact numbers there are.
        last: whether no further compressed reduction follows soon on this communicator. See ``Communicator.reserve``.
        keep_error: keep the encoding error of the input, and of the sum of this member's part, in ``rounding_error``.
    """

    def __init__(
        self,
        communicator: Communicator,
        codec: Codec,
        flat: torch.Tensor,
        exact: int,
        last: bool,
        keep_error: bool = False,
    ) -> None:
        super().__init__(communicator, "a compressed reduction", flat)
        self._codec = codec
        elements = flat.numel() - exact
        self._values = flat[:elements]
        self._exact = flat[elements:]
        self._parts = Parts(elements, exact, communicator.spec.world_size, codec.block)
        self._payload_bytes = _aligned(codec.payload_bytes(self._parts.part))
        self._row_bytes = self._payload_bytes + _aligned(_EXACT_BYTES * self._parts.exact_part)
        self._error: torch.Tensor | None = None
        sent = self._encode_all(keep_error)
        received = torch.empty_like(sent)
        first = communicator.all_to_all(received, sent)
        self._place = communicator.reserve(last)
        first.add_done_callback(lambda: self._next(first, lambda: self._sum(received)))

    @property
    def rounding_error(self) -> torch.Tensor | None:
        """The encoding error of the input, plus that of the sum of this member's part. Complete only after success."""
        return self._error

    # --- the stages ----------------------------------------------------------------------------------------------------

    def _encode_all(self, keep_error: bool) -> torch.Tensor:
        """Encode the parts for all owners, on the caller's thread and stream."""
        sent = torch.zeros(
            self._parts.members * self._row_bytes, dtype=torch.uint8, device=self._values.device
        )
        if keep_error:
            self._error = torch.empty_like(self._values)
        for rank in range(self._parts.members):
            own = self._parts.of(rank)
            row = self._row(sent, rank)
            self._write(row, self._values[own], self._exact[self._parts.exact_of(rank)])
            if self._error is not None:
                self._read(row, self._error[own])
        if self._error is not None:
            torch.sub(self._values, self._error, out=self._error)
        return sent

    def _sum(self, received: torch.Tensor) -> None:
        """After stage 1, sum this member's part, and start gathering the sums."""
        rank = self._communicator.spec.rank
        own = self._parts.of(rank)
        own_exact = self._parts.exact_of(rank)
        total = torch.zeros_like(self._values[own])
        exact = torch.zeros_like(self._exact[own_exact])
        decoded = torch.empty_like(total)
        for peer in range(self._parts.members):
            row = self._row(received, peer)
            self._read(row, decoded)
            total.add_(decoded)
            exact.add_(self._exact_in(row, exact.numel()))
        sums = torch.zeros(self._row_bytes, dtype=torch.uint8, device=total.device)
        self._write(sums, total, exact)
        if self._error is not None:
            self._read(sums, decoded)
            self._error[own].add_(total.sub_(decoded))
        wait_for_stream(self._values.device)
        gathered = torch.empty_like(received)
        second = self._communicator.all_gather(gathered, sums, self._place)
        second.add_done_callback(lambda: self._next(second, lambda: self._spread(gathered)))

    def _spread(self, gathered: torch.Tensor) -> None:
        """Stage 2 has ended: decode all sums."""
        for rank in range(self._parts.members):
            row = self._row(gathered, rank)
            self._read(row, self._values[self._parts.of(rank)])
            exact = self._exact[self._parts.exact_of(rank)]
            exact.copy_(self._exact_in(row, exact.numel()))
        wait_for_stream(self._values.device)
        self._operation.finish()

    # --- rows: what one member sends to another ------------------------------------------------------------------------

    def _row(self, rows: torch.Tensor, rank: int) -> torch.Tensor:
        return rows[rank * self._row_bytes : (rank + 1) * self._row_bytes]

    def _write(self, row: torch.Tensor, values: torch.Tensor, exact: torch.Tensor) -> None:
        self._codec.encode(values, row[: self._codec.payload_bytes(values.numel())])
        self._exact_in(row, exact.numel()).copy_(exact)

    def _read(self, row: torch.Tensor, values: torch.Tensor) -> None:
        self._codec.decode(row[: self._codec.payload_bytes(values.numel())], values)

    def _exact_in(self, row: torch.Tensor, count: int) -> torch.Tensor:
        return row[self._payload_bytes : self._payload_bytes + _EXACT_BYTES * count].view(torch.float32)


def _aligned(size_bytes: int) -> int:
    return -(-size_bytes // _ALIGNMENT) * _ALIGNMENT
