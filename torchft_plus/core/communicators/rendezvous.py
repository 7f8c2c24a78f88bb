"""Lets the members of a communicator exchange small values before the communicator exists."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from torch.distributed import Store

from torchft_plus.core.communicators.stores import SealedStore

_MAX_POLL_S = 0.01


def poll_interval_s(waited_s: float) -> float:
    """Return the pause before the next look for a value that has been awaited for ``waited_s``."""
    return min(0.0005 + waited_s / 10, _MAX_POLL_S)


class Rendezvous(Protocol):
    """The key-value exchange of one communicator's build. Thread-safe."""

    def put(self, topic: str, value: bytes) -> None:
        """Publish ``value`` to all members, including this one."""
        ...

    def get(self, topic: str, rank: int) -> bytes | None:
        """Return the value that member ``rank`` has published, or None if it has not arrived yet."""
        ...


class MeshRendezvous:
    """A rendezvous over the leaders' mesh, which only processes with the run's token can read or write.

    Args:
        send: Broadcasts a value, so that ``received`` is called on every member.
    """

    def __init__(self, send: Callable[[str, bytes], None]) -> None:
        self._send = send
        self._values: dict[tuple[str, int], bytes] = {}

    def put(self, topic: str, value: bytes) -> None:
        self._send(topic, value)

    def get(self, topic: str, rank: int) -> bytes | None:
        return self._values.get((topic, rank))

    def received(self, topic: str, rank: int, value: bytes) -> None:
        """Store a value that has arrived from member ``rank``."""
        self._values[topic, rank] = value


class StoreRendezvous:
    """A rendezvous over a store, for the ranks of one group, or a process group that is used without a Manager."""

    def __init__(self, store: Store | SealedStore, rank: int, prefix: str = "") -> None:
        self._prefix = prefix
        self._store = store
        self._rank = rank

    def put(self, topic: str, value: bytes) -> None:
        self._store.set(f"{self._prefix}{topic}/{self._rank}", value.hex())

    def get(self, topic: str, rank: int) -> bytes | None:
        key = f"{self._prefix}{topic}/{rank}"
        return bytes.fromhex(self._store.get(key).decode()) if self._store.check([key]) else None
