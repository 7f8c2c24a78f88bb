"""torchft's interface for sending a state dict from one group to others."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from datetime import timedelta
from typing import Generic, TypeVar

T = TypeVar("T")


class CheckpointTransport(ABC, Generic[T]):  # noqa: UP046 - This module offers T.
    """Send and receive a state dict. For scripts that transfer state themselves; a Manager does not use it."""

    @abstractmethod
    def metadata(self) -> str:
        """Return what a receiver needs to reach this sender."""

    @abstractmethod
    def send_checkpoint(self, dst_ranks: Sequence[int], step: int, state_dict: T, timeout: timedelta) -> None:
        """Send ``state_dict`` to the ranks ``dst_ranks``, or make it available to them."""

    def disallow_checkpoint(self) -> None:
        """Stop receivers from reading the state dict, which is about to change."""

    @abstractmethod
    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> T:
        """Receive the state dict of ``step`` from ``src_rank``. ``metadata`` is the result of the sender's ``metadata()``."""

    def shutdown(self, wait: bool = True) -> None:
        """Release the transport's resources."""
