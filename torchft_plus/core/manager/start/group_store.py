"""The store at ``MASTER_ADDR:MASTER_PORT``, through which the ranks of a group find each other.

torchrun serves it. With any other launcher, rank 0 does so in ``init_process_group``, or here if its Manager comes first.
"""

from __future__ import annotations

import errno
import ipaddress
import logging
import os
import socket
import threading
from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta

from torch.distributed import DistError, TCPStore

from lighthouse.common.addresses import parse_address
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import deadlines

logger = logging.getLogger(__name__)

_served: list[TCPStore] = []
"""The store that this process serves, if any. It outlives the Manager, because other ranks may already use it for the next one."""


def connect(settings: Settings) -> TCPStore:
    """Return a client of the group's store. Rank 0 starts the store if nothing serves it.

    Raises:
        ConnectionError: The store did not answer in time.
    """
    host, port = parse_address(settings.store_address)
    timeout = timedelta(seconds=deadlines.RANKS_MEET_S)
    try:
        if settings.group_rank == 0 and _is_left_to_rank_0(settings.store_address):
            _serve(host, port, timeout)
        with naming_the_wait(settings, f"rank 0 to serve the group's store at {settings.store_address}"):
            return TCPStore(host, port, is_master=False, timeout=timeout)
    except DistError as error:
        raise ConnectionError(
            f"rank {settings.group_rank} did not reach its group's store at {settings.store_address} within "
            f"{deadlines.RANKS_MEET_S:g} s: create a Manager on every rank, and set MASTER_ADDR to the host of rank 0"
        ) from error


@contextmanager
def naming_the_wait(settings: Settings, awaited: str) -> Generator[None]:
    """Log what this rank is waiting for if the block takes long. Calls of a store cannot be interrupted to do so."""
    message = f"rank {settings.group_rank} is waiting for {awaited}, for at most {deadlines.RANKS_MEET_S:g} s"
    timer = threading.Timer(settings.timeouts.timeout_ms / 2000, logger.warning, ["%s", message])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def _is_left_to_rank_0(address: str) -> bool:
    """Return whether rank 0 must start the store at ``address`` if nothing serves it.

    A store whose address the script has passed is the script's own, and may start later.
    """
    is_master = address == f"{os.environ.get('MASTER_ADDR')}:{os.environ.get('MASTER_PORT')}"
    return is_master and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"


def _serve(host: str, port: int, timeout: timedelta) -> None:
    try:
        listener = _listen(host, port)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return  # It is served already.
        raise
    # With multi_tenant, a later init_process_group shares this server.
    _served[:] = [
        TCPStore(
            host,
            port,
            is_master=True,
            wait_for_workers=False,
            timeout=timeout,
            multi_tenant=True,
            master_listen_fd=listener.detach(),
        )
    ]


def _listen(host: str, port: int) -> socket.socket:
    """Listen on all interfaces, as torch does, unless ``host`` is a numeric loopback address."""
    try:
        is_loopback = ipaddress.ip_address(host).is_loopback
    except ValueError:
        is_loopback = False
    is_dual_stack = not is_loopback and socket.has_dualstack_ipv6()
    return socket.create_server(
        (host if is_loopback else "", port),
        family=socket.AF_INET6 if is_dual_stack or ":" in host else socket.AF_INET,
        backlog=socket.SOMAXCONN,
        dualstack_ipv6=is_dual_stack,
    )
