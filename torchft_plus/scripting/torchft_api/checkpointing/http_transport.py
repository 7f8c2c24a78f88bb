"""torchft's ``HTTPTransport``, built on ``StateServer`` and ``fetch_state``."""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, TypeVar

from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.state.donor.server import StateServer
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.joiner.fetch import fetch_state
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.scripting.torchft_api.checkpointing.portable import put_together, take_apart
from torchft_plus.scripting.torchft_api.checkpointing.transport import CheckpointTransport

T = TypeVar("T")
_NAME = "checkpoint"
_QUORUM = 1
"""Placeholder quorum id for a ``Head``. Here the step alone identifies the state."""


class HTTPTransport(CheckpointTransport[T]):
    """Serve a state dict of tensors and plain values over HTTP. Other objects are rejected, because pickle is not used.

    Args:
        timeout: how long a transfer may stall before it is aborted, on either side.
        num_chunks: ignored (torchft compatibility). A transfer is always split into chunks.
        bind: "host:port" to listen on. Port 0 picks a free port.

    Raises:
        StateError: the server cannot listen on ``bind``.
    """

    def __init__(self, timeout: timedelta, num_chunks: int, *, bind: str = "127.0.0.1:0") -> None:
        require(Feature.TRANSPORTS)
        del num_chunks
        self._stall_ms = max(1, round(timeout.total_seconds() * 1000))
        self._security = Security.resolve()
        self._state: Any = {}
        self._head: Head | None = None
        self._registry = StateRegistry()
        self._registry.register_state_dict(_NAME, lambda: self._state, lambda _: None)
        self._server = StateServer(
            self._registry, bind=bind, transfer_stall_ms=self._stall_ms, security=self._security
        )

    def address(self) -> str:
        """Return the server's address as "host:port"."""
        return self._server.address

    def metadata(self) -> str:
        """Return the server's address, for ``recv_checkpoint``."""
        return self._server.address

    def send_checkpoint(self, dst_ranks: Sequence[int], step: int, state_dict: T, timeout: timedelta) -> None:
        """Serve ``state_dict`` as ``step`` until ``disallow_checkpoint`` or the next call. Does not block.

        Raises:
            StateError: ``state_dict`` contains something other than tensors and plain values.
        """
        del timeout
        self.disallow_checkpoint()
        self._state = take_apart(state_dict)
        head = self._head = Head(step, _QUORUM)
        self._server.pin(head, max(1, len(dst_ranks)))
        self._server.publish(head)

    def disallow_checkpoint(self) -> None:
        """Stop serving the state dict, so that it may be modified. Idempotent, and never waits for a reader."""
        if self._head is not None:
            self._server.unpin(self._head)
            self._server.before_update()
            self._server.withdraw()
            self._head = None

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> T:
        """Fetch the state dict of ``step`` from the sender whose address is ``metadata``.

        Raises:
            TimeoutError: the state dict was not available within ``timeout``.
            StateError: the sender refused or aborted the transfer. The message gives the reason.
        """
        del src_rank
        received: list[Any] = []
        registry = StateRegistry(growth_floor_bytes=None)
        registry.register_state_dict(_NAME, dict, received.append)
        wait_ms = round(timeout.total_seconds() * 1000)
        end_s = time.monotonic() + timeout.total_seconds()
        try:
            report = fetch_state(
                registry,
                Head(step, _QUORUM),
                [metadata],
                transfer_stall_ms=self._stall_ms,
                wait_ms=wait_ms,
                security=self._security,
            )
        except StateError as error:
            if time.monotonic() >= end_s:
                raise TimeoutError(f"timed out after {timeout}: {error}") from error
            raise
        registry.apply_tensors(report.plan)
        return put_together(received[0])

    def shutdown(self, wait: bool = True) -> None:
        """Stop serving."""
        del wait
        self._server.close()
