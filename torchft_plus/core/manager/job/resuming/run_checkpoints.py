"""Which checkpoints belong to this run. ``RunCheckpoints`` answers that from three records, which last for different times.

| Record | Lists | Lasts |
| --- | --- | --- |
| the checkpoint backup | complete saves, to put them back if a starting script removes them | as long as the run folder |
| ``OwnSaves`` | the saves that were asked for since a named checkpoint | for a run, through all its automatic restarts |
| the autosave's ``job.json`` | a framework's last checkpoints | across launches, until the job is complete |

Steps and times cannot tell this run's checkpoints from those of an earlier run that the user has rolled back. And a save
may fail, or another job may reuse its path. So a listed checkpoint is resumed from only if it holds the listed commit.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, NamedTuple

from lighthouse.common import strict_paths
from lighthouse.common.background_calls import ends_within, start_reading
from lighthouse.common.formats import check_format
from lighthouse.common.messages import Head
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.resuming.loading import MISMATCHES, damage_of
from torchft_plus.core.manager.job.saves.hidden_errors import read_through, revealing_errors
from torchft_plus.core.manager.job.saves.storage import Storage, storage_at
from torchft_plus.core.manager.job.saves.storage_errors import (
    StorageUnavailable,
    is_failure,
    is_unknown,
    problem_of,
    retried,
)
from torchft_plus.core.process import deadlines
from torchft_plus.core.process.command import digest
from torchft_plus.core.process.own_saves import begins_run, local_list_folder, run_id, run_name
from torchft_plus.core.process.typed_json import validated
from torchft_plus.core.state.errors import StateError

logger = logging.getLogger(__name__)

FORMAT = 1
_MAX_BYTES = 1 << 20
_KEPT = 32
_CANDIDATES = 2


@dataclass(frozen=True, slots=True)
class StartingGroup:
    """What resuming needs from a rank. TorchTitan loads before it has a Manager, so this is not ``Resuming``.

    The members are those of ``Resuming`` and of the services that it uses. By default the group has no peers.
    """

    replica_id: str
    from_leader: Callable[[Callable[[], Any]], Any]
    warn: Callable[[str], object]
    restore: Callable[[], object]
    peers_hold_state: Callable[[], bool] = lambda: False
    rely_on_peers: Callable[[str], bool] = lambda problem: False
    note_unusable: Callable[[str], object] = lambda checkpoint: None
    """Keeps the verdict from naming that checkpoint."""

    def ask_leader(self, ask: Callable[[], Any]) -> Any:
        """Like ``from_leader``, for a question to the storage. If that fails, all ranks raise."""

        failures: list[BaseException] = []

        def answer() -> tuple[Any, str, str]:
            try:
                return ask(), "", ""
            except BaseException as error:
                if not is_failure(error):
                    raise
                failures.append(error)
                if isinstance(error, StorageUnavailable):
                    return None, "unavailable", error.problem
                return (
                    None,
                    "storage" if isinstance(error, OSError) or is_unknown(error) else "other",
                    problem_of(error),
                )

        result, kind, problem = self.from_leader(answer)
        if failures:
            raise failures[0]
        if kind:
            raise {"unavailable": StorageUnavailable, "storage": OSError, "other": StateError}[kind](problem)
        return result


class RunCheckpoints:
    """One rank's view of the run's checkpoints."""

    def __init__(self, group: StartingGroup) -> None:
        self.group = group
        self.own_saves: OwnSaves | None = None
        """None on other ranks than 0, and if the saves of this process replace no named checkpoint."""
        self.noted: Sequence[tuple[int, int, str]] = ()
        """The step, the quorum id and the path of the checkpoints that an autosave had noted at the start, newest first."""
        self.has_loaded_noted = False
        """Whether a checkpoint has passed ``require_noted``."""

    def replacements(
        self, named: str | None, head_in: Callable[[str], Head | None], beside: Sequence[str] = ()
    ) -> list[str]:
        """Return the checkpoints to try in place of ``named``, newest first. Call on all ranks. See ``Format``."""
        self.forget_named()
        if named is None:
            return []

        def find() -> list[str]:
            own = self.begin_with(named, beside)
            try:
                own.read()
            except OSError as error:
                if (begins_run() and not run_id()) or self.group.peers_hold_state():
                    return []
                raise OSError(f"the list of this run's saves cannot be read ({error})") from error
            if own.is_empty or self.group.peers_hold_state():
                return []
            paths = own.newest(head_in, self._skip)
            if not paths or paths[0] == own.named:
                return []
            text = f"resuming from {paths[0]}, which this run has saved since it began with {own.named}"
            logger.warning("%s", text)
            self.group.warn(text)
            return paths

        return self.group.ask_leader(find)

    def begin_with(self, named: str, beside: Sequence[str] = ()) -> OwnSaves:
        """List the run's saves from now on, because they replace the checkpoint ``named``. Call on rank 0."""
        self.own_saves = OwnSaves(named, self.group.replica_id, beside)
        return self.own_saves

    def forget_named(self) -> None:
        """List no saves, for example because the script finds its newest checkpoint itself."""
        self.own_saves = None

    def requested(self, path: str, head: Head) -> None:
        """List a save from which the front end can resume. Call in every group, before the save."""
        if self.own_saves is not None:
            self.own_saves.add(path, head)

    def noted_checkpoints(self) -> dict[str, int]:
        """Return the path and the step of each of ``noted`` that exists, newest first.

        There are none while other groups hold the state. Call on all ranks, before the first step.
        """

        def find() -> list[tuple[str, int]]:
            if not self.noted or self.group.peers_hold_state():
                return []
            return [(path, step) for step, _, path in self.noted if strict_paths.exists(path)]

        self.group.restore()
        return dict(retried(lambda: self.group.ask_leader(find), "the job's last checkpoint"))

    def require_noted(self, progress: Mapping[str, Any]) -> None:
        """Check the ``progress`` of one of ``noted_checkpoints``. Raise StateError if another job has used its path since."""
        commits = [(step, quorum_id) for step, quorum_id, _ in self.noted]
        if (progress.get("step"), progress.get("quorum_id")) not in commits:
            raise StateError("another job has replaced it")
        self.has_loaded_noted = True

    def _skip(self, path: str) -> None:
        self.group.note_unusable(path)
        if strict_paths.exists(path):  # Otherwise it was pruned, or its failure has been reported.
            text = f"the checkpoint {path} is damaged or incomplete: trying an older one"
            logger.warning("%s", text)
            self.group.warn(text)


class _ListedSave(NamedTuple):
    head: Head
    path: str


class OwnSaves:
    """The saves of a run that began with the checkpoint ``named``, as rank 0 of the group ``replica_id`` knows them.

    The list lies in the run folder. A run that may outlast that folder has a copy in each of the folders of checkpoints
    ``beside``. No step may need either, so other threads read and write them.
    """

    def __init__(self, named: str, replica_id: str, beside: Sequence[str] = ()) -> None:
        self.named = _absolute(named)
        own = f"{OWN_FOLDER}/own-saves/{digest(json.dumps([run_name(), self.named]))}"
        self._copies = [os.path.join(folder, own) for folder in dict.fromkeys(beside) if run_id()]
        self._folders = [*self._copies, *filter(None, [local_list_folder()])]
        self._replica_id = replica_id
        self._earlier: list[_ListedSave] | None = None
        """What earlier processes have listed, newest first. None until that has been read."""
        self._added: list[_ListedSave] = []
        self._withdrawn: frozenset[str] = frozenset()
        self._storing: Future[None] | None = None
        self._locks = {folder: threading.Lock() for folder in self._folders}
        """Each is held while its folder is written."""

    def read(self) -> None:
        """Read what earlier processes have listed. Raise OSError if a folder fails, or does not answer in time."""
        reading = start_reading(self._saves)
        if not ends_within(reading, deadlines.LISTING_S):
            raise TimeoutError("no answer")
        reading.result()

    @property
    def is_empty(self) -> bool:
        """Whether the run has asked for no save yet."""
        return not self._saves()

    def add(self, path: str, head: Head) -> None:
        """List a checkpoint that is about to be written."""
        save = _ListedSave(Head(head.step, head.quorum_id), _absolute(path))
        if save not in self._added:
            self._added = [save, *self._added][:_KEPT]
            self._store()

    def withdraw(self, path: str) -> None:
        """Take a checkpoint off the list."""
        self._added = [save for save in self._added if save.path != _absolute(path)]
        self._withdrawn |= {_absolute(path)}
        self._store()

    def newest(
        self, head_in: Callable[[str], Head | None], skip: Callable[[str], object] = lambda path: None
    ) -> list[str]:
        """Return the paths of the newest few that were written. Raises OSError if that is unknown.

        Args:
            head_in: reads a checkpoint, and may raise.
            skip: called with each path that is damaged or missing, and is listed as newer than those.
        """
        heads: dict[str, Head | None] = {}
        written: list[str] = []
        for listed, path in self._saves():
            if path not in heads:
                heads[path] = _head_if_intact(head_in, path)
                if heads[path] is None:
                    skip(path)
            if heads[path] == listed:
                written.append(path)
            if len(written) == _CANDIDATES:
                break
        return written

    def _saves(self) -> list[_ListedSave]:
        """Return all, newest first. The first call that succeeds reads the folders."""
        if self._earlier is None:
            # A new launch needs only the copies, so that it can start while its run folder fails.
            folders = self._copies if run_id() and begins_run() else self._folders
            found = {save for folder in folders for save in self._read_folder(folder)}
            self._earlier = sorted(found, key=lambda save: (save.head.order, save.path), reverse=True)
        earlier = (save for save in self._earlier if save.path not in self._withdrawn)
        return list(dict.fromkeys([*self._added, *earlier]))

    def _store(self) -> None:
        """Write the list as it is when the folders answer. Wait briefly, unless an earlier write still does."""

        def write_into(folder: str) -> None:
            try:
                with self._locks[folder]:
                    rows = [[head.step, head.quorum_id, path] for head, path in self._saves()[:_KEPT]]
                    content = {
                        "format_version": FORMAT,
                        "run": run_name(),
                        "named": self.named,
                        "saves": rows,
                    }
                    storage, root = storage_at(folder)
                    storage.write_record(f"{root}/{self._replica_id}.json", json.dumps(content).encode())
            except OSError as error:
                logger.warning("a restart of all groups may go back to %s: %s", self.named, error)

        def write() -> None:
            for folder in self._folders:
                write_into(folder)

        if not self._folders:
            return
        is_overdue = self._storing is not None and not self._storing.done()
        with contextlib.suppress(RuntimeError):  # No thread can start while Python exits.
            self._storing = start_reading(write)
            ends_within(self._storing, 0 if is_overdue else deadlines.CHECKPOINT_BACKUP_S)

    def _read_folder(self, folder: str) -> list[_ListedSave]:
        storage, root = storage_at(folder)
        try:
            names = [name for name in storage.names(root) if name.endswith(".json")]
        except PermissionError:
            # The named checkpoint may be another user's, and the run then has no list beside it.
            if folder in self._copies:
                return []
            raise
        return [save for name in names for save in self._read(storage, f"{root}/{name}")]

    def _read(self, storage: Storage, path: str) -> list[_ListedSave]:
        file = without_password(storage.describe(path))
        try:
            content = json.loads(storage.read_record(path, _MAX_BYTES) or b"")
            check_format(file, content["format_version"], FORMAT)
            rows = validated(list[tuple[int, int, str]], content["saves"])
            saves = [_ListedSave(Head(step, quorum), path) for step, quorum, path in rows]
            is_of_this_run = (content["run"], content["named"]) == (run_name(), self.named)
            return saves if is_of_this_run else []
        except Exception as error:
            if is_unknown(error):
                raise
            logger.warning("the list of this run's checkpoints in %s cannot be read: %s", file, error)
            return []


def _head_if_intact(head_in: Callable[[str], Head | None], path: str) -> Head | None:
    heads: list[Head | None] = []

    def read() -> None:
        with revealing_errors(path):
            heads.append(head_in(path))

    with contextlib.suppress(*MISMATCHES):  # Another job has used the path.
        if damage_of(path, read, inspect=lambda: read_through(path)) is None:
            return heads[-1]
    return None


def folder_around(named: str) -> list[str]:
    """Return the folder that holds the checkpoint ``named``, unless that is a whole bucket, or is on a web server."""
    scheme, _, path = named.rpartition("://")
    if not scheme:
        return [os.path.dirname(os.path.abspath(named))]
    folder = path.rstrip("/").rpartition("/")[0]
    return [f"{scheme}://{folder}"] if folder and scheme not in ("http", "https") else []


def _absolute(path: str) -> str:
    return without_password(path) if "://" in path else os.path.abspath(path)
