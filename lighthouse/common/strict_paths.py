"""The queries of ``pathlib.Path``, for callers that must not take a failure of the storage for a missing file.

``Path.glob`` and ``rglob`` hide every ``OSError`` from Python 3.13 on, and ``exists`` and its relatives from 3.14 on.
These functions raise an error such as EIO or ESTALE on every version.
"""

import errno
import os
import stat
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP)
_WILDCARDS = frozenset("*?[")


def exists(path: Path) -> bool:
    """Return whether ``path`` exists. A link counts as what it leads to."""
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    """Return whether ``path`` is a folder, or a link to one."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Return whether ``path`` is a regular file, or a link to one."""
    return stat.S_ISREG(_mode(path) or 0)


def is_symlink(path: Path) -> bool:
    """Return whether ``path`` is a symbolic link."""
    return stat.S_ISLNK(_mode(path, follow_symlinks=False) or 0)


def glob(folder: Path, pattern: str) -> Iterator[Path]:
    """Yield the paths that match ``pattern``, which is relative to ``folder`` and has no ``**``."""
    first, _, rest = pattern.partition("/")
    if _WILDCARDS.isdisjoint(first):
        names = [first] if exists(folder / first) else []
    else:
        names = [entry.name for entry in _entries(folder) if fnmatchcase(entry.name, first)]
    for name in names:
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


def _mode(path: Path, follow_symlinks: bool = True) -> int | None:
    """Return the type and permissions of ``path``, or None if it does not exist."""
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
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
