"""Saves the registered state now and then and on leaving, and loads it before the first step (docs/autosave.md).

Every front end follows a state that arrives from a peer at its first step. Here that state comes from a file.

The default interval is the longest of 600 s, 300 times the last save's delay of training, and twice its write time.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import math
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Any

import torch

from lighthouse.common import exit_status
from lighthouse.common.event_schema import Refusal
from lighthouse.common.formats import FormatError
from lighthouse.common.messages import Head
from lighthouse.core.ids import COUNTER_BITS
from torchft_plus.core.manager.job.folders import holders
from torchft_plus.core.manager.job.folders.keeper import FolderKeeper
from torchft_plus.core.manager.job.folders.owner import FolderInUse
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.resuming.procedure import Format, FromPeers, await_storage, resume
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.job.saves.omissions import checksums, find_omissions, untrained
from torchft_plus.core.manager.job.saves.storage import LocalStorage
from torchft_plus.core.manager.job.saves.storage_errors import (
    SaveDeclined,
    StorageUnavailable,
    is_unknown,
    retried,
)
from torchft_plus.core.manager.job.services import JobServices, RunsJob, job_of
from torchft_plus.core.manager.settings import Settings, SettingsError
from torchft_plus.core.manager.start import fixed_settings
from torchft_plus.core.manager.training.outcome import Ended, StepOutcome, StepPlan
from torchft_plus.core.process import deadlines, exit_report
from torchft_plus.core.process.autosave_layout import RECORD, SUBFOLDER
from torchft_plus.core.process.own_saves import begins_run
from torchft_plus.core.process.verify_orders import AUTOSAVE, own_autosave
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.joiner.fsdp import reshard_all
from torchft_plus.core.state.model.transient_source import with_written_buffers
from torchft_plus.scripting.autosave import guards, last_run
from torchft_plus.scripting.autosave import record as records
from torchft_plus.scripting.autosave.evidence import Sample
from torchft_plus.scripting.autosave.proof import ResumeProof
from torchft_plus.scripting.autosave.record import Record
from torchft_plus.scripting.autosave.removal import Removal
from torchft_plus.scripting.autosave.sharing import Sharing
from torchft_plus.scripting.checkpoints.contents import Selection
from torchft_plus.scripting.checkpoints.folder import RankFolder
from torchft_plus.scripting.checkpoints.folder_load import Search
from torchft_plus.scripting.checkpoints.folder_save import on_all_ranks
from torchft_plus.scripting.checkpoints.folder_writer import FolderWriter, Target

logger = logging.getLogger(__name__)

_NAME = AUTOSAVE
_KEEP = 2
_LEAST_EVERY_S = 600.0
_DELAYS_BETWEEN_SAVES = 300
"""Autosaves then take a third of a percent of the training time."""
_KEPT_CHECKPOINTS = 3


class _Stage(Enum):
    SAVES = auto()
    NOTES_ONLY = auto()
    """It writes no states, but still notes the framework's checkpoints."""
    OFF = auto()


def make_autosave(job: JobServices) -> Autosave | None:
    """Return a rank's autosave, or None if its settings turn that off. Raises SettingsError."""
    settings = job.settings
    location = settings.autosave if settings.names_autosave else settings.default_autosave
    if not location or settings.autosave == "off":
        return None
    location = own_autosave() or location
    given = RankFolder(location, settings.group_rank)
    if given.looks_named() or given.root.endswith(f"/{SUBFOLDER}"):
        raise SettingsError(
            f"autosave is {given.name!r}, which is one checkpoint or a part of an autosave folder: name the folder that holds it"
        )
    return Autosave(job, given)


class Autosave(StepObserver):
    """The autosaves of one rank. All ranks of a group make the same calls, on the training thread.

    A folder that the user has named carries the job across launches, and its problems are errors. The launcher's default
    folder serves one run, which its problems must not end. The launcher removes a folder, or else ``Removal``.

    Args:
        job: the Manager's.
        given: the user's folder, which is only read, for a job that began with autosaves there. Ours is a subfolder.
    """

    stage = Stage.AUTOMATIC_SAVES

    def __init__(self, job: JobServices, given: RankFolder) -> None:
        self._job = job
        folder = self._folder = given.subfolder(SUBFOLDER)
        self._given = given
        self.is_named = job.settings.names_autosave
        self._writer = FolderWriter(job, _NAME)
        self._stage = _Stage.SAVES
        self._is_record_unread = False
        """The storage has failed, and this group has counted on its peers instead."""
        self._record = self._read_record()
        """What the folder held when this process started."""
        self._continues_earlier = self._record is not None and self._record.continues_earlier
        place = f"{given.name}/{RECORD} and any {folder.name}" if self._continues_earlier else folder.name
        self.proof = ResumeProof(job, place)
        self._attached: list[AttachedReduction] = []
        self.unsampled: Head | None = None
        """The state that this group has just saved, until a loader has recorded the result of the next batch."""
        self.after_last_save: list[Callable[[], None]] = []
        """Each records the data of the next batch if its loader has that, because the group may compute no more."""
        self._announced_epoch: int | None = None
        self._keeper: FolderKeeper | None = None
        """The group's claim, if another launch may use the folder. Rank 0 has it from the first step on."""
        self._refuge: RankFolder | None = None
        """What stands for the user's folder once that is lost. ``_folder`` is then within it."""
        self._epochs: set[int] = set()
        """Those of this run that this process has seen."""
        self._sharing = Sharing(job, folder)
        self._frozen_at_start: dict[str, str] = {}
        self._free_bytes: Future[int] | None = None
        self._views: list[Callable[[], AbstractContextManager[object]]] = []
        self._record_lock = threading.Lock()
        self._saved_at_s = time.monotonic()
        self._every_s = job.settings.autosave_every_s or _LEAST_EVERY_S
        self._covered_step = 0
        """The job would resume from this step or a later one, as far as this process knows."""
        self._is_due = False
        job.saves.automatic = self
        job.resuming.expected_positions = {} if self._record is None else self._record.positions
        job.resuming.run_checkpoints.noted = () if self._record is None else self._record.checkpoints
        fixed_settings.watch_loads()

    @property
    def _settings(self) -> Settings:
        return self._job.settings

    # --- for verify ---

    @property
    def writes_states(self) -> bool:
        """Whether further autosaves follow."""
        return self._stage is _Stage.SAVES

    @property
    def is_idle(self) -> bool:
        """Whether no write continues in the background."""
        return self._writer.is_idle

    def hasten(self) -> None:
        """End the running interval. Call on the writer's rank 0."""
        self._saved_at_s = -math.inf

    # --- for the frameworks ---

    def save_within(self, view: Callable[[], AbstractContextManager[object]]) -> None:
        """Read the state within ``view()``, which adds what this group has decided since the last commit."""
        self._views.append(view)

    def write_no_states(self, reason: str) -> None:
        """Resume only from the framework's checkpoints, unless the user has named the folder. Call before the first step."""
        default = self._settings.default_autosave
        is_by_launcher = bool(default) and os.path.abspath(default) == self._given.root
        if not self.is_named or is_by_launcher:
            self._stage = _Stage.NOTES_ONLY
            logger.warning("this run writes no autosaves, because %s", reason)

    def note_checkpoint(self, path: str | os.PathLike[str], progress: Mapping[str, Any]) -> None:
        """Record a complete checkpoint that the framework can resume from. Call on rank 0, before any pruning."""
        head = Head(progress["step"], progress["quorum_id"])
        if self._stage is _Stage.OFF or not head.step:
            return
        self._follow(head.quorum_id)
        try:
            self._update_record(
                progress["positions"], checkpoint=(head.step, head.quorum_id, os.path.abspath(path))
            )
        except OSError as error:
            self._job.events.warn(
                f"the checkpoint {path} could not be noted in {self._folder.name} ({error})"
            )
        else:
            self._covered_step = head.step

    def sample_next_batch(self) -> None:
        """Call on all ranks when this group has saved a state from which the job may resume by itself."""
        if self.is_named:
            self.unsampled = self._job.status.head

    # --- for the loaders ---

    def note_sample(self, sample: Sample) -> None:
        """Record the batch that follows ``unsampled``. If the storage fails, a resume from there is unproven."""
        if sample.is_computed:
            self.unsampled = None
        positions = self._job.writer.progress()["positions"]
        writing = start_reading(lambda: self._update_record(positions, sample=sample))
        if self._job.status.has_ended:
            ends_within(writing, deadlines.LISTING_S)

    # --- loading ---

    def attached(self, reduction: AttachedReduction) -> None:
        self._attached.append(reduction)

    def _read_record(self) -> Record | None:
        """Return the folder's record. Wait for failing storage, unless the job can do without the folder."""
        is_new = not self.is_named and begins_run()

        def is_dispensable() -> bool:
            return is_new or self._job.resuming.peers_hold_state()

        def read() -> Record | None:
            reading = start_reading(
                lambda: records.read_record(self._folder) or records.read_earlier_record(self._given)
            )
            try:
                if await_storage(reading, self._folder.name, is_dispensable):
                    return reading.result()
            except OSError as error:
                if not (is_unknown(error) and is_dispensable()):
                    raise
                logger.warning("the autosave folder cannot be read: %s", error)
            self._is_record_unread = not is_new
            return None

        try:
            return retried(read, f"the autosave folder {self._folder.name}")
        except StorageUnavailable:
            raise
        except (OSError, FormatError) as error:
            if self.is_named and not self._job.resuming.peers_hold_state():
                raise SettingsError(
                    f"the autosave folder cannot be read: {error}. Repair it, or name another to start over"
                ) from error
            logger.warning("the autosave folder cannot be read: %s", error)
            return None

    def load_state(self) -> Head | None:
        """Load the newest autosave if it is newer than what the script has loaded, and return its head.

        Raises:
            SettingsError: a named folder cannot be used, or belongs to another job.
            StorageUnavailable: the folder may hold the newest state, and keeps failing.
        """
        job = self._job
        state = self._job.state
        windowed = job.status.windowed
        if windowed and self.is_named:
            raise SettingsError(
                "autosave does not support DiLoCo and LocalSGD: use save_checkpoint and load_checkpoint"
            )
        if windowed:
            self._stage = _Stage.OFF
            return None
        reshard_all()
        if not self._job.status.head.step:
            self.proof.note_start(self._parameters())
        self.proof.note_identity(state)
        self._frozen_at_start = checksums(untrained(state.snapshot()))
        if isinstance(self._folder.storage, LocalStorage) and not self.is_named:
            self._free_bytes = start_reading(
                lambda: shutil.disk_usage(os.path.dirname(self._given.root)).free
            )
        has_saved = any(job.group.exchange(self._record is not None))
        is_unread = any(job.group.exchange(self._is_record_unread))
        if self.is_named:
            self._make_keeper()

        def check_and_load(*_: object) -> Head | None:
            if is_unread:
                raise StorageUnavailable(f"{self._folder.name} has failed, and the other groups are gone")
            if self.is_named:
                self.proof.compare_start(self._record, state)
            if problem := self._blocker(has_saved):
                raise SettingsError(problem)
            head = self._load() if has_saved else None
            self.proof.loaded((head or self._job.status.head).step, state, self._parameters())
            return head

        try:
            loaded = resume(job.resuming.run_checkpoints, Format(check_and_load, asks_peers_first=True))
        except StorageUnavailable:
            raise
        except (OSError, StateError, FormatError, SettingsError) as error:
            if self.is_named:
                raise SettingsError(str(error)) from error
            self._stage = _Stage.OFF
            job.events.warn(f"autosave is off: {error}")
            return None
        # SLURM may start a job's successor while it still runs, and the two have the same default folder.
        if not self.is_named and holders.holder_of(self._settings).succession:
            self._make_keeper()
        if self._keeper is not None:
            self._keeper.owner.start()  # A group that has not acquired the folder does so in the background.
        if not isinstance(loaded, FromPeers):
            return loaded
        if has_saved or is_unread:  # If the peers are lost first, this group restarts and loads the autosave.
            job.resuming.forgo_own_state()
        return None

    def _make_keeper(self) -> None:
        if self._settings.group_rank == 0 and self._keeper is None:
            report = partial(exit_report.report, exit_status.REFUSED)
            self._keeper = FolderKeeper(self._folder.storage, self._folder.root, self._settings, report)

    def _parameters(self) -> list[torch.Tensor]:
        return [tensor for part in self._attached for _, tensor in part.held_parameters()]

    def _blocker(self, has_saved: bool) -> str:
        job = self._job
        folder = self._folder
        settings = self._settings

        def check() -> str:
            if self._keeper is None:
                return ""
            try:
                self._keeper.owner.acquire()
                last_run.read_epoch(folder)  # It may be of a later release.
                problem = guards.unrecorded_states(folder)
                for used in (folder, self._given) if self._continues_earlier else (folder,):
                    problem = problem or guards.suspect_state(used)
            except FolderInUse as error:
                exit_report.report(exit_status.REFUSED, str(error), Refusal.FOLDER_IN_USE)
                return str(error)
            except FormatError as error:
                return str(error)
            problem = problem or self._other_job()
            if not problem:
                last_run.write_epoch(folder, None)
            return problem

        try:
            if problem := on_all_ranks(job.group.exchange, check)[0]:
                return problem
            return guards.unshared(folder, job) if settings.group_world_size > 1 else ""
        except OSError as error:
            # Only the writes fail like this, and they follow all comparisons.
            is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            if has_saved and (is_full or not self.is_named):
                problem = "is full" if is_full else "cannot be written"
                job.events.warn(f"the autosave folder {folder.name} {problem} ({error})")
                return ""
            if is_full or error.errno in (errno.EROFS, errno.EACCES, errno.EPERM) or not self.is_named:
                return str(error)
            raise

    def _other_job(self) -> str:
        """Look for a record that another job has written since this process began. Raises OSError."""
        if not self._holds_other_job():
            return ""
        return f"another job has saved in {self._folder.name} meanwhile: give each job a folder of its own"

    def _holds_other_job(self) -> bool:
        try:
            record = records.read_record(self._folder)
        except FormatError:
            return True
        if record is None:
            return False
        known = self._record
        is_known = known is not None and (known.identity, known.start) == (record.identity, record.start)
        return not is_known and self.proof.is_other_job(record)

    def _load(self) -> Head | None:
        job = self._job
        loaded = self._job.status.head.step
        search = Search(job, self._folder)
        found = search.newer_than(loaded)
        self._writer.damaged.update(search.damaged)
        if found is None and any(job.group.exchange(self._continues_earlier)):
            found = Search(job, self._given).newer_than(loaded)
        if found is None:
            if job.resuming.run_checkpoints.has_loaded_noted:
                self._report_resumed(self._job.status.head)
            else:
                self.proof.resumed(None)
            return None
        self._report_resumed(found.head)
        logger.info("resuming from step %d of the autosave %s", found.head.step, found.name)
        found.apply(self._job.state)
        return found.head

    def _report_resumed(self, head: Head) -> None:
        """Log that the job continues from ``head`` although its script has not asked for that. Raises SettingsError."""
        self.proof.resumed(head)
        if self._settings.group_rank == 0:
            self._job.events.emit("autoresumed", step=head.step, exact=self._job.step.calls.policy.shards > 0)

    # --- saving ---

    def notes(self) -> Mapping[str, float]:
        job = self._job
        self._refuse_if_alone()
        self.proof.offer()
        if self._stage is _Stage.SAVES and self._settings.group_rank == 0 and job.writer.is_writer_group:
            is_time = time.monotonic() >= self._saved_at_s + self._every_s
            # The script may not load its own checkpoints, so the autosave must not stay behind them.
            if (is_time or job.writer.step_on_disk > self._covered_step) and self._writer.is_idle:
                job.step.notes.offer(_NAME, True)
        if self._stage is not _Stage.OFF and self._settings.group_rank == 0:
            self._sharing.offer()
        return {}

    def _refuse_if_alone(self) -> None:
        if (quorum := self._job.status.quorum) is not None and quorum.replica_world_size == 1:
            self.proof.refuse_now()

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        self.proof.step_committed()
        if self._job.step.notes.chosen(_NAME):
            self._is_due = True
            self._saved_at_s = time.monotonic()
            self._covered_step = outcome.head.step
        self._follow(outcome.head.quorum_id)
        if self._stage is _Stage.OFF or self._settings.group_rank:
            return
        self._announce(outcome.head.quorum_id)
        self._sharing.step_committed(outcome.head)

    def _follow(self, quorum_id: int) -> int:
        """Note a quorum of this run, and return its epoch."""
        epoch = quorum_id >> COUNTER_BITS
        self._epochs = self._epochs | {epoch}  # Other threads read it.
        return epoch

    def _announce(self, quorum_id: int) -> None:
        """Tell the launcher which folder this run uses, and under which epoch."""
        epoch = self._follow(quorum_id)
        if self._stage is _Stage.OFF or self._settings.group_rank or epoch == self._announced_epoch:
            return
        self._announced_epoch = epoch
        if self._keeper is not None:
            start_reading(self._note_epoch_early)
        given = self._given
        self._job.events.emit(
            "autosaving",
            folder=given.root if isinstance(given.storage, LocalStorage) else given.name,
            epoch=epoch,
            named=self.is_named,
            continues_earlier=self._continues_earlier,
        )

    def _note_epoch_early(self) -> None:
        """Keep an earlier run from removing the folder. The first save tries again if the storage fails."""
        with self._record_lock:
            self._note_epoch()

    def _note_epoch(self) -> None:
        """Mark a claimed folder as this run's. Raises SaveDeclined if it is another's, or another OSError."""
        if self._keeper is None or self._refuge is not None:
            return
        self._require_claim()
        try:
            found = last_run.read_epoch(self._folder)
        except FormatError as error:
            raise SaveDeclined(str(error)) from error
        # Claims do not tell apart two jobs in one process, or those of one launcher.
        if found not in self._epochs and (problem := self._other_job()):
            raise SaveDeclined(problem)
        if found != max(self._epochs):
            last_run.write_epoch(self._folder, max(self._epochs))

    def _require_claim(self) -> None:
        """Raise SaveDeclined if another launch has the folder. A failure of the storage is left for the write to report."""
        if self._keeper is not None:
            self._keeper.prepare_save()

    def _may_prune(self) -> bool:
        return self._keeper is None or self._keeper.may_remove()

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        self._refuse_if_alone()
        if (quorum := self._job.status.quorum) is not None:  # A resumed run may commit no step.
            self._announce(quorum.quorum_id)
        is_due = self._is_due
        self._is_due = False
        if is_due and at_boundary and not plan.catching_up:
            self._save(within_step=False, background=True)

    def has_place_to_save(self) -> bool:
        return self._stage is _Stage.SAVES

    def save_at_risk(self, within_step: bool) -> None:
        self._save(within_step, background=False)
        if within_step:  # The next batch is not the first after this state.
            self.unsampled = None

    def save_last_state(self, within_step: bool) -> None:
        if self._stage is not _Stage.SAVES:
            return
        self.unsampled = None
        self._save(within_step, background=False)
        if self.unsampled is not None:
            for record_data in self.after_last_save:
                record_data()
        if within_step:
            self.unsampled = None

    def _save(self, within_step: bool, background: bool) -> None:
        job = self._job
        began_s = time.monotonic()
        folder = self._folder.storage, self._folder.root
        saving = job.saves.saving(_NAME, periodic=background, automatic=True, folder=folder)
        with saving as save, ExitStack() as views:
            if not save.is_writer_group:
                return
            self._follow(self._job.status.head.quorum_id)
            self._writer.await_upload()
            self._move_aside_if_ousted(looks=not background)
            for view in self._views:
                views.enter_context(view())
            reshard_all()
            snapshot = with_written_buffers(self._writer.snapshot(within_step), self._job.state)
            exchange = job.group.exchange if self._settings.group_world_size > 1 else None
            omissions = find_omissions(snapshot, self._frozen_at_start, self._settings.group_rank, exchange)
            selection = Selection(snapshot, omissions)
            self._require_room(sum(job.group.exchange(selection.size_bytes)))
            positions = job.writer.progress()["positions"]
            target = Target(
                self._folder,
                _KEEP,
                lambda: self._update_record(positions),
                records=(records.RECORD,),
                may_prune=self._may_prune,
            )
            self._writer.write(save, target, selection, background)
            if save.background is not None and self._settings.autosave_every_s is None:
                delay_s = time.monotonic() - began_s
                save.background.add_done_callback(lambda _: self._learn_interval(delay_s, began_s))
        if save.written:
            self.sample_next_batch()
        if save.written and self._refuge is not None:
            step = job.status.head.step
            job.events.warn(
                f"step {step} is saved in {self._refuge.name}: to continue from it, pass that to --autosave"
            )

    def _move_aside_if_ousted(self, looks: bool) -> None:
        """If another launch has the folder, save into an autosave folder within it from now on. Call on all ranks."""
        refuge = self._job.group.exchange("" if self._keeper is None else self._keeper.owner.refuge(looks))[0]
        if refuge and self._refuge is None:
            with self._record_lock:
                self._refuge = self._folder.subfolder(refuge)
                self._folder = self._refuge.subfolder(SUBFOLDER)

    def _learn_interval(self, delay_s: float, began_s: float) -> None:
        self._every_s = max(_LEAST_EVERY_S, _DELAYS_BETWEEN_SAVES * delay_s, 2 * (time.monotonic() - began_s))

    def _require_room(self, size_bytes: int) -> None:
        """The default must leave room for the user's own output."""
        free = self._free_bytes
        is_known = free is not None and free.done() and free.exception() is None
        is_tight = free is not None and is_known and 2 * (_KEEP + 1) * size_bytes > free.result()
        if any(self._job.group.exchange(is_tight)):
            self._stage = _Stage.NOTES_ONLY
            raise SaveDeclined(
                f"three autosaves would take over half of the free space in {self._folder.name}, so no more are written:"
                " set fault_tolerance.autosave to a larger place"
            )

    def _update_record(
        self,
        positions: Mapping[str, int],
        checkpoint: tuple[int, int, str] | None = None,
        sample: Sample | None = None,
    ) -> None:
        if self._settings.group_rank:
            return
        with self._record_lock:
            self._note_epoch()
            record = (
                records.read_record(self._folder)
                or self._record
                or Record(self.proof.identity, dict(positions))
            )
            if checkpoint is not None:
                others = [entry for entry in record.checkpoints if entry[2] != checkpoint[2]]
                record = replace(record, checkpoints=[checkpoint, *others][:_KEPT_CHECKPOINTS])
            if sample is not None:  # Its own state may still be unwritten.
                record = record.with_sample(sample, kept=_KEEP + _KEPT_CHECKPOINTS)
            records.write_record(self._folder, self.proof.signed(record))

    # --- the end ---

    def run_has_ended(self, ended: Ended) -> None:
        """Keep later launches from resuming by themselves, if the state itself may be the cause of ``ended``."""
        doubts_state = ended.code in (exit_status.REPLICAS_DIFFER, exit_status.NOT_FINITE)
        if doubts_state and self.is_named and self._settings.group_rank == 0:
            with contextlib.suppress(OSError):
                self._require_claim()
                if records.read_record(self._folder) is not None:
                    guards.mark_suspect(self._folder, ended.reason)

    def before_shutdown(self) -> None:
        self._sharing.stop()
        settings = self._settings
        role = self._job.writer.role
        if self._job.status.has_ended or sys.exception() is not None:
            return
        if self._is_superseded() or settings.has_watchdog:
            return
        if role.head is None or settings.replica_id not in role.members:
            return
        Removal(
            self._folder,
            self._given if self._continues_earlier else None,
            role.head,
            rank=role.members.index(settings.replica_id) * settings.group_world_size + settings.group_rank,
            ranks=len(role.members) * settings.group_world_size,
            timeout_s=settings.timeout_ms / 1000,
        ).run_at_exit()

    def _is_superseded(self) -> bool:
        """Look once more, because success removes the folder. If the claim is lost, that ends the process."""
        if self._keeper is None:
            return False
        if self._keeper.owner.is_ousted:
            return True
        with contextlib.suppress(RuntimeError):  # No thread can start while Python exits.
            ends_within(start_reading(self._keeper.owner.check), deadlines.RELEASE_OF_FOLDER_S)
        return self._keeper.owner.is_ousted

    def close(self, wait: bool) -> None:
        if self._keeper is None:
            return
        job = self._job
        has_finished = wait and not (job.status.has_ended or job.end.is_unwinding)
        is_last = job.writer.role.holds_state and (has_finished or job.writer.role.is_leaving)
        self._writer.when_idle(partial(self._keeper.close, whole_launch=is_last))


def autosave_of(manager: RunsJob) -> Autosave | None:
    """Return the autosave of ``manager``, or None if it has none."""
    return job_of(manager).parts.find(Autosave)
