"""Sends a snapshot over a communicator, straight from the training tensors. ``transport.link`` has the messages."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

import torch

from lighthouse.common.messages import Head
from torchft_plus.core.state.donor.snapshot_store import SnapshotStore
from torchft_plus.core.state.transport.link import Link, Request, Row


def send_state(store: SnapshotStore, head: Head, link: Link, receivers: Sequence[int]) -> None:
    """Send each receiver what it asks for. Blocks, and the state must not be updated meanwhile.

    All donors serve the receivers in the same order, so that no two receivers wait for each other.

    Raises:
        StateError: The snapshot is not served, or a tensor of it was modified.
        CommunicatorError: The link has failed.
    """
    for receiver in receivers:
        request = Request(*_receive_numbers(link, receiver, len(Request._fields)))
        if not request.rows and not request.wants_digest:
            continue
        # The receiver has read this snapshot's manifest, so it is captured already.
        snapshot = store.acquire(head, 0, None)
        width = len(Row._fields)
        numbers = _receive_numbers(link, receiver, request.rows * width) if request.rows else []
        order = [Row(*numbers[place : place + width]) for place in range(0, len(numbers), width)]
        for _, rows in groupby(order, key=lambda row: row.round):
            parts = [snapshot.bytes_between(row.start, row.end) for row in rows]
            link.exchange([(part.to(link.device), receiver) for part in parts], [])
        if request.wants_digest:
            digest = torch.tensor(list(snapshot.unshared_digest()), dtype=torch.uint8, device=link.device)
            link.exchange([(digest, receiver)], [])


def _receive_numbers(link: Link, sender: int, count: int) -> list[int]:
    numbers = torch.empty(count, dtype=torch.int64, device=link.device)
    link.exchange([], [(numbers, sender)])
    return numbers.tolist()  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
