"""The state server of one rank: its snapshots over HTTP, as safetensors files."""

from __future__ import annotations

import socket

from lighthouse.common.addresses import join_address, parse_address
from lighthouse.common.security import (
    Security,
)
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.state.donor.acceptor import Acceptor
from torchft_plus.core.state.donor.relay import RelaySession, relay_of
from torchft_plus.core.state.donor.session import ReaderSession
from torchft_plus.core.state.donor.snapshot_store import SnapshotStore
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.transport.listener import Listener
from torchft_plus.core.state.transport.pieces import PieceTransport

DEFAULT_TRANSFER_STALL_MS = Timeouts().transfer_stall_ms
_LINGER_STALLS = 8


class StateServer(SnapshotStore):
    """A ``SnapshotStore`` that serves its snapshots over HTTP. A donor never waits for its readers.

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

    ``ReaderSession`` and ``RelaySession`` list the endpoints.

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
        security: The credentials that readers must present. Default: the environment's, with the user's token if it has none.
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
        relay = relay_of(registry)
        self._acceptor = Acceptor(
            listeners,
            Security.resolve() if security is None else security,
            lambda stream: RelaySession(stream, relay, ReaderSession(stream, self, transport)),
            lambda: self.stall_ms,
        )

    @property
    def stall_ms(self) -> int:
        """The current ``transfer_stall_ms``. It may be changed while the server runs."""
        return self._stall_ms

    @stall_ms.setter
    def stall_ms(self, stall_ms: int) -> None:
        self._stall_ms = stall_ms
        self._linger = _LINGER_STALLS * stall_ms / 1000

    def close(self) -> None:
        """Stop serving and join all threads. Must not be called from one of the server's own threads."""
        self.withdraw()
        self._acceptor.close()
        super().close()
