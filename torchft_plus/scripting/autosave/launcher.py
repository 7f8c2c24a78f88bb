"""Tells before a run whether its autosave would be refused, and removes the autosaves when the run has ended.

Without a launcher, the ranks remove them.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from lighthouse.common import ownership, strict_paths
from lighthouse.common.reservations import Code
from lighthouse.history.event import Event
from lighthouse.history.programs import some
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.autosave_location import expand_autosave
from torchft_plus.core.config.paths import Expander
from torchft_plus.core.config.urls import local_path, without_password
from torchft_plus.core.launch.updates.program import entry_point
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.process.autosave_layout import FORMAT, OWNER, RECORD, SUBFOLDER, SUSPECT, parse
from torchft_plus.core.process.command import SCRIPT, Command
from torchft_plus.core.process.named_files import named_files
from torchft_plus.core.process.own_saves import CHAIN_VARIABLE, RUN_ID_VARIABLE
from torchft_plus.core.process.typed_json import validated
from torchft_plus.scripting.autosave.identity import TO_CONTINUE, Identity, changes_between, identity_of

_STEP = re.compile(r"step-([0-9]+)-[0-9]+")


def preview(run: RunFile) -> list[str]:
    """Compare a run with its named autosave as far as that needs no script, and return warnings.

    Args:
        run: with its paths expanded by ``run_paths.for_launcher``.

    Raises:
        ConfigError: the ranks would refuse the autosave.
    """
    location = expand_autosave(run.fault_tolerance.autosave, Expander({}), "fault_tolerance.autosave")
    name = without_password(location)
    reading = start_reading(lambda: _Folder(location).objections(run))
    if not ends_within(reading, run.fault_tolerance.timeout_ms / 1000):
        return [f"the autosave folder {name} does not answer"]
    if (error := reading.exception()) is not None:
        return [f"the run cannot start unless its hosts can read the autosave in {name}: {error}"]
    refusal, warnings = reading.result()
    if refusal and not run.fault_tolerance.lighthouse:
        raise ConfigError(f"{refusal}.")
    # Groups that already train on that Lighthouse would give this run their state.
    return [refusal] if refusal else warnings


def clean_up(
    run: RunFile, announced: Iterable[Event], has_succeeded: bool, differences: Sequence[str] = ()
) -> list[str]:
    """Remove what is no longer needed of the folders in these ``autosaving`` events. Return lines for the console.

    ``differences`` are the codes for which a run that has finished ends with status 9.
    """
    by_folder: dict[str, list[Event]] = {}
    for event in announced:
        by_folder.setdefault(event.text("folder"), []).append(event)
    lines: list[str] = []
    configured = run.fault_tolerance.autosave

    def clean_all() -> None:
        for name, events in by_folder.items():
            if not (has_succeeded or differences) and events[0].fields.get("named"):
                continue
            try:
                folder = _Folder(configured if without_password(configured) == name else name)
                if has_succeeded:
                    lines.extend(folder.after_success(events))
                elif differences:
                    lines.extend(folder.after_differences(events, differences))
                else:
                    folder.after_default_run(events)
            except Exception as error:  # noqa: BLE001 - the libraries behind fsspec have their own exceptions
                lines.append(f"The autosaves in {name}/{SUBFOLDER} could not be removed: {error}.")

    if not ends_within(start_reading(clean_all), run.fault_tolerance.timeout_ms / 1000):
        return [
            *lines,
            f"The storage is slow, so remove what is left of {SUBFOLDER} in {', '.join(by_folder)}.",
        ]
    return lines


class _Folder:
    """A folder that holds ``SUBFOLDER``. Its other files are not ours."""

    def __init__(self, location: str) -> None:
        from fsspec.core import url_to_fs  # torch depends on fsspec.

        self._name = without_password(location)
        self._local = local_path(location)
        opened: Any = url_to_fs(location if self._local is None else "file:///")
        self._files = opened[0]
        self._root: str = self._local or opened[1].rstrip("/")
        self._own = f"{self._root}/{SUBFOLDER}"

    def objections(self, run: RunFile) -> tuple[str, list[str]]:
        """Return why the ranks are sure to refuse this folder, if they are, and why they might."""
        place = f"{self._name}/{SUBFOLDER}"
        if any(entry["name"].endswith(f"/{SUSPECT}") for entry in self._list(self._own)):
            return (
                f"the states in {place} may be bad: remove the steps that you do not trust, and then {SUSPECT}",
                [],
            )
        record = self._read(RECORD)
        environment = {**os.environ, **run.launch.env}
        accepted = run.fault_tolerance.accepted()
        name = environment.get(RUN_ID_VARIABLE) or environment.get(CHAIN_VARIABLE)
        is_own = bool(name) and record.get("launch") == name
        command = run.launch.command
        if not record or not command or Code.AUTOSAVE_OF_OTHER_JOB in accepted or is_own:
            return "", []
        kind, start = entry_point(command)
        if kind == "unknown" or not os.path.basename(command[0]).startswith("python"):
            return "", []  # A wrapper may give the script any arguments.
        old = validated(Identity, record["identity"])
        of_script = Command(command[start:])
        new = identity_of(of_script, os.getcwd(), environment, named_files(of_script))
        then = old.options or {}
        now = new.options or {}
        if kind == "module":  # Its ranks have recorded the name of its file.
            now[SCRIPT] = then.get(SCRIPT, "")
        changes = changes_between(old, new)
        # A script may add to its own arguments or remove some, so only other values are certain.
        certain = changes_between(
            old, replace(new, options=then | {name: now[name] for name in then.keys() & now})
        )
        remedy = f"To continue from it, {TO_CONTINUE}. To start over, name another autosave folder, or remove {place}"
        if certain.numbers:
            return f"the autosave is of another job: it differs in {some(certain.numbers)}. {remedy}", []
        if doubts := [*changes.numbers, *changes.values, *changes.paths, *changes.flags]:
            return "", [f"the autosave may be refused, since the command differs in {some(doubts)}. {remedy}"]
        return "", []

    def after_success(self, events: list[Event]) -> list[str]:
        """Remove the autosaves, unless a run of another epoch has taken the folder."""
        if self._is_of_other_run(events):
            return []
        lines: list[str] = []
        if any(event.fields.get("continues_earlier") for event in events):
            # Without its record, no later launch resumes from those states.
            for name in (RECORD, OWNER):
                ownership.remove_own(f"{self._root}/{name}", within=self._root, files=self._files)
            lines.append(f"The autosaves directly in {self._name} are no longer needed.")
        self._remove()
        return lines

    def after_differences(self, events: list[Event], codes: Sequence[str]) -> list[str]:
        """Keep the autosaves, which may be the only copy. A launch that resumed from them unasked would end with status 0."""
        if self._is_of_other_run(events) or not self._read(RECORD):
            return []
        reason = f"a known difference from the stock job [{', '.join(codes)}]"
        with self._files.open(f"{self._own}/{SUSPECT}", "wb") as file:
            file.write(json.dumps({"format": FORMAT, "reason": reason}).encode())
        place = f"{self._name}/{SUBFOLDER}"
        return [f"The autosaves in {place} are kept. To resume from them, remove {SUSPECT} there."]

    def after_default_run(self, events: list[Event]) -> None:
        """Remove the states of an unfinished run if the framework has a checkpoint that is as new. The record names that."""
        matches = (_STEP.fullmatch(entry["name"].rpartition("/")[2]) for entry in self._list(self._own))
        states = {match[0]: int(match[1]) for match in matches if match}
        noted = self._read(RECORD).get("checkpoints", ())
        covered = max((step for step, _, path in noted if strict_paths.exists(path)), default=0)
        if max(states.values(), default=0) > covered or self._is_of_other_run(events):
            return
        if not covered:
            self._remove()
        for name in states:
            self._remove_tree(f"{self._own}/{name}")

    def _is_of_other_run(self, events: list[Event]) -> bool:
        """See ``last_run.py``."""
        return self._read(OWNER).get("epoch") not in (None, *(event.integer("epoch") for event in events))

    def _read(self, name: str) -> dict[str, Any]:
        try:
            with self._files.open(f"{self._own}/{name}", "rb") as file:
                return parse(file, name)
        except FileNotFoundError:
            return {}

    def _list(self, folder: str) -> list[dict[str, Any]]:
        try:
            return [
                entry for entry in self._files.ls(folder, detail=True) if entry["name"].rstrip("/") != folder
            ]
        except FileNotFoundError:
            return []

    def _remove(self) -> None:
        self._remove_tree(self._own)
        if self._local is not None:
            ownership.remove_if_empty(self._root)

    def _remove_tree(self, folder: str) -> None:
        """fsspec's ``rm`` would expand wildcards in the path. The record goes last, as states without it are refused."""
        for entry in sorted(self._list(folder), key=lambda entry: entry["name"].endswith(RECORD)):
            if entry["type"] == "directory" and self._local is None:
                self._remove_tree(entry["name"].rstrip("/"))
            else:
                ownership.remove_own(entry["name"], self._own, None if self._local else self._files)
        if self._local is not None:
            ownership.remove_if_empty(folder)
