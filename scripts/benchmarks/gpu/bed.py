"""What the parts of ``bench gpu`` share: the machine, the assets, the time that is left, and how processes start."""

from __future__ import annotations

import os
import socket
import sys
import time
from argparse import Namespace
from contextlib import ExitStack
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path

from benchmarks.harness.children import ROOT, Child, Worker, environment
from benchmarks.harness.stage import Stage
from torchft_plus.core.device.sharing import as_own_host

STOCK, OURS, TORCHFT = "stock", "torchft_plus", "torchft"
_TORCHFT_LIGHTHOUSE = """
import sys, threading, torchft.coordination
server = torchft.coordination.LighthouseServer(
    bind=sys.argv[1], min_replicas=1, join_timeout_ms=10_000, quorum_tick_ms=10, heartbeat_timeout_ms=1000
)
threading.Event().wait()
"""
"""With a short heartbeat timeout. torchft's own program is not on the path if it was installed into a folder."""


def python_path() -> list[Path]:
    """Return the checkout's folders, and the inherited ones, which may hold packages that an image lacks."""
    inherited = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    return list(dict.fromkeys([ROOT, ROOT / "scripts", *(Path(one).resolve() for one in inherited)]))


def offline_environment(path: list[Path]) -> dict[str, str]:
    """Return the environment of a job that stays on this machine, and compiles no module twice."""
    return environment(path, NCCL_SOCKET_IFNAME="lo", HF_HUB_OFFLINE="1", PYTHONDONTWRITEBYTECODE="")


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def tail(log: Path, lines: int = 25) -> str:
    """Return a log's end, for a machine whose files are gone after the run."""
    text = log.read_text(errors="replace") if log.exists() else ""
    return "\n".join(f"    {line[:240]}" for line in text.splitlines()[-lines:])


class Bed:
    """One run of the bench. Everything runs on the first of its ``gpus``, or on CPUs if that number is 0."""

    def __init__(self, options: Namespace, gpus: int) -> None:
        self.options = options
        self.gpus = min(gpus, 1)
        self.folder = Path(options.scratch)
        self.environment = offline_environment(python_path())
        self.has_torchft = not options.no_torchft and find_spec("torchft") is not None
        self._end_s = time.monotonic() + 60 * options.minutes

    @property
    def left_s(self) -> float:
        """The time until the whole run must end."""
        return max(0.0, self._end_s - time.monotonic())

    @cached_property
    def assets(self) -> Path:
        from torchft_plus.titan import assets

        assets.make(self.folder / "assets", text="python", vocabulary=2048)
        return self.folder / "assets"

    def worker(self, stack: ExitStack, name: str, words: list[str], variables: dict[str, str]) -> Worker:
        """Start ``python -m benchmarks.gpu.WORDS``, which ends with ``stack``."""
        command = [sys.executable, "-P", "-m", f"benchmarks.gpu.{words[0]}", *words[1:]]
        worker = Worker(name, command, self.environment | variables, self.folder / f"{name}.log")
        stack.callback(worker.end)
        stack.callback(worker.process.kill)
        return worker

    def only_rank(self, group: int = 0) -> dict[str, str]:
        """Return the variables that torchrun would give a group's only rank."""
        place = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}
        place |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        return place | (as_own_host(self.environment | place, group, 1) if self.gpus else {})

    def lighthouse(self, stack: ExitStack, name: str, system: str) -> dict[str, str]:
        """Start the Lighthouse of ours or of torchft, and return the variables with which a group finds it."""
        if system == OURS:
            stage = stack.enter_context(Stage(self.options, name, python_path=python_path()))
            address = stage.lighthouse(1, 1)[1]
            return {"TORCHFT_LIGHTHOUSE": address, "REPLICA_ID": "replica_0", "NUM_REPLICA_GROUPS": "1"}
        address = f"127.0.0.1:{free_port()}"
        command = [sys.executable, "-c", _TORCHFT_LIGHTHOUSE, address]
        child = Child(
            "torchft's Lighthouse", command, self.environment, self.folder / f"{name}-lighthouse.log"
        )
        stack.callback(child.end)
        stack.callback(child.process.kill)
        return {"TORCHFT_LIGHTHOUSE": f"http://{address}"}

    def torchft_keys(self, group: int, groups: int) -> dict[str, object]:
        """Return the keys of torchtitan 0.2's own support for torchft."""
        return {
            "fault_tolerance.enable": True,
            "fault_tolerance.process_group": "nccl" if self.gpus else "gloo",
            "fault_tolerance.group_size": groups,
            "fault_tolerance.replica_id": group,
        }
