"""Keeps the last result of ``verify`` or a rehearsal for each command, in the user's folder for state.

A result has two descriptions of its program. The launcher's covers the settings and the files that the command names.
The ranks' is the fingerprint of their ``program`` events, which covers the imported code and the packages.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields
from enum import StrEnum
from pathlib import Path

from lighthouse.common import ownership
from lighthouse.common.user_state import state_folder
from lighthouse.history.programs import Programs
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.updates import project_files
from torchft_plus.core.launch.updates.program import entry_point
from torchft_plus.core.process.typed_json import validated

_FORMAT = 1
_LAYOUT = ("replicas", "most_replicas", "ranks_per_replica", "gpus_per_rank", "patch_trainers")
_OPERATIONAL = ("autosave", "timeout", "lighthouse", "job_id")
"""Keys with these words do not change the steps, and often differ between a rehearsal and the real launch."""


class Finding(StrEnum):
    """What ``verify`` or a rehearsal has found. An inconclusive one has no finding."""

    SAME = "same"
    DIFFERENT = "different"
    FAILED = "failed"
    """The job did not survive its faults unchanged."""


@dataclass(frozen=True, slots=True)
class Result:
    """A finding, and the program that it is about."""

    finding: Finding
    source: str
    """Who has found it and when, as in "verify on 2030-01-31"."""
    launcher_parts: dict[str, str]
    rank_parts: dict[str, str]
    stock_command: list[str]


class Results:
    """The stored result for the command of ``run``, whose paths are expanded.

    Create it before the job starts, because it reads the files that the command names.
    """

    def __init__(self, run: RunFile) -> None:
        self._run = run
        self.folder = os.getcwd()
        self.launcher_parts = _describe(run)

    def last(self) -> Result | None:
        """Return the stored result, or None if there is none that can be read."""
        try:
            stored = json.loads(self._path().read_bytes())
            return validated(Result, stored) if stored["format"] == _FORMAT else None
        except (OSError, ValueError, LookupError, TypeError):
            return None

    def store(self, finding: Finding | None, tool: str, programs: Programs) -> list[str]:
        """Replace the stored result with what ``tool`` has found for ``programs``. Return lines for the console."""
        if finding is None or not self._run.launch.front_end.remembers_comparison:
            return []
        rank_parts = programs.only_one()
        if finding is Finding.SAME and not rank_parts:
            return [
                "The pass is not recorded, because the groups have not reported one and the same program."
            ]
        source = f"{tool} on {time.strftime('%Y-%m-%d')}"
        result = Result(finding, source, self.launcher_parts, rank_parts, [*self._run.launch.stock_command])
        try:
            self._write(result)
        except OSError as error:
            return [f"Later launches will not know this result, because it cannot be stored: {error}."]
        return []

    def _write(self, result: Result) -> None:
        path = self._path()
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # An earlier pass must not outlive a failure, even if the disk is full.
        ownership.remove_own(path, within=path.parent)
        ownership.write_own(path, json.dumps({"format": _FORMAT, **asdict(result)}, indent=1) + "\n")

    @property
    def key(self) -> str:
        """A digest of the directory, the command, the settings and the files that the command names."""
        launch = self._run.launch
        return _digest([self.folder, launch.command or launch.module, sorted(self.launcher_parts.items())])

    def _path(self) -> Path:
        launch = self._run.launch
        name = _digest([self.folder, launch.command or launch.module])
        return state_folder() / "comparisons" / f"{name}.json"


def _describe(run: RunFile) -> dict[str, str]:
    launch = run.launch
    values: dict[str, object] = {f"launch.{key}": getattr(launch, key) for key in _LAYOUT}
    values["launch.env"] = sorted(launch.env.items())
    values["the trainer's tables"] = run.training
    for key in fields(run.fault_tolerance):
        if not any(word in key.name for word in _OPERATIONAL):
            values[f"fault_tolerance.{key.name}"] = getattr(run.fault_tolerance, key.name)
    if launch.stock_command:
        values["the stock job's command"] = launch.stock_command
    for path in (*_files_of(launch.command), *_files_of(launch.stock_command)):
        with contextlib.suppress(OSError):
            if not path.samefile(run.path):  # Its tables are above, without the operational keys.
                values[os.path.relpath(path)] = path.read_bytes()
    return {name: _digest(value) for name, value in values.items()}


def _files_of(command: Sequence[str]) -> list[Path]:
    """Return the script and the configuration files that ``command`` names."""
    if not command:
        return []
    kind, place = entry_point(command)
    is_script = kind == "script" or (kind == "unknown" and os.sep in command[0])
    # A pipe such as /dev/stdin must be left for the script to read.
    scripts = [Path(command[place])] if is_script and os.path.isfile(command[place]) else []
    return [*scripts, *project_files.named_by(command)]


def _digest(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:32]
