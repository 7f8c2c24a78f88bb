"""A real etcd for one test."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path
from typing import Any

from lighthouse.common.web_api import ApiError, call_json
from torchft_plus.core.launch.host.ports import PortPicker

PORTS = PortPicker()


def start_daemon(folder: Path, name: str, *command: str) -> subprocess.Popen[bytes]:
    with (folder / f"{name}.log").open("ab") as log:
        return subprocess.Popen(command, stdout=log, stderr=log)


def eventually(call: Any, timeout_s: float = 90) -> Any:
    """Return the first true result of ``call``, retrying while the server does not answer."""
    end_s = time.monotonic() + timeout_s
    while True:
        try:
            if result := call():
                return result
        except ApiError:
            if time.monotonic() > end_s:
                raise
        assert time.monotonic() <= end_s, "timed out"
        time.sleep(0.05)


class Etcd:
    """A cluster of ``size`` members, with etcd's default timeouts."""

    def __init__(self, folder: Path, size: int, *flags: str) -> None:
        self._flags = flags
        self._folder, self.addresses = folder, [f"127.0.0.1:{PORTS.pick()}" for _ in range(size)]
        self._peers = [f"http://127.0.0.1:{PORTS.pick()}" for _ in range(size)]
        self.members: dict[int, subprocess.Popen[bytes]] = {}
        for index in range(size):
            self.start(index)

    def start(self, index: int) -> None:
        url, peer = f"http://{self.addresses[index]}", self._peers[index]
        cluster = ",".join(f"m{number}={one}" for number, one in enumerate(self._peers))
        self.members[index] = start_daemon(
            self._folder,
            f"etcd{index}",
            *(
                "etcd",
                f"--name=m{index}",
                f"--data-dir={self._folder}/etcd{index}",
                f"--initial-cluster={cluster}",
            ),
            *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
            *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
            *self._flags,
        )

    def leader(self) -> int:
        """Return the leader's index once all members agree on it."""

        def ask() -> list[int]:
            statuses = [
                call_json("POST", f"http://{one}/v3/maintenance/status", {}, timeout_s=1)[1]
                for one in self.addresses
            ]
            agree = len({one.get("leader") for one in statuses}) == 1
            return [
                index
                for index, one in enumerate(statuses)
                if agree and one.get("leader") == one["header"]["member_id"]
            ]

        return eventually(ask)[0]

    def close(self) -> None:
        for member in self.members.values():
            member.kill()
            member.wait()
