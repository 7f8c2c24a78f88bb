"""Closes inherited connections in forked children, such as data loader workers, so that they cannot hide a parent's
death.
"""

from __future__ import annotations

import contextlib
import os
import socket
import stat

_ports: set[int] = set()


def drop_in_children(port: int) -> None:
    """Make children forked from now on close their inherited connections to ``port``.

    gRPC does not expose its file descriptors, so they are identified by their remote port.
    """
    _ports.add(port)


def _drop() -> None:
    if not _ports:
        return
    with contextlib.suppress(OSError), socket.socket() as unconnected:
        for descriptor in map(int, os.listdir("/dev/fd")):
            if _peer_port(descriptor) in _ports:
                # Keep the descriptor number in use, or its owner could write to a file that the child opens later.
                os.dup2(unconnected.fileno(), descriptor, inheritable=False)


def _peer_port(descriptor: int) -> int | None:
    with contextlib.suppress(OSError):
        if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            # With SOCK_NONBLOCK, Python does not change the descriptor's flags, which the parent shares.
            kind = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)
            with socket.socket(type=kind, fileno=os.dup(descriptor)) as copy:
                if copy.family in (socket.AF_INET, socket.AF_INET6):
                    return int(copy.getpeername()[1])
    return None


os.register_at_fork(after_in_child=_drop)
