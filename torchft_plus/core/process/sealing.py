"""Encrypts and authenticates values that pass through one of torch's stores, which any client can read and write.

The standard library has no cipher, so this is the SIV construction: an HMAC of the value is its tag, and the nonce of a
SHAKE-256 key stream. It is deterministic, which a store's ``compare_set`` needs.
"""

from __future__ import annotations

import hashlib
import hmac

_TAG_BYTES = 32


def derive(secret: bytes, purpose: str) -> bytes:
    """Return a key that reveals nothing about ``secret``, or about the keys for other purposes."""
    return hmac.digest(secret, purpose.encode(), "sha256")


def seal(key: bytes, value: bytes) -> bytes:
    """Return ``value`` in a form that only a holder of ``key`` can read or produce."""
    tag = _tag(key, value)
    return tag + _masked(key, tag, value)


def unseal(key: bytes, sealed: bytes) -> bytes | None:
    """Invert ``seal``. Return None if ``sealed`` was not made with ``key``."""
    tag = sealed[:_TAG_BYTES]
    value = _masked(key, tag, sealed[_TAG_BYTES:])
    return value if hmac.compare_digest(tag, _tag(key, value)) else None


def _tag(key: bytes, value: bytes) -> bytes:
    return hmac.digest(derive(key, "tag"), value, "sha256")


def _masked(key: bytes, tag: bytes, data: bytes) -> bytes:
    stream = hashlib.shake_256(derive(key, "stream") + tag).digest(len(data))
    return (int.from_bytes(data) ^ int.from_bytes(stream)).to_bytes(len(data))
