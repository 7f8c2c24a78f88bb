"""Samples whether a rank's data is moving, so that a slow transfer is not mistaken for a hung peer (rule M18)."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from torchft_plus.core.communicators.base import Communicator
from torchft_plus.pb import peer_pb2 as pb


class _Sample(NamedTuple):
    step: int = 0
    quorum_id: int = 0
    """The quorum of the current communicator, or 0 if there is none."""
    moved: int = 0
    fetched: int = 0


class TransferWatch:
    """Compares the progress counters of the communicator and the fetch with the last sample. Control thread only.

    Args:
        step: Returns the rank's last committed step.
        communicator: Returns the current communicator, or None.
        fetched: Returns a counter that grows while state is being downloaded.
    """

    def __init__(
        self,
        step: Callable[[], int],
        communicator: Callable[[], Communicator | None],
        fetched: Callable[[], int],
    ) -> None:
        self._step = step
        self._communicator = communicator
        self._fetched = fetched
        self._last = _Sample()

    def sample(self) -> pb.RankMoving | None:
        """Return a report if data has moved since the last sample. Steps shorter than the interval cause none (P8)."""
        communicator = self._communicator()
        quorum_id = communicator.spec.quorum_id if communicator else 0
        moved = communicator.progress() if communicator else 0
        now = _Sample(self._step(), quorum_id, moved, self._fetched())
        last = self._last
        self._last = now
        # The counters of two communicators cannot be compared.
        reducing = now.quorum_id == last.quorum_id and now.moved != last.moved
        fetching = now.fetched != last.fetched
        if now.step != last.step or not (reducing or fetching):
            return None
        return pb.RankMoving(quorum_id=quorum_id if reducing else 0, fetching=fetching)
