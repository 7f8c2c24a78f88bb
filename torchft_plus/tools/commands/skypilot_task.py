"""What each node of a printed SkyPilot job runs: the launcher, or one host's agent (docs/reference/launcher.md).

A job has one run folder for each *attempt*. The launcher of a recovered task adopts an unfinished attempt, and begins the next
one after status 75 or a preemption. Any other verdict is final.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any

from lighthouse.cli import guarded
from lighthouse.common import ownership, strict_paths
from lighthouse.common.addresses import IN_FILE, join_address, publish
from lighthouse.common.command_line import PROGRAM
from lighthouse.common.exit_status import TRY_AGAIN
from lighthouse.history.summary import ExitCode
from torchft_plus.core.config import ConfigError, RunFile, secret_arguments
from torchft_plus.core.config.paths import Expander, escape
from torchft_plus.core.launch.cluster import last_uploads
from torchft_plus.core.launch.events.event_folder import read_history
from torchft_plus.core.launch.host import departure
from torchft_plus.core.launch.host.main import longest_shutdown_s
from torchft_plus.core.launch.launch_record import CONTINUES_VARIABLE
from torchft_plus.core.process.own_saves import RUN_ID_VARIABLE
from torchft_plus.core.process.pidfd import open_pidfd
from torchft_plus.tools.commands.batch.decisions import MAX_RETRIES, TERMINATED, restarts_launcher
from torchft_plus.tools.render.skypilot import LAUNCHER_TASK, host_names

_TASK_FILE = "skypilot.task"
"""In a run folder, the task ID of its last launcher."""
_RESTART_EVERY_S = 1.0
_LASTING_ERRORS = (errno.EACCES, errno.EDQUOT, errno.ENOSPC, errno.EROFS)
"""Another node would get these too, and no folder could count its attempts."""


class Outcome(Enum):
    """What has become of an attempt."""

    OPEN = auto()
    """It has not begun, or can be adopted."""
    INTERRUPTED = auto()
    """It was preempted, or has lost the cluster of a single task."""
    NO_QUORUM = auto()
    FINAL = auto()

    @classmethod
    def of(cls, verdict: Mapping[str, Any]) -> Outcome:
        """Classify a verdict. A signal also sets the status of a run that was already ending, so its reason decides."""
        if verdict["exit_code"] == TERMINATED and verdict["reason"].startswith("SIGTERM"):
            return cls.INTERRUPTED
        return cls.NO_QUORUM if verdict["exit_code"] == TRY_AGAIN else cls.FINAL


def current_attempt(outcome_of: Callable[[int], Outcome]) -> tuple[int, Outcome]:
    """Return the first attempt that no other follows, and its outcome. Attempts are counted from 1."""
    retries = 0
    for attempt in itertools.count(1):
        outcome = outcome_of(attempt)
        retries += outcome is Outcome.NO_QUORUM
        if outcome in (Outcome.OPEN, Outcome.FINAL) or retries > MAX_RETRIES:
            return attempt, outcome
    raise AssertionError


def job_name(task_id: str, printed: str) -> str:
    """Return a name that all tasks of a job share, and that no recovery changes.

    The ID of a managed task ends with the numbers of its job and task. Its time changes if the controller restarts, and a
    new controller counts from 1 again, which is why ``printed`` distinguishes the printed files.
    """
    managed = re.fullmatch(r"sky-managed-.*_(\d+)-\d+", task_id)
    return f"job-{managed[1]}-{printed}" if managed else task_id


@dataclass(frozen=True, slots=True)
class _Job:
    options: argparse.Namespace
    run: RunFile
    root: Path
    name: str

    def folder(self, attempt: int) -> Path:
        return self.root / (self.name if attempt == 1 else f"{self.name}.{attempt}")

    @property
    def address_file(self) -> Path:
        return self.root / f"{self.name}.address"

    @property
    def head(self) -> str:
        """The address of this task's first node."""
        return os.environ["SKYPILOT_NODE_IPS"].split()[0]


class _Children:
    """Runs one command at a time, and passes SIGTERM on to it."""

    def __init__(self) -> None:
        self.is_terminated = False
        self._child: subprocess.Popen[bytes] | None = None
        signal.signal(signal.SIGTERM, self._on_sigterm)

    def call(self, *words: str) -> int:
        """Run a command of ours, and return its status as a shell would."""
        self._child = subprocess.Popen([sys.executable, "-m", "torchft_plus", *words])
        if self.is_terminated:
            self._child.terminate()
        status = self._child.wait()
        return 128 - status if status < 0 else status

    def _on_sigterm(self, *_: object) -> None:
        self.is_terminated = True
        if self._child is not None:
            self._child.terminate()


def _say(text: str) -> None:
    print(f"{PROGRAM}: {text}", flush=True)


def _summary(folder: Path) -> Mapping[str, Any] | None:
    """Raises OSError if the storage fails."""
    try:
        return json.loads((folder / "summary.json").read_bytes())
    except FileNotFoundError:
        return None


def _verdict(folder: Path) -> Mapping[str, Any] | None:
    """Like ``_summary``, but also for a launcher that was lost between its last event and that file."""
    summary = _summary(folder)
    if summary is None and strict_paths.is_dir(folder / "events"):
        over = read_history(folder, skim=True).over
        return None if over is None else over.fields
    return summary


def _outcome(job: _Job, read: Callable[[Path], Mapping[str, Any] | None], own: str, attempt: int) -> Outcome:
    """``own`` is what this node leaves in the folder of an attempt in which it takes part."""
    if (verdict := read(job.folder(attempt))) is not None:
        return Outcome.of(verdict)
    has_lost_cluster = job.options.single and strict_paths.exists(job.folder(attempt) / own)
    return Outcome.INTERRUPTED if has_lost_cluster else Outcome.OPEN


def _launcher(job: _Job) -> int:
    """Conduct one attempt, and wait for the nodes unless they stay for the next."""
    try:
        status = _conduct(job, _Children())
    except ConfigError as error:
        _say(str(error))
        status = ExitCode.REFUSED
    except OSError as error:  # The groups may be training, and another node has a new mount.
        _say(f"the run folder cannot be used ({error}), so SkyPilot recovers this task.")
        status = TRY_AGAIN
    if status == TRY_AGAIN and not job.options.single:
        return status
    _say("waiting until all nodes have uploaded their files.")
    security = job.run.security.resolve(os.environ)
    bind = f"0.0.0.0:{job.options.port}"
    last_uploads.await_nodes(bind, security, host_names(job.run), longest_shutdown_s(job.run))
    return status


def _conduct(job: _Job, children: _Children) -> int:
    address = job.run.launch.cluster.address or job.head
    task_id = os.environ["SKYPILOT_TASK_ID"]
    outcome_of = partial(_outcome, job, _verdict, _TASK_FILE)
    attempt, outcome = current_attempt(outcome_of)
    folder = job.folder(attempt)
    with contextlib.suppress(FileNotFoundError):
        if outcome is not Outcome.OPEN and (folder / _TASK_FILE).read_text() != task_id:
            raise ConfigError(f"{folder} holds an earlier job with the same number: launch this one again.")
    try:
        folder.mkdir(mode=0o750, parents=True, exist_ok=True)
        ownership.write_own(folder / _TASK_FILE, task_id)
        publish(job.address_file, join_address(address, job.options.port))
    except OSError as error:
        has_worked = attempt > 1 or strict_paths.exists(job.address_file)
        if has_worked and error.errno not in _LASTING_ERRORS:
            raise
        raise ConfigError(
            f"{folder} cannot be written ({error.strerror}): name another launch.folder."
        ) from error

    if outcome is Outcome.OPEN:
        status = _run(job, attempt, address, children)
        if _verdict(folder) is None:
            return TRY_AGAIN if children.is_terminated else status
        following, outcome = current_attempt(outcome_of)
        if following > attempt:
            _say("SkyPilot recovers this task, and the run continues from its checkpoint.")
            return TRY_AGAIN
        if outcome is Outcome.FINAL:
            return status
    if outcome is Outcome.NO_QUORUM:
        _say(f"{MAX_RETRIES + 1} attempts have ended with status {TRY_AGAIN}, so the job ends.")
        return ExitCode.NOT_FINISHED
    _say(f"the run in {folder} has already ended, and is not started again.")
    return (_verdict(folder) or {})["exit_code"]


def _run(job: _Job, attempt: int, address: str, children: _Children) -> int:
    """Run the launcher, and replace it whenever it is killed."""
    os.environ[RUN_ID_VARIABLE] = job.name
    if attempt > 1:
        os.environ[CONTINUES_VARIABLE] = str(job.folder(attempt - 1))
    own = [
        f"--launch.bind=0.0.0.0:{job.options.port}",
        f"--launch.address={address}",
        f"--launch.folder={escape(str(job.folder(attempt)))}",
        "--launch.adopt=true",
    ]
    ends_s: list[float] = []
    while True:
        status = children.call("run", *job.options.run, *own)
        ends_s.append(time.monotonic())
        if children.is_terminated or not restarts_launcher(status, ends_s):
            return status
        _say(f"the launcher has died with status {status}. The next one adopts the groups.")


def _host(job: _Job) -> int:
    """Keep this node's agent running until the run is over. A single task never fails here, since that cancels all nodes."""
    options = job.options
    host = options.hosts[int(os.environ["SKYPILOT_NODE_RANK"])]
    launcher = f"{IN_FILE}{job.address_file}"
    if options.single:
        launcher = join_address(job.head, options.port)
    elif options.by_name:
        launcher = f"{LAUNCHER_TASK}-0.{os.environ['SKYPILOT_JOBGROUP_NAME']}:{options.port}"
    children = _Children()
    attempt = _attempt_of(job, host, 1)
    while True:
        folder = escape(str(job.folder(attempt)))
        status = children.call(
            "agent", *options.run, "--launcher", launcher, "--folder", folder, "--host", host
        )
        _say(f"the agent has exited with status {status}.")
        if children.is_terminated:
            return TRY_AGAIN
        if status == departure.ORPHANED and launcher.startswith(IN_FILE):
            _say(
                f"the launcher's task is not running, or does not share the folder {job.root} with this node."
            )
        if status == departure.LEFT and _is_over(job, launcher, host, attempt):
            return 0
        if options.single and status <= departure.DUPLICATE:
            return 0
        if status in (departure.REFUSED, departure.DUPLICATE):
            return status
        time.sleep(_RESTART_EVERY_S)
        if not options.single:
            attempt = _attempt_of(job, host, attempt)


def _attempt_of(job: _Job, host: str, known: int) -> int:
    """Return the attempt in whose folder a host logs. It reaches the launcher even if a cache makes this one outdated."""
    try:
        return current_attempt(partial(_outcome, job, _summary, f"hosts/{host}"))[0]
    except OSError:
        return known


def _is_over(job: _Job, launcher: str, host: str, attempt: int) -> bool:
    """Ask the launcher's task from a child, which outlives this process: SkyPilot's wait for the uploads follows it."""
    security = job.run.security.resolve(os.environ)
    shell = open_pidfd(job.options.shell)
    answer, to_parent = os.pipe()

    def continues() -> bool:
        return not job.options.single and _attempt_of(job, host, attempt) > attempt

    if os.fork() == 0:
        try:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            nowhere = os.open(os.devnull, os.O_WRONLY)
            for output in (1, 2):  # SkyPilot reads them to their end.
                os.dup2(nowhere, output)
            on_over = partial(os.write, to_parent, b"\n")
            last_uploads.hold_until_exit(launcher, security, host, shell, continues, on_over)
        finally:
            os._exit(0)
    os.close(to_parent)
    os.close(shell)
    with open(answer, "rb", buffering=0) as file:
        if file.read(1):
            return True
    with contextlib.suppress(ChildProcessError):
        os.wait()
    return False


def main(words: Sequence[str]) -> int:
    """Run the part of this node, and return the exit status of its task."""
    parser = argparse.ArgumentParser(prog=f"python -m {__spec__.name}", description=__doc__)
    parser.add_argument("--folder", required=True, help="the parent of the run folders")
    parser.add_argument("--printed", required=True, help="distinguishes the printed files")
    parser.add_argument("--port", type=int, required=True, help="the launcher's port")
    parser.add_argument("--shell", type=int, required=True, help="the process ID of the task's shell")
    parser.add_argument("--hosts", nargs="+", help="the host of each node; without it, run the launcher")
    parser.add_argument("--single", action="store_true", help="one task has all nodes")
    parser.add_argument(
        "--by-name", action="store_true", help="find the launcher by its name in the job group"
    )
    place = words.index("--") if "--" in words else len(words)
    options = parser.parse_args(words[:place])
    file, *overrides = words[place + 1 :]
    options.run = [file, *overrides]
    secret = secret_arguments.decoded(os.environ.get(secret_arguments.VARIABLE, ""))
    job = _Job(
        options,
        RunFile.load(Path(file), [*secret, *overrides]),
        Path(Expander(os.environ).path(options.folder, "launch.folder")).absolute(),
        job_name(os.environ["SKYPILOT_TASK_ID"], options.printed),
    )
    return _host(job) if options.hosts else _launcher(job)


if __name__ == "__main__":
    sys.exit(guarded(partial(main, sys.argv[1:])))
