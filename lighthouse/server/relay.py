"""A standby's link to the active Lighthouse, with a store in Kubernetes.

A Service sends clients to every ready pod, and Helm waits until all pods are ready. So while the active Lighthouse serves,
a standby listens too, and forwards each connection to it. That includes the kubelet's probes.
"""

from __future__ import annotations

import logging
import math
import time
from typing import Any

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from lighthouse.common.addresses import join_address, parse_address
from lighthouse.common.deadlines import HOLDER_ANSWER_S
from lighthouse.common.security import Security
from lighthouse.rpc import is_loopback, open_channel, target_of
from lighthouse.server.election import Claim, Offer
from lighthouse.server.forwarder import Forwarder

logger = logging.getLogger(__name__)


class _Probe:
    """Checks the health of one holder without blocking. It asks by name, because another pod may inherit the address."""

    def __init__(self, name: str, address: str, security: Security) -> None:
        self._request = health_pb2.HealthCheckRequest(service=name)
        self._target = target_of(address)
        self._security = security
        self._channel: grpc.Channel | None = None
        self._call: Any = None

    def has_answered(self) -> bool:
        """Return whether the holder has said that it serves since the last call, and ask it again."""
        call = self._call
        if call is not None and not call.done():
            return False
        reply = call.result() if call is not None and call.code() is grpc.StatusCode.OK else None
        if reply is None:
            self.close()  # A new channel connects at once, without gRPC's backoff.
        self._ask()
        return reply is not None and reply.status == health_pb2.HealthCheckResponse.SERVING

    def close(self) -> None:
        """End the connection."""
        if self._channel is not None:
            self._channel.close()
        self._channel = None
        self._call = None

    def _ask(self) -> None:
        try:
            self._channel = self._channel or open_channel(self._target, self._security)
        except OSError:  # The TLS files are being replaced. The holder can still answer through the store.
            return
        stub: Any = health_pb2_grpc.HealthStub(self._channel)
        self._call = stub.Check.future(self._request, timeout=HOLDER_ANSWER_S)


def routes_to(offer: Offer, bind: str, http_bind: str) -> dict[str, str]:
    """Return the holder's address for each of a standby's. ``http_bind`` is empty without a dashboard."""
    host = parse_address(offer.address)[0]
    routes = {bind: offer.address}
    if http_bind and offer.http_port:
        routes[http_bind] = join_address(host, offer.http_port)
    # A Lighthouse on loopback may be insecure, so it must not become reachable from elsewhere.
    is_private = is_loopback(host)
    return {
        own: target for own, target in routes.items() if is_loopback(parse_address(own)[0]) or not is_private
    }


class Relay:
    """Follows the claims that a standby reads, until ``close``.

    Args:
        bind: This Lighthouse's gRPC address.
        http_bind: The address of its dashboard, or an empty string.
        security: Its credentials, which are also those of the active Lighthouse.
    """

    def __init__(self, bind: str, http_bind: str, security: Security) -> None:
        self._bind = bind
        self._http_bind = http_bind
        self._security = security
        self._holder = ("", "")
        """The name and the address that ``_probe`` and ``_forwarder`` lead to."""
        self._probe: _Probe | None = None
        self._forwarder: Forwarder | None = None
        self._routes: dict[str, str] = {}
        self._answered_s = -math.inf

    def follow(self, claim: Claim) -> bool:
        """Forward while the holder of ``claim`` serves. Return whether it has answered since the last call."""
        offer = claim.offer or Offer()
        if (claim.name, offer.address) != self._holder:
            self.close()
            self._holder = (claim.name, offer.address)
        if not offer.address:
            return False
        self._probe = self._probe or _Probe(claim.name, offer.address, self._security)
        has_answered = self._probe.has_answered()
        if has_answered:
            self._answered_s = time.monotonic()
        # With TLS, the kubelet only checks that the port is open.
        is_serving = time.monotonic() - self._answered_s < HOLDER_ANSWER_S
        self._listen(routes_to(offer, self._bind, self._http_bind) if is_serving else {})
        return has_answered

    def close(self) -> None:
        """Free the ports and end all connections, so that their clients look for the next holder."""
        if self._probe is not None:
            self._probe.close()
        if self._forwarder is not None:
            self._forwarder.close()
        self._probe = None
        self._forwarder = None
        self._routes = {}
        self._answered_s = -math.inf

    def _listen(self, routes: dict[str, str]) -> None:
        if routes == self._routes:
            return
        self._routes = routes
        self._forwarder = self._forwarder or Forwarder()
        name, address = self._holder
        try:
            self._forwarder.listen(routes)
        except OSError as error:
            logger.warning("cannot forward to the Lighthouse %s, but keeps standing by: %s", name, error)
            return
        if routes:
            logger.info("forwarding connections to the Lighthouse %s at %s", name, address)
        else:
            logger.warning(
                "the Lighthouse %s does not serve at %s: forwarding no new connections", name, address
            )
