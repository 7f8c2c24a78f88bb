"""Finds the TCP connections of one gloo group from the addresses that gloo publishes in the store.

gloo has no abort: a pending operation ends only at its timeout or when one of its connections breaks. So we abort a group
by shutting down its connections. Each rank's store record (key ``0/{rank}``) holds a host name, the ``sockaddr`` of its
listener and pair numbers, each prefixed by its length. A connection belongs to the group if its local port is this rank's
listening port, or its remote address is a peer's listener. The format is internal to gloo, so a record that cannot be parsed
yields no connections, and the caller falls back to gloo's timeout.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass

_LENGTH = struct.Struct("<Q")
_MAX_HOST_NAME_BYTES = 1024
_BYTE_COUNTERS = struct.Struct("=120xQQ")
"""``tcpi_bytes_acked`` and ``tcpi_bytes_received`` in Linux's ``struct tcp_info``."""
Endpoint = tuple[str, int]
"""Numeric address and port."""


def parse_listener(record: bytes) -> Endpoint | None:
    """Return the listening address in one rank's store record, or None if the record cannot be parsed."""
    try:
        (host_bytes,) = _LENGTH.unpack_from(record, 0)
        if host_bytes > _MAX_HOST_NAME_BYTES:
            return None
        at = _LENGTH.size + host_bytes
        (address_bytes,) = _LENGTH.unpack_from(record, at)
        at += _LENGTH.size
        if at + address_bytes > len(record):
            return None
        return _parse_sockaddr(record[at : at + address_bytes])
    except struct.error:
        return None


def _parse_sockaddr(address: bytes) -> Endpoint | None:
    (family,) = struct.unpack_from("=H", address, 0)
    (port,) = struct.unpack_from("!H", address, 2)
    if family == socket.AF_INET:
        return socket.inet_ntop(socket.AF_INET, address[4:8]), port
    if family == socket.AF_INET6:
        return socket.inet_ntop(socket.AF_INET6, address[8:24]), port
    return None


@dataclass(frozen=True, slots=True)
class Connection:
    """A duplicate of one of the group's sockets, which we may shut down and close."""

    socket: socket.socket
    peer_rank: int | None
    """The rank at the other end. It is known for connections that this rank opened, and in a group of two."""

    def is_broken(self) -> bool:
        """Return True if the other end has closed or reset the connection, even if data is still unread."""
        poller = select.poll()
        poller.register(self.socket, select.POLLRDHUP)
        return bool(poller.poll(0))


class GroupSockets:
    """Duplicates of all sockets of one gloo group on this rank, taken once the group is connected.

    We keep duplicates because gloo closes its descriptors when a peer fails, and the numbers are then reused.
    """

    def __init__(self, connections: Iterable[Connection]) -> None:
        self._connections = tuple(connections)

    def __len__(self) -> int:
        return len(self._connections)

    def shut_down(self) -> None:
        """Shut down every connection in both directions, so that pending operations fail here and on the peers."""
        for connection in self._connections:
            try:
                connection.socket.shutdown(socket.SHUT_RDWR)
            except OSError:
                continue  # The peer or this process has already closed it.

    def transferred_bytes(self) -> int:
        """Return the bytes that were sent and acknowledged, or received. 0 if the kernel does not count them."""
        total = 0
        for connection in self._connections:
            with contextlib.suppress(OSError, AttributeError, struct.error):
                info = connection.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTE_COUNTERS.size)
                total += sum(_BYTE_COUNTERS.unpack(info))
        return total

    def wait_broken(self, timeout_ms: int | None = None) -> bool:
        """Wait until a connection is broken, by its other end or by ``shut_down``. Return False on timeout."""
        poller = select.poll()
        for connection in self._connections:
            poller.register(connection.socket, select.POLLRDHUP)
        return bool(poller.poll(timeout_ms))

    def broken_peer(self) -> int | None:
        """Return the peer's rank if exactly one connection is broken and its rank is known, else None.

        If several are broken, a healthy peer may have aborted in response to the failed one, so no rank is blamed.
        """
        broken = [connection for connection in self._connections if connection.is_broken()]
        return broken[0].peer_rank if len(broken) == 1 else None

    def leave_to_parent(self) -> None:
        """Release the connections in a forked child, such as a data loader worker, without shutting them down.

        Otherwise the peers would not see the parent's death while the child lives. The descriptors are redirected to /dev/null
        instead of closed, so that gloo cannot later close a reused number.
        """
        inodes = {os.fstat(connection.socket.fileno()).st_ino for connection in self._connections}
        nothing = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
        for descriptor in _descriptors():
            try:
                if os.fstat(descriptor).st_ino in inodes:
                    os.dup2(nothing, descriptor, inheritable=False)
            except OSError:
                continue  # The descriptor that listed the directory is already closed.
        os.close(nothing)

    def close(self) -> None:
        """Close the duplicates."""
        for connection in self._connections:
            connection.socket.close()


def find_sockets(listeners: Mapping[int, Endpoint], own_rank: int) -> GroupSockets:
    """Search this process's sockets for the connections of one group.

    Args:
        listeners: The listening address of every rank of the group.
        own_rank: This process's rank in the group.
    """
    own_port = listeners[own_rank][1]
    rank_of = {endpoint: rank for rank, endpoint in listeners.items() if rank != own_rank}
    found: list[Connection] = []
    for descriptor in _descriptors():
        # The list includes the descriptor that read the directory, whose number the first duplicate may have reused.
        if any(descriptor == known.socket.fileno() for known in found):
            continue
        duplicate = _duplicate_tcp(descriptor)
        if duplicate is None:
            continue
        local = duplicate.getsockname()
        remote = _peer(duplicate)
        peer_rank = rank_of.get((str(remote[0]), int(remote[1]))) if remote else None
        if remote and (local[1] == own_port or peer_rank is not None):
            sole_peer = next(iter(rank_of.values())) if len(rank_of) == 1 else None
            found.append(Connection(duplicate, peer_rank if peer_rank is not None else sole_peer))
        else:
            duplicate.close()
    return GroupSockets(found)


def open_descriptors() -> set[tuple[int, int]]:
    """Return the device and inode of every file that this process has open."""
    found: set[tuple[int, int]] = set()
    for descriptor in _descriptors():
        with contextlib.suppress(OSError):
            found.add(_identity(descriptor))
    return found


def connections(spared: Collection[tuple[int, int]] = ()) -> Iterator[socket.socket]:
    """Yield a temporary duplicate of each TCP socket of this process, except those in ``spared`` (see ``open_descriptors``)."""
    for descriptor in _descriptors():
        if (duplicate := _duplicate_tcp(descriptor)) is not None:
            with duplicate:
                if _identity(duplicate.fileno()) not in spared:
                    yield duplicate


def break_connections(spared: Collection[tuple[int, int]] = ()) -> None:
    """Shut down the ``connections`` of this process in both directions, as its death would. Listeners stay open."""
    for connection in connections(spared):
        if _peer(connection) is not None:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


def _identity(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino


def _descriptors() -> list[int]:
    for folder in ("/proc/self/fd", "/dev/fd"):
        try:
            return [int(name) for name in os.listdir(folder)]
        except OSError:
            continue
    return []


def _duplicate_tcp(descriptor: int) -> socket.socket | None:
    """Duplicate a descriptor if it is a TCP socket. Only the duplicate is inspected, since the number may be reused."""
    try:
        number = os.dup(descriptor)
    except OSError:
        return None
    try:
        duplicate = socket.socket(fileno=number)
    except OSError:
        os.close(number)
        return None
    if duplicate.family in (socket.AF_INET, socket.AF_INET6) and duplicate.type == socket.SOCK_STREAM:
        return duplicate
    duplicate.close()
    return None


def _peer(connection: socket.socket) -> tuple[str, int] | None:
    try:
        name = connection.getpeername()
    except OSError:  # a listener
        return None
    return str(name[0]), int(name[1])
