"""Accepts and authenticates the connections of a server of state or of published weights."""

from __future__ import annotations

import logging
import ssl
import threading
from collections.abc import Callable
from typing import Protocol

from lighthouse.common.challenge import Challenger
from lighthouse.common.security import (
    HANDSHAKE_DEADLINE_S,
    NO_TLS_ALERT,
    SPEAKS_NO_TLS,
    SPEAKS_TLS,
    TLS_HANDSHAKE,
    WRONG_TOKEN,
    Security,
    Tls,
    describe_tls_error,
    server_context,
)
from lighthouse.common.unauthenticated import RejectedCallers, max_unauthenticated
from torchft_plus.core.device.threads import become_helper
from torchft_plus.core.state.donor.session import send_body, send_error
from torchft_plus.core.state.transport.http import (
    CHALLENGE_PATH,
    LOGIN_PATH,
    HttpError,
    Request,
    Stream,
    parse_request,
)
from torchft_plus.core.state.transport.listener import Listener

_MAX_READERS = 64
_ACCEPT_PAUSE_S = 0.05
logger = logging.getLogger(__name__)


class Session(Protocol):
    """Answers the requests of one authenticated connection."""

    def answer(self, request: Request, max_wait_ms: int) -> bool:
        """Answer a request. Returns whether the connection stays usable."""
        ...

    def close(self) -> None:
        """Free what the connection holds."""
        ...


class Acceptor:
    """Accepts connections, runs each on its own thread, and admits those that authenticate as part of the run.

    Args:
        listeners: The listening sockets, by the address that readers connect to.
        security: The credentials that readers must present.
        open_session: Creates the session that answers a connection's requests.
        stall_ms: Returns how long a reader may stall.
    """

    def __init__(
        self,
        listeners: dict[str, Listener],
        security: Security,
        open_session: Callable[[Stream], Session],
        stall_ms: Callable[[], int],
    ) -> None:
        self._listeners = listeners
        self._security = security
        self._open_session = open_session
        self._stall_ms = stall_ms
        self._lock = threading.Lock()
        self._connections: dict[threading.Thread, Stream] = {}
        self._readers: set[Stream] = set()
        self._unauthenticated: dict[Stream, None] = {}
        """Connections that have not authenticated yet, oldest first."""
        self._refusals = RejectedCallers(logger, "a reader of state")
        self._closed = threading.Event()
        self._accept_threads = [
            threading.Thread(target=self._accept, args=(address,), name="state-server", daemon=True)
            for address in listeners
        ]
        for acceptor in self._accept_threads:
            acceptor.start()

    def close(self) -> None:
        """Stop listening, end all connections and join their threads."""
        with self._lock:
            self._closed.set()
            threads = dict(self._connections)
        for listener in self._listeners.values():
            listener.close()
        for stream in threads.values():
            stream.abort()
        for thread in [*self._accept_threads, *threads]:
            thread.join(self._stall_ms() / 1000)

    def _accept(self, address: str) -> None:
        challenger = Challenger(self._security.token, address)
        while True:
            try:
                connection = self._listeners[address].accept()
            except OSError as error:
                # Out of file descriptors, or the reader disconnected immediately: serve the next one. Closing the
                # listener also ends up here.
                if self._closed.wait(_ACCEPT_PAUSE_S):
                    return
                self._refusals.add(f"it could not be accepted: {error}")
                continue
            stream = Stream(connection, min(self._stall_ms() / 1000, HANDSHAKE_DEADLINE_S))
            thread = threading.Thread(
                target=self._serve, args=(stream, challenger), name="state-reader", daemon=True
            )
            with self._lock:
                if self._closed.is_set():
                    stream.close()
                    continue
                if len(self._unauthenticated) >= min(_MAX_READERS, max_unauthenticated()):
                    oldest = next(iter(self._unauthenticated))
                    del self._unauthenticated[oldest]
                    oldest.abort()
                    self._refusals.add(
                        "too many unauthenticated connections are open, and this one was the oldest"
                    )
                self._unauthenticated[stream] = None
                self._connections[thread] = stream
                thread.start()

    def _serve(self, stream: Stream, challenger: Challenger) -> None:
        session = self._open_session(stream)
        try:
            become_helper("state")
            if not self._admit(stream):
                return
            while (head := stream.read_head()) is not None:
                if not self._answer(stream, challenger, session, head):
                    break
        except OSError as error:
            logger.log(
                logging.INFO if stream in self._readers else logging.DEBUG,
                "a state reader disconnected: %s",
                error,
            )
        finally:
            stream.close()
            session.close()
            with self._lock:
                self._connections.pop(threading.current_thread(), None)
                self._unauthenticated.pop(stream, None)
                self._readers.discard(stream)

    def _admit(self, stream: Stream) -> bool:
        """Run the TLS handshake, if any. Returns False if it fails or if only one side uses TLS."""
        tls = self._security.tls
        offered = stream.first_byte() == TLS_HANDSHAKE
        if tls is not None and offered:
            return _handshake(stream, tls, self._refusals)
        if offered:
            self._refusals.add(SPEAKS_TLS)
            stream.write([NO_TLS_ALERT])
            return False
        if tls is not None:
            self._refusals.add(SPEAKS_NO_TLS)
            send_error(stream, 400, SPEAKS_TLS, True)
            return False
        return True

    def _answer(self, stream: Stream, challenger: Challenger, session: Session, head: bytes) -> bool:
        """Answer one request; False if the connection cannot be used any more."""
        try:
            request = parse_request(head)
        except HttpError as error:
            send_error(stream, error.status, str(error), True)
            return False
        if request.path == CHALLENGE_PATH:
            send_body(stream, challenger.challenge(), "text/plain", request)
            return True
        if stream not in self._readers and not self._let_in(stream, challenger, request):
            return False
        if request.path == LOGIN_PATH:
            return True
        return session.answer(request, self._stall_ms() // 2)

    def _let_in(self, stream: Stream, challenger: Challenger, request: Request) -> bool:
        """Give the connection a reader slot if this request authenticates it. Responds with 401 if it does not."""
        security = self._security
        proof = None
        if request.path == LOGIN_PATH:
            proof = challenger.verify(request.query.get("response", ""))
            allowed = proof is not None
        else:
            allowed = not security.token or security.accepts_bearer(request.headers.get("authorization", ""))
        if not allowed:
            self._refusals.add(WRONG_TOKEN)
            send_error(stream, 401, WRONG_TOKEN, request.method != "HEAD", {"WWW-Authenticate": "HMAC"})
            return False
        with self._lock:
            if len(self._readers) >= _MAX_READERS:
                return False
            self._unauthenticated.pop(stream, None)
            self._readers.add(stream)
        stream.limit(self._stall_ms() / 1000)
        if proof is not None:
            send_body(stream, proof.encode(), "text/plain", request)
        return True


def _handshake(stream: Stream, tls: Tls, refusals: RejectedCallers) -> bool:
    try:
        stream.start_tls(server_context(tls))
    except ssl.SSLError as error:
        refusals.add(describe_tls_error(error))
        stream.linger()
        return False
    return True
