"""The launchers of a SLURM batch job, in both forms."""

from __future__ import annotations

import argparse
import contextlib
import errno
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from lighthouse.common import strict_paths
from lighthouse.common.command_line import PROGRAM
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.paths import Expander, escape
from torchft_plus.core.launch.backends.slurm_nodes import STARTED
from torchft_plus.core.launch.host.process import dying_with_parent
from torchft_plus.tools.commands import chain
from torchft_plus.tools.commands.batch import decisions

_POLL_S = 0.2
_PACKAGE = ("-m", "torchft_plus")


def say(text: str) -> None:
    """Write a line to the job's output. A full disk must not end the job."""
    with contextlib.suppress(OSError):
        print(f"{PROGRAM}: {text}", file=sys.stderr, flush=True)


def announce_step() -> None:
    """Tell the script of one job that this step has started."""
    with contextlib.suppress(OSError):
        os.write(1, f"{STARTED}\n".encode())


def claim_step(lock: socket.socket, folder: Path, name: str) -> bool:
    """Return whether this process is the only step ``name`` of the job on this node. That lasts until ``lock`` closes."""
    digest = hashlib.sha256(os.fsencode(folder.absolute() / name)).hexdigest()
    try:
        lock.bind(f"\0torchft-plus-step-{digest}")  # The kernel frees an abstract name with its process.
    except OSError as error:
        return error.errno != errno.EADDRINUSE
    return True


def export_start(start: decisions.Start | None) -> None:
    """Tell this process's children which start of which job they belong to. An inherited value is an earlier job's."""
    if start is None:
        os.environ.pop(decisions.SUCCESSION_VARIABLE, None)
    else:
        os.environ[decisions.SUCCESSION_VARIABLE] = start.succession


def common_parser() -> argparse.ArgumentParser:
    """Return a parser for the options that both scripts pass."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--folder", required=True, help="the parent of the run folders")
    parser.add_argument("--max-jobs", type=int, required=True)
    parser.add_argument("--check", action="store_true")
    parser.add_argument("--share-autosave", action="store_true")
    return parser


class Launches:
    """Runs one child at a time, and passes the job's signals on to it.

    Args:
        options: The result of ``common_parser``.
        run: The run file and its overrides.
        is_replaceable: Whether the script starts this program again if it dies. Its child then dies with it.
    """

    def __init__(self, options: argparse.Namespace, run: Sequence[str], is_replaceable: bool = False) -> None:
        self.folder = Path(Expander(os.environ).path(options.folder, "launch.folder")).absolute()
        self.signal = 0
        """The signal that ends the batch job. SIGTERM outranks the warning of the time limit."""
        self._options = options
        self._is_replaceable = is_replaceable
        self._run = [*run, "--launch.backend=slurm"]
        self._chain = os.environ["TORCHFT_PLUS_CHAIN"]
        self._link = int(os.environ.get("TORCHFT_PLUS_LINK", "1"))
        self._child: subprocess.Popen[bytes] | None = None
        self._child_saves = False
        self._is_child_told = False
        self._used: list[Path] = []
        for number in (signal.SIGTERM, signal.SIGUSR1):
            signal.signal(number, self.end_job)

    def end_job(self, number: int, _: object = None) -> None:
        """Take a signal for the batch job."""
        if self.signal != signal.SIGTERM:
            self.signal = number
        self.stop_child(number)

    def stop_child(self, number: int) -> None:
        """Signal the child once. It does no harm if SLURM has done so too."""
        if self._child is not None and not self._is_child_told:
            self._is_child_told = True
            self._child.send_signal(number if self._child_saves else signal.SIGTERM)

    def call(
        self, words: Sequence[str], watch: Callable[[], None] = lambda: None, saves: bool = False
    ) -> int:
        """Run a child within the job's time limit, and return its status as a shell would."""
        if self.signal:
            return 128 + self.signal
        self._child_saves = saves
        if self._is_replaceable:
            words = dying_with_parent(words)
        self._child = subprocess.Popen(words, stdin=subprocess.DEVNULL)
        self._is_child_told = False
        if self.signal:
            self.stop_child(self.signal)
        while (status := self._child.poll()) is None:
            watch()
            time.sleep(_POLL_S)
        return status if status >= 0 else 128 - status

    def check(self, python: Sequence[str], *overrides: str) -> int:
        """Check the run with the command ``python``, unless the user has declined that. Return the status."""
        if not self._options.check:
            return 0
        status = self.call([*python, *_PACKAGE, "check", "--require-files", *self._run, *overrides])
        return 128 + self.signal if self.signal else status

    def train(self, name: str, watch: Callable[[], None], *overrides: str) -> int:
        """Run the launcher in the run folder ``name``, and replace it whenever it is killed. Return its status."""
        folder = self.folder / name
        self._used.append(folder)
        words = [sys.executable, *_PACKAGE, "run", *self._run, *overrides]
        words += ["--launch.adopt=true", f"--launch.folder={escape(str(folder))}"]
        if autosave := self._autosave(name):
            words.append(f"--fault_tolerance.autosave={escape(str(autosave))}")
        ends_s: list[float] = []
        while True:
            status = self.call(words, watch, saves=True)
            ends_s.append(time.monotonic())
            if not decisions.restarts_launcher(status, ends_s):
                return status
            say(f"the launcher has died with status {status}. The next one adopts the groups.")

    def verdict(self, name: str, since_s: float) -> int | None:
        """Return the exit status of the run in the run folder ``name``, if it has ended after the file time ``since_s``."""
        summary = self.folder / name / "summary.json"
        with contextlib.suppress(OSError, ValueError, KeyError, ConfigError):
            is_fresh = summary.stat().st_mtime >= since_s
            # A rehearsal's status is not that of its run.
            if is_fresh and not RunFile.load(Path(self._run[0]), self._run[1:]).launch.rehearse:
                status = json.loads(summary.read_bytes())["exit_code"]
                self._used.append(summary.parent)
                return status
        return None

    def next_link(self) -> dict[str, str]:
        """Return the variables of the job that follows the time limit, or nothing if the chain ends."""
        if self._link >= self._options.max_jobs:
            return {}
        began = chain.next_start(self._used, os.environ.get("TORCHFT_PLUS_BEGAN", ""))
        if began is None:
            return {}
        return {"TORCHFT_PLUS_LINK": str(self._link + 1), "TORCHFT_PLUS_BEGAN": began}

    def take_retry(self) -> bool:
        """Count a launch that found no usable quorum, and return whether the job is to be requeued."""
        record = self.folder / f"retries-{self._chain}"
        try:
            with record.open("a") as file:
                file.write(f"{self._used[-1].name}\n")
            count = len(record.read_text().split())
        except OSError as error:
            say(f"the job is not requeued, because its retries cannot be counted: {error}.")
            return False
        if count > decisions.MAX_RETRIES:
            say(f"{count} launches have found no usable quorum, so the job is not requeued again.")
            return False
        say(f"no usable quorum existed, so the job is requeued (retry {count} of {decisions.MAX_RETRIES}).")
        return True

    def _autosave(self, name: str) -> Path | None:
        """Return the folder that replaces the default one, which each run folder has for itself."""
        if not self._options.share_autosave:
            return None
        if self._options.max_jobs > 1:
            return self.folder / f"autosave-{self._chain}"
        self.folder.mkdir(mode=0o750, parents=True, exist_ok=True)
        record = self.folder / f"launches-{self._chain}"
        with contextlib.suppress(OSError), record.open("a") as file:  # A full disk must not end the job.
            file.write(f"{name}\n")
        earlier = (self.folder / one / "autosave" for one in record.read_text().split() if one != name)
        return next(filter(strict_paths.is_dir, earlier), None)
