"""Lets a process initialise ``torch.distributed`` although its parent has done so.

A tool that checks its ``TrainingArguments`` and then trains in a child does that. The parent keeps serving the group's
store, so the child becomes a client, and uses keys of its own.
"""

from __future__ import annotations

import os
from datetime import timedelta
from typing import Any

VARIABLE = "TORCHFT_PLUS_STORE_USERS"
"""The ids of the processes of this rank that have opened the store, oldest first. Children inherit it."""


def patch(module: Any) -> None:
    """Patch ``torch.distributed.rendezvous``."""
    stock = module._create_c10d_store

    def create(
        host: str, port: int, rank: int, size: int, timeout: timedelta, *args: Any, **kwargs: Any
    ) -> Any:
        from torch.distributed import DistError, PrefixStore, TCPStore

        if str(port) != os.environ.get("MASTER_PORT"):
            return stock(host, port, rank, size, timeout, *args, **kwargs)
        ancestors = [pid for pid in os.environ.get(VARIABLE, "").split() if pid != str(os.getpid())]
        os.environ[VARIABLE] = " ".join([*ancestors, str(os.getpid())])
        try:
            store = stock(host, port, rank, size, timeout, *args, **kwargs)
        except DistError as error:
            if not ancestors or "EADDRINUSE" not in str(error):
                raise
            store = TCPStore(host, port, is_master=False, timeout=timeout)
        return PrefixStore(f"child {len(ancestors)}", store) if ancestors else store

    module._create_c10d_store = create
