"""Limits the file descriptors and log lines that unauthenticated callers can use."""

from __future__ import annotations

import contextlib
import logging
import resource
import threading
from collections import Counter

_MAX_REASONS = 32


def descriptor_limit() -> int:
    """How many files and sockets this process may have open."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return 1 << 20 if limit == resource.RLIM_INFINITY else min(limit, 1 << 20)


def raise_descriptor_limit() -> None:
    """Raise the soft limit to the hard limit, because torch and gRPC cannot drop unauthenticated connections."""
    with contextlib.suppress(ValueError, OSError):
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def max_unauthenticated() -> int:
    """Return how many unauthenticated connections a port keeps. Beyond that, the oldest is closed."""
    return max(4, min(1024, descriptor_limit() // 16))


class RejectedCallers:
    """Counts rejected callers by reason, and logs the 1st, 10th, 100th and so on of each. Thread-safe.

    Args:
        logger: The logger to write to.
        caller: Describes the caller in the message, such as "a reader of state".
    """

    def __init__(self, logger: logging.Logger, caller: str) -> None:
        self._logger = logger
        self._caller = caller
        self._lock = threading.Lock()
        self._counts: Counter[str] = Counter()

    def add(self, reason: str, address: str = "") -> None:
        """Count one rejected caller. ``address`` is its address, if known."""
        with self._lock:
            key = reason if reason in self._counts or len(self._counts) < _MAX_REASONS else ""
            self._counts[key] += 1
            count = self._counts[key]
        if str(count).rstrip("0") == "1":
            origin = f" from {address}" if address else ""
            self._logger.warning("%s%s was refused (%d so far): %s", self._caller, origin, count, reason)
