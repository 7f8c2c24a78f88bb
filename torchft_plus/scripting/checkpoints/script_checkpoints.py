"""``Manager.save_checkpoint`` and ``Manager.load_checkpoint``: all registered state in a folder, under the job's policy.

A group whose folder does not answer takes the state from its peers. If they die first, the process exits, and reads the
checkpoint after its restart.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial

from lighthouse.common.messages import Head
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.manager.job.folders.history_file import change_history
from torchft_plus.core.manager.job.launch_notes import LaunchNotes
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.resuming.loading import NoUsableCheckpoint
from torchft_plus.core.manager.job.resuming.named_start import NamedStart
from torchft_plus.core.manager.job.resuming.procedure import Format, FromPeers, resume
from torchft_plus.core.manager.job.resuming.rehearsal_guard import RehearsalGuard
from torchft_plus.core.manager.job.resuming.run_checkpoints import folder_around
from torchft_plus.core.manager.job.saves.calls import RunningSave
from torchft_plus.core.manager.job.saves.storage_errors import SaveDeclined, retried
from torchft_plus.core.manager.job.services import JobServices, RunsJob, job_of
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.state.errors import StateError
from torchft_plus.scripting.checkpoints import folder_save, unrequested_saves
from torchft_plus.scripting.checkpoints.claims import Claims, series_of
from torchft_plus.scripting.checkpoints.contents import Selection
from torchft_plus.scripting.checkpoints.folder import RankFolder, checkpoint_of, head_in
from torchft_plus.scripting.checkpoints.folder_load import Search, Verified
from torchft_plus.scripting.checkpoints.folder_writer import FolderWriter, Target
from torchft_plus.scripting.checkpoints.rollback import Rollback, describe_discarded, discard, further_in
from torchft_plus.scripting.checkpoints.unrequested_saves import Heir

logger = logging.getLogger(__name__)

_MISUSE = "Call save_checkpoint on every rank, not only where is_writer() is True"


@dataclass(frozen=True, slots=True)
class Windows:
    """DiLoCo's part in a checkpoint, which holds the state of its last sync."""

    as_of_last_sync: Callable[[], AbstractContextManager[object]]
    """Within it, the registered state is that with which the running window began."""
    resume: Callable[[], object]
    """Continues from the registered state, which was just loaded."""


@dataclass(slots=True)
class _Order:
    """One call of ``save_checkpoint``."""

    folder: RankFolder
    keep: int | None
    every_group: bool
    strict: bool
    background: bool
    within_step: bool = False
    """The group has abandoned a step, whose forward may have changed the state."""
    has_strict_option: bool = False
    """See ``Request``. A save in the background, or one that the script has not asked for, cannot be strict."""
    failure: OSError | None = None
    """The error of a write in the foreground. Its ``errno`` is the same on all ranks."""


@dataclass(frozen=True, slots=True)
class _Choice:
    """The checkpoint that ``load_checkpoint`` has chosen, if any."""

    found: Verified | None
    is_replacement: bool
    """The run has saved it since the checkpoint that the script names."""
    has_unrequested: bool
    """The folder has a usable save on leaving of this job."""


class ScriptCheckpoints(StepObserver):
    """The checkpoints of one rank. All ranks of a group make the same calls, on the training thread.

    Args:
        job: the Manager's.
    """

    stage = Stage.SCRIPT

    def __init__(self, job: JobServices) -> None:
        self._job = job
        self._named_start = job.parts.get(NamedStart)
        self.windows: Windows | None = None
        self._postponed: list[_Order] = []
        self._without_step: dict[str, _Order] = {}
        """By folder, the orders of a resumed group before its first commit. They are due only if none follows."""
        self._resumed: tuple[Head, str] | None = None
        """The head that was loaded, and this rank's file of it."""
        self._writer = FolderWriter(job, "save")
        self._claims = Claims(job.settings)
        self._searched: RankFolder | None = None
        """The folder in which the script looks for its newest checkpoint."""
        self._writable: RankFolder | None = None
        """The last such folder that the script has not declared read-only."""
        self._at_risk: list[tuple[RankFolder, int]] = []
        """The places and steps of this process's saves that training has outlasted."""
        self._has_left_to_peers = False
        """Whether that folder has failed, so that the state comes from the other groups."""
        self._orders: dict[str, _Order] = {}
        """The last order for each of the first two folders, and for ``_searched`` and ``_writable``."""
        self._is_first = True
        """This process has neither found a checkpoint nor been asked for one."""
        self._asked_at: dict[str, int] = {}
        """The step of the last order for each series of folders, whose names differ only in numbers."""
        self._unrequested: list[RankFolder] = []
        """The unrequested saves that this job has found or written. The next checkpoint in their folder supersedes them."""
        self._written: dict[str, Head] = {}
        """The folders into which this process has written the last commit with ``every_group``."""
        self._named: Head | None = None
        """The checkpoint that the script has named and got, until the first commit."""
        self._rollback: Rollback | None = None
        self._has_checked_searched = False
        """A save has looked for what another launch has added to ``_searched`` since the load."""
        self._discarded: set[Head] = set()
        """Those that this process has found or made, in any folder."""
        self._closed = False

    # --- saving ---

    def request(
        self,
        folder: str | os.PathLike[str],
        keep: int | None,
        every_group: bool,
        strict: bool,
        background: bool,
    ) -> None:
        """Note a call of ``save_checkpoint``. ``between_steps`` carries it out."""
        if keep is not None and (isinstance(keep, float | str) or keep < 1):
            raise ValueError(f"keep is {keep!r}: it must be at least 1, or None to keep all checkpoints")
        if strict and background:
            raise ValueError(
                "strict=True needs background=False, because a write in the background fails after the call has returned"
            )
        if self._closed:  # Nothing waits for the write any more, and no other group can take it over.
            strict = True
            background = False
        order = _Order(
            RankFolder(folder, self._job.settings.group_rank), keep, every_group, strict, background
        )
        order.has_strict_option = not background
        root = order.folder.root
        is_loaded_from = any(place and place.root == root for place in (self._searched, self._writable))
        if len(self._orders) < 2 or root in self._orders or is_loaded_from:
            self._orders[root] = order
        last = self._job.status.last_outcome
        if last is None:
            self._without_step[order.folder.root] = order
        elif not (last.refused or last.catching_up):
            self._postponed.append(order)

    def first_start(self) -> None:
        """Claim the folder that training resumes from. A job that takes no step, as an evaluation, never gets here."""
        if self._writable is not None and not self._saves_only_outside(self._writable):
            location = self._writable.name if "://" in self._writable.name else self._writable.root
            self._job.peers.checkpoint_folders.append(location)
            self._claims.before_training(self._writable, waits=not self._has_left_to_peers)
            self._job.parts.get(LaunchNotes).folder = (self._writable.storage, self._writable.root)
        # The script has shown its intent, even if that save is never due.
        for order in self._without_step.values():
            if self._resumes_from(order.folder):
                self._claims.before_training(order.folder)

    def _saves_only_outside(self, folder: RankFolder) -> bool:
        """Return whether the script has asked for saves, but for none in ``folder``, as a branch of another run does."""
        return bool(self._orders) and folder.root not in self._orders

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        named = self._named
        self._named = None
        if named is not None and outcome.head.step == named.step + 1:
            self._rollback = Rollback(named, outcome.head)

    def _share_rollback(self) -> None:
        """A group that joins later cannot tell by itself which checkpoints are its run's, and which are to be discarded."""

        def get() -> object:
            return None if self._rollback is None else self._rollback.as_json()

        def receive(value: list[list[int]] | None) -> None:
            if value is not None and self._rollback is None:
                self._rollback = Rollback.from_json(value)

        # Only a loader registers these values. To do so here would make the next checkpoint differ from the script's state.
        self._job.record.send_to_joiners("rollback", get, receive)

    def between_steps(self) -> None:
        """Run the requested saves. Call when the state has received the whole update of the last step."""
        while self._postponed:
            try:
                self._save(self._postponed.pop(0), last=False)
            finally:
                if self._closed:
                    self._claims.release(whole_launch=False)
        if self._job.saves.files.must_save_again and self._orders:
            self._job.saves.files.must_save_again = False
            self.save_last_state(within_step=False)

    def _place_for_last_state(self) -> RankFolder | None:
        """Return the folder that the script resumes from, or else the only one that it saves in."""
        only_order = next(iter(self._orders.values())) if len(self._orders) == 1 else None
        return self._writable or (None if only_order is None else only_order.folder)

    def has_place_to_save(self) -> bool:
        return self._place_for_last_state() is not None

    def save_at_risk(self, within_step: bool) -> None:
        self._save_unrequested(within_step, may_train_on=True)

    def save_last_state(self, within_step: bool) -> None:
        self._save_unrequested(within_step, may_train_on=False)

    def _save_unrequested(self, within_step: bool, may_train_on: bool) -> None:
        """Save beside the script's checkpoints."""
        if (folder := self._place_for_last_state()) is None:
            return
        every_group = folder.root in self._orders and self._orders[folder.root].every_group
        was_home = self._resumed is None or Heir.SCRIPT in map(unrequested_saves.heir_of, self._unrequested)
        is_home = folder is self._searched and (was_home or folder.root in self._orders)
        name_for = partial(unrequested_saves.name_for, folder, Heir.SCRIPT if is_home else Heir.COMMAND)

        def write(save: RunningSave) -> None:
            self._writer.await_upload()
            beside = _Order(
                folder, None, every_group, strict=False, background=False, within_step=within_step
            )
            if self._write_beside(beside, save):
                return
            for check in (self._decline_if_overtaken, self._prepare):
                folder_save.on_all_ranks(
                    self._job.group.exchange, partial(check, folder, self._head_of(save))
                )
            place = folder.subfolder(folder_save.on_all_ranks(self._job.group.exchange, name_for)[0])
            self._unrequested.append(place)
            if may_train_on:
                self._at_risk.append((place, self._head_of(save).step))
            self._list_as_own(place)
            order = _Order(place, 1, every_group, strict=False, background=False, within_step=within_step)
            self._write(order, save)
            if folder is not self._searched:
                self._job.events.warn(
                    f"step {self._head_of(save).step} is saved: to continue from it, pass {folder.name} to load_checkpoint"
                )

        self._job.saves.run(
            folder.name, write, every_group=every_group, automatic=True, folder=(folder.storage, folder.root)
        )

    def before_shutdown(self) -> None:
        """A run that has resumed from its last step commits nothing, but may still lack its copy in another folder."""
        orders = self._without_step.values()
        self._without_step = {}
        if self._resumed is None or self._job.status.last_outcome is not None or sys.exception() is not None:
            return
        head, path = self._resumed
        status = self._job.status
        if status.head == head and not (status.is_catching_up or status.has_ended):
            for order in orders:
                if order.folder.path(head) != path:
                    self._save(order, last=True)

    def close(self, wait: bool) -> None:
        self._closed = True
        job = self._job
        has_finished = wait and not (job.status.has_ended or job.end.is_unwinding)
        if has_finished and self._at_risk and self._at_risk[-1][1] < job.status.head.step:
            # A later script would resume from it.
            self._remove_unrequested([place for place, _ in self._at_risk if place in self._unrequested])
        is_last = job.writer.role.holds_state and (has_finished or job.writer.role.is_leaving)
        self._writer.when_idle(partial(self._claims.release, whole_launch=is_last))

    def _resumes_from(self, folder: RankFolder) -> bool:
        if self._searched is not None:
            return self._searched.root == folder.root
        return self._resumed is not None and self._resumed[1] in (
            folder.path(self._resumed[0]),
            folder.previous.path(self._resumed[0]),
        )

    def _save(self, order: _Order, last: bool) -> None:
        is_first = self._is_first
        self._is_first = False
        series = series_of(order.folder)
        step = self._job.status.head.step
        is_periodic = self._asked_at.get(series, step) < step
        self._asked_at[series] = step
        self._list_as_own(order.folder)
        if self._writable is not None and self._saves_only_outside(self._writable):
            self._claims.give_up(self._writable)
        self._claims.before_save(order.folder, order.keep is not None, self._resumes_from(order.folder))
        self._job.saves.save(
            order.folder.name,
            lambda save: self._write_beside(order, save) or self._write(order, save),
            last=last,
            every_group=order.every_group,
            strict=order.strict,
            has_strict_option=order.has_strict_option,
            periodic=order.background and is_periodic,
            folder=(order.folder.storage, order.folder.root),
            misuse=_MISUSE,
        )
        order.background = False  # It is repeated only when the script ends, where no thread may start.
        if is_first and order.failure is not None and folder_save.may_be_wrong_place(order.failure):
            order.failure.add_note(
                f"The job's first checkpoint could not be written to {order.folder.name}: check that folder."
                " Later failures are reported, and training continues."
            )
            raise order.failure

    def _list_as_own(self, folder: RankFolder) -> None:
        head = self._job.status.head
        self._named_start.saving(folder.storage.describe(folder.path(head)), head)

    def _write_beside(self, order: _Order, save: RunningSave) -> bool:
        """If another launch has the folder of ``order``, write into a subfolder instead, and return True."""
        refuge = self._job.group.exchange(self._claims.refuge(order.folder, looks=not order.background))[0]
        if refuge:
            place = order.folder.subfolder(refuge)
            self._write(replace(order, folder=place, keep=None, background=False), save)
            self._job.events.warn(
                f"step {self._head_of(save).step} is saved in {place.name}: to continue from it, pass that to load_checkpoint"
            )
        return bool(refuge)

    def _write(self, order: _Order, save: RunningSave) -> None:
        order.failure = None
        self._writer.await_upload()
        superseded = [place for place in self._unrequested if unrequested_saves.is_in(order.folder, place)]
        # With every_group, the files that a group finds at its first save of a commit are its peers' of the same save.
        is_shared = order.every_group and not self._is_repeated(order.folder)
        head = self._head_of(save)
        prepare = partial(self._prepare, order.folder, head)
        confirm = partial(self._confirm, order.folder, head, superseded)
        may_prune = partial(self._may_prune, order.folder, head)
        target = Target(order.folder, order.keep, prepare, confirm, is_shared=is_shared, may_prune=may_prune)
        if save.restore_point is not None:
            self._writer.write(save, target, Selection(save.restore_point.snapshot), background=False)
            return
        with contextlib.nullcontext() if self.windows is None else self.windows.as_of_last_sync():
            try:
                selection = Selection(self._writer.snapshot(order.within_step))
                self._writer.write(save, target, selection, order.background)
            except OSError as error:
                order.failure = error
                raise

    def _head_of(self, save: RunningSave) -> Head:
        commit = self._job.status.head if save.restore_point is None else save.restore_point.head
        return Head(commit.step, commit.quorum_id)

    def _prepare(self, folder: RankFolder, head: Head) -> None:
        """Check the claim and update the history before a save of ``head``, on the thread that writes. Raises OSError."""
        self._job.parts.get(RehearsalGuard).before_save(head, folder.listing)
        self._claims.require(folder)
        if self._job.settings.group_rank == 0 and self._rollback is not None:
            self._report_discarded(folder, self._rollback.record(folder, head))

    def _may_prune(self, folder: RankFolder, head: Head) -> bool:
        """Return whether the complete save of ``head`` may displace older checkpoints. Like ``_confirm``."""
        if not self._claims.may_prune(folder):
            return False
        is_searched = self._searched is not None and self._searched.root == folder.root
        if self._job.settings.group_rank == 0 and is_searched and not self._has_checked_searched:
            try:  # Their launch has ended before this one's first save, so the two never met.
                further = self._further_in(folder, head)
                discard(folder, further)
            except OSError as error:
                logger.warning("older checkpoints in %s could not be removed: %s", folder.name, error)
                return False
            self._has_checked_searched = True
            self._report_discarded(folder, further)
        return True

    def _further_in(self, folder: RankFolder, head: Head) -> list[Head]:
        loaded = None if self._resumed is None else self._resumed[0]
        return further_in(folder, loaded, head, self._writer.damaged)

    def _decline_if_overtaken(self, folder: RankFolder, head: Head) -> None:
        """A launch that has never saved may be a second one, whose save on leaving would displace the owner's run."""
        has_read_folder = self._resumed is not None or self._is_first
        if has_read_folder and not self._orders and self._further_in(folder, head):
            raise SaveDeclined(f"another launch has saved a later step in {folder.name}")

    def _confirm(self, folder: RankFolder, head: Head, superseded: list[RankFolder]) -> None:
        """Like ``_prepare``, once all ranks have written."""
        # A Lighthouse whose clock is behind may issue the quorum id of a discarded checkpoint again.
        if self._job.settings.group_rank == 0 and head in self._discarded:
            change_history(folder.storage, folder.root, lambda old: old.with_new(checkpoint_of(head)))
        self._remove_unrequested(superseded)

    def _report_discarded(self, folder: RankFolder, heads: Collection[Head]) -> None:
        self._discarded.update(heads)
        if heads and self._job.settings.group_rank == 0 and self._job.writer.is_writer_group:
            text = describe_discarded(folder, heads)
            logger.warning("%s", text)
            self._job.events.warn(text)

    def _is_repeated(self, folder: RankFolder) -> bool:
        """Note a write of the last commit, and return whether this process has written that into ``folder`` before."""
        head = self._job.status.head
        self._written = {root: written for root, written in self._written.items() if written == head}
        is_repeated = folder.root in self._written
        self._written[folder.root] = head
        return is_repeated

    def _remove_unrequested(self, places: list[RankFolder]) -> None:
        for place in places:
            self._unrequested.remove(place)
            with contextlib.suppress(OSError):
                for head, names in place.listing().items():
                    self._job.saves.files.pruned(os.path.dirname(place.path(head)))
                    place.remove(head, names)
                for folder in (place.root, place.root.rpartition("/")[0]):
                    place.storage.remove(folder, [])

    # --- loading ---

    def load(
        self,
        folder: str | os.PathLike[str],
        register: Callable[[], object],
        restore: Callable[[Head], object],
        read_only: bool = False,
    ) -> bool:
        """Load a checkpoint, and return whether the job resumes. See ``Manager.load_checkpoint``.

        Args:
            folder, read_only: the script's arguments.
            register: completes the registered state before the load.
            restore: called with the head of the checkpoint after the load.
        """
        job = self._job
        place = RankFolder(folder, job.settings.group_rank)
        if job.writer.is_writer_group:
            job.peers.report_presence()  # The barrier service can then tell a pause from a death, even before the first save.
        search = Search(job, place, register)

        def probe() -> str:
            """Return whether the location is "one" checkpoint, has "several", or is "empty". Each rank lists its files later."""
            if place.looks_named():
                return "one"
            if place.listing():
                return "several"
            return "one" if place.named_file() else "empty"

        def choose(replacements: list[str], _: str) -> _Choice:
            left = None if place.looks_named() else self._find_unrequested(place, register)
            newer = self._find_replacement(replacements, register)
            return _Choice(newer or left or search.run(), newer is not None, left is not None)

        silence = f"{place.name} does not answer, so load_checkpoint() has loaded nothing"
        checkpoints = Format(
            choose,
            probe,
            place.name,
            head_in,
            silence,
            may_be_named=lambda kind: kind != "several",
            beside=lambda kind: folder_around(os.fspath(folder)) if kind == "one" else [],
        )
        choice = resume(job.resuming.run_checkpoints, checkpoints)
        if isinstance(choice, FromPeers):
            self._is_first = False
            self._has_left_to_peers = True
            self._searched = None if search.is_named else place
            self._writable = self._writable if read_only else self._searched
            job.resuming.run_checkpoints.forget_named()
            if search.is_named:
                self._share_rollback()
            if choice is FromPeers.UNREAD:
                register()
            return choice is FromPeers.UNREAD
        found = choice.found
        self._searched = None if search.is_named or choice.is_replacement else place
        self._writable = self._writable if read_only else self._searched
        if self._searched is not None:
            job.resuming.run_checkpoints.forget_named()
        self._report_unfinished(search.unfinished, 0 if found is None else found.head.step)
        self._report_discarded(place, search.discarded)
        if found is None:
            return False
        if self._searched is not None and not choice.has_unrequested:
            self._report_newer(place, found.head.step)
        found.apply(job.state)
        if self.windows is not None:
            self.windows.resume()
        self._resumed = (found.head, found.path)
        self._named = found.head if search.is_named else None
        job.parts.get(RehearsalGuard).named = self._named
        if self._searched is None and not read_only:  # After a rollback, the saves go beside this checkpoint.
            job.parts.get(LaunchNotes).folder = (place.storage, found.path.rsplit("/", 2)[0])
        self._rollback = None  # The checkpoint may hold that of an earlier launch.
        self._is_first = False
        self._writer.damaged.update(search.damaged)
        if self._searched is None:  # The next launch loads the named one again.
            self._writer.spared.add(retried(place.named_file, place.name) or found.path)
            self._share_rollback()
        self._named_start.script_has_loaded(choice.is_replacement)
        logger.info("resuming from step %d of the checkpoint %s", found.head.step, found.name)
        restore(found.head)
        return True

    def _find_replacement(self, paths: list[str], register: Callable[[], object]) -> Verified | None:
        """Return the first usable one of the checkpoints that this run has saved since a named one."""
        job = self._job
        for path in paths:
            try:
                return Search(job, RankFolder(path, job.settings.group_rank), register).run()
            except StateError as error:
                job.events.warn(f"{path} is skipped: {error.__cause__ or error}")
        return None

    def _find_unrequested(self, folder: RankFolder, register: Callable[[], object]) -> Verified | None:
        """Return the state that this job has saved on leaving, if no checkpoint in ``folder`` has followed it."""
        job = self._job
        own, others = folder_save.on_all_ranks(job.group.exchange, partial(unrequested_saves.find, folder))[0]
        self._unrequested = [folder.subfolder(name) for name in own]
        if others:
            job.events.warn(
                f"this script has left a state with other arguments, which is not loaded: to continue from it, "
                f"move the contents of {folder.subfolder(others[0]).name} into {folder.name}"
            )
        found: list[Verified | None] = []
        for place in self._unrequested:
            try:
                found.append(Search(job, place, register).run())
            except NoUsableCheckpoint as error:
                job.events.warn(f"the state that was saved on leaving is skipped: {error.__cause__ or error}")
        newest = max(filter(None, found), key=lambda save: save.head.order, default=None)
        if newest is not None and self._is_discarded(folder, newest.head):
            return None
        if newest is not None and job.writer.is_writer_group:
            job.events.warn(
                f"the job continues from step {newest.head.step}, which it saved on leaving: remove "
                f"{folder.subfolder(OWN_FOLDER).name} to use only the script's checkpoints"
            )
        return newest

    def _is_discarded(self, folder: RankFolder, head: Head) -> bool:
        return any(folder_save.on_all_ranks(self._job.group.exchange, lambda: bool(folder.discarded([head]))))

    def _report_newer(self, folder: RankFolder, step: int) -> None:
        """Warn if another script has left a later state than ``step``. That may be the wanted one, or follow a best model."""
        if self._job.settings.group_rank:
            return
        try:
            newer = unrequested_saves.newer_of_other_script(folder, step)
        except OSError:
            return  # This job does not need that save.
        if newer is not None:
            text = (
                f"another script has left step {newer[0]} when it was stopped, but its checkpoint of step {step} is"
                f" loaded: for the later state, pass {newer[1]} to load_checkpoint"
            )
            logger.warning("%s", text)
            self._job.events.warn(text)

    def _report_unfinished(self, name: str, step: int) -> None:
        """Warn of a start from ``step`` beside a newer, incomplete checkpoint, unless a running group is just writing it."""
        own = self._job.settings
        if name and own.group_rank == 0 and not self._job.resuming.peers_hold_state():
            text = f"{own.replica_id} starts from step {step}, because the checkpoint {name} is incomplete"
            logger.warning("%s", text)
            self._job.events.warn(text)


def checkpoints_of(manager: RunsJob) -> ScriptCheckpoints:
    """Return the checkpoints of a script's Manager."""
    return job_of(manager).parts.get(ScriptCheckpoints)
