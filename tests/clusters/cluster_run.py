"""A run of real trainers under the real launcher, on any backend, observed through its run folder."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from signalling import kill

ROOT = Path(__file__).parents[2]
PROGRAM = [sys.executable, "-m", "torchft_plus"]
TOKEN = "a-token-for-tests-0123456789"
Event = dict[str, Any]


class ClusterRun:
    """Its run file is ``run.toml`` in ``directory``. Nothing is started before ``launch``.

    Args:
        directory: the working directory of all its processes.
        groups: the number of replica groups.
        keys: further lines of the file, which begin within [launch].
        timeout_ms: the heartbeat limit is a twelfth of it.
    """

    def __init__(
        self,
        directory: Path,
        groups: int,
        keys: str = "",
        fault_tolerance: str = "",
        timeout_ms: int = 30_000,
    ) -> None:
        self.directory, self.folder = directory, directory / "run"
        self.names = [f"replica_{index}" for index in range(groups)]
        self.mark = f"mark-{uuid.uuid4().hex}"
        self.environment = {**os.environ, "PYTHONPATH": str(ROOT), "TORCHFT_PLUS_MARK": self.mark}
        self.processes: list[subprocess.Popen[bytes]] = []
        self.launcher: subprocess.Popen[bytes] | None = None
        command = json.dumps(["python", str(Path(__file__).with_name("stand_in.py"))])
        (directory / "run.toml").write_text(
            f"[fault_tolerance]\nenable = true\ndigest_every = 1\ntimeout_ms = {timeout_ms}\n{fault_tolerance}\n"
            f'[launch]\nreplicas = {groups}\nfolder = "run"\ncommand = {command}\n'
            f"{keys}\n"
        )

    def start(self, name: str, command: Sequence[str], **variables: str) -> subprocess.Popen[bytes]:
        with (self.directory / f"{name}.out").open("ab") as output:
            environment = self.environment | variables
            self.processes.append(
                subprocess.Popen(command, cwd=self.directory, env=environment, stdout=output, stderr=output)
            )
        return self.processes[-1]

    def launch(self, *arguments: str, before: Sequence[str] = (), **variables: str) -> None:
        self.launcher = self.start(
            "launcher", [*before, *PROGRAM, "run", "run.toml", *arguments], **variables
        )

    def tool(self, *words: str, status: int = 0) -> str:
        """Run a torchft-plus command and return its output."""
        done = subprocess.run(
            [*PROGRAM, *words],
            cwd=self.directory,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=240,  # Some commands import torchtitan to check the run file.
            input="",
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def events(self, log: str, kind: str, after: float = 0.0, **fields: object) -> list[Event]:
        """Return matching events from the run folder."""
        return read_events(self.folder / "events" / f"{log}.jsonl", kind, after, fields)

    def life(self, name: str) -> Event:
        return self.events("launcher", "spawn", replica_id=name)[-1]

    def until(self, condition: Callable[[], object], what: str, timeout_s: float = 150) -> None:
        end_s = time.monotonic() + timeout_s
        while not condition():
            assert time.monotonic() < end_s, f"timed out waiting for {what}"
            assert self.launcher is None or self.launcher.poll() is None or condition(), (
                f"the launcher ended before {what}"
            )
            time.sleep(0.1)

    def await_all(self, after: float = 0.0, names: Sequence[str] = ()) -> float:
        """Wait until these groups, by default all, have committed five steps together. Return the time of the first."""
        names = names or self.names

        def together(name: str) -> list[Event]:
            return self.events(f"{name}.0", "commit", after, contributed=True, contributors=len(names))

        self.until(lambda: all(len(together(name)) >= 5 for name in names), f"{names} to train together")
        return together(names[0])[0]["time"]

    def await_life(self, name: str, after: float) -> float:
        """Wait until a new incarnation of the group trains with all others. Return the seconds to its first commit."""
        self.until(lambda: self.life(name)["time"] > after, f"a restart of {name}")
        return self.await_all(self.events_of_start(name, after)) - after

    def events_of_start(self, name: str, after: float) -> float:
        self.until(lambda: self.events(f"{name}.0", "start", after), f"{name} to start")
        return self.events(f"{name}.0", "start", after)[-1]["time"]

    def longest_gap_s(self, name: str, after: float) -> float:
        times = [event["time"] for event in self.events(f"{name}.0", "commit", after - 0.3)]
        return max(later - earlier for earlier, later in pairwise(times))

    def order_end(self) -> None:
        step = max(event["step"] for name in self.names for event in self.events(f"{name}.0", "commit")) + 30
        (self.directory / "next").write_text(str(step))
        (self.directory / "next").rename(self.directory / "stop")

    def finish(self) -> dict[str, Any]:
        """Let the run finish. The verdict must be good, and no process may be left."""
        self.order_end()
        self.until((self.folder / "summary.json").exists, "the summary")
        summary = json.loads((self.folder / "summary.json").read_text())
        assert (summary["exit_code"], summary["lost_steps"], summary["digests"]["unequal"]) == (0, [], 0)
        assert summary["digests"]["compared"] > 20
        assert self.launcher is None or self.launcher.wait(30) == 0
        self.launcher = None
        self.until(lambda: not self.left(), "all its processes to end", 30)
        return summary

    def left(self) -> list[int]:
        """Processes with this run's marker in their environment."""
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                found += [int(entry.name)] if self.mark.encode() in (entry / "environ").read_bytes() else []
        return found

    def close(self) -> None:
        kill(self.left())
        for process in self.processes:
            process.kill()
            process.wait()
        for path in [*self.directory.glob("*.out"), *self.directory.glob("**/logs/agent-*.log")]:
            print(f"== {path.name}\n{path.read_text(errors='replace')[-7000:]}")


def read_events(path: Path, kind: str, after: float = 0.0, fields: Mapping[str, object] = {}) -> list[Event]:
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    found = (json.loads(line) for line in lines if f'"kind": "{kind}"' in line and line.endswith("}"))
    return [event for event in found if event["time"] > after and fields.items() <= event.items()]


@pytest.fixture
def make_run(tmp_path: Path) -> Iterator[Callable[..., ClusterRun]]:
    """Create runs. Afterwards, print their output and kill their remaining processes."""
    runs: list[ClusterRun] = []

    def make(*arguments: object, **named: object) -> ClusterRun:
        runs.append(ClusterRun(tmp_path, *arguments, **named))
        return runs[-1]

    yield make
    for run in runs:
        run.close()
