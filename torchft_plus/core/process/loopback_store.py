"""Keeps the group's store on loopback in a local run. Our ``sitecustomize`` also loads this file, so it imports no package.

``init_process_group`` makes rank 0 listen on all interfaces, whatever ``MASTER_ADDR`` is. But it shares a server that its
process already has on that port, so one is started on a bound socket just before.
"""

from __future__ import annotations

import os
import socket
import sys
from importlib.machinery import PathFinder
from typing import Any

VARIABLE = "TORCHFT_PLUS_LOOPBACK_STORE"
"""Set for the ranks of a local run."""
_MODULE = "torch.distributed.rendezvous"
_HOST = "127.0.0.1"


def install() -> None:
    """In a rank of a local run, patch torch now or when it is imported. This covers a command that replaces ``PYTHONPATH``."""
    from torchft_plus.core.process.after_import import AfterImport

    if not os.environ.get(VARIABLE):
        return
    if _MODULE in sys.modules:
        patch(sys.modules[_MODULE])
    elif PathFinder in sys.meta_path:
        # The hook of our sitecustomize also waits for this module, and must be asked first.
        sys.meta_path.insert(
            sys.meta_path.index(PathFinder), AfterImport(_MODULE, lambda: patch(sys.modules[_MODULE]))
        )


def patch(module: Any) -> None:
    """Patch ``torch.distributed.rendezvous``. Doing so twice is harmless."""
    if (stock := getattr(module, "_create_c10d_store", None)) is None:
        return

    def create(host: str, port: int, rank: int, *args: Any, **kwargs: Any) -> Any:
        server = _serve(port) if rank == 0 and _is_store_of_group(host, port) else None
        try:
            return stock(host, port, rank, *args, **kwargs)
        finally:
            del server  # From here on, the server lasts as long as torch's store, as it would have anyway.

    module._create_c10d_store = create


def _is_store_of_group(host: str, port: int) -> bool:
    """A nested torchrun serves the store of its own workers."""
    is_master = (host, str(port)) == (_HOST, os.environ.get("MASTER_PORT"))
    return is_master and port != 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"


def _serve(port: int) -> object:
    from torch.distributed import TCPStore

    try:
        listener = socket.create_server((_HOST, port), backlog=socket.SOMAXCONN)
    except OSError:  # It is served already, or torch reports why it cannot be.
        return None
    return TCPStore(
        _HOST,
        port,
        is_master=True,
        wait_for_workers=False,
        multi_tenant=True,
        master_listen_fd=listener.detach(),
    )
