"""Challenge and response: both ends of a connection prove that they have the run's token, and neither sends it.

The server gives a challenge; the client answers with a nonce of its own and an HMAC (RFC 2104) of both; the server checks
it and proves itself by another HMAC. The client goes first, so that an unauthenticated caller gets no material for
guessing the token. This authenticates only the start of a connection; a man in the middle can be stopped only by TLS.
"""

from __future__ import annotations

import hmac
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

LIFETIME_S = 60
"""A challenge must be answered within this time."""


@dataclass(frozen=True, slots=True)
class Response:
    """A client's answer to a challenge."""

    text: str
    """The encoded answer: ASCII without spaces."""
    expected_proof: str

    def is_proved_by(self, proof: str) -> bool:
        """Returns whether ``proof``, the server's reply to this response, shows that the server has the token too."""
        return _equal(proof, self.expected_proof)


def respond(token: str, service: str, challenge: bytes) -> Response:
    """Answer a challenge.

    Args:
        token: the run's token.
        service: the service being called. The response is valid for no other service.
        challenge: as the server sent it; any bytes.
    """
    nonces = f"{challenge[:128].hex()}.{secrets.token_hex(16)}"
    return Response(
        f"{nonces}.{_mac(token, 'client', service, nonces)}", _mac(token, "server", service, nonces)
    )


class Challenger:
    """The server's side. Thread-safe. Challenges are signed, not stored, so unauthenticated callers use no memory.

    Args:
        token: the run's token.
        service: this server's name, which its clients pass to ``respond``.
        clock: returns monotonic time in seconds.
    """

    def __init__(self, token: str, service: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._token = token
        self._service = service
        self._clock = clock
        self._key = secrets.token_hex(32)
        self._lock = threading.Lock()
        self._answered: dict[str, int] = {}
        """The expiry time of each challenge that was already used, to reject replays."""

    def challenge(self) -> bytes:
        """Return a new challenge, valid for one response."""
        body = f"{int(self._clock()) + LIFETIME_S}-{secrets.token_hex(16)}"
        return f"{body}-{_mac(self._key, body)}".encode()

    def verify(self, response: str, token: str | None = None) -> str | None:
        """Return the server's proof if ``response`` is valid, or None if it is wrong, expired or replayed.

        With ``token``, the response must prove that token instead of the server's own.
        """
        token = self._token if token is None else token
        body = self._challenge_in(response, token)
        if body is None or not self._redeem(body):
            return None
        return _mac(token, "server", self._service, response.rpartition(".")[0])

    def is_late(self, response: str, token: str | None = None) -> bool:
        """Return whether ``response`` is right but has expired, as it does if either side pauses."""
        body = self._challenge_in(response, self._token if token is None else token)
        return body is not None and int(body.partition("-")[0]) < self._clock()

    def _challenge_in(self, response: str, token: str) -> str | None:
        nonces, _, mac = response.rpartition(".")
        if not _equal(mac, _mac(token, "client", self._service, nonces)):
            return None
        try:
            body, _, seal = bytes.fromhex(nonces.partition(".")[0]).decode().rpartition("-")
        except ValueError:
            return None
        return body if _equal(seal, _mac(self._key, body)) else None

    def _redeem(self, body: str) -> bool:
        now_s = self._clock()
        expires_s = int(body.partition("-")[0])
        with self._lock:
            while self._answered and self._answered[oldest := next(iter(self._answered))] < now_s:
                del self._answered[oldest]
            if expires_s < now_s or body in self._answered:
                return False
            self._answered[body] = expires_s
            return True


def _mac(key: str, *parts: str) -> str:
    return hmac.digest(key.encode(), "\n".join(parts).encode(errors="replace"), "sha256").hex()


def _equal(first: str, other: str) -> bool:
    return hmac.compare_digest(first.encode(errors="replace"), other.encode())
