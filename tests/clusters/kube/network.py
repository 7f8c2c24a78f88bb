"""The cluster's network: a bridge in a namespace of its own. The namespaces have no names, and end with their last user."""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

GATEWAY = "10.244.0.1"
SERVICES = "10.96.0.0/24"
_FLAGS = {"net": 0x40000000, "pid": 0x20000000}
_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextlib.contextmanager
def in_namespace(kind: str, descriptor: int | None = None) -> Iterator[None]:
    """Put what this thread creates into a namespace, by default a new one."""
    with open(f"/proc/thread-self/ns/{kind}") as earlier:
        _check(_libc.unshare(_FLAGS[kind]) if descriptor is None else _libc.setns(descriptor, _FLAGS[kind]))
        try:
            yield
        finally:
            _check(_libc.setns(earlier.fileno(), _FLAGS[kind]))


class Namespace:
    """A new network namespace."""

    def __init__(self) -> None:
        with in_namespace("net"):
            self.descriptor = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        self.ip("link set lo up")

    def inside(self) -> contextlib.AbstractContextManager[None]:
        return in_namespace("net", self.descriptor)

    def ip(self, *lines: str) -> None:
        with self.inside():
            subprocess.run(["ip", "-batch", "-"], input="\n".join(lines), text=True, check=True, timeout=60)

    def close(self) -> None:
        os.close(self.descriptor)


class Network(Namespace):
    """The namespace of the bridge, in which the control plane runs."""

    def __init__(self) -> None:
        super().__init__()
        self._numbers = itertools.count(2)
        with self.inside():  # Each namespace has its own copy of these settings.
            settings = Path("/proc/sys/net/ipv4")
            (settings / "ip_forward").write_text("1")
            for interface in ("all", "default"):
                (settings / f"conf/{interface}/send_redirects").write_text("0")
        self.ip(
            "link add pods address 02:00:00:00:00:01 type bridge",
            f"address add {GATEWAY}/24 dev pods",
            "link set pods up",
            f"route add {SERVICES} dev pods",
        )

    def connect(self, pod: Namespace) -> str:
        """Give a pod its eth0, and return its address, which no earlier pod has had."""
        number = next(self._numbers)
        address = f"{GATEWAY.rpartition('.')[0]}.{number}"
        self.ip(
            f"link add pod{number} type veth peer name eth0 netns /proc/{os.getpid()}/fd/{pod.descriptor}",
            f"link set pod{number} master pods up",
            f"link set pod{number} type bridge_slave hairpin on",
        )
        pod.ip(f"address add {address}/24 dev eth0", "link set eth0 up", f"route add default via {GATEWAY}")
        return address
