"""The only code that removes or replaces files. ``tests/house/test_house.py`` forbids other ways.

Each function stands for one right to do so, and checks it as far as the paths can show:

- The job has written the file for itself: ``remove_own``, ``shorten_own``, ``write_own``.
- The user has asked for a save at this path, as the stock job would write it: ``put_in_place``, ``remove_failed_save``.
- The user has limited the number of checkpoints, and a newer one is complete: ``remove_superseded``.
- Nothing is lost: ``remove_if_empty``, ``move``.

``files`` is an fsspec file system, or None for a local path. All functions may raise ``OSError``.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import shutil
import stat
import uuid
from pathlib import Path, PurePath
from typing import Any

from lighthouse.common import strict_paths

type Place = str | os.PathLike[str]

OWN_FOLDER = ".torchft_plus"
"""The name of our folder within one of the user's."""
_OWN_NAME = re.compile(
    r"\.torchft_plus.*|torchft-plus-autosave|\..*\.partial|.*\.[0-9a-f]{32}\.tmp", re.DOTALL
)


class NotOwned(RuntimeError):
    """A defect in torchft_plus would have destroyed a file. It is no ``OSError``, which callers often ignore."""


def remove_own(path: Place, within: Place | None = None, files: Any = None) -> bool:
    """Remove a file or folder, and return whether it existed.

    It must lie under a name that only we use, or ``within`` a place that the run has created.
    """
    _require_own(path, within)
    return _remove(path, files)


def shorten_own(path: Path, size: int, within: Place) -> None:
    """Cut a file off after ``size`` bytes, if it exists and is longer. It must lie as for ``remove_own``."""
    _require_own(path, within)
    with contextlib.suppress(FileNotFoundError):
        if path.stat().st_size > size:
            os.truncate(path, size)


def write_own(path: Path, data: str | bytes, sync: bool = False, private: bool = False) -> None:
    """Create or replace one of the run's records atomically.

    With ``sync``, it also survives a power failure. With ``private``, only this user can ever read it.
    """
    mode = 0o600 if private else 0o666
    partial = path.with_name(f".{path.name[:100]}.{uuid.uuid4().hex}.partial")
    try:
        with open(partial, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            file.write(data.encode() if isinstance(data, str) else data)
            if sync:
                file.flush()
                os.fsync(file.fileno())
        partial.replace(path)
    except OSError:
        with contextlib.suppress(OSError):
            partial.unlink()
        raise


def put_in_place(staged: Place, target: Place, within: Place | None = None, files: Any = None) -> None:
    """Rename what the job has written, as for ``remove_own``, to ``target``. A file of that name is replaced."""
    _require_own(staged, within)
    if files is None:
        os.replace(staged, target)
    else:
        files.mv(staged, target)


def remove_failed_save(path: Place, files: Any = None) -> None:
    """Remove what a save that writes in place has left when it failed."""
    _remove(path, files)


def remove_superseded(path: Place, by: Place, aside: Place | None = None, files: Any = None) -> None:
    """Remove a save if ``by``, which replaces it, exists. If ``aside`` is given, it first gets that name as a whole."""
    if PurePath(by).is_relative_to(path):
        raise NotOwned(f"{path} holds {by}, which was to replace it")
    (os.lstat if files is None else files.info)(by)  # It raises unless the newer save is known to exist.
    if aside is not None:
        _require_own(aside, None)
        os.rename(path, aside)
    _remove(aside or path, files)


def remove_if_empty(folder: Place, files: Any = None) -> None:
    """Remove a folder that holds nothing. Never raises."""
    with contextlib.suppress(OSError if files is None else Exception):
        (os if files is None else files).rmdir(folder)


def move(source: Place, target: Place) -> None:
    """Give a file or folder a name that is free, also on another file system."""
    if strict_paths.lexists(target):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), os.fspath(target))
    shutil.move(source, target)


def _require_own(path: Place, within: Place | None) -> None:
    place = PurePath(os.path.abspath(path))
    if within is not None and place.is_relative_to(os.path.abspath(within)):
        return
    if not any(map(_OWN_NAME.fullmatch, place.parts)):
        raise NotOwned(f"{path} was not written by this job")


def _remove(path: Place, files: Any) -> bool:
    with contextlib.suppress(FileNotFoundError):
        if files is None and stat.S_ISDIR(os.lstat(path).st_mode):
            shutil.rmtree(path, ignore_errors=True)
        elif files is None:
            os.unlink(path)
        elif files.info(path)["type"] == "directory":
            files.rm(path, recursive=True)
        else:
            files.rm_file(path)
        return True
    return False
