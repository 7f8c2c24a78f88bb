"""Runs the user's command once for ``verify``, in a child process, and collects its files and facts."""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rich.console import Console

from lighthouse.common import ownership, strict_paths
from lighthouse.history.event import parse_event, source_of
from lighthouse.history.summary import ExitCode
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.paths import escape
from torchft_plus.core.launch.host import prctl
from torchft_plus.core.process import recorder_notes
from torchft_plus.core.process.verify_orders import AUTOSAVE, VARIABLE, Marks, Orders
from torchft_plus.tools.runs.run import supervise
from torchft_plus.tools.verify import isolation
from torchft_plus.tools.verify.claims import cause_of_halt
from torchft_plus.tools.verify.record import InjectedKill, Record, record_of
from torchft_plus.tools.verify.stock_job import run_torchrun, trace_in
from torchft_plus.tools.verify.trial_observer import TrialObserver

_CACHES = {
    "HF_HOME": ("hub", "datasets", "modules", "metrics", "xet"),
    "TORCH_HOME": ("hub",),
    **dict.fromkeys(
        ("HF_DATASETS_CACHE", "HF_HUB_CACHE", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"), (".",)
    ),
}
"""The variables that move a cache, each with the folders in it that hold no output."""


@dataclass(frozen=True, slots=True)
class Trials:
    """Runs a command several times from the same files.

    Args:
        run: what to run.
        folder: holds a folder for each run.
        outputs: what each run starts without. Absolute.
        in_place: do not isolate the runs. ``outputs`` do not exist, and are moved away after each run.
    """

    run: RunFile
    folder: Path
    outputs: Sequence[Path] = ()
    in_place: bool = False

    def blocker(self) -> str:
        """Return why runs cannot be isolated in ``folder``, or an empty string."""
        place = self.folder / "probe"
        (place / "run").mkdir(parents=True)
        try:
            return _in_child(lambda: self._isolate(place))
        finally:
            isolation.remove(place / "layers")
            ownership.remove_own(place, within=self.folder)

    def recorded(self, recorder_settings: recorder_notes.RecorderSettings) -> Trials:
        """Return trials whose ranks note their steps, and are seeded for that."""
        launch = replace(
            self.run.launch, env=self.run.launch.env | {recorder_notes.VARIABLE: recorder_settings.text()}
        )
        return replace(self, run=replace(self.run, launch=launch))

    def start(self, name: str, orders: Orders) -> tuple[Record, dict[str, Path]]:
        """Run the command. Return its facts, and where each file that it wrote is kept, by the name that the user knows.

        Raises:
            ConfigError: the run could not start.
        """
        place, marks = self._prepare(name, orders)
        try:
            if error := _in_child(lambda: self._supervise(place, marks)):
                raise ConfigError(error)
        finally:
            ownership.remove_own(marks.folder / AUTOSAVE, within=marks.folder)
            files = self._collect(place)
        return _record(place / "run", marks, orders), files

    def start_stock(self, orders: Orders, limit_s: float) -> tuple[Record, dict[str, Path]]:
        """Like ``start``, under plain torchrun. The record has only a trace, and why the job has failed, if it has."""
        place, marks = self._prepare("stock", orders)
        log = place / "run" / "console.log"
        try:
            failure = _in_child(lambda: run_torchrun(self.run, self._enter(place, marks), log, limit_s))
        finally:
            files = self._collect(place)
        return Record(failure, trace=trace_in(marks)), files

    def _prepare(self, name: str, orders: Orders) -> tuple[Path, Marks]:
        place = self.folder / name
        marks = Marks(place / "run" / "verify")
        marks.folder.mkdir(parents=True, mode=0o750)
        marks.folder.parent.chmod(0o750)
        marks.put_orders(orders)
        return place, marks

    def _isolate(self, place: Path) -> None:
        launch = self.run.launch
        words = (
            *launch.command,
            *launch.stock_command,
            *launch.env.values(),
            *self.run.arguments,
            "~",
            tempfile.gettempdir(),
        )
        paths = [Path(os.path.realpath(os.path.expanduser(word.rpartition("=")[2]))) for word in words]
        wanted = [
            next(ancestor for ancestor in (path, *path.parents) if os.path.isdir(ancestor))
            for path in (Path.cwd(), *self.outputs, *paths)
        ]
        # No run may find the files of an earlier one.
        isolation.enter(place / "layers", place / "run", [*self.outputs, self.folder], wanted)

    def _enter(self, place: Path, marks: Marks) -> dict[str, str]:
        """Isolate this process, and return the variables that the run needs."""
        variables = {VARIABLE: str(marks.folder), "WANDB_MODE": "offline"}
        if not self.in_place:
            variables["TMPDIR"] = str(_temporary_folder())
            self._isolate(place)
            os.makedirs(variables["TMPDIR"], exist_ok=True)
        return variables

    def _supervise(self, place: Path, marks: Marks) -> None:
        variables = self._enter(place, marks)
        launch = replace(self.run.launch, folder=escape(str(place / "run")))
        run = replace(self.run, launch=launch)
        watch = TrialObserver(marks, run.replica_ids, lambda text: print(f"  {text}", flush=True))
        with (place / "run" / "console.log").open("w", errors="replace") as log:
            supervise(run, {**os.environ, **variables}, Console(file=log), watch)

    def _collect(self, place: Path) -> dict[str, Path]:
        """Move what the run has written to ``files/``, under its absolute path."""
        environment = {**os.environ, **self.run.launch.env}
        caches = [_temporary_folder()]
        for variable in filter(environment.get, _CACHES):
            caches += [Path(environment[variable], name).resolve() for name in _CACHES[variable]]
        found = self._move_outputs(place / "files") if self.in_place else isolation.written(place / "layers")
        files: dict[str, Path] = {}
        for path, stored in list(found):
            if not any(
                path.is_relative_to(cache) and not Path.cwd().is_relative_to(cache) for cache in caches
            ):
                kept = place / "files" / path.relative_to("/")
                kept.parent.mkdir(parents=True, exist_ok=True)
                name = path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
                ownership.put_in_place(stored, kept, within=place)
                files[str(name)] = kept
        isolation.remove(place / "layers")
        return files

    def _move_outputs(self, target: Path) -> Iterator[tuple[Path, Path]]:
        for output in filter(os.path.lexists, self.outputs):
            kept = target / output.relative_to("/")
            kept.parent.mkdir(parents=True, exist_ok=True)
            ownership.move(output, kept)
            for path in (kept, *strict_paths.rglob(kept, "*")):
                if strict_paths.is_symlink(path) or strict_paths.is_file(path):
                    yield Path("/") / path.relative_to(target), path


def _temporary_folder() -> Path:
    """Return the runs' ``TMPDIR``. It exists only in their view, and is short because it holds sockets."""
    return Path(tempfile.gettempdir()).resolve() / "torchft-verify"


def _in_child(action: Callable[[], None]) -> str:
    """Run ``action`` in a fork that cannot outlive this process. Return its ConfigError or OSError as text."""
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    parent, (reading, writing) = os.getpid(), os.pipe()
    if (pid := os.fork()) == 0:
        status = 1
        try:
            os.setsid()  # Ctrl-C reaches only the parent, which ends everything at once.
            if prctl.die_with(parent):
                action()
                status = 0
        except (ConfigError, OSError) as error:
            os.write(writing, str(error).encode(errors="replace")[:4000])
        except BaseException:  # noqa: BLE001 - The fork must never return to the caller's code.
            traceback.print_exc()
        finally:
            os._exit(status)
    os.close(writing)
    os.set_blocking(reading, False)
    with os.fdopen(reading, "rb", buffering=0) as pipe:
        try:
            status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        except BaseException:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            raise
        error = (pipe.read(4000) or b"").decode(errors="replace")
    return error or (f"the launcher ended with status {status}" if status else "")


def _record(folder: Path, marks: Marks, orders: Orders) -> Record:
    events = [
        event
        for log in strict_paths.glob(folder / "events", "*.jsonl*")
        for line in log.read_bytes().splitlines()
        if (event := parse_event(*source_of(log.name.partition(".jsonl")[0]), line)) is not None
    ]
    if autosaves := marks.has("autosaves"):
        events = [event for event in events if event.fields.get("name") != AUTOSAVE]
    record = record_of(sorted(events, key=lambda event: event.time))
    record.autosaves = autosaves
    record.planned = orders.kills
    record.trace = trace_in(marks)
    for number, kill in enumerate(orders.kills):
        if mark := marks.get(f"killed-{number}"):
            returned = marks.has(f"returned-{number}")
            resumed_step = marks.get(f"resumed-{number}")
            record.landed.append(
                InjectedKill(kill, mark["group"], mark["step"], mark["time"], returned, resumed_step)
            )
    record.stopped = any(strict_paths.glob(marks.folder, "stopped-*"))
    record.cut_off = 0 < (orders.last_step or marks.get("last-step") or 0) <= record.last_step
    settings = marks.get("settings") or {}
    record.exact, record.windowed = settings.get("exact", False), settings.get("windowed", False)
    record.first_weights, record.last_weights = (
        marks.get(f"{which}-weights") or [] for which in ("first", "last")
    )
    summary_file = folder / "summary.json"
    summary = json.loads(summary_file.read_text()) if strict_paths.exists(summary_file) else {}
    record.unaccepted = summary.get("unaccepted", [])
    record.halted_for = summary.get("halted_for", "")
    if record.halted_for:
        record.failure = cause_of_halt(summary["reason"])
    else:
        record.failure = marks.get("failure") or ("" if record.stopped else _failure(summary))
    return record


def _failure(summary: Mapping[str, Any]) -> str:
    if not summary:
        return "the Lighthouse did not start"
    status = summary["exit_code"]
    if status in (ExitCode.GOOD, ExitCode.STEPS_LOST, ExitCode.MODEL_DIFFERS):
        return ""
    if status == ExitCode.REPLICAS_DIFFER:
        return "the groups' states differ, or could not be compared"
    if summary["abandoned"]:
        return f"{summary['abandoned']} was given up"
    unsaved = "the last checkpoint could not be written" if status == ExitCode.NOT_SAVED else ""
    return (summary["lost_output"] or unsaved or summary["reason"]).rstrip(".")
