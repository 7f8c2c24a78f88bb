"""The retry policy for a failing donor. No I/O."""

from __future__ import annotations

import errno

from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.joiner.donor_connection import DonorRefusal
from torchft_plus.core.state.transport.http import BrokenOff

MAX_FAILURES = 2
_FIRST_PAUSE_S = 0.05
_LAST_PAUSE_S = 1.0
_NOT_YET = 503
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
        self._since: float | None = None
        self._broken = self._own = 0

    def succeeded(self) -> None:
        """Reset the counters, because the donor provided data."""
        self._since = None
        self._broken = 0
        self._own = 0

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
            self._own += 1
            return 0.0 if self._own < MAX_FAILURES else None
        self._since = now if self._since is None else self._since
        if now >= self._since + self._patience_s:
            return None
        self._broken += 1
        return (
            0.0 if self._broken == 1 else min(_LAST_PAUSE_S, _FIRST_PAUSE_S * 2 ** min(self._broken - 2, 32))
        )


def is_stall(error: Exception) -> bool:
    """Return whether more time might have avoided ``error``."""
    return isinstance(error, TimeoutError) or _is_not_yet(error)


def _is_not_yet(error: Exception) -> bool:
    return isinstance(error, DonorRefusal) and error.status == _NOT_YET


def _broke(error: Exception) -> bool:
    """Return whether an established connection was lost, or the network is unreachable."""
    if isinstance(error, BrokenOff | ConnectionResetError | ConnectionAbortedError | BrokenPipeError):
        return True
    return isinstance(error, OSError) and error.errno in _UNREACHABLE
