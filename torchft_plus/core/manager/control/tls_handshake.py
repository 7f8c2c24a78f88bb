"""Server-side TLS for asyncio that reports a failed handshake to both sides. asyncio would just drop the connection."""

from __future__ import annotations

import ssl
from typing import Any

from lighthouse.common.security import NO_TLS_ALERT, Tls, describe_tls_error, fill_context
from lighthouse.common.unauthenticated import RejectedCallers


class _Handshake(ssl.SSLObject):
    outgoing: ssl.MemoryBIO
    refusals: RejectedCallers
    failure: ssl.SSLError | None = None

    def do_handshake(self) -> None:
        if self.failure is not None:
            raise self.failure
        try:
            super().do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError, ssl.SSLEOFError):
            raise
        except ssl.SSLError as error:
            self.refusals.add(describe_tls_error(error))
            self.failure = error
            if not self.outgoing.pending:
                self.outgoing.write(NO_TLS_ALERT)  # OpenSSL sends no alert to a client without TLS
            # On any other exception asyncio would drop OpenSSL's alert for the client. With this one it sends the
            # alert, and calls again when the client disconnects or sends more. The handshake deadline still applies.
            raise ssl.SSLWantReadError from error


class _ServerContext(ssl.SSLContext):
    refusals: RejectedCallers

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *rest: Any, **more: Any) -> Any:
        handshake: Any = super().wrap_bio(incoming, outgoing, *rest, **more)
        handshake.outgoing = outgoing
        handshake.refusals = self.refusals
        return handshake


def reporting_server_context(tls: Tls, refusals: RejectedCallers) -> ssl.SSLContext:
    """As ``lighthouse.common.security.server_context``, for asyncio; failed handshakes go to ``refusals``."""
    context = _ServerContext(ssl.PROTOCOL_TLS_SERVER)
    context.sslobject_class = _Handshake
    context.refusals = refusals
    return fill_context(context, tls)
