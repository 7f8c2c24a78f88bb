"""Keeps hard links to a run's checkpoints while a script starts, because its start-up code may clear the output folder.

The writer lists each complete save in ``known/``. Before an agent starts a group, it links these into ``starting/INCARNATION/``.
The links go when that group reaches its first step or dies, so they hold no disk space while nothing has failed.
If its host is lost, the launcher removes them.

The running job prunes checkpoints meanwhile, but never the newest in a folder. So files are put back only where that is gone.
Nothing here imports torch. All methods may raise ``OSError``.
"""

from __future__ import annotations

import contextlib
import glob
import hashlib
import json
import os
import random
import re
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from lighthouse.common import ownership, strict_paths
from lighthouse.common.formats import check_format
from lighthouse.common.reservations import Code, Reservation, warning_fields

VARIABLE = "TORCHFT_PLUS_SHELTER"
FOLDER = "shelter"
"""Within the run folder."""
FORMAT = 1
LOSS = "checkpoints were removed while a group was starting"
ADVICE = "A restarted group runs the script from the top, so clear the output folder before the launch, not in the script"
_CLOSED = "closed-"
_MOST_BYTES = 1 << 16
_CHECKED_PER_SAVE = 4
"""Each save checks this many entries, so those of pruned checkpoints stay a small share."""


@dataclass(frozen=True, slots=True)
class _Entry:
    path: str
    step: int
    time_ns: int
    links: str = ""
    """The linked copy of ``path``, or an empty string if there is none."""


@dataclass(slots=True)
class RemovedCheckpoints:
    """The checkpoints that were found removed."""

    restored: set[str] = field(default_factory=set[str])
    lost: set[str] = field(default_factory=set[str])

    def warnings(self) -> Iterator[dict[str, str]]:
        """Yield the fields of the ``warning`` events to log."""
        if self.restored:
            yield {"text": f"{LOSS}, and have been put back: {_some(self.restored)}. {ADVICE}"}
        if self.lost:
            text = f"{LOSS}, and are lost: {_some(self.lost)}. {ADVICE}"
            yield warning_fields(text, Reservation(Code.CHECKPOINTS_REMOVED, LOSS))


class CheckpointBackup:
    """The view of any process of the run. ``folder`` belongs to the run alone."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._known = folder / "known"
        self._starting = folder / "starting"
        self._unreported = folder / "unreported"

    def note(self, path: str, step: int) -> None:
        """Add a complete file or folder, by its absolute path. Call before older ones are removed."""
        entry = _Entry(path, step, time.time_ns())
        _write(self._known, entry)
        for start in _children(self._starting):
            with contextlib.suppress(FileNotFoundError):  # It has just been closed.
                self._keep(start, entry)
        files = _children(self._known)
        for file in random.Random().sample(files, min(len(files), _CHECKED_PER_SAVE)):
            known = _read(file)
            if known is not None and not strict_paths.lexists(known.path):
                ownership.remove_own(file, self.folder)

    def forget(self, path: str) -> None:
        """Call when the job has removed ``path`` on purpose."""
        for folder in (self._known, *_children(self._starting)):
            self._drop(_file_of(folder, path))

    def has_successor(self, path: str, step: int) -> bool:
        """Return whether a later checkpoint exists beside that of ``step``, so that the job may have pruned ``path``."""
        return any(
            entry.step > step
            and _series_of(entry.path) == _series_of(path)
            and strict_paths.lexists(entry.path)
            for entry in _entries(self._known)
        )

    def open(self, incarnation: str) -> None:
        """Link the known checkpoints, newest first. Call before the incarnation's processes start."""
        start = self._starting / incarnation
        start.mkdir(parents=True, exist_ok=True)
        for entry in _entries(self._known):
            self._keep(start, entry)

    def restore(self) -> RemovedCheckpoints:
        """Put back what any starting script has removed. No existing file is replaced."""
        damage = RemovedCheckpoints(lost=self._take_unreported())
        for start in _children(self._starting):
            by_folder: dict[str, list[_Entry]] = defaultdict(list)
            for entry in _entries(start):
                by_folder[_series_of(entry.path)].append(entry)
            cleared = [entry for entries in by_folder.values() if _is_gone(entries[0]) for entry in entries]
            for entry in filter(_is_gone, cleared):
                if strict_paths.lexists(entry.links):
                    _link(Path(entry.links), Path(entry.path))
                    _write(self._known, replace(entry, links=""))
                    damage.restored.add(entry.path)
                else:
                    self._drop(_file_of(start, entry.path))
                    damage.lost.add(entry.path)
        damage.lost -= damage.restored
        return damage

    def report_later(self, damage: RemovedCheckpoints) -> None:
        """Have the next ``restore`` or ``close`` return these losses. For a caller that has no event log."""
        for path in damage.lost:
            _write(self._unreported, _Entry(path, 0, time.time_ns()))

    def close(self, incarnation: str) -> RemovedCheckpoints:
        """Restore, and remove the incarnation's links. If restoring fails, they remain."""
        start = self._starting / incarnation
        if not strict_paths.exists(start):
            return RemovedCheckpoints(lost=self._take_unreported())
        damage = self.restore()
        ownership.move(start, self.folder / f"{_CLOSED}{incarnation}")
        self._remove_closed(incarnation)
        return damage

    def incarnations(self) -> set[str]:
        """Return the incarnations that may have links."""
        closed = {path.name.removeprefix(_CLOSED) for path in strict_paths.glob(self.folder, f"{_CLOSED}*")}
        return closed.union(start.name for start in _children(self._starting))

    def sweep(self, incarnation: str) -> RemovedCheckpoints:
        """Like ``close``, for an incarnation whose host may have died within ``open`` or ``close``."""
        self._remove_closed(incarnation)
        damage = self.close(incarnation)
        pattern = f"{ownership.OWN_FOLDER}-{glob.escape(incarnation)}-{'[0-9a-f]' * 16}"
        # Links are recorded only when they are complete.
        for folder in {folder for entry in _entries(self._known) for folder in _above(Path(entry.path))}:
            for links in strict_paths.glob(folder, pattern):
                ownership.remove_own(links)
        return damage

    def remove_if_empty(self) -> None:
        """Leave no folder behind in a run that has saved nothing."""
        for folder in (self._starting, self._unreported, self.folder):
            ownership.remove_if_empty(folder)

    def _take_unreported(self) -> set[str]:
        paths = {entry.path for entry in _entries(self._unreported)}
        for path in paths:
            self._drop(_file_of(self._unreported, path))
        return paths

    def _keep(self, start: Path, entry: _Entry) -> None:
        path = Path(entry.path)
        file = _file_of(start, entry.path)
        if not strict_paths.lexists(path) or self.folder.is_relative_to(path):
            return
        self._drop(file)
        for folder in (start, *_above(path)):
            links = folder / f"{ownership.OWN_FOLDER}-{start.name}-{file.stem}"
            try:
                _link(path, links, makes_parent=False)
                ownership.write_own(file, _text(replace(entry, links=str(links))))
            except OSError:
                with contextlib.suppress(OSError):
                    ownership.remove_own(links)
            else:
                return
        if strict_paths.lexists(path):
            ownership.write_own(file, _text(entry))

    def _remove_closed(self, incarnation: str) -> None:
        closed = self.folder / f"{_CLOSED}{incarnation}"
        for file in strict_paths.glob(closed, "*.json"):
            self._drop(file)
        ownership.remove_own(closed, self.folder)

    def _drop(self, file: Path) -> None:
        if (entry := _read(file)) is not None:
            ownership.remove_own(file, self.folder)
            if entry.links:
                ownership.remove_own(entry.links)


def backup_of_run() -> CheckpointBackup | None:
    """Return the checkpoint backup of this rank's run, or None without a launcher."""
    folder = os.environ.get(VARIABLE)
    return CheckpointBackup(Path(folder)) if folder else None


def _link(source: Path, target: Path, makes_parent: bool = True) -> None:
    """Give each file of ``source`` a further name below ``target``, unless that name exists."""
    if makes_parent:
        target.parent.mkdir(parents=True, exist_ok=True)
    if strict_paths.is_dir(source) and not strict_paths.is_symlink(source):
        target.mkdir(exist_ok=True)
        for child in source.iterdir():
            _link(child, target / child.name, makes_parent=False)
    else:
        with contextlib.suppress(FileExistsError):
            os.link(source, target, follow_symlinks=False)


def _series_of(path: str) -> str:
    """Return a key for the checkpoints that prune each other. A script may give each step a folder."""
    return re.sub(r"\d+", "", os.path.dirname(path))


def _is_gone(entry: _Entry) -> bool:
    """Return whether the checkpoint, or any of its files, is missing."""
    names = (
        os.path.relpath(os.path.join(parent, name), entry.links)
        for parent, _, files in strict_paths.walk(entry.links)
        for name in files
    )
    return not (
        strict_paths.lexists(entry.path)
        and all(strict_paths.lexists(f"{entry.path}/{name}") for name in names)
    )


def _above(path: Path) -> list[Path]:
    """Return the user's folders above a checkpoint, topmost first. They take links that cannot leave its file system."""
    return [folder for folder in reversed(path.parents[1:]) if _is_own_beside(folder, path.parent)]


def _is_own_beside(folder: Path, other: Path) -> bool:
    with contextlib.suppress(OSError):
        status = folder.stat()
        return status.st_uid == os.getuid() and status.st_dev == other.stat().st_dev
    return False


def _children(folder: Path) -> list[Path]:
    try:
        return [path for path in folder.iterdir() if not path.name.startswith(".")]
    except FileNotFoundError:
        return []


def _entries(folder: Path) -> list[_Entry]:
    """Return the newest first."""
    found = filter(None, map(_read, _children(folder)))
    return sorted(found, key=lambda entry: (entry.step, entry.time_ns), reverse=True)


def _file_of(folder: Path, path: str) -> Path:
    return folder / f"{hashlib.sha256(os.fsencode(path)).hexdigest()[:16]}.json"


def _read(file: Path) -> _Entry | None:
    try:
        with file.open("rb") as opened:
            fields = json.loads(opened.read(_MOST_BYTES))
        check_format(str(file), fields["format"], FORMAT)
        # Not by pydantic, whose import would delay the first restart on an agent that has loaded no run file.
        return _Entry(str(fields["path"]), int(fields["step"]), int(fields["time_ns"]), str(fields["links"]))
    except (FileNotFoundError, ValueError, LookupError, TypeError, RecursionError):
        return None


def _write(folder: Path, entry: _Entry) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    ownership.write_own(_file_of(folder, entry.path), _text(entry))


def _text(entry: _Entry) -> str:
    return json.dumps({"format": FORMAT, **asdict(entry)})


def _some(paths: set[str]) -> str:
    return max(paths) + (f" and {len(paths) - 1} more" if len(paths) > 1 else "")
