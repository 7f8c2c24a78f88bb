"""Picks TCP ports for children's rendezvous, outside the range that the kernel could give to another process."""

from __future__ import annotations

import contextlib
import random
import socket
from pathlib import Path

_LOWEST = 15_000


def ephemeral_start() -> int:
    """Return the first port that the kernel assigns to outgoing connections and to ``bind(0)``."""
    return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])


def _reserve(port: int) -> bool:
    """Reserve a port until its server has started, and return False if it is in use or reserved.

    The reservation is a closed connection in ``TIME_WAIT``. For a minute, the kernel then refuses the port to sockets
    without ``SO_REUSEADDR``, such as the probe of another launcher on this host.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        try:
            probe.bind(("", port))
        except OSError:
            return False
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.settimeout(0)
        # The socket connects to itself. Where that fails, the port is still free, although it is not reserved.
        with contextlib.suppress(OSError):
            probe.connect(("127.0.0.1", port))
        return True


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
        """Return a port that is currently unused, and that no other picker on this host returns within a minute.

        The server must bind it with ``SO_REUSEADDR``, as torch's store and gRPC do.

        Raises:
            OSError: none is left.
        """
        while self._candidates:
            if _reserve(port := self._candidates.pop()):
                return port
        raise OSError("no free TCP port is left for a replica group's rendezvous")
