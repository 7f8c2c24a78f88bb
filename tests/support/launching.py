"""Runs the launcher as users do, in its own process, with fake trainers."""

from __future__ import annotations

import atexit
import json
import os
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support import forks

ROOT = Path(__file__).parents[2]
TRAINER = Path(__file__).with_name("fake_trainer.py")
DEADLINE_S = 60.0
_RESERVED = socket.socket()
_RESERVED.bind(("127.0.0.1", 0))
atexit.register(_RESERVED.close)
NO_LIGHTHOUSE = f"127.0.0.1:{_RESERVED.getsockname()[1]}"
"""A port of this process that refuses connections."""


@dataclass
class Launched:
    """A running launcher."""

    process: subprocess.Popen[str]
    folder: Path
    mark: str

    def events(self, kind: str) -> list[dict[str, Any]]:
        """Return the events of one kind from all logs so far."""
        lines = [
            line for log in (self.folder / "events").glob("*.jsonl") for line in log.read_text().splitlines()
        ]
        events = (json.loads(line) for line in lines if f'"{kind}"' in line and line.endswith("}"))
        return [event for event in events if event["kind"] == kind]

    def came_back(self, group: str) -> bool:
        """Whether a later incarnation of the group has committed a step."""
        starts, commits = (
            [event["time"] for event in self.events(kind) if event["process"] == f"{group}.0"]
            for kind in ("start", "commit")
        )
        return len(starts) > 1 and max(commits, default=0) > starts[-1]

    def release(self) -> None:
        """Let the ranks continue past ``FAKE_HOLD_AT``."""
        (self.folder / "release").touch()

    def finish(self) -> tuple[int, str]:
        """Wait for its end: exit status and output."""
        output, _ = self.process.communicate(timeout=DEADLINE_S)
        return self.process.returncode, output

    def summary(self) -> dict[str, Any]:
        """Return the summary that the launcher wrote at the end."""
        return json.loads((self.folder / "summary.json").read_text())

    def zombies(self) -> list[str]:
        """Children of the launcher that have ended and are not reaped."""
        command = ["ps", "-o", "stat=", "--ppid", str(self.process.pid)]
        return [state for state in subprocess.check_output(command, text=True).split() if "Z" in state]

    def left_behind(self) -> list[int]:
        """Processes with this run's marker in their environment."""
        found: list[int] = []
        for entry in Path("/proc").iterdir():
            try:
                if entry.name.isdecimal() and self.mark.encode() in (entry / "environ").read_bytes():
                    found.append(int(entry.name))
            except OSError:
                continue
        return [pid for pid in found if pid != self.process.pid]


def eventually(condition: Callable[[], bool], deadline_s: float = DEADLINE_S) -> None:
    """Wait for something that another process does."""
    deadline = time.monotonic() + deadline_s
    while not condition():
        assert time.monotonic() < deadline, "it did not happen"
        time.sleep(0.02)


def fork_command(command: Sequence[str], **options: Any) -> subprocess.Popen:
    """``subprocess.Popen`` for one of our commands, whose imports are done already. They do not include torch."""
    return forks.Popen(command, preload=forks.COMMANDS, **options)


def launch(
    tmp_path: Path,
    *,
    table: str = "",
    more: str = "",
    plan: Mapping[str, str] | None = None,
    program: str = "python",
    trainer: Path | None = None,
    fault_tolerance: str = "",
    known_steps: bool = True,
    lighthouse: bool = False,
    address: str = NO_LIGHTHOUSE,
    forked: bool = False,
    cold: bool = False,
    **env: str,
) -> Launched:
    """Start ``python -m torchft_plus run`` on a run file made of the parts.

    The launcher is a fork without torch, unless ``cold`` is set. With ``forked``, the zygote and the Lighthouse are forks too
    and torch is imported already, but ``left_behind`` finds nothing.
    """
    mark = f"mark-{uuid.uuid4().hex}"
    folder = tmp_path / "run"
    external = "" if lighthouse else f'lighthouse = "{address}"'
    lines = [f"folder = {json.dumps(str(folder))}"]
    if "preload" not in table:
        lines.append("preload = []")
    if "replicas" not in table:
        lines.append("replicas = 2")
    lines.append(f"command = {json.dumps([program, str(trainer or TRAINER)])}")
    lines.append(f"env = {{ PYTHONPATH = {json.dumps(str(ROOT))} }}")
    lines.append(table)
    text = f"""
{f"[training]{chr(10)}steps = {env.get('FAKE_STEPS', '20')}" if known_steps else ""}
[fault_tolerance]
enable = true
digest_every = 1
{external}
{fault_tolerance}
[launch]
{chr(10).join(lines)}
{more}
"""
    path = tmp_path / "run.toml"
    path.write_text(text)
    environment = {
        **os.environ,
        "PYTHONPATH": str(ROOT),
        "FAKE_PLAN": json.dumps(dict(plan or {})),
        "MARK": mark,
        **env,
    }
    start = subprocess.Popen if cold else forks.Popen if forked else fork_command
    launcher = [forks.LAUNCHER] if forked else ["-m", "torchft_plus"]
    process = start(
        [sys.executable, *launcher, "run", str(path)],
        env=environment,
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    return Launched(process, folder, mark)


def scripted(tmp_path: Path, table: str = "", **arguments: Any) -> Launched:
    """Launch ``scripted_trainer.py``, whose number of steps the launcher does not know."""
    trainer = TRAINER.with_name("scripted_trainer.py")
    return launch(tmp_path, table=table, trainer=trainer, known_steps=False, **arguments)
