"""torch's TCP stores, which take no credential: how to serve one on a single address, and how to use one privately."""

from __future__ import annotations

import hmac
import socket
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from torch.distributed import Store, TCPStore

from torchft_plus.core.communicators.errors import CommunicatorError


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


class Seal:
    """Encrypts and authenticates values with AES-SIV. It is deterministic, which a store's ``compare_set`` needs."""

    def __init__(self, secret: str, scope: str) -> None:
        self._cipher = AESSIV(hmac.digest(secret.encode(), f"seal {scope}".encode(), "sha512"))

    def close(self, name: str, value: str) -> bytes:
        """Return ``value`` in a form that only a holder of the secret can read or produce, and only under ``name``."""
        # The first byte is there because OpenSSL refuses an empty message.
        return self._cipher.encrypt(b"=" + value.encode(), [name.encode()])

    def open(self, name: str, sealed: bytes) -> bytes | None:
        """Invert ``close``. Return None if ``sealed`` did not come from there."""
        try:
            return self._cipher.decrypt(sealed, [name.encode()])[1:]
        except InvalidTag:
            return None


class SealedStore:
    """Keys in ``store`` whose names and values a client without ``token`` can neither read nor forge.

    Such a client can still delete or damage them, as it can torch's own. Reading a damaged value raises
    ``CommunicatorError``. This is no subclass of ``Store``, so that torch's threads never call Python: see ``relayed``.

    Args:
        scope: Separates these keys from all others with the same token. A value from an earlier use of a scope is valid.
    """

    def __init__(self, store: Store, token: str, scope: str) -> None:
        self._store: Any = store  # torch takes bytes, although its annotations do not say so.
        self._seal = Seal(token, scope)

    def set(self, key: str, value: str) -> None:
        self._store.set(self._name(key), self._seal.close(key, value))

    def get(self, key: str) -> bytes:
        return self._unseal(key, self._store.get(self._name(key)))

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        values = self._store.multi_get([self._name(key) for key in keys])
        return [self._unseal(key, value) for key, value in zip(keys, values, strict=True)]

    def check(self, keys: Sequence[str]) -> bool:
        return self._store.check([self._name(key) for key in keys])

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        """As in torch, an empty ``expected`` stands for a missing key."""
        before = self._seal.close(key, expected) if expected else b""
        return self._unseal(
            key, self._store.compare_set(self._name(key), before, self._seal.close(key, desired))
        )

    def _name(self, key: str) -> str:
        # The first 16 bytes are the tag, which does not show the length.
        return f"torchft_plus/{self._seal.close('name', key)[:16].hex()}"

    def _unseal(self, key: str, sealed: bytes) -> bytes:
        if (value := self._seal.open(key, sealed)) is None:
            raise CommunicatorError(
                f"a process without the run's token has overwritten {key!r} in torch's store"
            )
        return value
