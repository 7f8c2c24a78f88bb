"""The state server's listening socket, with TCP pacing disabled for peers on the same host."""

from __future__ import annotations

import contextlib
import socket

from torchft_plus.core.state.errors import StateError

_NAME_BYTES = 16
_UNPACED = b"reno"


class Listener:
    """A listening socket.

    BBR, the default congestion control on some systems, paces packets with timers to keep network queues short.
    Between two processes on one host there is no such queue, and the timers take a quarter of the sender's time.
    Pacing starts when a connection is established, and switching the algorithm later does not stop it. The socket
    therefore listens with an algorithm that does not pace, and restores the system default for remote peers.

    Args:
        host: The host to listen on.
        port: The port. 0 picks a free one.
        backlog: Maximum number of pending connections.

    Raises:
        StateError: The socket cannot listen on the address.
    """

    def __init__(self, host: str, port: int, backlog: int) -> None:
        try:
            family, _, _, _, address = socket.getaddrinfo(
                host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            )[0]
            self._socket = socket.create_server(address[:2], family=family, backlog=backlog)
        except OSError as error:
            raise StateError(f"the state server cannot listen on {host!r}, port {port}: {error}") from error
        self.port: int = self._socket.getsockname()[1]
        self._default: bytes | None = None
        with contextlib.suppress(OSError, AttributeError):  # not supported on this system
            default = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _NAME_BYTES)
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _UNPACED)
            self._default = default.rstrip(b"\0")

    def accept(self) -> socket.socket:
        """The next connection. Raises OSError."""
        connection, peer = self._socket.accept()
        if self._default is not None:
            with contextlib.suppress(OSError):  # the peer is gone already
                if peer[0] != connection.getsockname()[0]:
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, self._default)
        return connection

    def close(self) -> None:
        """Close the socket, so that a thread blocked in ``accept`` gets an error. Safe to call from any thread."""
        with contextlib.suppress(OSError):  # not every system lets a listener be shut down
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
