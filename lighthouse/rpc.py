"""gRPC code shared by the Lighthouse and its clients: method names, channel options and login."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc

from lighthouse.common.addresses import join_address, parse_address
from lighthouse.common.challenge import Response, respond
from lighthouse.common.security import HANDSHAKE_DEADLINE_S, WRONG_TOKEN, Security, Tls
from lighthouse.common.versions import PROTOCOL, describe_protocol, lighthouse_too_old
from lighthouse.common.wire import MAX_MESSAGE_BYTES, DecodeError
from lighthouse.pb import lighthouse_pb2 as pb

SERVICE = "torchft_plus.v1.Lighthouse"
SESSION = f"/{SERVICE}/Session"
STATUS = f"/{SERVICE}/Status"
REPORT_EXIT = f"/{SERVICE}/ReportExit"
ACT = f"/{SERVICE}/Act"
TELL = f"/{SERVICE}/Tell"
REPORT = f"/{SERVICE}/Report"
WEIGHTS = f"/{SERVICE}/Weights"
BOARD = f"/{SERVICE}/Board"
CHALLENGE = f"/{SERVICE}/Challenge"
DEFAULT_PORT = 29510
DIRECT_ADDRESS = "direct-address"
"""In the metadata of a challenge that has passed through a standby: the active Lighthouse's own address."""

_SIZES = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    # Bandwidth probing would add a ping to nearly every heartbeat, which is a third of their cost.
    ("grpc.http2.bdp_probe", 0),
]
CHANNEL_OPTIONS: list[tuple[str, int | str]] = [
    *_SIZES,
    # The Lighthouse is inside the cluster, so ignore HTTP proxy settings.
    ("grpc.enable_http_proxy", 0),
    # A proxy that applies to no address. Without it gRPC calls getenv for each connection (see ``lighthouse/__init__.py``).
    ("grpc.address_http_proxy", "127.0.0.1:0"),
    ("grpc.address_http_proxy_enabled_addresses", ""),
    # A new channel means a new connection at once, not one that shares another channel's backoff.
    ("grpc.use_local_subchannel_pool", 1),
]
SERVER_OPTIONS: list[tuple[str, int]] = [
    *_SIZES,
    # Two Lighthouses on one port would each get half of the replicas.
    ("grpc.so_reuseport", 0),
    # A client that connects and sends nothing must not hold a file descriptor for long.
    ("grpc.server_handshake_timeout_ms", int(1000 * HANDSHAKE_DEADLINE_S)),
]


def open_channel(target: str, security: Security) -> grpc.Channel:
    """A channel to ``target`` (see ``target_of``), with the process's certificate if it has one."""
    return channel_opener(security)(target)


def channel_opener(security: Security) -> Callable[[str], grpc.Channel]:
    """Read the TLS files, and return an ``open_channel`` that touches no file."""
    if security.tls is None:
        return partial(grpc.insecure_channel, options=CHANNEL_OPTIONS)
    tls = security.tls
    credentials = grpc.ssl_channel_credentials(
        root_certificates=tls.authority.read_bytes(),
        private_key=tls.key.read_bytes(),
        certificate_chain=tls.certificate.read_bytes(),
    )
    options = [*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", tls.name)]
    return partial(grpc.secure_channel, credentials=credentials, options=options)


def server_credentials(tls: Tls) -> grpc.ServerCredentials:
    """Return server credentials that require a client certificate from the run's CA."""
    pair = (tls.key.read_bytes(), tls.certificate.read_bytes())
    return grpc.ssl_server_credentials(
        [pair], root_certificates=tls.authority.read_bytes(), require_client_auth=True
    )


class ServerNotAuthenticated(ConnectionError):
    """The server at the Lighthouse's address did not prove that it has the run's token."""


class TooOld(ServerNotAuthenticated):
    """The Lighthouse's protocol is too old for this call. The message names the fix."""


class Login:
    """The client's side of the handshake for one call. Does nothing without a token or a ``protocol``.

    Args:
        channel: The channel to the server.
        security: This process's credentials.
        timeout_s: The deadline for receiving the challenge, in seconds.
        wait: Whether to wait for a server that is not listening yet.
        service: The gRPC service being called.
        protocol: The oldest acceptable protocol version of the Lighthouse.

    Raises:
        grpc.RpcError: If no challenge arrived.
        ServerNotAuthenticated: If the reply is not a challenge, or (``TooOld``) comes from an older Lighthouse.
    """

    def __init__(
        self,
        channel: grpc.Channel,
        security: Security,
        timeout_s: float,
        wait: bool = False,
        service: str = SERVICE,
        protocol: int = 0,
    ) -> None:
        self._response: Response | None = None
        self.metadata: tuple[tuple[str, str], ...] = ()
        """The metadata to send with the call."""
        self.direct_address = ""
        """See ``DIRECT_ADDRESS``. Like the channel's address, it may lead to a server that does not have the token."""
        if not (security.token or protocol):
            return
        try:
            ask = channel.unary_unary(f"/{service}/Challenge")
            data, call = ask.with_call(b"", timeout=timeout_s, wait_for_ready=wait)
            reply = pb.ChallengeReply.FromString(data)
        except DecodeError as error:
            raise ServerNotAuthenticated("the server at this address is not a torchft-plus server") from error
        except grpc.RpcError as error:
            not_ours = (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.UNAUTHENTICATED)
            if service == SERVICE and isinstance(error, grpc.Call) and error.code() in not_ours:
                raise TooOld(
                    f"the server at this address is not a Lighthouse of {describe_protocol(PROTOCOL)}: "
                    "correct the address, or upgrade the Lighthouse first"
                ) from error
            raise
        if reply.protocol < protocol:
            raise TooOld(lighthouse_too_old(PROTOCOL, reply.protocol))
        headers: Any = call.initial_metadata() or ()
        self.direct_address = str(dict(headers).get(DIRECT_ADDRESS, ""))
        if security.token:
            self._response = respond(security.token, service, reply.challenge)
            self.metadata = (("authorization", self._response.text),)

    def check(self, call: Any) -> None:
        """Verify the server's proof of the token. Call this before using any reply. Raises ServerNotAuthenticated."""
        if self._response is not None:
            if not self._response.is_proved_by(dict(call.initial_metadata() or ()).get("proof", "")):
                raise ServerNotAuthenticated(WRONG_TOKEN)
            self._response = None


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is reachable only from this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def target_of(address: str) -> str:
    """The gRPC target of an address in any of the forms of ``parse_address``; raises ValueError."""
    host, port = parse_address(address)
    if port == 0:
        raise ValueError(f"{address!r} has port 0: give the port on which the Lighthouse listens")
    return join_address(host, port)
