"""A data network with one interface for each group, in a network namespace of this process and its children."""

from __future__ import annotations

import os
import subprocess

_SUBNET = "10.98.0.0/24"
_FIRST_GID = 60_000


class DataNetwork:
    """Moves the calling thread into a new namespace, in which loopback is the management network.

    Raises:
        RuntimeError: the namespace cannot be made.
    """

    def __init__(self, groups: int) -> None:
        self._groups = groups
        try:
            os.unshare(os.CLONE_NEWNET)
        except OSError as error:
            raise RuntimeError(f"a network namespace needs root: {error}") from None
        _run("ip", "link", "set", "lo", "up")
        for group in range(groups):
            name = _interface(group)
            _run("ip", "link", "add", name, "type", "veth", "peer", "name", f"peer{group}")
            _run("ip", "address", "add", f"{_address(group)}/32", "dev", name)
            _run("ip", "link", "set", f"peer{group}", "up")
            _run("ip", "link", "set", name, "up")

    def fail_last_interface(self) -> None:
        """Silently drop the packets between the last group and the others, from now on."""
        last = self._groups - 1
        address = _address(last)
        # All addresses are local, so a packet's source does not show which group has sent it. Its socket's owner does.
        owner = ["--gid-owner", str(_FIRST_GID + last)]
        drop = ["iptables", "-w", "10", "-A", "OUTPUT", "-j", "DROP"]
        _run("iptables", "-w", "10", "-A", "OUTPUT", "-d", address, "-m", "owner", *owner, "-j", "ACCEPT")
        _run(*drop, "-d", address)
        _run(*drop, "-d", _SUBNET, "-m", "owner", *owner)


def join(group: int) -> str:
    """Make this process a part of ``group``, before it opens a socket. Return the address of the group's interface."""
    os.setgid(_FIRST_GID + group)
    os.environ["GLOO_SOCKET_IFNAME"] = _interface(group)
    return _address(group)


def _interface(group: int) -> str:
    return f"data{group}"


def _address(group: int) -> str:
    return f"10.98.0.{group + 1}"


def _run(*command: str) -> None:
    try:
        subprocess.run(command, check=True, capture_output=True, text=True, timeout=60)
    except FileNotFoundError:
        raise RuntimeError(f"{command[0]} was not found: install iproute2 and iptables") from None
    except subprocess.CalledProcessError as error:
        raise RuntimeError(f"{' '.join(command)} failed: {error.stderr.strip()}") from None
