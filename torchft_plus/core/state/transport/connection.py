"""The client's side of a connection to a server of state or of published weights."""

from __future__ import annotations

import socket

import xxhash

from lighthouse.common.addresses import parse_address
from lighthouse.common.challenge import respond
from lighthouse.common.security import HANDSHAKE_DEADLINE_S, WRONG_TOKEN, Security, client_context
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.transport.http import (
    CHALLENGE_PATH,
    LOGIN_PATH,
    BrokenOff,
    ProtocolError,
    Response,
    Stream,
    parse_response,
    request_head,
)

_MAX_SENTENCE_BYTES = 4096
NOT_YET = 503
"""The status of a refusal after which the same request may still succeed."""


class DonorRefusal(StateError):
    """The donor answered with an error. ``status`` is the HTTP status code."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Connection:
    """Connects, authenticates and reads responses. Subclasses add the requests. Used by one thread.

    Args:
        address: "host:port" of the server.
        stall_ms: Timeout for connecting and for every wait for data.
        security: The credentials to present. Default: the environment's.
        patience: Multiplies the timeout for data. The kernel accepts a connection even for a paused server, so a
            longer wait for that would only hide an unreachable one.

    Raises:
        ValueError: ``address`` is malformed.
        OSError: The host cannot be resolved.
    """

    def __init__(
        self, address: str, stall_ms: int, security: Security | None = None, patience: int = 1
    ) -> None:
        self._security = Security.resolve() if security is None else security
        self._stall_s = patience * stall_ms / 1000
        self._host = address
        host, port = parse_address(address)
        family, _, _, _, self._target = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        self._stream = Stream(socket.socket(family, socket.SOCK_STREAM), stall_ms / 1000)

    def open(self) -> None:
        """Connect and authenticate both sides. Raises OSError or DonorRefusal."""
        self._stream.connect(self._target)
        tls = self._security.tls
        if tls is not None:
            self._stream.limit(min(self._stall_s, HANDSHAKE_DEADLINE_S))
            self._stream.start_tls(client_context(tls), tls.name)
        self._stream.limit(self._stall_s)
        if self._security.token:
            self._stream.write([request_head("GET", CHALLENGE_PATH, self._host)])
            response = respond(self._security.token, self._host, bytes(self._answer(_MAX_SENTENCE_BYTES)))
            self._stream.write([request_head("POST", f"{LOGIN_PATH}?response={response.text}", self._host)])
            if not response.is_proved_by(self._answer(_MAX_SENTENCE_BYTES).decode("latin-1")):
                raise DonorRefusal(401, WRONG_TOKEN)

    def abort(self) -> None:
        """Abort the connection, so that the thread using it gets an OSError. Safe to call from any thread."""
        self._stream.abort()

    def close(self) -> None:
        """Close the connection."""
        self._stream.close()

    def _begin_answer(self, status: int, content_bytes: int | None = None) -> Response:
        head = self._stream.read_head()
        if head is None:
            raise BrokenOff("the donor closed the connection without a response")
        response = parse_response(head)
        if response.status != status:
            text = self._stream.read(min(response.content_bytes, _MAX_SENTENCE_BYTES))
            message = text.decode("utf-8", "replace").strip()[:400]
            raise DonorRefusal(response.status, "".join(c if c.isprintable() else "?" for c in message))
        if content_bytes is not None and response.content_bytes != content_bytes:
            raise ProtocolError(
                f"the response has {response.content_bytes} bytes, but {content_bytes} were requested"
            )
        return response

    def _answer(self, limit: int) -> bytearray:
        return self._read_body(self._begin_answer(200), limit)

    def _read_body(self, response: Response, limit: int) -> bytearray:
        if response.content_bytes > limit:
            raise ProtocolError(
                f"the response has {response.content_bytes} bytes, above the limit of {limit}"
            )
        body = self._stream.read(response.content_bytes)
        if xxhash.xxh3_128_hexdigest(body) != response.checksum:
            raise ProtocolError("the response failed its checksum")
        return body
