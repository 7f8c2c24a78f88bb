"""Framed connections on which both ends prove that they belong to the run (``lighthouse.common.challenge``).

The proof includes the dialled address, so a rogue server cannot relay a client's proof to the real server.
"""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import ssl
from collections.abc import Callable

from lighthouse.common.addresses import join_address, parse_address
from lighthouse.common.challenge import Challenger, respond
from lighthouse.common.security import (
    HANDSHAKE_DEADLINE_S,
    WRONG_TOKEN,
    Security,
    Tls,
    client_context,
    describe_tls_error,
    is_mismatch,
)
from lighthouse.common.unauthenticated import RejectedCallers, max_unauthenticated
from lighthouse.common.versions import PROTOCOL, describe_protocol
from torchft_plus.core.manager.control.frame_connection import FrameConnection, PeerRefused
from torchft_plus.core.manager.control.tls_handshake import reporting_server_context

logger = logging.getLogger(__name__)

GREETING = b"torchft_plus/%d" % PROTOCOL
"""The client speaks first, as in TLS, so that each side can tell when only one of them has a certificate.

A server of another protocol answers with its own greeting instead of a challenge.
"""
_ACCEPT_PAUSE_S = 0.05


class FrameServer:
    """Listens on a free port. A connection's callbacks run only after its client has authenticated.

    Args:
        factory: Creates the protocol object for each connection.
        host: The numeric address to listen on.
        security: The credentials that clients must present.
    """

    def __init__(self, factory: Callable[[], FrameConnection], host: str, security: Security) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket = socket.create_server((host, 0), family=family, backlog=socket.SOMAXCONN)
        self._socket.setblocking(False)
        self.address = join_address(host, self._socket.getsockname()[1])
        self._factory = factory
        self._challenger = Challenger(security.token, self.address)
        self._refusals = RejectedCallers(logger, "a caller")
        self._tls: ssl.SSLContext | None = None
        self._unproved: dict[asyncio.Task[None], None] = {}
        """The handshakes in progress, oldest first."""
        self._accepting = asyncio.create_task(self._accept(security.tls))
        self._accepting.add_done_callback(lambda _: self._socket.close())

    def close(self) -> None:
        """Stop listening, and drop the clients that have not authenticated yet."""
        for task in (self._accepting, *self._unproved):
            task.cancel()

    async def _accept(self, tls: Tls | None) -> None:
        if tls is not None:
            self._tls = await self._load(tls)
        while True:
            try:
                caller, address = await asyncio.get_running_loop().sock_accept(self._socket)
            except OSError as error:
                self._refusals.add(f"it could not be accepted: {error}")
                await asyncio.sleep(_ACCEPT_PAUSE_S)
                continue
            if len(self._unproved) >= max_unauthenticated():
                oldest = next(iter(self._unproved))
                del self._unproved[oldest]
                oldest.cancel()
                self._refusals.add(
                    "too many unauthenticated connections are open, and this one was the oldest"
                )
            task = asyncio.create_task(self._admit(caller, address[0]))
            self._unproved[task] = None
            task.add_done_callback(lambda ended: self._unproved.pop(ended, None))
            await asyncio.sleep(0)  # A flood of clients must not delay votes and heartbeats.

    async def _load(self, tls: Tls) -> ssl.SSLContext:
        """Return the TLS context, retrying until its files can be read. The control thread must not read them itself."""
        while True:
            try:
                return await asyncio.to_thread(reporting_server_context, tls, self._refusals)
            except OSError as error:
                self._refusals.add(f"the TLS files cannot be read: {error}")
                await asyncio.sleep(_ACCEPT_PAUSE_S)

    async def _admit(self, caller: socket.socket, host: str) -> None:
        """Run the server's side of the handshake, and then admit or close the connection."""
        loop = asyncio.get_running_loop()
        connection = self._factory()
        proof = None
        try:
            async with asyncio.timeout(HANDSHAKE_DEADLINE_S):
                await loop.connect_accepted_socket(lambda: connection, caller, ssl=self._tls)
                greeting = await connection.receive_raw()
                if greeting != GREETING:
                    if mismatch := _other_version(greeting):
                        connection.send_raw(GREETING)
                    raise PeerRefused(mismatch or f"it does not speak {describe_protocol(PROTOCOL)}")
                connection.send_raw(self._challenger.challenge())
                proof = self._challenger.verify((await connection.receive_raw()).decode("latin-1"))
            connection.send_raw((proof or "").encode())
            if proof is None:
                raise PeerRefused(WRONG_TOKEN)
        except PeerRefused as error:
            self._refusals.add(str(error), host)
        except OSError as error:
            logger.debug("a client at %s did not complete its handshake: %r", host, error)
        finally:
            if proof is None:
                connection.close()
            else:
                connection.admit()


async def connect(connection: FrameConnection, address: str, security: Security) -> None:
    """Connect to a ``FrameServer`` at "host:port". The caller must apply a timeout.

    Raises:
        PeerRefused: If the token, TLS settings or versions of the two sides do not match.
        OSError: If nothing answers at ``address``.
        ValueError: If ``address`` is malformed.
    """
    host, port = parse_address(address)
    tls = security.tls
    context = None if tls is None else client_context(tls)
    name = None if tls is None else tls.name
    try:
        loop = asyncio.get_running_loop()
        await loop.create_connection(lambda: connection, host, port, ssl=context, server_hostname=name)
        connection.send_raw(GREETING)
        challenge = await connection.receive_raw()
        if mismatch := _other_version(challenge):
            raise PeerRefused(mismatch)
        response = respond(security.token, address, challenge)
        connection.send_raw(response.text.encode())
        if not response.is_proved_by((await connection.receive_raw()).decode("latin-1")):
            raise PeerRefused(WRONG_TOKEN)
    except BaseException as error:
        connection.close()
        if isinstance(error, ssl.SSLError) and is_mismatch(error):
            raise PeerRefused(describe_tls_error(error)) from error
        raise
    connection.admit()


def _other_version(frame: bytes) -> str | None:
    """If ``frame`` is a greeting, return a message that names its protocol and ours."""
    if (match := re.fullmatch(rb"torchft_plus/(\d{1,6})", frame)) is None:
        return None
    return (
        f"the other side speaks {describe_protocol(int(match[1]))}, and this process speaks "
        f"{describe_protocol(PROTOCOL)}: run the same version in all ranks of a job"
    )
