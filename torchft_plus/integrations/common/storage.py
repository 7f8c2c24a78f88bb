"""Connects a framework's saving and loading to the job's services."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lighthouse.common.messages import Head
from lighthouse.common.reservations import Reservation
from torchft_plus.core.data.randomness.seeding import generator_states, generators_kept, restore_generators
from torchft_plus.core.manager.job.folders.staging import (
    UPDATE,
    Staging,
    complete_update,
    files_in,
    leftovers,
)
from torchft_plus.core.manager.job.resuming.loading import damage_of
from torchft_plus.core.manager.job.resuming.procedure import Format, FromPeers, load_or_rely, resume
from torchft_plus.core.manager.job.resuming.run_checkpoints import folder_around
from torchft_plus.core.manager.job.saves.calls import RunningSave
from torchft_plus.core.manager.job.saves.hidden_errors import read_through, revealing_errors
from torchft_plus.core.manager.job.saves.storage import LocalStorage
from torchft_plus.core.manager.job.saves.storage_errors import (
    OtherRankFailed,
    cause_of,
    is_storage_error,
)
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.state.errors import StateError
from torchft_plus.scripting.autosave.autosave import autosave_of
from torchft_plus.scripting.checkpoints.folder_save import on_all_ranks
from torchft_plus.scripting.torchft_api.manager import Manager

logger = logging.getLogger(__name__)


class Storage:
    """The saves and loads of one rank."""

    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self._services = job_of(manager)
        self.active = False
        """A save or load is running. Only this group may be in it, so the framework's barriers must not wait for others."""
        self.from_peers = False
        """No checkpoint could be loaded, so this group has no state until it has fetched that of the others."""
        self.is_replaced = False
        """The last ``resume`` has tried the run's newer checkpoints in place of the named one."""

    @contextmanager
    def within_group(self) -> Generator[None]:
        """Set ``active`` within the block."""
        before = self.active
        self.active = True
        try:
            yield
        finally:
            self.active = before

    # --- saving ---

    def save(
        self, name: object, write: Callable[[RunningSave], object], last: bool | None, **options: Any
    ) -> bool:
        """Call ``write`` if this group is or becomes the writer. Return whether it has written.

        Args:
            name: tells the saves of one step apart, and is the same in all groups.
            write: writes in the framework's format. If the writer dies, it is called within the next step, with the
                registered state and the random generators as they are now.
            last: whether training is over, or None if that is not known. ``write`` may then be called when it ends.
            options: fields of ``Request``.
        """
        services = self._services
        if self.from_peers and not self._manager.started:
            return False

        generators = generator_states()

        def write_within_group(save: RunningSave) -> None:
            with self.within_group(), contextlib.ExitStack() as stack:
                if save.restore_point is not None:
                    stack.enter_context(save.restore_point.objects_restored())
                    stack.enter_context(generators_kept())
                    restore_generators(generators)
                write(save)

        if last is None and not services.status.finished:
            return services.saves.save(str(name), write_within_group, **options)
        return services.saves.run(str(name), write_within_group, last=last is not False, **options).written

    def save_staged(
        self,
        name: object,
        staging: Staging | None,
        write_files: Callable[[RunningSave], object],
        last: bool | None,
        *,
        entry: str = "",
        after_commit: Callable[[], object] = lambda: None,
        surplus: Callable[[], Iterable[Path]] = tuple,
        resumes_by_itself: bool = False,
        **options: Any,
    ) -> bool:
        """Save a checkpoint: write it under a hidden name, move it to its place, and only then remove older ones.

        Args:
            name, last, options: see ``save``.
            staging: the result of ``staging``, or None where the framework has to write in place.
            write_files: writes the complete checkpoint to ``staging.path``. Unless the save is ``local``, that is the same
                on all ranks, and the call must not return on rank 0 before the others have written: see ``together``.
            entry: the checkpoint's name within ``staging.path``, if that holds more.
            after_commit: called on rank 0 once the checkpoint is in its place.
            surplus: returns the checkpoints that rank 0 then removes.
            resumes_by_itself: the front end loads ``RunCheckpoints.noted_checkpoints`` if its script names none.
        """

        def write(save: RunningSave) -> None:
            if staging is not None and not options.get("local"):
                own: Staging = staging  # Its path asks the storage, which may fail on one rank.
                staging.path = Path(on_all_ranks(self._services.group.exchange, lambda: str(own.path))[0])
            write_files(save)
            if not save.is_writer:
                return
            if staging is None:
                after_commit()
                return
            staging.commit(staging.path / entry)
            save.paths = [str(staging.target)]
            if resumes_by_itself and save.resumable and (autosave := autosave_of(self._manager)) is not None:
                autosave.note_checkpoint(staging.target, save.progress)
            save.committed()
            after_commit()
            try:
                for old in surplus():
                    staging.delete(old)
            except OSError as error:  # The save is complete, and the next one tries again.
                logger.warning("older checkpoints than %s could not be removed: %s", staging.target, error)

        options["automatic"] = last is False and self._manager.started
        if staging is not None:
            options["folder"] = LocalStorage(), str(staging.target.parent)
        written = self.save(name, write, last, discard=staging and staging.discard, **options)
        may_sample = resumes_by_itself and not (self._manager.in_step or options.get("local"))
        if written and may_sample and (autosave := autosave_of(self._manager)):
            autosave.sample_next_batch()
        return written

    def staging(self, target: Path) -> Staging:
        """Return this group's hidden place for a save in ``target``. Rank 0 also removes what dead writers have left."""
        settings = self._services.settings
        head = self._manager.last_commit()
        staging = Staging(target, settings.replica_id, f"{head.step} {head.quorum_id}")
        if settings.group_rank == 0:
            staging.sweep(settings.busy_timeout_ms / 1000)
        return staging

    @contextmanager
    def together(self, counts: Callable[[BaseException], bool] = is_storage_error) -> Generator[None]:
        """Wait until all ranks of the group have run the block. If one has had an error that ``counts``, raise on all."""
        try:
            yield
        except BaseException as error:
            if counts(error) or self._services.saves.checkpoints.survives(error):
                self._services.group.exchange(cause_of(error))
            raise
        if cause := next(filter(None, self._services.group.exchange("")), ""):
            raise OtherRankFailed(f"another rank has failed: {cause}")

    # --- loading ---

    def resume(
        self,
        load: Callable[[str], object],
        find: Callable[[], Iterable[object]] = tuple,
        folder: Path | None = None,
        named: str | None = None,
        head_in: Callable[[str], Head] | None = None,
        step_of: Callable[[str], int | None] = lambda checkpoint: None,
        outputs: Iterable[str] = (),
    ) -> str | None:
        """Load the first usable checkpoint, and return it. Return None if there is none, or the peers' state is needed.

        Args:
            load: raises if the checkpoint is damaged.
            find: returns the candidates if none is named, newest first. It runs on rank 0.
            folder: where the script looks for its newest checkpoint, unless it has named one.
            named, head_in: see ``Format``.
            step_of: returns the step of a damaged checkpoint, if that can be told.
            outputs: the folders in which the script will save, as far as they are known.
        """
        services = self._services

        def list_checkpoints() -> tuple[list[str], bool]:
            candidates = [named] if named else [str(path) for path in find()]
            return candidates, folder is not None and bool(leftovers(folder))

        def load_strictly(checkpoint: str) -> None:
            with revealing_errors(checkpoint):
                load(checkpoint)

        def load_newest(newer: list[str], found: tuple[list[str], bool]) -> str | FromPeers | None:
            candidates, has_unfinished = found
            self.is_replaced = bool(newer)
            with self.within_group():
                chosen = services.resuming.newest_usable(
                    newer or candidates, load_strictly, inspect=_check_readable, step_of=step_of
                )
            if has_unfinished and not candidates:
                problem = f"the only checkpoint in {folder} is incomplete"
                if services.resuming.rely_on_peers(problem):
                    return FromPeers.UNUSABLE
                self.warn(f"{problem}, so training starts from step 0")
            return chosen

        beside = [*outputs, *folder_around(named)] if named else []
        checkpoints = Format(load_newest, list_checkpoints, named, head_in, beside=lambda _: beside)
        result = resume(services.resuming.run_checkpoints, checkpoints)
        self.from_peers = isinstance(result, FromPeers)
        return None if isinstance(result, FromPeers) else result

    def load_more(self, checkpoint: str, load: Callable[[], object]) -> bool:
        """Load a part of the checkpoint that ``resume`` has chosen, which the writer may have pruned since.

        Returns:
            False if this or an earlier part has failed, and the group fetches the state from its peers instead.
        """
        if self.from_peers:
            return False
        services = self._services

        def load_strictly() -> None:
            with self.within_group(), revealing_errors(checkpoint):
                load()

        def load_intact() -> None:
            damage = damage_of(
                checkpoint, load_strictly, services.group.exchange, lambda: _check_readable(checkpoint)
            )
            if damage is not None:
                error = damage.error or StateError(f"another rank has failed: {damage.cause}")
                error.add_note(f"{describe(error)}: restore it, or remove it to resume from an older one")
                raise error

        def describe(error: BaseException) -> str:
            return f"the checkpoint {checkpoint} cannot be loaded ({cause_of(error)})"

        result = load_or_rely(services.resuming.run_checkpoints.group, load_intact, describe=describe)
        self.from_peers = isinstance(result, FromPeers)
        return not self.from_peers

    def warn(self, text: str, reservation: Reservation | None = None) -> None:
        """Log a warning, and show it in the launcher's output. Give a ``reservation`` if the result may have changed."""
        logger.warning("%s", text)
        self._services.events.warn(text, reservation)


@contextmanager
def unchanged(folder: Path, marker: str) -> Generator[None]:
    """Raise StateError if the writer updates ``folder`` while the block loads it. Each save writes the file ``marker``."""
    complete_update(folder)
    before = _version(folder / marker)
    yield
    if files_in(folder / UPDATE) or _version(folder / marker) != before:
        raise StateError("it was replaced while it was being read")


def _check_readable(checkpoint: str) -> None:
    """The ranks may have different files, because a framework can save on each node."""
    read_through(checkpoint)


def _version(file: Path) -> tuple[int, int] | None:
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        status = file.stat()
        return status.st_ino, status.st_mtime_ns
    return None
