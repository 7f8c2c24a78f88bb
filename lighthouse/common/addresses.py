"""Parses addresses and validates names."""

from __future__ import annotations

import contextlib
import fcntl
import functools
import ipaddress
import os
import re
import socket
import struct
from concurrent.futures import Future
from pathlib import Path

from lighthouse.common import ownership
from lighthouse.common.background_calls import ends_within, start_reading
from lighthouse.common.text_files import read_bounded

MAX_ADDRESS_CHARS = 512
IN_FILE = "file:"
BIND_VARIABLE = "TORCHFT_PLUS_BIND"
LAST_LIGHTHOUSE_VARIABLE = "TORCHFT_PLUS_LAST_LIGHTHOUSE"
"""Set by an agent: what it has last written to the address file that ``TORCHFT_LIGHTHOUSE`` names."""
_KNOWN_FILE_S = 0.3
"""The wait for an address file whose earlier content is known."""
_SIOCGIFADDR = 0x8915  # Linux
NAME_RULE = "1 to 128 letters, digits or _.:@- that do not begin with a dot"


def is_name(text: str) -> bool:
    """True if ``text`` may name a replica group or a job (``NAME_RULE``). Such a name is safe in a path."""
    return re.fullmatch(r"(?!\.)[A-Za-z0-9_.:@-]{1,128}", text) is not None


def is_address(text: str, least_port: int = 1) -> bool:
    """True if ``parse_address`` takes ``text``. Port 0 only makes sense for listening."""
    try:
        return len(text) <= MAX_ADDRESS_CHARS and parse_address(text)[1] >= least_port
    except ValueError:
        return False


def parse_address(address: str) -> tuple[str, int]:
    """Split "host:port", "http://host:port" (or https) or "[::1]:port" into host (without brackets) and port.

    Raises:
        ValueError: if the address has none of these forms.
    """
    text = address.removeprefix("http://").removeprefix("https://").removesuffix("/")
    host, colon, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    host = host[1:-1] if bracketed else host
    plain = (
        host and host.isprintable() and not any(c in host for c in "[]/ @") and (bracketed or ":" not in host)
    )
    if not (colon and plain and port.isascii() and port.isdigit() and len(port) < 6 and int(port) < 65536):
        raise ValueError(
            f"{address[:120]!r} is not a valid address: use host:port, http://host:port or [ipv6]:port"
        )
    return host, int(port)


def join_address(host: str, port: int) -> str:
    """Host and port as one address; IPv6 hosts get brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_wildcard(address: str) -> bool:
    """True if ``address`` is one for listening on all interfaces."""
    return address.startswith(("0.0.0.0:", "[::]:"))


def open_listener(bind: str) -> socket.socket:
    """Listen on "host:port". The host "::" stands for all IPv4 and IPv6 addresses. Raises OSError."""
    host, port = parse_address(bind)
    is_both = host == "::" and socket.has_dualstack_ipv6()
    host = "0.0.0.0" if host == "::" and not is_both else host
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, dualstack_ipv6=is_both)


def candidates(address: str) -> list[str]:
    """Return the addresses at which a service may currently be listening.

    Args:
        address: one address, a comma-separated list, or "file:PATH" for a file that contains either.

    Raises:
        ValueError: an address is invalid.
        OSError: the file cannot be read, and this process knows no earlier content.
    """
    if address.startswith(IN_FILE) and not is_address(address):
        address = _address_file(address).read()
    found = address.split(",")
    for candidate in found:
        parse_address(candidate)
    return found


class _AddressFile:
    """Stands in for the file with its last content, while its storage fails or hangs."""

    def __init__(self, address: str) -> None:
        self._path = Path(address.removeprefix(IN_FILE))
        is_of_agent = address == os.environ.get("TORCHFT_LIGHTHOUSE")
        self._known = os.environ.get(LAST_LIGHTHOUSE_VARIABLE, "") if is_of_agent else ""
        self._overdue: Future[None] | None = None

    def read(self) -> str:
        if not self._known:
            self._refresh()
        elif self._overdue is None or self._overdue.done():
            with contextlib.suppress(RuntimeError):  # No thread can start while Python exits.
                reading = start_reading(self._refresh)
                self._overdue = None if ends_within(reading, _KNOWN_FILE_S) else reading
        return self._known

    def _refresh(self) -> None:
        self._known = read_bounded(self._path).decode(errors="replace").strip()


_address_file = functools.lru_cache(_AddressFile)
os.register_at_fork(after_in_child=_address_file.cache_clear)


def publish(path: Path, address: str) -> None:
    """Atomically write an address file for ``candidates``. Raises OSError."""
    ownership.write_own(path, address + "\n")


def route_to(host: str, port: int) -> str:
    """The numeric address of the interface that leads to ``host``. Nothing is sent. Raises OSError."""
    family, _, _, _, target = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(target)
        return str(probe.getsockname()[0])


def is_interface(name: str) -> bool:
    """Return whether this machine has a network interface of this name."""
    return any(name == interface for _, interface in socket.if_nameindex())


def numeric(host: str) -> str:
    """Return the numeric address of ``host``, which is an address, an interface such as "eth0", or a host name.

    Raises:
        ValueError: The name is unknown, or the interface has no IPv4 address.
    """
    if host == "localhost":
        return "127.0.0.1"
    with contextlib.suppress(ValueError):
        return str(ipaddress.ip_address(host.strip("[]")))
    fix = f"set {BIND_VARIABLE} to an interface or a numeric address of this machine"
    if not is_interface(host):
        try:
            return str(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][4][0])
        except OSError as error:
            raise ValueError(
                f"{host!r} is not an interface and cannot be looked up ({error}): {fix}"
            ) from error
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            answer = fcntl.ioctl(probe.fileno(), _SIOCGIFADDR, struct.pack("256s", host.encode()))
        except OSError as error:
            raise ValueError(
                f"the interface {host!r} has no IPv4 address ({error.strerror}): {fix}"
            ) from error
    return socket.inet_ntoa(answer[20:24])
