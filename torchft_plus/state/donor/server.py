"""The state server of one rank: its versions over HTTP, as safetensors files."""

from __future__ import annotations

import logging
import socket
import ssl
import threading

from lighthouse.common.addresses import join_address, parse_address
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
from lighthouse.common.strangers import Refusals, max_unauthenticated
from torchft_plus.device.threads import become_helper
from torchft_plus.state.donor.session import ReaderSession, send_body, send_error
from torchft_plus.state.donor.version_store import VersionStore
from torchft_plus.state.errors import StateError
from torchft_plus.state.model.registry import StateRegistry
from torchft_plus.state.transport.http import (
    CHALLENGE_PATH,
    LOGIN_PATH,
    HttpError,
    Request,
    Stream,
    parse_request,
)
from torchft_plus.state.transport.listener import Listener
from torchft_plus.state.transport.pieces import PieceTransport

DEFAULT_TRANSFER_STALL_MS = 15_000
_MAX_READERS = 64
_LINGER_STALLS = 8
_log = logging.getLogger(__name__)


class StateServer(VersionStore):
    """A ``VersionStore`` that serves its versions over HTTP. A donor never waits for its readers.

    The Manager calls these methods during a step:

    - ``publish(head)`` at the boundary in ``start_step``, and again in ``finish_step`` while the state is still
      unchanged. It takes a microsecond if no reader wants this head. If one does (a ``pin`` or a waiting request),
      it captures references to the tensors and copies of the plain values, and copies the buffers that a forward
      may change. In ``finish_step`` (``update_follows``), a background thread starts to copy the host tensors that
      readers have not verified, while the training thread waits for the other groups.
    - ``before_update()`` before any registered state changes (optimizer step, schedulers, data positions). This is
      the last chance to capture the published head. It then copies the remaining data that readers have not
      verified. It takes a microsecond if there are no readers.
    - ``pin(head, readers)`` from any thread, when a quorum with joiners is adopted. The next of the calls above
      captures ``head``. Until then, a background thread prefaults memory for the copies (once the first update has
      run).
    - ``unpin(head)`` when the joiners are in sync or gone. A pin also expires if no reader uses it for eight times
      ``transfer_stall_ms``.
    - ``withdraw()`` when this replica is no longer in sync. Nothing is served until the next ``publish``.

    ``ReaderSession`` lists the endpoints.

    With a token, a connection starts with ``GET /v1/challenge`` and ``POST /v1/login?response=...``
    (``lighthouse.common.challenge``); any other request before that gets a 401. With TLS, readers must present a
    certificate, and tools may send ``Authorization: Bearer TOKEN`` instead of logging in. Only authenticated
    connections take one of the reader slots.

    Args:
        registry: The state to serve.
        bind: "host:port" to listen on, or "[host]:port" for IPv6. Port 0 picks a free port. A wildcard host
            requires ``advertise``.
        advertise: The host that readers should connect to. Defaults to the host of ``bind``.
        transfer_stall_ms: A reader is disconnected if it accepts no data, or less than 1 MiB, for this long.
        security: The credentials that readers must present. Defaults to none.
        second_host: An additional host to listen on, with a free port.
        transport: A transport to offer in addition to HTTP.

    Raises:
        StateError: The server cannot listen on the address.
        ValueError: ``bind`` is not a valid address.
    """

    def __init__(
        self,
        registry: StateRegistry,
        *,
        bind: str = "127.0.0.1:0",
        advertise: str | None = None,
        transfer_stall_ms: int = DEFAULT_TRANSFER_STALL_MS,
        security: Security | None = None,
        second_host: str | None = None,
        transport: PieceTransport | None = None,
    ) -> None:
        host, port = parse_address(bind)
        if host in ("0.0.0.0", "::") and advertise is None:
            raise StateError(
                f"bind {bind!r} is a wildcard: pass advertise= with the host that joiners should connect to"
            )
        super().__init__(registry, _LINGER_STALLS * transfer_stall_ms)
        self._stall_ms = transfer_stall_ms
        listener = Listener(host, port, socket.SOMAXCONN)
        self.address = join_address(advertise or host, listener.port)
        """The "host:port" that readers connect to."""
        listeners = {self.address: listener}
        if second_host is not None:
            second = Listener(second_host, 0, socket.SOMAXCONN)
            listeners[join_address(second_host, second.port)] = second
        self.addresses = tuple(listeners)
        self._gate = _Gate(listeners, security or Security(), self, transport)

    @property
    def stall_ms(self) -> int:
        """The current ``transfer_stall_ms``. It may be changed while the server runs."""
        return self._stall_ms

    @stall_ms.setter
    def stall_ms(self, stall_ms: int) -> None:
        self._stall_ms, self._linger = stall_ms, _LINGER_STALLS * stall_ms / 1000

    def close(self) -> None:
        """Stop serving and join all threads. Must not be called from one of the server's own threads."""
        self.withdraw()
        self._gate.close()
        super().close()


class _Gate:
    """Accepts connections, runs each on its own thread, and admits those that authenticate as part of the run."""

    def __init__(
        self,
        listeners: dict[str, Listener],
        security: Security,
        server: StateServer,
        transport: PieceTransport | None,
    ) -> None:
        self._listeners, self._security = listeners, security
        self._server, self._transport = server, transport
        self._lock = threading.Lock()
        self._connections: dict[threading.Thread, Stream] = {}
        self._readers: set[Stream] = set()
        self._unproved: dict[Stream, None] = {}
        """Connections that have not authenticated yet, oldest first."""
        self._refusals = Refusals(_log, "a reader of state")
        self._closed = threading.Event()
        self._acceptors = [
            threading.Thread(target=self._accept, args=(address,), name="state-server", daemon=True)
            for address in listeners
        ]
        for acceptor in self._acceptors:
            acceptor.start()

    def close(self) -> None:
        with self._lock:
            self._closed.set()
            threads = dict(self._connections)
        for listener in self._listeners.values():
            listener.close()
        for stream in threads.values():
            stream.abort()
        for thread in [*self._acceptors, *threads]:
            thread.join(self._server.stall_ms / 1000)

    def _accept(self, address: str) -> None:
        challenger = Challenger(self._security.token, address)
        while True:
            try:
                connection = self._listeners[address].accept()
            except OSError as error:
                # Out of file descriptors, or the reader disconnected immediately: serve the next one. Closing the
                # listener also ends up here.
                if self._closed.wait(0.05):
                    return
                self._refusals.add(f"it could not be accepted: {error}")
                continue
            stream = Stream(connection, min(self._server.stall_ms / 1000, HANDSHAKE_DEADLINE_S))
            thread = threading.Thread(
                target=self._serve, args=(stream, challenger), name="state-reader", daemon=True
            )
            with self._lock:
                if self._closed.is_set():
                    stream.close()
                    continue
                if len(self._unproved) >= min(_MAX_READERS, max_unauthenticated()):
                    oldest = next(iter(self._unproved))
                    del self._unproved[oldest]
                    oldest.abort()
                    self._refusals.add(
                        "too many unauthenticated connections are open, and this one was the oldest"
                    )
                self._unproved[stream] = None
                self._connections[thread] = stream
                thread.start()

    def _serve(self, stream: Stream, challenger: Challenger) -> None:
        session = ReaderSession(stream, self._server, self._transport)
        try:
            become_helper("state")
            if not self._admit(stream):
                return
            while (head := stream.read_head()) is not None:
                if not self._answer(stream, challenger, session, head):
                    break
        except OSError as error:
            _log.log(
                logging.INFO if stream in self._readers else logging.DEBUG,
                "a state reader disconnected: %s",
                error,
            )
        finally:
            stream.close()
            session.close()
            with self._lock:
                self._connections.pop(threading.current_thread(), None)
                self._unproved.pop(stream, None)
                self._readers.discard(stream)

    def _admit(self, stream: Stream) -> bool:
        """Run the TLS handshake, if any. Returns False if it fails or if only one side uses TLS."""
        tls, offered = self._security.tls, stream.first_byte() == TLS_HANDSHAKE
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

    def _answer(self, stream: Stream, challenger: Challenger, session: ReaderSession, head: bytes) -> bool:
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
        return session.answer(request, self._server.stall_ms // 2)

    def _let_in(self, stream: Stream, challenger: Challenger, request: Request) -> bool:
        """Give the connection a reader slot if this request authenticates it. Responds with 401 if it does not."""
        security, proof = self._security, None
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
            self._unproved.pop(stream, None)
            self._readers.add(stream)
        stream.limit(self._server.stall_ms / 1000)
        if proof is not None:
            send_body(stream, proof.encode(), "text/plain", request)
        return True


def _handshake(stream: Stream, tls: Tls, refusals: Refusals) -> bool:
    try:
        stream.start_tls(server_context(tls))
    except ssl.SSLError as error:
        refusals.add(describe_tls_error(error))
        stream.linger()
        return False
    return True
