"""How a snapshot's bytes travel over a communicator, between the devices of a joiner and of its donors. No I/O.

The manifest comes from the donors' state servers, as for a download. The joiner then exchanges with each donor:

1. a ``Request``, to the donor;
2. the rows of its order, to the donor, unless there are none;
3. the bytes of each row, to the joiner, one round at a time;
4. the digest of the segments that the manifest's digest leaves out, to the joiner, if the request asks for it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple, Protocol

import torch

from torchft_plus.core.state.model.segments import Segment

DIGEST_BYTES = 16
_ROUND_BYTES = 256 << 20
"""Large enough to hide the pause between two rounds. It also bounds the memory for tensors on another device."""
_ROWS_OF_A_DONOR = 64
"""In one round. NCCL limits the number of calls in a group."""
_ALIGNMENT_BYTES = 4096

Parcel = tuple[torch.Tensor, int]
"""A flat tensor, and the rank of the member at the other end."""


class Link(Protocol):
    """What a transfer needs of a communicator."""

    @property
    def device(self) -> torch.device:
        """Where the tensors of an exchange must be."""
        ...

    def exchange(self, sends: Sequence[Parcel], receives: Sequence[Parcel]) -> None:
        """Block until all parcels are sent and received. Those between two members are matched in order."""
        ...


class Request(NamedTuple):
    """The first message to a donor."""

    rows: int
    wants_digest: int


class Row(NamedTuple):
    """The bytes ``[start, end)`` of a snapshot's data. They lie in one segment."""

    round: int
    start: int
    end: int


def plan_orders(
    segments: Sequence[Segment], present: Sequence[tuple[int, int]], donors: int
) -> list[list[Row]]:
    """Return the rows that each donor sends, in order. All get about equal parts of each round.

    Segments that may differ between replicas come from the first donor alone.

    Args:
        segments: All segments of the snapshot.
        present: The byte ranges of the whole segments that the joiner already holds, in order.
        donors: The number of donors.
    """
    starts = [start for start, _ in present]

    def is_wanted(segment: Segment) -> bool:
        place = bisect_right(starts, segment.offset) - 1
        return segment.size_bytes > 0 and (place < 0 or present[place][1] < segment.end)

    wanted = list(filter(is_wanted, segments))
    orders: list[list[Row]] = [[] for _ in range(donors)]
    rounds = _deal([segment for segment in wanted if segment.shared], orders, 0)
    _deal([segment for segment in wanted if not segment.shared], orders[:1], rounds)
    return orders


def _deal(segments: Sequence[Segment], orders: Sequence[list[Row]], first_round: int) -> int:
    """Append the segments to the orders, one part to each donor in turn. Return the number of the next round."""
    round_bytes = min(_ROUND_BYTES, sum(segment.size_bytes for segment in segments))
    part_bytes = -(-round_bytes // (len(orders) * _ALIGNMENT_BYTES)) * _ALIGNMENT_BYTES
    part = 0
    left_bytes = part_bytes
    left_rows = _ROWS_OF_A_DONOR
    for segment in segments:
        start = segment.offset
        while start < segment.end:
            if not left_bytes or not left_rows:
                part += 1
                left_bytes = part_bytes
                left_rows = _ROWS_OF_A_DONOR
            end = min(segment.end, start + left_bytes)
            orders[part % len(orders)].append(Row(first_round + part // len(orders), start, end))
            left_bytes -= end - start
            left_rows -= 1
            start = end
    return first_round + part // len(orders) + 1
