"""The errors of ``state``."""

from __future__ import annotations


class StateError(RuntimeError):
    """State could not be registered, read, sent, fetched or replayed. The message is written for users."""


class UnsupportedStateError(StateError):
    """Registered state holds something that cannot be sent. A restart would not help, so the process exits with status 2."""


class StalledError(StateError):
    """A fetch failed after a donor had exceeded a time limit, so it may succeed with a longer one."""


class ModifiedInStepError(StateError):
    """A tensor was modified during the step, so its value at the step boundary is no longer available."""


class NotKeptError(StateError):
    """State that is kept only for an expected joiner was requested at another step. The joiner asks again."""


class DigestError(StateError):
    """A snapshot was received completely, but its bytes are not those that the donors have described."""
