"""The cluster's network: a bridge in a namespace of its own. The namespaces have no names, and end with their last user."""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator

GATEWAY = "10.250.0.1"
"""The address of the control plane and the name server."""
SERVICES = "10.96.0.0/24"
_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


def node_address(index: int) -> str:
    return f"10.250.0.{10 + index}"


def pod_range(index: int) -> str:
    return f"10.244.{index}.0/24"


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextlib.contextmanager
def _in_namespace(descriptor: int | None = None) -> Iterator[None]:
    """Put what this thread creates into a network namespace, by default a new one."""
    with open("/proc/thread-self/ns/net") as earlier:
        _check(_libc.unshare(_CLONE_NEWNET) if descriptor is None else _libc.setns(descriptor, _CLONE_NEWNET))
        try:
            yield
        finally:
            _check(_libc.setns(earlier.fileno(), _CLONE_NEWNET))


class Namespace:
    """A new network namespace."""

    def __init__(self) -> None:
        with _in_namespace():
            self.descriptor = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        self.ip("link set lo up")

    def inside(self) -> contextlib.AbstractContextManager[None]:
        return _in_namespace(self.descriptor)

    def ip(self, *lines: str) -> None:
        with self.inside():
            subprocess.run(["ip", "-batch", "-"], input="\n".join(lines), text=True, check=True, timeout=60)

    def close(self) -> None:
        os.close(self.descriptor)


class Network(Namespace):
    """The namespace of the bridge, in which the control plane runs. It has no default route."""

    def __init__(self) -> None:
        super().__init__()
        self.ip(
            # A bridge without its own address changes it as ports are added, and earlier nodes would keep the old one.
            "link add nodes address 02:00:00:00:00:01 type bridge",
            f"address add {GATEWAY}/24 dev nodes",
            "link set nodes up",
        )

    def connect(self, node: Namespace, index: int, count: int) -> None:
        """Give one of ``count`` nodes its eth0, and the routes to the other nodes' pods."""
        self.ip(
            f"link add node{index} type veth peer name eth0 netns /proc/{os.getpid()}/fd/{node.descriptor}",
            f"link set node{index} master nodes up",
            f"route add {pod_range(index)} via {node_address(index)}",
        )
        others = [other for other in range(count) if other != index]
        node.ip(
            f"address add {node_address(index)}/24 dev eth0",
            "link set eth0 up",
            f"route add default via {GATEWAY}",
            *(f"route add {pod_range(other)} via {node_address(other)}" for other in others),
        )
