"""Runs a script that was given no Lighthouse as one group, for debugging. Rank 0 serves a Lighthouse on a thread.

It raises an error instead if the job may have several groups:

- ``REPLICA_ID``, ``REPLICA_GROUP_ID`` or an empty ``TORCHFT_LIGHTHOUSE`` is set, or ``NUM_REPLICA_GROUPS`` is not 1.
- The script passes ``replica_id``, ``job_id`` or a ``min_replica_size`` above 1, or splits its data for several groups.
- The scheduler runs an array, numbered pods, or more tasks or nodes than the ``torch.distributed`` job has.
"""

from __future__ import annotations

import atexit
import functools
import ipaddress
import os
import sys
from dataclasses import replace
from datetime import timedelta

from torch.distributed import DistError, TCPStore

from lighthouse.common.addresses import join_address, parse_address, route_to
from torchft_plus.core.manager.settings import Settings, SettingsError
from torchft_plus.core.manager.start import group_store
from torchft_plus.core.process import deadlines


def with_own_lighthouse(settings: Settings) -> Settings:
    """Return ``settings`` with a Lighthouse that lasts as long as rank 0's process. Call on every rank.

    Raises:
        SettingsError: Another rank has not come to the same decision.
    """
    if settings.group_world_size == 1:
        host = "127.0.0.1"
        port = _serve(settings, "127.0.0.1")
    else:
        store = group_store.connect(settings)
        host = parse_address(settings.store_address)[0]
        if _is_one_host(settings, host):
            host = listens_at = "127.0.0.1"
        else:
            listens_at = "::" if ":" in host else "0.0.0.0"
        port = _agree(settings, store, listens_at)
    if settings.group_rank == 0:
        _announce()
    return replace(
        settings,
        lighthouse_address=join_address(host, port),
        bind_host=settings.bind_host or route_to(host, port),
    )


def _is_one_host(settings: Settings, master: str) -> bool:
    if master == "localhost" or os.environ.get("LOCAL_WORLD_SIZE") == str(settings.group_world_size):
        return True
    try:
        return ipaddress.ip_address(master).is_loopback
    except ValueError:
        return False


def _agree(settings: Settings, store: TCPStore, listens_at: str) -> int:
    """Wait until all ranks run alone, and return the port of rank 0's Lighthouse.

    Anyone can read the store, so the token never goes through it. Each rank has the given one, or the user's.
    """
    rank = settings.group_rank
    ranks = range(settings.group_world_size)
    # The store outlives a Manager, and torchrun's outlives a restart.
    prefix = f"torchft_plus/alone/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '')}"
    prefix += f"/{store.add(f'{prefix}/count/{rank}', 1)}"
    store.set(f"{prefix}/{rank}", "" if rank else str(_serve(settings, listens_at)))
    try:
        with group_store.naming_the_wait(settings, "the other ranks of its group to create their Managers"):
            store.wait([f"{prefix}/{peer}" for peer in ranks], timedelta(seconds=deadlines.RANKS_MEET_S))
    except DistError as error:
        raise SettingsError(
            f"rank {rank} has no Lighthouse address, but not all ranks of its group have joined it in running without"
            " one: create a Manager on every rank, and set TORCHFT_LIGHTHOUSE on all of them or on none"
        ) from error
    return int(store.get(f"{prefix}/0"))


def _serve(settings: Settings, host: str) -> int:
    """Start the Lighthouse, and return its port."""
    # Imported here, since no other rank needs the server.
    from lighthouse.server.threaded import LighthouseServer

    server = LighthouseServer(
        join_address(host, 0),
        expected_replicas=1,
        timeout_ms=settings.timeouts.timeout_ms,
        security=settings.security,
    )
    atexit.register(server.shutdown)
    return parse_address(server.address())[1]


@functools.cache
def _announce() -> None:
    print(
        "torchft-plus: there is no Lighthouse address, so this script runs alone, as one group without fault tolerance."
        " For several groups, start it with `torchft-plus run --replicas N`.",
        file=sys.stderr,
    )
