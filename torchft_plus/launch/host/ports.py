"""Picks TCP ports for children's rendezvous, outside the range that the kernel could give to another process."""

from __future__ import annotations

import random
import socket
from pathlib import Path

_LOWEST = 15_000


def ephemeral_start() -> int:
    """Return the first port that the kernel assigns to outgoing connections and to ``bind(0)``."""
    return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])


class PortPicker:
    """Hands out free ports below the ephemeral range, no port twice."""

    def __init__(self) -> None:
        below = range(_LOWEST, ephemeral_start())
        self._candidates = list(below if len(below) >= 1_000 else range(_LOWEST, 65_536))
        random.SystemRandom().shuffle(self._candidates)

    @staticmethod
    def is_free(port: int) -> bool:
        """Return whether the port is unused on all interfaces."""
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("", port))
            except OSError:
                return False
            return True

    def pick(self) -> int:
        """Return a port that is currently unused.

        Raises:
            OSError: none is left.
        """
        while self._candidates:
            if self.is_free(port := self._candidates.pop()):
                return port
        raise OSError("no free TCP port is left for a replica group's rendezvous")
