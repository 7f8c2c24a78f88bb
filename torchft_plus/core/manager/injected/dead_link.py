"""The injected fault ``dead_link``, which fails every communicator between this rank and other groups."""

from __future__ import annotations

import math
import threading
import time
import weakref
from collections.abc import Callable

from lighthouse.common.messages import INJECTED_DEAD_LINK
from torchft_plus.core.communicators.base import Backend, Communicator, CommunicatorSpec, carries_state

_PASSING = "injected link outage"
"""The error of a fault with a duration. If it is repeated, the run treats it as a flapping link."""


class Link:
    """This process's connection to the other groups. While it is dead, communicators are built, but carry nothing.

    A failed communicator fails all its collectives, so the fault needs no work in any of them. Thread-safe.
    """

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._lock = threading.Lock()
        self._dead_until_s = 0.0
        self._communicators: weakref.WeakSet[Communicator] = weakref.WeakSet()

    def fail(self, for_s: float) -> None:
        """Fail the communicators that exist, and those of the next ``for_s`` seconds, which may be infinite."""
        with self._lock:
            self._dead_until_s = max(self._dead_until_s, self._now_s() + for_s)
            communicators = list(self._communicators)
        for communicator in communicators:
            communicator.abort(self._reason)

    def restore(self) -> None:
        """End the fault. The communicators that it has failed do not recover."""
        with self._lock:
            self._dead_until_s = 0.0

    def add(self, communicator: Communicator) -> None:
        """Make a new communicator depend on this link."""
        with self._lock:
            self._communicators.add(communicator)
            is_dead = self._now_s() < self._dead_until_s
        if is_dead:
            communicator.abort(self._reason)

    @property
    def _reason(self) -> str:
        return INJECTED_DEAD_LINK if math.isinf(self._dead_until_s) else _PASSING


class BackendOverLink:
    """A ``Backend`` whose communicators fail while ``link`` is dead, except those of a single member."""

    def __init__(self, backend: Backend, link: Link) -> None:
        self._backend = backend
        self._link = link

    @property
    def carries_state(self) -> bool:
        """See ``base.carries_state``."""
        return carries_state(self._backend)

    def create(self, spec: CommunicatorSpec) -> Communicator:
        """See ``Backend``."""
        communicator = self._backend.create(spec)
        if spec.world_size > 1:
            self._link.add(communicator)
        return communicator

    def release(self) -> None:
        """See ``Backend``."""
        self._backend.release()
