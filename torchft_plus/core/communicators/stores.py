"""torch's TCP stores, which take no credential: how to serve one on a single address, and how to use one privately."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from torch.distributed import Store, TCPStore

from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.process.sealing import derive, seal, unseal


def serve_store(host: str, timeout_ms: int, port: int = 0) -> TCPStore:
    """Start a store. torch would listen on all interfaces, so it is given a bound socket."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.create_server((host, port), family=family, backlog=socket.SOMAXCONN)
    return TCPStore(
        host,
        listener.getsockname()[1],
        is_master=True,
        wait_for_workers=False,
        timeout=timedelta(milliseconds=timeout_ms),
        master_listen_fd=listener.detach(),
    )


class SealedStore:
    """Keys in ``store`` whose names and values a client without ``token`` can neither read nor forge.

    Such a client can still delete or damage them, as it can torch's own. Reading a damaged value raises
    ``CommunicatorError``. This is no subclass of ``Store``, so that torch's threads never call Python: see ``relayed``.

    Args:
        scope: Separates these keys from all others with the same token. A value from an earlier use of a scope is valid.
    """

    def __init__(self, store: Store, token: str, scope: str) -> None:
        self._store: Any = store  # torch takes bytes, although its annotations do not say so.
        self._secret = derive(token.encode(), f"store {scope}")

    def set(self, key: str, value: str) -> None:
        self._store.set(self._name(key), self._seal(key, value))

    def get(self, key: str) -> bytes:
        return self._unseal(key, self._store.get(self._name(key)))

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        values = self._store.multi_get([self._name(key) for key in keys])
        return [self._unseal(key, value) for key, value in zip(keys, values, strict=True)]

    def check(self, keys: Sequence[str]) -> bool:
        return self._store.check([self._name(key) for key in keys])

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        """As in torch, an empty ``expected`` stands for a missing key."""
        before = self._seal(key, expected) if expected else b""
        return self._unseal(key, self._store.compare_set(self._name(key), before, self._seal(key, desired)))

    def _name(self, key: str) -> str:
        return f"torchft_plus/{derive(self._secret, f'name {key}')[:16].hex()}"

    def _seal(self, key: str, value: str) -> bytes:
        return seal(derive(self._secret, f"value {key}"), value.encode())

    def _unseal(self, key: str, sealed: bytes) -> bytes:
        if (value := unseal(derive(self._secret, f"value {key}"), sealed)) is None:
            raise CommunicatorError(
                f"a process without the run's token has overwritten {key!r} in torch's store"
            )
        return value
