"""Samples whether a rank's data is moving, so that a slow transfer is not mistaken for a hung peer (rule M18)."""

from __future__ import annotations

from collections.abc import Callable

from torchft_plus.core.communicators.base import Communicator
from torchft_plus.pb import peer_pb2 as pb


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
        self._last = (0, 0, 0, 0)
        """The step, the quorum id and the two counters at the last sample."""

    def sample(self) -> pb.RankMoving | None:
        """Return a report if data has moved since the last sample. Steps shorter than the interval cause none (P8)."""
        communicator = self._communicator()
        quorum_id, moved = (communicator.spec.quorum_id, communicator.progress()) if communicator else (0, 0)
        step = self._step()
        fetched = self._fetched()
        last_step, last_quorum_id, last_moved, last_fetched = self._last
        self._last = (step, quorum_id, moved, fetched)
        # The counters of two communicators cannot be compared.
        reducing = quorum_id == last_quorum_id and moved != last_moved
        if step != last_step or not (reducing or fetched != last_fetched):
            return None
        return pb.RankMoving(quorum_id=quorum_id if reducing else 0, fetching=fetched != last_fetched)
