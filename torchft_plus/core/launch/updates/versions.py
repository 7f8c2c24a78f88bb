"""The versions of a run's program: ``versions/N`` in the run folder has a copy of its files, and how to start it.

Orders to a host name only the number, so no message carries a command (P9).
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import stat
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from lighthouse.common import ownership, strict_paths
from lighthouse.common.formats import FormatError, check_format
from lighthouse.common.text_files import read_bounded
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.run_file import NO_FILE
from torchft_plus.core.launch import open_mounts
from torchft_plus.core.launch.host.rank_environment import preload_of
from torchft_plus.core.launch.updates import project_files, version_site
from torchft_plus.core.launch.updates.program import entry_point, option_without_path
from torchft_plus.core.process import version
from torchft_plus.migrations.versions import current_program

FOLDER = "versions"
PROGRAM = "program.json"
RUN_FILE = "run.toml"
STATUS = "status.json"
REQUEST = "request.json"
STATE = "state.json"
FORMAT = 2
_PYTHON_SCRIPT = re.compile(rb"#!(.*python|/bin/sh\n'''exec' .*python)")
"""The second form is what installers write if the interpreter's path is long."""


def create(versions: Path, number: int, run: RunFile) -> None:
    """Copy the program of ``run``, whose paths are expanded and relative to the current folder, into a version's folder.

    Raises:
        ConfigError: the command is not Python's, or the copy cannot be made, or would show a secret.
    """
    if run.sets_variables:
        open_mounts.refuse_secret(versions.parent, "the values of launch.env", "turn launch.copy_code off")
    folder = versions / str(number)
    launch = run.launch
    module_command = (
        "python",
        "-m",
        launch.module,
        "--job.config_file",
        str(folder / RUN_FILE),
        *run.trainer_arguments,
    )
    command = list(launch.command or module_command)
    env = dict(launch.env)
    check_command(command, env)
    kind, place = entry_point(command)
    search_path = env.get("PYTHONPATH", os.environ.get("PYTHONPATH", ""))
    imported = [entry for entry in search_path.split(os.pathsep) if entry]
    scripts: list[Path] = []
    # The paths are absolute, so that a host with another working directory runs the version too.
    if kind == "module":
        env["PYTHONSAFEPATH"] = version_site.FOR_RANK_ONLY
        imported.insert(0, os.getcwd())
    elif kind == "script" or os.sep in command[0]:
        scripts.append(Path(command[place]).resolve())
        command[place] = str(scripts[0])
    env["PYTHONPATH"] = os.pathsep.join([str(folder / "startup"), *imported])
    env |= {version.VARIABLE: str(number), version.FOLDER_VARIABLE: str(versions)}
    homes = [*(script.parent for script in scripts), Path.cwd()]
    roots = [*homes, *map(project_files.project_root, homes), *(Path(entry).resolve() for entry in imported)]
    try:
        own_folders = {(versions.parent / name).resolve() for name in (versions.name, "events", "hosts")}
        found = project_files.below(roots, own_folders)
        _copy([*scripts, *project_files.named_by(command[place + 1 :]), *found], folder)
        with contextlib.suppress(FileNotFoundError):  # The run file may be among the copies.
            (folder / version_site.COPIES / run.path.resolve().relative_to("/")).chmod(0o600)
        if option_without_path(command[1:place]):
            command.insert(place, str(folder / "startup" / "sitecustomize.py"))
        text = read_bounded(run.path) if run.text is None else run.text
        ownership.write_own(folder / RUN_FILE, text, private=True)
        origin = {"directory": os.getcwd(), "file": str(run.path), "arguments": run.arguments}
        write(folder / PROGRAM, {"command": command, "env": env, "preload": preload_of(run), **origin})
    except OSError as error:
        raise ConfigError(f"launch.copy_code cannot copy the program to {folder}: {error}.") from error


def take_files(source: Path, folder: Path) -> None:
    """Replace the copies of the version in ``folder`` with those of the version in ``source``. Raises ConfigError."""
    try:
        ownership.remove_own(folder / version_site.COPIES, within=folder)
        shutil.copytree(source / version_site.COPIES, folder / version_site.COPIES)
        shutil.copyfile(source / version_site.INDEX, folder / version_site.INDEX)
    except OSError as error:
        raise ConfigError(f"launch.copy_code cannot copy the program from {source}: {error}.") from error


def check_command(command: Sequence[str], env: Mapping[str, str]) -> None:
    """Raise ConfigError unless ``command`` starts a Python that can be made to read a version's files."""
    kind, place = entry_point(command)
    if not os.path.basename(command[0]).startswith("python"):
        is_python = _is_python_script(shutil.which(command[0], path=env.get("PATH")))
    else:
        is_python = kind in ("script", "module")
    if not is_python:
        raise ConfigError(
            "launch.copy_code needs a command of the form python SCRIPT.py or python -m MODULE, or a Python console"
            " script that is installed on this machine."
        )
    if kind == "module" and (option := option_without_path(command[1:place])):
        raise ConfigError(f"launch.copy_code needs PYTHONPATH for -m, which {option} turns off: remove it.")


def _is_python_script(path: str | None) -> bool:
    try:
        with open(path or "", "rb") as file:
            return _PYTHON_SCRIPT.match(file.read(4096)) is not None
    except OSError:
        return False


def _copy(files: Iterable[Path], folder: Path) -> None:
    """Fill a version's folder with what ``version_site`` needs."""
    (folder / "startup").mkdir(parents=True, exist_ok=True)
    shutil.copyfile(version_site.__file__, folder / "startup" / "sitecustomize.py")
    copies = folder / version_site.COPIES
    copied: list[bytes] = []
    for file in dict.fromkeys(files):
        try:
            shutil.copy(file, _mirror(file.parent, copies))
        except FileNotFoundError:  # The run has just deleted an output.
            continue
        copied.append(bytes(file))
    (folder / version_site.INDEX).write_bytes(b"\0".join(copied))


def _mirror(source: Path, copies: Path) -> Path:
    """Create and return the counterpart of the folder ``source``. Who cannot read the original cannot read the copy."""
    target = copies / source.relative_to(source.anchor)
    if not strict_paths.exists(target):
        if source != source.parent:
            _mirror(source.parent, copies)
        target.mkdir(stat.S_IMODE(source.stat().st_mode) | stat.S_IRWXU)
    return target


def run_of(versions: Path, number: int, run: RunFile) -> RunFile:
    """Return ``run`` with the program of a version. Raises ConfigError."""
    if (saved := read(path := versions / str(number) / PROGRAM)) is None:
        raise ConfigError(
            f"{path} cannot be read: with launch.copy_code, all hosts must share the run folder."
        )
    command = tuple(saved["command"])
    preload = tuple(saved["preload"])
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
        return current_program(values) if path.name == PROGRAM else values
    except FormatError as error:
        raise ConfigError(f"{error}.") from error
    except (OSError, ValueError, TypeError, KeyError):
        return None


def write(path: Path, values: dict[str, Any]) -> None:
    """Replace the file atomically. A program has the values of ``launch.env``, so its file is private. Raises OSError."""
    ownership.write_own(
        path, json.dumps({"format": FORMAT, **values}, indent=1), private=path.name == PROGRAM
    )
