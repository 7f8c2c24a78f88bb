"""The bench's child processes, which cannot outlive it and speak JSON lines. Standard library only."""

from __future__ import annotations

import contextlib
import json
import os
import queue
import subprocess
import sys
import threading
import time
from argparse import Namespace
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from lighthouse import __version__

ROOT = Path(__file__).resolve().parents[3]
EXEC_CHILD = ROOT / "torchft_plus" / "core" / "launch" / "host" / "exec_child.py"
DEADLINE_S, END_DEADLINE_S = 120.0, 10.0


class ChildFailed(RuntimeError):
    """A child exited or did not answer in time. The message gives its log's path."""


class Child:
    """A child whose output goes to a log."""

    def __init__(
        self, name: str, command: Sequence[str], env: Mapping[str, str], log: Path, piped: bool = False
    ) -> None:
        self.name, self.log = name, log
        # The wrapper asks the kernel to kill the child when the bench exits.
        tied = [sys.executable, "-I", "-S", str(EXEC_CHILD), str(os.getpid()), *command]
        with log.open("ab") as errors:
            stdin, stdout = (subprocess.PIPE, subprocess.PIPE) if piped else (subprocess.DEVNULL, errors)
            self.process = subprocess.Popen(
                tied, env=env, stdin=stdin, stdout=stdout, stderr=errors, text=True
            )

    @property
    def alive(self) -> bool:
        """Whether it is running."""
        return self.process.poll() is None

    def end(self) -> None:
        """Ask it to exit, and kill it if it does not."""
        self.process.terminate()
        self.wait_or_kill()

    def wait_or_kill(self, timeout_s: float = END_DEADLINE_S) -> None:
        """Wait for it to exit, and kill it on timeout."""
        try:
            self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


class Worker(Child):
    """A child that takes commands and answers; see ``channel.Channel`` for its side.

    Args:
        on_line: called with each answer on a separate thread; if None, answers are queued for ``receive``.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        env: Mapping[str, str],
        log: Path,
        on_line: Callable[[dict[str, Any]], None] | None = None,
    ) -> None:
        self._answers: queue.SimpleQueue[dict[str, Any] | None] = queue.SimpleQueue()
        super().__init__(name, command, env, log, piped=True)
        self._on_line = on_line or self._answers.put
        self._reader = threading.Thread(target=self._read, name=f"read-{name}", daemon=True)
        self._reader.start()

    def send(self, **fields: Any) -> None:
        """Send a command; dropped if it is dead."""
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write(json.dumps(fields) + "\n")
            self.process.stdin.flush()

    def receive(self, timeout_s: float = DEADLINE_S) -> dict[str, Any]:
        """The next answer.

        Raises:
            ChildFailed: it exited, or was silent for ``timeout_s``.
        """
        try:
            answer = self._answers.get(timeout=timeout_s)
        except queue.Empty:
            raise ChildFailed(f"{self.name} did not answer within {timeout_s:g} s, see {self.log}") from None
        if answer is None:
            raise ChildFailed(f"{self.name} ended with status {self.process.wait()}, see {self.log}")
        return answer

    def end(self) -> None:
        """Close its channel, and kill it if it does not exit."""
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.close()
        self.wait_or_kill()
        self._reader.join(END_DEADLINE_S)
        self.process.stdout.close()

    def _read(self) -> None:
        for line in self.process.stdout:
            if line.endswith("\n"):  # a killed process may leave a partial line
                self._on_line(json.loads(line))
        self._answers.put(None)


def environment(python_path: Sequence[Path], **extra: str) -> dict[str, str]:
    """Environment of a measured process: one thread, loopback, no settings of an outer job."""
    outer = ("TORCHFT", "TORCHELASTIC", "RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_", "REPLICA", "GROUP_")
    kept = {key: value for key, value in os.environ.items() if not key.startswith(outer)}
    return {
        **kept,
        "PYTHONPATH": os.pathsep.join(map(str, python_path)),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "RES_OPTIONS": "timeout:1 attempts:1",
        "RUST_LOG": "error",  # torchft's default logging costs 0.1 ms or more per step.
        **extra,
    }


def wait_until(condition: Callable[[], object], what: str, needed: Iterable[Child] = ()) -> None:
    """Poll ``condition``. Raises ChildFailed at the deadline, or as soon as one of ``needed`` exits."""
    end = time.monotonic() + DEADLINE_S
    while not condition():
        for child in needed:
            if not child.alive:
                raise ChildFailed(
                    f"{child.name} ended with status {child.process.returncode}, see {child.log}"
                )
        if time.monotonic() > end:
            raise ChildFailed(f"waited {DEADLINE_S:g} s for {what}")
        time.sleep(0.02)


def run_worker(checkout: Path, bench: str, *arguments: object, prefix: Sequence[str] = ()) -> Any:
    """Run the checkout's own worker of a bench, which knows that commit's modules. Returns its last line, parsed.

    Raises:
        ChildFailed: the commit does not have the bench, or the worker fails.
    """
    paths = [checkout / "scripts/benchmarks" / name for name in (f"{bench}/worker.py", f"{bench}_worker.py")]
    script = next(filter(Path.exists, paths), None)
    if script is None:
        raise ChildFailed(f"the commit of --before has no bench {bench}: name a later one")
    command = [*prefix, sys.executable, "-P", *map(str, (script, *arguments))]
    env = environment([checkout, checkout / "tests"])
    ended = subprocess.run(command, env=env, cwd=checkout, capture_output=True, text=True, timeout=1800)
    if ended.returncode:
        raise ChildFailed(ended.stderr[-2000:])
    return json.loads(ended.stdout.splitlines()[-1])


def commits(options: Namespace) -> dict[str, Path]:
    """Checkouts by name: this one under its version, and a fresh one of ``options.before`` if given."""
    checkouts = {"working tree" if options.before == __version__ else __version__: ROOT}
    if options.before:
        checkouts[options.before] = folder = Path(options.scratch) / "before"
        subprocess.run(["git", "clone", "-q", ROOT, folder], check=True)
        subprocess.run(["git", "-C", folder, "checkout", "-q", options.before], check=True)
    return checkouts
