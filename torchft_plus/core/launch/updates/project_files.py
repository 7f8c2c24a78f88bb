"""Finds the files that make up a version: a project's Python files and its small configuration files.

A project root is the nearest folder that has ``.git``, ``pyproject.toml`` or ``setup.py``.
"""

from __future__ import annotations

import logging
import os
import sysconfig
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from pathlib import Path

import lighthouse
from lighthouse.common import strict_paths
from torchft_plus.core.launch.updates.version_site import CONFIGURATION, SUFFIXES, located
from torchft_plus.core.process.code_origin import INSTALL_FOLDERS

logger = logging.getLogger(__name__)

MOST_BYTES = 1 << 20
"""The size of the largest configuration file."""
MOST_ENTRIES = 1_000
"""A folder with more entries holds data, unless it has Python files."""
_MOST_DEPTH = 4
"""How far the search goes below a root, or below a folder with Python files."""
_MOST_FOLDERS = 10_000
_MOST_CONFIGURATION_FILES = 5_000
_ROOT_MARKS = (".git", "pyproject.toml", "setup.py")
_WEIGHTS = (".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".distcp")
_NOT_SOURCE = ("__pycache__", "node_modules", *INSTALL_FOLDERS)
_INSTALLED = (
    Path(__file__).resolve().parents[3],
    Path(lighthouse.__file__).resolve().parent,
    Path(sysconfig.get_path("stdlib")).resolve(),
)


def project_root(folder: Path) -> Path:
    """Return the nearest folder from ``folder`` upwards that is marked as a project, or else ``folder``."""
    for candidate in (folder, *folder.parents):
        if any(os.path.exists(candidate / mark) for mark in _ROOT_MARKS):
            return candidate
    return folder


def named_by(words: Iterable[str]) -> list[Path]:
    """Return the Python and configuration files that a command's words name, also in the form ``--key=FILE``."""
    paths = (word.rpartition("=")[2] for word in words)
    return [Path(located(path)) for path in paths if path.endswith(SUFFIXES) and _is_kept(Path(path))]


def below(roots: Iterable[Path], excluded: Collection[Path]) -> Iterator[Path]:
    """Yield the files in and below ``roots``, the nearest first. All folders are given with their links resolved."""
    queue = deque((root, 0) for root in dict.fromkeys(roots))
    seen = {root for root, _ in queue}
    searched = configuration_files = 0
    while queue and searched < _MOST_FOLDERS:
        folder, depth = queue.popleft()
        if folder in excluded or folder in _INSTALLED or folder.name in _NOT_SOURCE:
            continue
        searched += 1
        files, folders = _contents(folder, is_root=depth == 0)
        for file in files:
            configuration_files += file.suffix != ".py"
            if file.suffix == ".py" or configuration_files <= _MOST_CONFIGURATION_FILES:
                yield file
        depth = 1 if any(file.suffix == ".py" for file in files) else depth + 1
        if depth <= _MOST_DEPTH and folder != folder.parent:
            queue += [(inner, depth) for inner in folders if inner not in seen]
            seen.update(folders)
    if queue or configuration_files > _MOST_CONFIGURATION_FILES:
        logger.warning(
            "launch.copy_code has left out the files beyond the nearest %d folders and %d configuration files:"
            " move data and outputs out of the project.",
            _MOST_FOLDERS,
            _MOST_CONFIGURATION_FILES,
        )


def _contents(folder: Path, is_root: bool) -> tuple[list[Path], list[Path]]:
    """Return the files of ``folder`` that belong to a version, and the folders to search next."""
    try:
        with os.scandir(folder) as listing:
            entries = list(islice(listing, MOST_ENTRIES + 1))
            is_project = is_root or any(entry.name.endswith(".py") for entry in entries)
            if len(entries) > MOST_ENTRIES and not is_project:
                return [], []
            entries += listing
    except OSError:
        return [], []
    names = {entry.name for entry in entries}
    is_environment = "pyvenv.cfg" in names or "conda-meta" in names
    is_run_folder = {"events", "logs"} <= names and not is_project
    if (is_environment and not is_root) or is_run_folder:
        return [], []
    if not is_project and any(name.endswith(_WEIGHTS) for name in names):
        names = {name for name in names if not name.endswith(".json")}  # They describe those weights.
    files = [folder / name for name in sorted(names) if name.endswith(SUFFIXES) and _is_kept(folder / name)]
    folders = [Path(os.path.realpath(entry)) for entry in entries if _is_visible_folder(entry)]
    return files, sorted(set(folders))


def _is_visible_folder(entry: os.DirEntry[str]) -> bool:
    return not entry.name.startswith(".") and (os.path.isdir(entry) if entry.is_symlink() else entry.is_dir())


def _is_kept(file: Path) -> bool:
    try:
        is_large = file.name.endswith(CONFIGURATION) and file.stat().st_size > MOST_BYTES
        return strict_paths.is_file(file) and not is_large and os.access(file, os.R_OK)
    except OSError:
        return False
