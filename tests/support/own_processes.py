"""What /proc shows of the processes that a test has started."""

import contextlib
import ipaddress
import os
import sys
from pathlib import Path

_TCP_LISTEN = "0A"
_UDP_UNCONNECTED = "07"
_ACCEPTS_CONNECTIONS = 1 << 16


def with_descendants(pid):
    """Return ``pid``, and the processes below it."""
    found = [pid]
    for task in Path(f"/proc/{pid}/task").glob("*"):
        with contextlib.suppress(OSError):  # It has ended meanwhile.
            for child in (task / "children").read_text().split():
                found += with_descendants(int(child))
    return found


def command_lines(pid):
    """Return what ``ps`` shows for ``pid`` and its descendants."""
    found = []
    for one in with_descendants(pid):
        with contextlib.suppress(OSError):
            found.append(os.fsdecode(Path(f"/proc/{one}/cmdline").read_bytes().replace(b"\0", b" ")))
    return found


def listeners(pid):
    """Return the protocol and the address of each socket on which ``pid`` or a descendant takes new peers."""
    own = set()
    for one in with_descendants(pid):
        for descriptor in Path(f"/proc/{one}/fd").glob("*"):
            with contextlib.suppress(OSError):
                own.add(os.readlink(descriptor))
    found = set()
    for table in ("tcp", "tcp6", "udp", "udp6"):
        for row in _rows(table):
            if f"socket:[{row[9]}]" in own and row[3] == (
                _TCP_LISTEN if "tcp" in table else _UDP_UNCONNECTED
            ):
                found.add((table[:3], _address(row[1])))
    for row in _rows("unix"):
        if f"socket:[{row[6]}]" in own and int(row[3], 16) & _ACCEPTS_CONNECTIONS:
            found.add(("unix", row[7].replace("@", "\0", 1)))
    return found


def _rows(table):
    path = Path("/proc/self/net", table)
    return [line.split() for line in path.read_text().splitlines()[1:]] if path.exists() else []


def _address(text):
    """The kernel prints an address as words of 32 bits."""
    digits, _, port = text.partition(":")
    words = (int(digits[start : start + 8], 16) for start in range(0, len(digits), 8))
    host = ipaddress.ip_address(b"".join(word.to_bytes(4, sys.byteorder) for word in words))
    return str(getattr(host, "ipv4_mapped", None) or host), int(port, 16)
