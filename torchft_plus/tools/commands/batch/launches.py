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
from typing import Any

from lighthouse.common import ownership, strict_paths
from lighthouse.common.background_calls import ends_within, start_reading
from lighthouse.common.command_line import PROGRAM
from lighthouse.common.deadlines import LOG_CLOSE_S
from torchft_plus.core.config import ConfigError, RunFile, secret_arguments
from torchft_plus.core.config.options import DEFAULT_AUTOSAVE_VARIABLE
from torchft_plus.core.config.paths import Expander, escape
from torchft_plus.core.launch import launch_record
from torchft_plus.core.launch.alerts.command import BY_PARENT, COMMAND_S, NEXT_LAUNCH_VARIABLE, AlertCommand
from torchft_plus.core.launch.alerts.messages import end_alert
from torchft_plus.core.launch.backends.slurm_nodes import STARTED
from torchft_plus.core.launch.host.process import dying_with_parent
from torchft_plus.core.process import launch_file
from torchft_plus.tools.commands import chain
from torchft_plus.tools.commands.batch import decisions

_POLL_S = 0.2
_LAST_ALERT_S = 10.0
"""The wait for ``launch.alert_command`` in a job that SLURM is about to end. At most half of its remaining time is used."""
_PACKAGE = ("-m", "torchft_plus")


def say(text: str) -> None:
    """Write a line to the job's output. A full disk must not end the job."""
    with contextlib.suppress(OSError):
        print(f"{PROGRAM}: {text}", file=sys.stderr, flush=True)


def announce_step() -> None:
    """Tell the script of one job that this step has started."""
    with contextlib.suppress(OSError):
        os.write(1, f"{STARTED}\n".encode())


def _add_line(path: Path, line: str) -> None:
    """Rewrite the file, because a bucket's mount refuses appends. Raises OSError."""
    earlier = path.read_text() if strict_paths.exists(path) else ""
    ownership.write_own(path, f"{earlier}{line}\n")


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

    Each launch of a chain, and of a requeued job, continues the one before it. So only the first reads the user's run file.

    Args:
        options: The result of ``common_parser``.
        run: The run file, and its overrides other than the secret ones, which are in the environment.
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
        self._alerted = 0
        """How many of them an alert has covered."""
        self._list = self.folder / f"launches-{self._chain}"
        """Has the name of each run folder of the chain."""
        self._of_updates: list[str] = []
        """The overrides that updates of earlier launches have added."""
        if os.environ.get(decisions.SUCCESSION_VARIABLE) == decisions.Start(self._chain, 0).succession:
            with contextlib.suppress(OSError):  # SLURM reuses the IDs of jobs.
                ownership.remove_own(self._list, within=self.folder)
        os.environ[NEXT_LAUNCH_VARIABLE] = BY_PARENT
        self._continue_last_launch()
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

    def load(self) -> RunFile:
        """Read the run as a child does, and leave the secret overrides in the environment for them. Raises ConfigError."""
        file, *overrides = self._arguments
        secret = secret_arguments.decoded(os.environ.get(secret_arguments.VARIABLE, ""))
        return RunFile.load(Path(file), [*secret, *overrides], os.environ)

    def check(self, python: Sequence[str], *overrides: str) -> int:
        """Check the run with the command ``python``, unless the user has declined that. Return the status."""
        if not self._options.check:
            return 0
        status = self.call([*python, *_PACKAGE, "check", "--require-files", *self._arguments, *overrides])
        return 128 + self.signal if self.signal else status

    def train(self, name: str, watch: Callable[[], None], *overrides: str) -> int:
        """Run the launcher in the run folder ``name``, and replace it whenever it is killed. Return its status."""
        folder = self.folder / name
        self._used.append(folder)
        with contextlib.suppress(OSError):  # A full disk must not end the job.
            self.folder.mkdir(mode=0o750, parents=True, exist_ok=True)
            _add_line(self._list, name)
        own = [*overrides, "--launch.adopt=true", f"--launch.folder={escape(str(folder))}"]
        if autosave := self._autosave(name):
            own.append(f"--fault_tolerance.autosave={escape(str(autosave))}")
            os.environ[DEFAULT_AUTOSAVE_VARIABLE] = str(autosave)
        ends_s: list[float] = []
        while True:
            self._continue_last_launch(name)
            status = self.call([sys.executable, *_PACKAGE, "run", *self._arguments, *own], watch, saves=True)
            ends_s.append(time.monotonic())
            if not decisions.restarts_launcher(status, ends_s):
                self._continue_last_launch(name)  # This job may check and launch the run again.
                return status
            say(f"the launcher has died with status {status}. The next one adopts the groups.")

    def verdict(self, name: str, since_s: float) -> int | None:
        """Return the exit status of the run in the run folder ``name``, if it has ended after the file time ``since_s``."""
        self._continue_last_launch(name)
        summary = self.folder / name / "summary.json"
        with contextlib.suppress(OSError, ValueError, KeyError, ConfigError):
            is_fresh = summary.stat().st_mtime >= since_s
            # A rehearsal's status is not that of its run.
            if is_fresh and not self.load().launch.rehearse:
                status = json.loads(summary.read_bytes())["exit_code"]
                self._used.append(summary.parent)
                return status
        return None

    def alert(self, status: int, continues: bool, reason: str = "") -> None:
        """Run ``launch.alert_command`` for the end of a launch, or of a job that has had none.

        Args:
            status: the exit status.
            continues: whether this job provides for another launch. After SIGTERM, SLURM may do so itself.
            reason: why it has ended, if no launcher has left a summary.
        """
        try:
            run = self.load()
        except ValueError:  # Only a valid run file names a command.
            return
        if run.launch.rehearse or not run.launch.alert_command:
            return
        command = AlertCommand(run, os.environ)
        summary: dict[str, Any] = {}
        if len(self._used) > self._alerted:
            self._alerted = len(self._used)
            command.folder = str(self._used[-1])
            reading = start_reading((self._used[-1] / "summary.json").read_bytes)
            with contextlib.suppress(OSError, ValueError):
                summary = json.loads(reading.result()) if ends_within(reading, LOG_CLOSE_S) else {}
        is_up_to_slurm = not continues and self.signal == signal.SIGTERM and not summary.get("finished")
        command.send(
            end_alert(
                status, summary, reason or "see the job's output", None if is_up_to_slurm else continues
            )
        )
        end = os.environ.get("SLURM_JOB_END_TIME", "")
        left_s = int(end) - time.time() if end.isdecimal() else 0.0
        last_s = min(_LAST_ALERT_S, left_s / 2) if left_s > 0 else _LAST_ALERT_S
        command.finish(last_s if self.signal else COMMAND_S)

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
            _add_line(record, self._used[-1].name)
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
        earlier = (self.folder / one / "autosave" for one in self._listed() if one != name)
        return next(filter(strict_paths.is_dir, earlier), None)

    @property
    def _arguments(self) -> list[str]:
        return [*self._run, *self._of_updates]

    def _listed(self) -> list[str]:
        try:
            return self._list.read_text().split()
        except OSError:
            return []

    def _continue_last_launch(self, own: str = "") -> None:
        """Give this process and its children the run file of the chain's last launch, which may be that named ``own``."""
        for variable in (launch_file.VARIABLE, launch_record.CONTINUES_VARIABLE):
            os.environ.pop(variable, None)
        earlier = [name for name in self._listed() if name != own]
        for name in reversed([*earlier, own] if own else earlier):
            record = None
            with contextlib.suppress(ConfigError):  # A later release has written that folder.
                record = launch_record.to_continue(self.folder / name)
            if record is not None and launch_file.VARIABLE not in os.environ:
                os.environ.update(launch_file.variables(Path(self._run[0]), record.text))
                self._of_updates = record.arguments
            if record is not None and name != own:
                os.environ[launch_record.CONTINUES_VARIABLE] = str(self.folder / name)
                return
