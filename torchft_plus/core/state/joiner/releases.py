"""What a joiner has yet to tell one donor that it need not keep. Thread-safe, without I/O."""

from __future__ import annotations

import threading

from torchft_plus.core.state.donor.ranges import RangeSet
from torchft_plus.core.state.joiner.shares import Share
from torchft_plus.core.state.transport.stripes import Stripes

_MOST_VERIFIED = 64
"""The most verified ranges that one request reports."""


class Releases:
    """Gives each byte range to one of the connections to a donor, so that the requests do not multiply with them.

    Args:
        stripes: The work queue, which knows what is verified.
        share: The ranges of pieces to fetch from this donor. If None, it keeps all that are not verified.
    """

    def __init__(self, stripes: Stripes, share: Share | None) -> None:
        self._stripes = stripes
        self._unkept = RangeSet(stripes.outside(share) if share else ())
        self._lock = threading.Lock()
        self._has_told_unkept = False
        # How many of the verified ranges of ``_stripes`` have been taken.
        self._told = 0

    def take(self) -> list[tuple[int, int]]:
        """Return the byte ranges to release with the next request."""
        with self._lock:
            verified = self._stripes.verified_since(self._told)[:_MOST_VERIFIED]
            unkept = () if self._has_told_unkept else self._unkept
            self._told += len(verified)
            self._has_told_unkept = True
        return list(RangeSet([*unkept, *(span for span in verified if not self._unkept.covers(*span))]))

    def repeat(self) -> None:
        """Start over, because a connection has broken and the donor may have missed its last requests."""
        with self._lock:
            self._told = 0
            self._has_told_unkept = False
