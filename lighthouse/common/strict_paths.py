"""Queries of local paths with three answers: present, absent, or an ``OSError`` if that is unknown.

The queries of ``os.path`` and ``os.walk`` hide every ``OSError``. So do ``Path.glob`` and ``rglob`` from Python 3.13 on, and
``Path.exists`` and its relatives from 3.14 on. These functions raise an error such as EIO or ESTALE on every version.
"""

import errno
import os
import stat
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

type Place = str | os.PathLike[str]

_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
_WILDCARDS = frozenset("*?[")


def exists(path: Place) -> bool:
    """Return whether ``path`` exists. A link counts as what it leads to."""
    return _mode(path) is not None


def lexists(path: Place) -> bool:
    """Return whether ``path`` exists, or is a link that leads nowhere."""
    return _mode(path, follow_symlinks=False) is not None


def is_dir(path: Place) -> bool:
    """Return whether ``path`` is a folder, or a link to one."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Place) -> bool:
    """Return whether ``path`` is a regular file, or a link to one."""
    return stat.S_ISREG(_mode(path) or 0)


def is_symlink(path: Place) -> bool:
    """Return whether ``path`` is a symbolic link."""
    return stat.S_ISLNK(_mode(path, follow_symlinks=False) or 0)


def names(folder: Place) -> list[str]:
    """Return the names in ``folder``, or none if it is not a folder."""
    try:
        return os.listdir(folder)
    except OSError as error:
        if error.errno in _ABSENT:
            return []
        raise


def walk(folder: Place, topdown: bool = True) -> Iterator[tuple[str, list[str], list[str]]]:
    """Like ``os.walk``. Only a folder that does not exist is left out."""

    def raise_unless_absent(error: OSError) -> None:
        if error.errno not in _ABSENT:
            raise error

    return os.walk(folder, topdown, raise_unless_absent)


def glob(folder: Path, pattern: str) -> Iterator[Path]:
    """Yield the paths that match ``pattern``, which is relative to ``folder`` and has no ``**``."""
    first, _, rest = pattern.partition("/")
    if _WILDCARDS.isdisjoint(first):
        matches = [first] if exists(folder / first) else []
    else:
        matches = [name for name in names(folder) if fnmatchcase(name, first)]
    for name in matches:
        if rest:
            yield from glob(folder / name, rest)
        else:
            yield folder / name


def rglob(folder: Path, pattern: str) -> Iterator[Path]:
    """Yield the paths at any depth below ``folder`` whose names match ``pattern``. Links to folders are not entered."""
    for entry in _entries(folder):
        if fnmatchcase(entry.name, pattern):
            yield folder / entry.name
        if entry.is_dir(follow_symlinks=False):
            yield from rglob(folder / entry.name, pattern)


def _mode(path: Place, follow_symlinks: bool = True) -> int | None:
    """Return the type and permissions of ``path``, or None if it does not exist."""
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # No file can have this name.
        return None
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    """Return what ``folder`` holds. One that exists but may not be listed, such as ``lost+found``, counts as empty."""
    if not is_dir(folder):
        return []
    try:
        with os.scandir(folder) as entries:
            return list(entries)
    except (FileNotFoundError, PermissionError):  # Another process may have just removed it.
        return []
