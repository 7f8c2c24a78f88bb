"""A run under ``torchft-plus run``, as ``bench gpu`` and ``tests/gpu`` watch it."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from benchmarks.gpu.bed import tail
from benchmarks.harness.children import Child, ChildFailed

Event = dict[str, Any]
LAUNCHER = (sys.executable, "-P", "-m", "torchft_plus")


class Launched:
    """Starts the launcher on ``file``, with further ``arguments``. The run's folder is beside that file."""

    def __init__(self, file: Path, environment: Mapping[str, str], arguments: Sequence[str] = ()) -> None:
        self.folder = file.with_name("run")
        command = [*LAUNCHER, "run", str(file), f"--launch.folder={self.folder}", *arguments]
        self.child = Child(file.parent.name, command, environment, file.with_name("console.log"))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.child.end()

    def events(self, log: str, kind: str, after_s: float = 0.0) -> list[Event]:
        """Return the events of one kind in a log, such as "launcher" or "replica_0.0", since a time."""
        file = self.folder / "events" / f"{log}.jsonl"
        lines = file.read_text(encoding="utf-8").split("\n")[:-1] if file.exists() else []
        events = (json.loads(line) for line in lines if line.endswith("}") and f'"{kind}"' in line)
        return [one for one in events if one["kind"] == kind and one["time"] > after_s]

    def wait_for[T](self, find: Callable[[], T], what: str, limit_s: float) -> T:
        """Poll ``find`` until its result is true, and return that. Raises ChildFailed."""
        end_s = time.monotonic() + limit_s
        while not (found := find()):
            if not self.child.alive:
                raise ChildFailed(f"{self.child.name} ended before {what}\n{self.logs()}")
            if time.monotonic() > end_s:
                raise ChildFailed(f"{self.child.name}: waited {limit_s:.0f} s for {what}\n{self.logs()}")
            time.sleep(0.1)
        return found

    def logs(self) -> str:
        """Return the ends of the launcher's output and of each group's first log."""
        logs = [self.child.log, *sorted(self.folder.glob("logs/replica_*.0.log"))]
        return "\n".join(f"  {log.name}:\n{tail(log, 15)}" for log in logs)

    def divergences(self, groups: int) -> list[Event]:
        """Return the events in which the sentinel has found replicas that differ, in order."""
        found = [one for group in range(groups) for one in self.events(f"replica_{group}.0", "divergence")]
        return sorted(found, key=lambda one: one["time"])
