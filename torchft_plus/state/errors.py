"""The errors of ``state``."""

from __future__ import annotations


class StateError(RuntimeError):
    """State could not be registered, read, sent, fetched or replayed; the message is one sentence for
    people."""


class UnsupportedStateError(StateError):
    """Registered state holds something that cannot be sent. A restart would not help, so the process exits with status 2."""


class DisplacedError(StateError):
    """A tensor was changed within the step, so that it is not what it was at the boundary."""
