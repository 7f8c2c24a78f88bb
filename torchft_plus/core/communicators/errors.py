"""The errors of communicators and their operations."""

from __future__ import annotations


class CommunicatorError(RuntimeError):
    """An operation or the build of a communicator failed; ``peer_rank`` is the replica rank to blame, where known."""

    def __init__(self, message: str, peer_rank: int | None = None) -> None:
        super().__init__(message)
        self.peer_rank = peer_rank


class CommunicatorTimeout(CommunicatorError, TimeoutError):
    """An operation or a build timed out. It is also a ``TimeoutError``, which scripts written for torchft catch."""
