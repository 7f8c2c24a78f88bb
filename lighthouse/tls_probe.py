"""Diagnoses failed TLS connections to a gRPC server, for which gRPC itself gives no reason."""

from __future__ import annotations

import socket
import ssl
import time

from lighthouse.common.addresses import parse_address
from lighthouse.common.security import (
    SPEAKS_TLS,
    VARIABLES,
    Security,
    Tls,
    describe_tls_error,
    fill_context,
    is_mismatch,
)

_TLS_PROBE_S = 2.0
"""The wait for the diagnosis of a failed connection."""
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
"""The HTTP/2 client preface. The server answers with its settings."""
_TRIES = 3
_PAUSE_S = 0.1


def tls_mismatch(address: str, security: Security, timeout_s: float = _TLS_PROBE_S) -> str | None:
    """Find out whether the TLS settings of the two sides do not fit together. Blocks up to a few ``timeout_s``.

    Returns:
        An error message if there is certainly a mismatch. None if there is none, no server, or no clear result.
    """
    host, port = parse_address(address)
    try:
        if security.tls is None:
            return None if _answers(host, port, timeout_s) else _wants_tls(host, port, timeout_s)
        for _ in range(_TRIES):
            if _answers_tls(host, port, security.tls, timeout_s):
                return None
            time.sleep(_PAUSE_S)  # A server that is being killed is gone by the next try.
        # The server presented a valid certificate, but closed every connection without replying.
        return (
            f"the server does not accept this process's certificate: the one in {VARIABLES['tls_cert']} must come from the "
            f"authority that the Lighthouse has in {VARIABLES['tls_ca']}"
        )
    except ssl.SSLError as error:
        return describe_tls_error(error) if is_mismatch(error) else None
    except OSError:
        return None


def _answers(host: str, port: int, timeout_s: float) -> bool:
    with socket.create_connection((host, port), timeout_s) as connection:
        return _replies(connection)


def _replies(connection: socket.socket) -> bool:
    try:
        connection.sendall(_PREFACE)
        return bool(connection.recv(16))
    except (ConnectionError, ssl.SSLEOFError):  # Closing a socket that has unread data resets the connection.
        return False


def _wants_tls(host: str, port: int, timeout_s: float) -> str | None:
    context = ssl.create_default_context()
    # No data is sent; this only detects whether the server uses TLS.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with (
        socket.create_connection((host, port), timeout_s) as connection,
        context.wrap_socket(connection, do_handshake_on_connect=False) as wrapped,
    ):
        try:
            wrapped.do_handshake()
        except ssl.SSLError as error:
            return SPEAKS_TLS if "ALERT" in (error.reason or "") else None
        return SPEAKS_TLS


def _answers_tls(host: str, port: int, tls: Tls, timeout_s: float) -> bool:
    context = fill_context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), tls)
    # Without this, gRPC closes the connection as it does for a wrong certificate.
    context.set_alpn_protocols(["h2"])
    with (
        socket.create_connection((host, port), timeout_s) as connection,
        context.wrap_socket(connection, server_hostname=tls.name) as wrapped,
    ):
        return _replies(wrapped)
