"""Writes a file or folder under a hidden name, and moves it to its place when it is complete.

A new folder is renamed as a whole. An existing one may hold other files, so it is updated: the complete files are first
renamed, as one folder, to ``.torchft_plus.new`` inside it, and then moved one by one. A process that finds that folder
completes the update. A crash at any point therefore leaves all the old files or all the new ones.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shutil
import time
from collections.abc import Generator
from pathlib import Path

import xxhash

from lighthouse.common import ownership, strict_paths
from torchft_plus.core.manager.job.saves.storage import sync
from torchft_plus.core.manager.settings import SettingsError

UPDATE = ".torchft_plus.new"
HIDDEN_FILES = ".*.????????-????????*.partial/*"
"""A glob for the files of unfinished saves, relative to the folder that holds them."""
_COPIED_BYTES = 1 << 24
_HIDDEN = re.compile(r"\..*\.([0-9a-f]{8})-([0-9a-f]{8})(\.\d+)?\.partial", re.DOTALL)


def local_path(path: str | os.PathLike[str], setting: str) -> Path:
    """Return ``path``. Raise SettingsError if it is a URL, which the framework would take for a relative path."""
    # pathlib reduces the two slashes to one.
    if re.match(r"[A-Za-z][A-Za-z0-9+.-]+(:/|::)", os.fspath(path)):
        raise SettingsError(
            f"{setting} is the URL {os.fspath(path)!r}, but the framework writes only to a file system: use a folder "
            "on storage that all groups have mounted"
        )
    return Path(path)


class Staging:
    """The hidden place of one save.

    Args:
        target: the final place.
        owner: the name of the group that writes.
        version: tells that group's saves apart. It must be equal on its ranks.
    """

    def __init__(self, target: Path, owner: str, version: str) -> None:
        self.target = Path(os.path.abspath(target))
        self._owner, self._version = (xxhash.xxh32_hexdigest(text.encode()) for text in (owner, version))

    @functools.cached_property
    def path(self) -> Path:
        """The hidden place. The first use asks the storage, so it belongs within the save, where an error is survived."""
        # An existing folder may be a mount point, into which nothing can be renamed from its parent.
        is_folder = strict_paths.is_dir(self.target) and not is_preview(self.target)
        return self._hidden(self.target, inside=is_folder)

    @contextlib.contextmanager
    def previewed(self, source: Path) -> Generator[None]:
        """Within the block, make the target a link to ``source``, which lies in ``path``, unless the target exists."""
        _remove_preview(self.target)
        with contextlib.suppress(OSError):
            self.target.symlink_to(os.path.relpath(source, self.target.parent))
        try:
            yield
        finally:
            _remove_preview(self.target)

    def commit(self, source: Path) -> None:
        """Move ``source``, which is ``path`` or lies in it, to the target."""
        for path in (source, *strict_paths.rglob(source, "*")):
            sync(path)
        _remove_preview(self.target)  # A writer has died before it could.
        if strict_paths.is_dir(source) and strict_paths.is_dir(self.target):
            complete_update(self.target)
            remove(self.target / UPDATE)  # It has no files any more.
            ownership.put_in_place(source, self.target / UPDATE)
            complete_update(self.target)
        else:
            if strict_paths.is_dir(self.target):  # The format has changed from a folder to a file.
                ownership.put_in_place(source, self._hidden(self.target))
                source = self._hidden(self.target)
                ownership.remove_superseded(self.target, source, self._hidden(self.target, suffix=".0"))
            elif strict_paths.is_dir(source):
                ownership.remove_superseded(self.target, source)
            ownership.put_in_place(source, self.target)
        sync(self.target.parent)
        self.discard()

    def discard(self) -> None:
        """Remove what has not been committed."""
        remove(self.path)

    def delete(self, folder: Path) -> None:
        """Remove ``folder``, which the target supersedes, so that no part of it remains under its name."""
        with contextlib.suppress(OSError):
            ownership.remove_superseded(folder, self.target, self._hidden(folder, suffix=".0"))

    def of_rank(self, rank: int) -> Path:
        """Return a folder for a rank that rank 0 does not wait for."""
        return self._hidden(self.target, inside=self.path.parent == self.target, suffix=f".{rank}")

    def sweep(self, abandoned_after_s: float) -> None:
        """Remove what this group's earlier saves have left, and what other groups have not touched for a long time."""
        paths: list[Path] = []
        with contextlib.suppress(OSError):
            paths = [*leftovers(self.target.parent), *leftovers(self.target)]
        for path in paths:
            with contextlib.suppress(OSError):
                found = _HIDDEN.fullmatch(path.name)
                assert found is not None
                if found[1] == self._owner:
                    is_stale = found[2] != self._version
                else:
                    changed_s = max(entry.stat().st_mtime for entry in (path, *strict_paths.rglob(path, "*")))
                    is_stale = time.time() - changed_s > abandoned_after_s
                if is_stale:
                    remove(path)
        with contextlib.suppress(OSError):
            for entry in os.scandir(self.target.parent):
                if entry.is_symlink() and not strict_paths.exists(entry):
                    _remove_preview(Path(entry))

    def _hidden(self, path: Path, inside: bool = False, suffix: str = "") -> Path:
        name = f".{path.name[:100]}.{self._owner}-{self._version}{suffix}.partial"
        return (path if inside else path.parent) / name


@contextlib.contextmanager
def standing_in(stand_in: Path, folder: Path, staged: str) -> Generator[None]:
    """Show the files of ``folder`` in ``stand_in`` within the block, and apply the changes to ``folder`` after it.

    The code that writes a checkpoint may also use the files next to it. The entry ``staged`` stays in ``stand_in``.
    """

    def version(path: Path) -> tuple[int, int, int]:
        status = path.lstat()
        return status.st_ino, status.st_mtime_ns, status.st_size

    stand_in.mkdir(parents=True, exist_ok=True)
    shown: dict[str, tuple[int, int, int]] = {}
    for file in folder.iterdir():
        if file.name != staged and strict_paths.is_file(file) and _link_or_copy(file, stand_in / file.name):
            shown[file.name] = version(stand_in / file.name)
    yield
    for name in shown.keys() - set(os.listdir(stand_in)):
        if strict_paths.exists(stand_in / staged / name):  # It was moved there.
            with contextlib.suppress(OSError):
                ownership.remove_superseded(folder / name, stand_in / staged / name)
    for entry in stand_in.iterdir():
        if entry.name != staged and shown.get(entry.name) != version(entry):
            is_folder = strict_paths.is_dir(entry) and not strict_paths.is_symlink(entry)
            names = (
                [entry.name / relative for relative in files_in(entry)] if is_folder else [Path(entry.name)]
            )
            move_files(stand_in, folder, names)


def _link_or_copy(source: Path, target: Path) -> bool:
    """Return whether ``target`` was created. Where there are no hard links, only small files are copied."""
    with contextlib.suppress(OSError):
        os.link(source.resolve(), target)
        return True
    with contextlib.suppress(OSError):
        return source.stat().st_size <= _COPIED_BYTES and bool(shutil.copyfile(source, target))
    return False


def is_preview(path: Path) -> bool:
    """Return whether ``path`` is a link that ``Staging.previewed`` has made, so that the save is not complete."""
    try:
        return bool(_HIDDEN.fullmatch(os.readlink(path).partition(os.sep)[0]))
    except OSError:
        if strict_paths.is_symlink(path):
            raise
        return False


def _remove_preview(path: Path) -> None:
    with contextlib.suppress(OSError):
        if is_preview(path):
            ownership.remove_own(path, within=path)


def leftovers(folder: Path) -> list[Path]:
    """Return the saves in ``folder`` that are still being written, or were interrupted."""
    return [folder / name for name in strict_paths.names(folder) if _HIDDEN.fullmatch(name)]


def complete_update(folder: Path) -> None:
    """Complete the update of ``folder``, if one has begun. Several processes may do so at once."""
    update = folder / UPDATE
    for parent, _, names in strict_paths.walk(update, topdown=False):
        place = Path(parent).relative_to(update)
        move_files(update, folder, [place / name for name in names])
        ownership.remove_if_empty(parent)


def move_files(source: Path, target: Path, names: list[Path]) -> None:
    """Move those of the relative paths ``names`` that still exist."""
    for name in names:
        with contextlib.suppress(FileNotFoundError):
            if strict_paths.lexists(source / name):
                (target / name).parent.mkdir(parents=True, exist_ok=True)
                ownership.put_in_place(source / name, target / name)


def files_in(folder: Path) -> list[Path]:
    """Return the relative paths of the files in ``folder``."""
    files = filter(strict_paths.is_file, strict_paths.rglob(folder, "*"))
    return sorted(file.relative_to(folder) for file in files)


def remove(path: Path) -> None:
    """Remove a hidden file or folder of ours, as far as that is possible."""
    with contextlib.suppress(OSError):
        if strict_paths.lexists(path):
            ownership.remove_own(path)
