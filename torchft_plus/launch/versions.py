"""The versions of a run's program: ``versions/N`` in the run folder has a copy of the code, and how to start it.

Orders to a host name only the number, so no message carries a command (P9).
"""

from __future__ import annotations

import json
import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

from lighthouse.common.formats import FormatError, check_format
from torchft_plus.config import ConfigError, RunFile
from torchft_plus.config.run_file import NO_FILE
from torchft_plus.launch.host.rank_environment import preload_of
from torchft_plus.launch.program import entry_point
from torchft_plus.process import version

FOLDER = "versions"
PROGRAM, RUN_FILE, STATUS = "program.json", "run.toml", "status.json"
REQUEST, STATE = "request.json", "state.json"
FORMAT = 1


def create(versions: Path, number: int, run: RunFile) -> None:
    """Copy the program of ``run``, whose paths are expanded and relative to the current folder, into a version's folder.

    Raises:
        ConfigError: the command is not Python's, or the copy cannot be made.
    """
    folder, launch = versions / str(number), run.launch
    titan = (
        "python",
        "-m",
        launch.module,
        "--job.config_file",
        str(folder / RUN_FILE),
        *run.trainer_arguments,
    )
    command, env = list(launch.command or titan), dict(launch.env)
    kind, place = entry_point(command)
    if not (os.path.basename(command[0]).startswith("python") and kind in ("script", "module")):
        raise ConfigError(
            "launch.copy_code needs a command of the form python SCRIPT.py or python -m MODULE."
        )
    source = Path(command[place]).resolve(strict=False).parent if kind == "script" else Path.cwd()
    if kind == "script":
        command[place] = str(folder / "code" / Path(command[place]).resolve().name)
    else:
        path = (str(folder / "code"), env.get("PYTHONPATH", os.environ.get("PYTHONPATH")))
        env |= {"PYTHONSAFEPATH": "1", "PYTHONPATH": os.pathsep.join(filter(None, path))}
    env |= {version.VARIABLE: str(number), version.FOLDER_VARIABLE: str(versions)}
    try:
        _copy(source, folder / "code")
        (folder / RUN_FILE).write_bytes(run.path.read_bytes())
        origin = {"directory": os.getcwd(), "file": str(run.path), "arguments": run.trainer_arguments}
        write(folder / PROGRAM, {"command": command, "env": env, "preload": preload_of(run), **origin})
    except OSError as error:
        raise ConfigError(f"launch.copy_code cannot copy {source} to {folder}: {error}.") from error


def _copy(source: Path, target: Path) -> None:
    """Copy the Python files and the folders that have some, and link the rest, such as data."""
    target.mkdir(parents=True, exist_ok=True)
    for entry in source.iterdir():
        copy = target / entry.name
        if entry.name == "__pycache__" or os.path.lexists(copy):
            continue
        if entry.suffix == ".py" and entry.is_file():
            shutil.copyfile(entry, copy)
        elif not (entry.is_symlink() or target.is_relative_to(entry)) and _has_code(entry):
            _copy(entry, copy)
        else:
            copy.symlink_to(entry)


def _has_code(folder: Path) -> bool:
    return any(folder.glob("*.py")) or any(folder.glob("*/__init__.py"))


def run_of(versions: Path, number: int, run: RunFile) -> RunFile:
    """Return ``run`` with the program of a version. Raises ConfigError."""
    if (saved := read(path := versions / str(number) / PROGRAM)) is None:
        raise ConfigError(
            f"{path} cannot be read: with launch.copy_code, all hosts must share the run folder."
        )
    command, preload = tuple(saved["command"]), tuple(saved["preload"])
    return replace(run, launch=replace(run.launch, command=command, env=saved["env"], preload=preload))


def described_by(versions: Path, number: int) -> RunFile:
    """Return the run as its file and arguments described it when a version was made. Raises ConfigError."""
    saved = read(versions / str(number) / PROGRAM) or {}
    path = NO_FILE if saved.get("file") == str(NO_FILE) else versions / str(number) / RUN_FILE
    return RunFile.load(path, saved.get("arguments", ()))


def read(path: Path) -> dict[str, Any] | None:
    """Return what ``write`` has stored, or None if the file is missing or damaged.

    Raises:
        ConfigError: a later release wrote the file.
    """
    try:
        values: dict[str, Any] = {**json.loads(path.read_bytes())}
        check_format(str(path), values.pop("format", None), FORMAT)
        return values
    except FormatError as error:
        raise ConfigError(f"{error}.") from error
    except (OSError, ValueError, TypeError):
        return None


def write(path: Path, values: dict[str, Any]) -> None:
    """Replace the file atomically. Raises OSError."""
    partial = path.with_suffix(f".{os.getpid()}.partial")
    partial.write_text(json.dumps({"format": FORMAT, **values}, indent=1), encoding="utf-8")
    partial.replace(path)


def as_toml(words: list[str]) -> str:
    """Return ``words`` as a TOML array. TOML's strings are JSON's, except that they may not contain DEL."""
    return json.dumps(words, ensure_ascii=False).replace("\x7f", r"\u007f")
