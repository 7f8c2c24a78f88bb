"""The processes of one measurement, of either system."""

from __future__ import annotations

import json
import socket
import sys
from argparse import Namespace
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.harness.children import ROOT, Child, Worker, environment, wait_until
from lighthouse.common.addresses import parse_address


class Stage(ExitStack):
    """Starts Lighthouses and workers on loopback, and stops them on exit.

    Args:
        options: the bench's options.
        name: the log folder's name.
        system: "torchft_plus", or "torchft", which runs in its own environment.
        checkout: where our code is taken from.
        python: the interpreter for our code.
        python_path: further folders in which our code finds its packages.
    """

    def __init__(
        self,
        options: Namespace,
        name: str,
        system: str = "torchft_plus",
        checkout: Path = ROOT,
        python: str = sys.executable,
        python_path: Sequence[Path] = (),
    ) -> None:
        super().__init__()
        self.folder = Path(options.scratch) / f"{system}-{name}"
        self.folder.mkdir(parents=True)
        self.events = self.folder / "events" / "lighthouse.jsonl"
        self.system, self.is_ours = system, system == "torchft_plus"
        self._python = python if self.is_ours else options.torchft_python
        self._env = environment(
            [checkout, ROOT / "scripts", *python_path] if self.is_ours else [ROOT / "scripts"]
        )

    def worker(
        self, name: str, module: str, on_line: Callable[[Any], None] | None = None, **env: str
    ) -> Worker:
        """Start ``benchmarks.<module>`` with extra environment variables."""
        command = [self._python, "-P", "-m", f"benchmarks.{module}"]
        worker = Worker(name, command, self._env | env, self.folder / f"{name}.log", on_line)
        self.callback(worker.end)
        self.callback(worker.process.kill)
        return worker

    def lighthouse(self, least: int, expected: int, *arguments: str, address: str = "") -> tuple[Child, str]:
        """Start a Lighthouse. Returns the process and its host:port.

        Args:
            least: the minimum quorum size.
            expected: expected groups; not passed to torchft's.
            arguments: extra command-line arguments.
            address: its predecessor's address, whose store it takes over.

        Raises:
            ChildFailed: it does not listen.
        """
        if self.is_ours:
            command = [self._python, "-P", "-m", "lighthouse", "--expected_replicas", str(expected)]
            command += ["--store", str(self.folder / "lighthouse.sqlite")]
        else:
            command = [str(Path(self._python).with_name("torchft_lighthouse"))]
            with socket.create_server(("127.0.0.1", 0)) as probe:
                address = address or f"127.0.0.1:{probe.getsockname()[1]}"
        command += ["--bind", address or "127.0.0.1:0", "--min_replicas", str(least), *arguments]
        env = self._env | {"TORCHFT_PLUS_EVENTS": str(self.events.parent)}
        child = Child(f"the Lighthouse of {self.system}", command, env, self.folder / "lighthouse.log")
        self.callback(child.end)
        wait_until(
            lambda: _accepts(address) if address else self._announced(), f"{child.name} to listen", [child]
        )
        return child, address or self._announced()

    def _announced(self) -> str:
        lines = self.events.read_text(encoding="utf-8").split("\n")[:-1] if self.events.exists() else []
        return next((one["address"] for one in map(json.loads, lines) if one["kind"] == "listening"), "")


def _accepts(address: str) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(parse_address(address)) == 0
