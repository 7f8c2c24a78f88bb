"""The ``reconfigure`` API of torch 2.16 and of torchft's nightly builds, in which peers exchange handles."""

from __future__ import annotations

import json
import os
import secrets
import socket
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from torch._C import _distributed_c10d
from torch.distributed import TCPStore

from lighthouse.common.addresses import BIND_VARIABLE, join_address, numeric
from torchft_plus.core.communicators.stores import serve_store


@dataclass
class _ReconfigureOptions:
    """The arguments of ``ProcessGroup.reconfigure``, for a torch that lacks the class."""

    uuid: int = 0
    handles: list[str] | set[str] = field(default_factory=list[str])
    timeout: timedelta | None = None
    hints: dict[str, str] = field(default_factory=dict[str, str])


ReconfigureOptions: Any = getattr(_distributed_c10d, "ReconfigureOptions", _ReconfigureOptions)


class Identity:
    """What a process group's handle says: a unique id, and a store at which its peers meet if it is rank 0."""

    def __init__(self) -> None:
        self.replica_id = ""
        self.global_rank: int | None = None
        self.host = ""
        """The address to serve the store on. Default: ``TORCHFT_PLUS_BIND``, or else that of the host's name."""
        self._id = secrets.token_hex(16)
        self._store: TCPStore | None = None

    def handle(self, timeout_ms: int) -> str:
        """Return the handle, in torchft's format. The first call starts the store."""
        self._store = self._store or serve_store(self.host or _own_address(), timeout_ms)
        address = join_address(self._store.host, self._store.port)
        return json.dumps({"id": self._id, "store": address, "global_rank": self.global_rank})

    def place(self, options: Any) -> tuple[str, int, int]:
        """Return the store address, this group's rank and the world size for ``options``.

        Raises:
            ValueError: The handles are unordered or malformed, or do not include this group's exactly once.
        """
        if not isinstance(options.handles, list):
            raise ValueError("opts.handles is a set, which assigns no ranks: pass a list in rank order")
        try:
            peers = [(peer["id"], peer["store"]) for peer in map(json.loads, options.handles)]
        except (ValueError, TypeError, KeyError):
            raise ValueError(
                "opts.handles has a malformed entry: pass what get_reconfigure_handle() returns on each peer"
            ) from None
        ids = [peer_id for peer_id, _ in peers]
        if ids.count(self._id) != 1:
            raise ValueError("opts.handles must include this group's get_reconfigure_handle() exactly once")
        return f"{peers[0][1]}/torchft/{options.uuid}", ids.index(self._id), len(ids)

    def close(self) -> None:
        """Stop the store."""
        self._store = None


def _own_address() -> str:
    if configured := os.environ.get(BIND_VARIABLE):
        return numeric(configured)
    with suppress(OSError):
        return socket.gethostbyname(socket.gethostname())
    return "127.0.0.1"
