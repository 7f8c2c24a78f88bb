"""Finds the records of launches: in neighboring run folders, through the user's index, and beside checkpoints."""

from __future__ import annotations

import contextlib
import os
import stat
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from lighthouse.common import strict_paths
from lighthouse.common.background_calls import ends_within, start_reading
from lighthouse.common.formats import FormatError
from lighthouse.common.text_files import read_bounded
from lighthouse.common.user_state import state_folder
from lighthouse.history.event import parse_event
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.paths import Expander
from torchft_plus.core.config.run_file import NO_FILE, read_document
from torchft_plus.core.config.urls import local_path, protocol_problem
from torchft_plus.core.launch.launch_record import CONTINUES_VARIABLE
from torchft_plus.core.launch.lineage.changes import settings_of
from torchft_plus.core.launch.lineage.training import Writers, outputs_of, training_of
from torchft_plus.core.process import provenance, verify_orders
from torchft_plus.core.process.command import digest
from torchft_plus.core.process.launch_id import launch_of, new_incarnation
from torchft_plus.core.process.provenance import Provenance
from torchft_plus.core.process.shown_settings import without_credentials

SEARCH_S = 10.0
"""The wait for the records of earlier launches. Then the launch does without them."""
_MOST_LOGS = 4
_TAIL_BYTES = 1 << 14
_INDEX = "run-folders"
"""In the user's state folder: a link to each folder in which a run file has had run folders."""


def launches_of(place: str | Path) -> list[Provenance]:
    """Return the launches of one training, oldest first, or none if ``place`` shows no record.

    Args:
        place: a run file, a folder of checkpoints or of run folders, which each stand for their newest launch, or a
            run folder. The launches after that one are left out.

    Raises:
        ConfigError: ``place`` cannot be read, or a later release wrote one of its records.
    """
    search = Search()
    try:
        path = local_path(os.fspath(place))
        if path is not None and strict_paths.is_file(path):
            found = search.of_run_file(Path(os.path.abspath(path)))
        else:
            found = search.of_folder(os.fspath(place) if path is None else os.path.abspath(path))
    except FormatError as error:
        raise ConfigError(f"{error}.") from error
    except OSError as error:
        raise ConfigError(f"{without_credentials(os.fspath(place))} cannot be read: {error}.") from error
    if not found:
        return []
    return training_of(max(found, key=lambda launch: launch.began), search.launches.values())


def earlier_launches(run: RunFile, folder: Path, environment: Mapping[str, str]) -> list[Provenance]:
    """Return the training that the launch in ``folder`` is likely to continue, without that launch. Never raises."""

    def find() -> list[Provenance]:
        own = read(folder) or new_launch(run, folder, environment)
        search = Search()
        search.around(own)
        return [launch for launch in training_of(own, search.launches.values()) if launch.id != own.id]

    if is_trial(run, environment):
        return []
    finding = start_reading(find)
    return finding.result() if ends_within(finding, SEARCH_S) and finding.exception() is None else []


def is_trial(run: RunFile, environment: Mapping[str, str]) -> bool:
    """Return whether the launch is a rehearsal or a part of ``verify``, and so belongs to no training."""
    variables = {**environment, **run.launch.env}
    is_compared = variables.get(verify_orders.VARIABLE) or variables.get(verify_orders.STOCK_VARIABLE)
    return bool(run.launch.rehearse or is_compared)


def new_launch(run: RunFile, folder: Path, environment: Mapping[str, str]) -> Provenance:
    """Return the record of a launch that begins now."""
    earlier = environment.get(CONTINUES_VARIABLE)
    follows = _read_if_possible(Path(earlier)) if earlier else None
    return Provenance(
        launch_of(new_incarnation(None)),
        time.time(),
        str(folder),
        os.path.abspath(run.name if run.path == NO_FILE else run.path),
        follows="" if follows is None else follows.id,
        settings=settings_of(run, str(folder), environment),
    )


def read(folder: Path) -> Provenance | None:
    """Return the record in a run folder, if it has one. Raises OSError or FormatError."""
    path = folder / provenance.FILE
    if not strict_paths.is_file(path):
        return None
    launch = provenance.decoded(read_bounded(path, provenance.MOST_BYTES), str(path))
    if launch is not None and launch.ended is None and not launch.has_output:
        # It may still run, and is then no earlier attempt of the launches that have begun since.
        launch = replace(launch, ended=_time_of_last_event(folder))
    if launch is None or launch.folder == str(folder):
        return launch

    def moved(old: str) -> str:
        new = _moved_along(old, launch.folder, str(folder))
        return new if "://" not in old and os.path.exists(new) else old

    return replace(
        launch, folder=str(folder), run_file=moved(launch.run_file), places=tuple(map(moved, launch.places))
    )


def add_to_index(launch: Provenance) -> None:
    """Let searches find the launch, wherever its run folder is. Without the index they still find most."""
    parent = os.path.dirname(launch.folder)
    with contextlib.suppress(OSError):
        state_folder().mkdir(mode=0o700, parents=True, exist_ok=True)
        (state_folder() / _INDEX).mkdir(exist_ok=True)
        (state_folder() / _INDEX / f"{digest(launch.run_file)}-{digest(parent)}").symlink_to(parent)


class Search:
    """Collects records. Only a failure of the place that the user has named is an error."""

    def __init__(self) -> None:
        self.launches: dict[str, Provenance] = {}
        self._scanned: set[str] = set()
        self._noted: dict[str, list[str]] = {}
        """By checkpoint folder, the launches that have a note there."""

    def around(self, launch: Provenance) -> None:
        """Collect the launches that may have led to ``launch``."""
        self._scan([os.path.dirname(launch.folder), *_indexed(launch.run_file)])
        for place in launch.places:
            self._read_local_notes(place)
        if launch.from_quorum and Writers(self.launches.values()).of(launch) is None:
            self._scan(_indexed())

    def of_run_file(self, path: Path) -> list[Provenance]:
        """Return the launches of a run file. Raises ConfigError if it is no TOML."""
        document = read_document(path)
        run_folders = _named_folders(path, document, "launch.folder")
        self._scan(_indexed(str(path)))
        self._scan([os.path.abspath("outputs"), str(path.parent / "outputs")])
        self._scan([*run_folders, *map(os.path.dirname, run_folders)])
        if own := [launch for launch in self.launches.values() if launch.run_file == str(path)]:
            return self._completed(own)
        # A pod or a cloud's machine reads its copy of the file at another path.
        keys = ("launch.folder", "dump_folder", "job.dump_folder", "checkpointer.folder", "checkpoint.folder")
        folders = (folder for key in keys for folder in _named_folders(path, document, key))
        return next(filter(None, map(self.of_folder, folders)), [])

    def of_folder(self, folder: str) -> list[Provenance]:
        """Return the launches that a run folder, a folder of run folders, or one of checkpoints stands for."""
        if "://" in folder:
            noted = self._read_notes(folder) or self._read_notes(f"{folder.rstrip('/')}/checkpoint")
            return self._completed([self.launches[name] for name in noted] or self._saving_in(folder))
        if (launch := read(Path(folder))) is not None:
            self.launches[launch.id] = launch
            return self._completed([launch])
        names = strict_paths.names(folder)
        noted = self._read_notes(folder)
        if not noted and ("events" in names or any(name.endswith(".0.jsonl") for name in names)):
            return []  # These are the logs of one launch that has no record.
        for near in () if noted else (*(f"{folder}/{name}" for name in names), os.path.dirname(folder)):
            noted = [*noted, *self._read_local_notes(near)]
        found = [self.launches[name] for name in noted] or self._saving_in(folder)
        if not found:
            self._scan([folder])
            # A default autosave lies in its run folder.
            found = [one for one in self.launches.values() if _is_near(folder, one.folder)]
            return self._completed(found)
        (last,) = self._completed(found)
        # A later launch has no note if it has saved nothing, and names no folder if it has not begun a step.
        here = {place for place in last.places if _is_near(folder, place)}
        same_folder = [one for one in self.launches.values() if not here.isdisjoint(one.places)]
        idle = [one for one in self.launches.values() if one.run_file and one.from_step is None]
        return [last, *same_folder, *(one for one in idle if outputs_of(one) == outputs_of(last))]

    def _completed(self, found: list[Provenance]) -> list[Provenance]:
        """Return only the newest of ``found``, and collect what has led to it."""
        if not found:
            return []
        last = max(found, key=lambda launch: launch.began)
        self.around(last)
        seen = {last.id}
        while unseen := [one for one in training_of(last, self.launches.values()) if one.id not in seen]:
            for launch in unseen:
                seen.add(launch.id)
                self._scan([os.path.dirname(launch.folder)])
                for place in launch.places:
                    self._read_local_notes(place)
            self.around(unseen[0])
        return [self.launches.get(last.id, last)]

    def _saving_in(self, folder: str) -> list[Provenance]:
        """Return the launches with checkpoints in or near ``folder``. Frameworks' folders have no notes."""
        nearby = [] if "://" in folder else [folder, *map(str, Path(folder).parents[:2])]
        self._scan([*_indexed(), *(f"{one}/outputs" for one in (os.getcwd(), *nearby))])
        wanted = without_credentials(folder).rstrip("/")
        return [one for one in self.launches.values() if any(_is_near(wanted, place) for place in one.places)]

    def _scan(self, parents: Iterable[str]) -> None:
        """Read the run folders in each of ``parents``."""
        for parent in parents:
            if not parent or "://" in parent or parent in self._scanned:
                continue
            self._scanned.add(parent)
            with contextlib.suppress(OSError):
                for folder in _trusted_entries(Path(parent)):
                    if (launch := _read_if_possible(folder)) is not None:
                        self._add(launch)

    def _add(self, launch: Provenance) -> None:
        """Merge the records and notes of one launch. Of two copies of its run folder, the first that was found counts."""
        if (known := self.launches.get(launch.id)) is not None:
            best = known if known.folder or not launch.folder else launch
            places = tuple(dict.fromkeys([*known.places, *launch.places]))
            launch = replace(best, places=places, quorums=sorted({*known.quorums, *launch.quorums}))
        self.launches[launch.id] = launch

    def _read_local_notes(self, place: str) -> list[str]:
        """A URL is left alone unless the user names it, because only the ranks may have its credentials."""
        with contextlib.suppress(OSError, FormatError):
            return [] if "://" in place else self._read_notes(place)
        return []

    def _read_notes(self, place: str) -> list[str]:
        """Read the notes in a checkpoint folder and the run folders that they name, and return their launches."""
        if place not in self._noted:
            self._noted[place] = []
            for note in _notes_in(place):
                moved = _moved_along(note.folder, next(iter(note.places), place), place)
                self._scan(map(os.path.dirname, (moved, note.folder)))
                self._add(replace(note, folder="", places=[without_credentials(place).rstrip("/")]))
                self._noted[place].append(note.id)
        return self._noted[place]


def _read_if_possible(folder: Path) -> Provenance | None:
    with contextlib.suppress(OSError, ValueError):
        return read(folder)
    return None


def _time_of_last_event(folder: Path) -> float | None:
    """The times of files would not survive a copy."""
    times: list[float] = []
    with contextlib.suppress(OSError):
        for log in sorted(strict_paths.glob(folder / "events", "*.0.jsonl"))[:_MOST_LOGS]:
            with log.open("rb") as file:
                file.seek(max(0, log.stat().st_size - _TAIL_BYTES))
                events = (parse_event("", 0, line) for line in file.read(_TAIL_BYTES).splitlines())
                times += [event.time for event in events if event is not None]
    return max(times, default=None)


def _trusted_entries(parent: Path) -> Iterator[Path]:
    """In a folder such as /tmp, another user's record must not pass for an earlier launch."""
    is_public = parent.stat().st_mode & stat.S_ISVTX
    for name in sorted(strict_paths.names(parent)):
        with contextlib.suppress(OSError):
            if not is_public or (parent / name).lstat().st_uid == os.geteuid():
                yield parent / name


def _indexed(run_file: str = "") -> list[str]:
    """Return the folders in which ``run_file``, or by default any run file, has had run folders."""
    with contextlib.suppress(OSError):
        links = strict_paths.glob(state_folder() / _INDEX, f"{digest(run_file)}-*" if run_file else "*")
        return [os.readlink(link) for link in links]
    return []


def _notes_in(place: str) -> Iterator[Provenance]:
    """Raises OSError or FormatError."""
    folder = f"{place.rstrip('/')}/{provenance.NOTES}"
    if "://" in place:
        contents = _remote_files(folder)
    else:
        noted = provenance.notes_among(strict_paths.names(folder))
        names = [provenance.note_name(*note) for note in sorted(noted.items())]
        contents = {name: read_bounded(Path(folder, name), provenance.MOST_BYTES) for name in names}
    for name, data in contents.items():
        if note := provenance.decoded(data, f"{without_credentials(folder)}/{name}"):
            yield note


def _remote_files(folder: str) -> dict[str, bytes]:
    if problem := protocol_problem(folder):
        raise OSError(f"it {problem}")
    from fsspec.core import url_to_fs  # torch depends on fsspec.

    try:
        opened: Any = url_to_fs(folder)
        files, root = opened
        noted = provenance.notes_among(path.rpartition("/")[2] for path in files.ls(root, detail=False))
        names = [provenance.note_name(*note) for note in sorted(noted.items())]
        return {name: files.cat_file(f"{root}/{name}") for name in names}
    except FileNotFoundError:
        return {}
    except Exception as error:  # The libraries behind fsspec have their own exceptions.
        raise OSError(without_credentials(f"{type(error).__name__}: {error}")) from error


def _named_folders(run_file: Path, document: Mapping[str, Any], key: str) -> list[str]:
    """Return what a key of a run file may mean, in a launch from here or from the file's folder."""
    table, _, name = key.rpartition(".")
    values: Any = document.get(table) if table else document
    value: object = values.get(name) if isinstance(values, dict) else None  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
    if not (value and isinstance(value, str)):
        return []
    folder = Expander(os.environ, elsewhere=True).path(value, key)
    if "://" in folder:
        return [folder]
    return list(dict.fromkeys(os.path.abspath(start / folder) for start in (Path(), run_file.parent)))


def _moved_along(path: str, then: str, now: str) -> str:
    """Return where ``path`` is, if it has moved together with a folder that was at ``then``."""
    if not path or "://" in path + then + now or not then:
        return path
    return os.path.normpath(os.path.join(now, os.path.relpath(path, then)))


def _is_near(named: str, place: str) -> bool:
    """Return whether ``place`` is the folder ``named``, lies within it, or holds it as one of its entries."""
    return bool(place) and (f"{place}/".startswith(f"{named}/") or named.rpartition("/")[0] == place)
