"""Chooses the local address that a backend binds to. The address is always numeric, so peers need no DNS lookup."""

from __future__ import annotations

import os

from torch.distributed import PrefixStore, Store, TCPStore

from lighthouse.common.addresses import BIND_VARIABLE, route_to
from lighthouse.common.addresses import numeric as numeric

_ANY_PORT = 9  # a datagram socket sends nothing on connect; the port is never used


def bind_address(store: Store) -> str:
    """Return the numeric address for the connections of a communicator that finds its peers through ``store``.

    This is ``TORCHFT_PLUS_BIND`` if set, otherwise the local address that routes to a TCP store, otherwise loopback.
    """
    configured = os.environ.get(BIND_VARIABLE)
    if configured:
        return numeric(configured)
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    if not isinstance(store, TCPStore):
        return "127.0.0.1"
    address = numeric(store.host)
    try:
        return route_to(address, _ANY_PORT)
    except OSError:
        return "::1" if ":" in address else "127.0.0.1"
