"""The retry policy for a failing donor. No I/O."""

from __future__ import annotations

import errno

from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.joiner.donor_connection import DonorRefusal
from torchft_plus.core.state.transport.connection import NOT_YET
from torchft_plus.core.state.transport.http import BrokenOff

MAX_FAILURES = 2
_FIRST_PAUSE_S = 0.05
_LAST_PAUSE_S = 1.0
_UNREACHABLE = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENETDOWN, errno.EHOSTDOWN)


class Retries:
    """Tracks one donor's failures since it last provided data.

    A broken connection may be caused on this side and affect all donors, so it is retried for ``patience_s``: first
    immediately, then with exponential backoff. A failure caused by the donor (a timeout, a refused connection or a
    protocol violation) is retried once. An error response is never retried, except for "not yet" (503).

    Args:
        patience_s: How long to keep retrying broken connections.
    """

    def __init__(self, patience_s: float) -> None:
        self._patience_s = patience_s
        # When a connection first broke. Like the counts, it covers only the time since the donor last provided data.
        self._broken_since: float | None = None
        self._broken_connections = 0
        self._donor_failures = 0

    def succeeded(self) -> None:
        """Reset the counters, because the donor provided data."""
        self._broken_since = None
        self._broken_connections = 0
        self._donor_failures = 0

    def failed(self, error: Exception, now: float) -> float | None:
        """Record a failure.

        Args:
            error: The exception that was raised.
            now: Monotonic time in seconds.

        Returns:
            Seconds to wait before retrying, or None to drop the donor.
        """
        if isinstance(error, StateError) and not _is_not_yet(error):
            return None
        if not _broke(error):
            self._donor_failures += 1
            return 0.0 if self._donor_failures < MAX_FAILURES else None
        if self._broken_since is None:
            self._broken_since = now
        if now >= self._broken_since + self._patience_s:
            return None
        self._broken_connections += 1
        if self._broken_connections == 1:
            return 0.0
        doublings = min(self._broken_connections - 2, 32)
        return min(_LAST_PAUSE_S, _FIRST_PAUSE_S * 2**doublings)


def is_stall(error: Exception) -> bool:
    """Return whether more time might have avoided ``error``."""
    return isinstance(error, TimeoutError) or _is_not_yet(error)


def _is_not_yet(error: Exception) -> bool:
    return isinstance(error, DonorRefusal) and error.status == NOT_YET


def _broke(error: Exception) -> bool:
    """Return whether an established connection was lost, or the network is unreachable."""
    if isinstance(error, BrokenOff | ConnectionResetError | ConnectionAbortedError | BrokenPipeError):
        return True
    return isinstance(error, OSError) and error.errno in _UNREACHABLE
