"""A data network with one interface for each group, in a network namespace of this process and its children."""

from __future__ import annotations

import os
import subprocess

INTERFACE = "data"
"""A group's interface has this name, followed by the group's number."""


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
            name = f"{INTERFACE}{group}"
            _run("ip", "link", "add", name, "type", "veth", "peer", "name", f"peer{group}")
            _run("ip", "address", "add", f"{self._address(group)}/32", "dev", name)
            _run("ip", "link", "set", f"peer{group}", "up")
            _run("ip", "link", "set", name, "up")

    def fail_last_interface(self) -> None:
        """Silently drop all packets of the last group's interface, from now on."""
        address = self._address(self._groups - 1)
        _run("iptables", "-w", "10", "-A", "INPUT", "-d", address, "-j", "DROP")

    def _address(self, group: int) -> str:
        # Of two gloo ranks, the one with the lower address accepts the connection. All addresses are local, so both
        # ends of a connection have that address. The last group gets the lowest, which all its connections then have.
        return f"10.98.0.{self._groups - group}"


def _run(*command: str) -> None:
    try:
        subprocess.run(command, check=True, capture_output=True, text=True, timeout=60)
    except FileNotFoundError:
        raise RuntimeError(f"{command[0]} was not found: install iproute2 and iptables") from None
    except subprocess.CalledProcessError as error:
        raise RuntimeError(f"{' '.join(command)} failed: {error.stderr.strip()}") from None
