"""``launch.json`` in the run folder: what a launch has read, for a launcher that adopts the run or a job that continues it."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from lighthouse.common import ownership, strict_paths
from lighthouse.common.background_calls import ends_within, start_reading
from lighthouse.common.deadlines import LOG_CLOSE_S
from lighthouse.common.formats import FormatError, check_format
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.overrides import parse_overrides
from torchft_plus.core.config.run_file import read_document
from torchft_plus.core.launch import open_mounts
from torchft_plus.core.launch.run_paths import for_host
from torchft_plus.core.launch.updates import versions
from torchft_plus.core.process.command import digest
from torchft_plus.core.process.version import fingerprint_file

logger = logging.getLogger(__name__)

FILE = "launch.json"
FORMAT = 1
CONTINUES_VARIABLE = "TORCHFT_PLUS_CONTINUES"
"""The run folder of the launch that this one continues. It is set after a requeue, in a chain, and for another try."""
_RECORD_S = 10.0
"""The wait for the record, in an agent that the user has started. Then it reads the present run file."""
_COMMAND_KEYS = ("command", "expand_command")
"""The keys of ``[launch]`` that ``update`` may add to the overrides."""
_PROGRAM_KEYS = (*_COMMAND_KEYS, "module", "env", "copy_code")
_NOT_OF_THE_PROGRAM = ("launch", "lighthouse", "security", "chaos")


@dataclass(frozen=True, slots=True)
class LaunchRecord:
    """A run file's text, and its overrides."""

    text: str | None
    arguments: list[str]


def write(folder: Path, run: RunFile) -> None:
    """Store the first launcher's record, for its user alone. Without one, only the ranks' fingerprints show an edit."""
    if open_mounts.is_on_open_mount(folder):  # The file and the overrides may hold secrets.
        return
    record = LaunchRecord(run.text, list(run.arguments))
    try:
        with open(os.open(folder / FILE, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            json.dump({"format": FORMAT, **asdict(record)}, file)
    except FileExistsError:
        pass
    except OSError as error:
        logger.warning("The launcher cannot save the run file for a successor: %s.", error)


def remove_secrets(folder: Path, run: RunFile) -> None:
    """Remove a record that no launch will read again, if it may hold secrets. Users pass the folders of runs around."""
    if run.sets_variables and not run.launch.is_local:
        removing = start_reading(lambda: ownership.remove_own(folder / FILE, within=folder))
        ends_within(removing, LOG_CLOSE_S)  # If that fails, the file is still private.


def read(folder: Path) -> LaunchRecord | None:
    """Return the record, or None if it is missing or damaged. Raises ConfigError if a later release wrote it."""
    try:
        stored = json.loads((folder / FILE).read_bytes())
        check_format(str(folder / FILE), stored.get("format"), FORMAT)
        return LaunchRecord(stored["text"], list(stored["arguments"]))
    except FormatError as error:
        raise ConfigError(f"{error}.") from error
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return None


def adopted(run: RunFile, folder: Path) -> RunFile:
    """Return ``run`` with all that its groups read as it was at the launch in ``folder``. Raises ConfigError.

    The launcher keeps its own settings, because it may have moved. ``check_adoptable`` compares the shape of the run.
    """
    if (record := read(folder)) is None:
        return run
    first = RunFile.read(run.path, parse_overrides(record.arguments), text=record.text or "")
    program = {key: getattr(first.launch, key) for key in _PROGRAM_KEYS}
    own = {key: getattr(run.fault_tolerance, key) for key in ("lighthouse", "group_size")}
    return replace(
        run,
        text=first.text,
        trainer_arguments=first.trainer_arguments,
        secret_arguments=first.secret_arguments,
        training=first.training,
        fault_tolerance=replace(first.fault_tolerance, **own),
        launch=replace(run.launch, **program),
    )


def for_own_agent(path: Path, arguments: Sequence[str], folder: Path) -> RunFile | None:
    """Return the run for an agent that the user has started, if ``folder`` shows a launch that is still going.

    The agent keeps its own overrides. Raises ConfigError.
    """

    def of_open_launch() -> LaunchRecord | None:
        with contextlib.suppress(OSError):
            return None if strict_paths.exists(folder / "summary.json") else read(folder)
        return None

    reading = start_reading(of_open_launch)
    record = reading.result() if ends_within(reading, _RECORD_S) else None
    if record is None or record.text is None:
        return None
    run = RunFile.read(path, parse_overrides(arguments), text=record.text)
    return run if run.launch.cluster.traits.user_starts_agents else None


def program_digest(run: RunFile) -> str:
    """Return a digest of all that ranks and workers get from the run file, without the overrides.

    Launchers and agents of different releases compare it.
    """
    document = read_document(run.path, run.text or "")
    launch = document.get("launch", {})
    parts = {name: table for name, table in document.items() if name not in _NOT_OF_THE_PROGRAM}
    parts["launch"] = {key: launch[key] for key in (*_PROGRAM_KEYS, "workers") if key in launch}
    return digest(json.dumps(parts, sort_keys=True, default=str))


def to_continue(folder: Path) -> LaunchRecord | None:
    """Return the run file with which the launch in ``folder`` continues, and the overrides that updates have added.

    Raises:
        ConfigError: a later release wrote the folder.
    """
    if (record := read(folder)) is None:
        return None
    stable = folder / versions.FOLDER / str(_stable_version(folder))
    if (program := versions.read(stable / versions.PROGRAM)) is None:
        return LaunchRecord(record.text, [])
    text = record.text
    with contextlib.suppress(OSError):
        text = text and (stable / versions.RUN_FILE).read_text(encoding="utf-8")
    overrides = parse_overrides(program["arguments"])
    return LaunchRecord(
        text,
        [
            f"--launch.{key}={value}"
            for table, key, value in overrides
            if table == "launch" and key in _COMMAND_KEYS
        ],
    )


def with_updates(earlier: Path, run: RunFile, environment: Mapping[str, str]) -> RunFile:
    """Return ``run`` with the run file and the command that ``update`` has given the launch in ``earlier``.

    Raises:
        ConfigError: a later release wrote that folder.
    """
    if (record := to_continue(earlier)) is None:
        return run
    own = parse_overrides(run.arguments)
    added = [override for override in parse_overrides(record.arguments) if override not in own]
    if record.text == run.text and not added:
        return run
    return for_host(RunFile.read(run.path, [*own, *added], text=record.text or ""), environment)


def inherit_program(earlier: Path, folder: Path, run: RunFile) -> None:
    """Give the launch in ``folder`` the fingerprint of the one that it continues, and its copy of the code, if it has one.

    Raises:
        ConfigError: that copy cannot be taken over.
    """
    stable = _stable_version(earlier)
    if run.launch.copy_code and stable:
        versions.take_files(earlier / versions.FOLDER / str(stable), folder / versions.FOLDER / "1")
    with contextlib.suppress(OSError):  # The earlier launch may have ended before any rank was ready.
        target = folder / "events" / fingerprint_file(int(run.launch.copy_code))
        shutil.copyfile(earlier / "events" / fingerprint_file(stable), target)


def _stable_version(folder: Path) -> int:
    """Return the version that a new group of the run in ``folder`` would get, or 0 if the run has none."""
    stored = folder / versions.FOLDER
    if versions.read(stored / "1" / versions.PROGRAM) is None:
        return 0
    return (versions.read(stored / versions.STATE) or {}).get("stable", 1)
