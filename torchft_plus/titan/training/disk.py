"""Checkpoint I/O that tolerates a slow, full or damaged disk as long as the run can continue."""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import asdict
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException

from lighthouse.common import exit_status
from lighthouse.common.event_schema import Refusal
from lighthouse.common.events import EventLog
from lighthouse.common.formats import FormatError
from lighthouse.common.ownership import OWN_FOLDER
from lighthouse.history.output import SEED_CHECKPOINT
from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.folders.owner import FolderInUse
from torchft_plus.core.manager.job.launch_notes import LaunchNotes
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.resuming.loading import NoUsableCheckpoint, newest_usable
from torchft_plus.core.manager.job.resuming.procedure import Format, resume
from torchft_plus.core.manager.job.resuming.rehearsal_guard import RehearsalGuard
from torchft_plus.core.manager.job.resuming.run_checkpoints import RunCheckpoints, StartingGroup
from torchft_plus.core.manager.job.saves.calls import RunningSave
from torchft_plus.core.manager.job.saves.hidden_errors import read_through
from torchft_plus.core.manager.job.saves.saved_files import restore_without_manager
from torchft_plus.core.manager.job.saves.storage import storage_at
from torchft_plus.core.manager.job.saves.storage_errors import SaveDeclined, cause_of, is_unknown, retried
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.process import exit_report
from torchft_plus.core.process.own_saves import run_name
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.process.verify_orders import is_verifying, remote_refusal
from torchft_plus.titan.training import save_process
from torchft_plus.titan.training.checkpoint import CommittedCheckpoints, SavedHead
from torchft_plus.titan.training.checkpoint_origin import head_in, other_version_advice, saved_head_in
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.port import CheckpointPort
from torchft_plus.titan.training.save_effects import OPTIMIZER, SaveEffects
from torchft_plus.titan.training.step_folder import ASIDE, StepFolder, Steps
from torchft_plus.titan.training.step_keeper import StepKeeper, StepWrite

logger = logging.getLogger(__name__)

_MAX_TRIES = 100
"""A load falls back over at most this many checkpoints."""


class Disk(StepObserver):
    """Loads and saves checkpoints for one rank. All ranks of a group must make the same calls.

    Args:
        context: The rank's context.
        checkpoints: Adds the session's entries to torchtitan's checkpoints.
        settings: Returns the rank's settings. Only a rank that trains has them.
    """

    stage = Stage.RESUMING

    def __init__(
        self, context: Context, checkpoints: CommittedCheckpoints, settings: Callable[[], Settings]
    ) -> None:
        self._context = context
        self._checkpoints = checkpoints
        self._settings = settings
        self._effects = SaveEffects(context)
        self._made_keeper: StepKeeper | None = None
        """Made by the first call of ``_keeper`` that needs one, so never on other ranks than 0."""
        self._loaded_commit: int | None = None
        """The step of the Manager's head when it joined. None before that, and after its first commit."""
        self._table = context.plugin.checkpoint_table
        """The name of the checkpoint settings in this version of torchtitan, for messages."""
        self._has_staged = False
        """Whether this process has finished the copy for an asynchronous save, and so has pinned its memory."""
        self.warnings: list[str] = []
        """Warnings from loading, kept until the event log exists."""
        self._unusable: list[str] = []
        """The damaged checkpoints that the load has skipped, kept until the event log exists. Empty except on rank 0."""
        self._damaged_steps: set[int] = set()
        self._folder_has_run = False
        """Whether the load has found checkpoints of a trained model in a folder that this job would write to."""
        self.source: str | None = None
        """The checkpoint that is being loaded, or was loaded last."""
        # It needs no peers, because the session does not call ``load`` if they hold the state.
        group = StartingGroup(
            context.plugin.replica_name,
            partial(by_leader, device=context.port.device),
            self.warnings.append,
            self._restore,
            note_unusable=self._note_unusable,
        )
        self._ask_leader = group.ask_leader
        self._run_checkpoints = RunCheckpoints(group)

    # --- loading -----------------------------------------------------------------------------------------------------

    def begins_with(self, step: int) -> None:
        """Record the checkpoint that the user has named. Call with ``load_step``, also in a group that loads nothing."""
        port = self._context.port.checkpoints
        if port is not None and step != -1 and dist.get_rank() == 0:
            self._run_checkpoints.begin_with(port.path_of(step), [port.folder])

    def load(self, step: int) -> bool:
        """Load the checkpoint of ``step``, or a newer one of this run. For -1, load the current history's newest intact one.

        Raises:
            ConfigError: Another launch writes the folder, or training cannot resume from any of its checkpoints.
            StorageUnavailable: The storage has kept failing.
        """
        if (port := self._context.port.checkpoints) is None:
            return False
        self._acquire_folder()
        checkpoints = Format(
            partial(self._load_newest, port, step),
            find=partial(_listing, port),
            named=None if step == -1 else port.path_of(step),
            head_in=head_in,
            beside=lambda _: [port.folder],
        )
        try:
            return resume(self._run_checkpoints, checkpoints) is True
        except BaseException:
            for checkpoint in self._unusable:  # No Manager will log them.
                exit_report.emit("unusable", checkpoint=checkpoint)
            raise

    def _load_newest(
        self, port: CheckpointPort, step: int, newer: list[str], listing: dict[str, Any]
    ) -> bool:
        """Load the best checkpoint that is intact, and return whether there was one.

        Args:
            port: torchtitan's checkpoint manager.
            step: The step that the user has named, or -1.
            newer: The paths of this run's checkpoints that replace the named one.
            listing: Rank 0's result of ``_listing``.
        """
        if "problem" in listing:
            raise ConfigError(f"{listing['problem']}.")
        found = Steps(**listing["steps"])
        saved_steps = (*found.current, *found.discarded)
        has_trained = any(saved_step != 0 for saved_step in saved_steps)  # Step 0 is a seed checkpoint.
        self._folder_has_run = has_trained and not port.load_only
        self._refuse_if_missing(port, step, found, is_replaced=bool(newer), names=listing["names"])
        if not saved_steps:
            names_export = step != -1 and port.is_export(step)
            if not names_export:
                return self._load_initial(port, step, is_folder_empty=not listing["names"])
        steps = _steps_to_try(step, newer, found)
        # The undisturbed job applies exclude_from_loading once, so a restart loads all of a checkpoint that the run has written.
        loaded_whole: list[int] = []
        if port.excluded:
            loaded_whole = self._ask_leader(lambda: [at for at in steps if _is_of_this_run(port.path_of(at))])

        def load(saved_step: int) -> None:
            excluded = () if saved_step in loaded_whole else port.excluded
            self._load(port, saved_step, excluded, is_aside=saved_step in found.aside)

        def inspect(saved_step: int) -> str:
            names = read_through(_path_of(port, saved_step, is_aside=saved_step in found.aside))
            return hashlib.sha256(json.dumps(names).encode()).hexdigest()

        def note_damage(saved_step: int) -> None:
            self._note_unusable(port.path_of(saved_step))
            self._damaged_steps.add(saved_step)

        try:
            base = newest_usable(
                sorted(steps, key=lambda saved_step: saved_step not in loaded_whole),
                load,
                self.warnings.append,
                _exchange,
                describe=port.path_of,
                note_unusable=note_damage,
                inspect=inspect,
            )
        except NoUsableCheckpoint as error:
            raise ConfigError(f"{error}: restore one, or set another {self._table}.folder.") from error
        if base is None:
            return True
        keeper = self._keeper()
        self._ask_leader(lambda: keeper and keeper.loaded(base, found))
        return True

    def _refuse_if_missing(
        self, port: CheckpointPort, step: int, found: Steps, is_replaced: bool, names: list[str]
    ) -> None:
        """Raise ConfigError if the checkpoint to start from is gone, but others exist."""
        key = f"{self._table}.load_step"
        if step == -1 and found.discarded and not found.current:
            raise ConfigError(
                f"{port.folder} has only checkpoints of a discarded history, up to step {found.discarded[0]}: select one"
                f" with {key}, or set another {self._table}.folder."
            )
        exists = f"step-{step}" in names or step in found.aside
        if step != -1 and found.current and not (exists or is_replaced):
            raise ConfigError(
                f"{key} is {step}, but {port.path_of(step)} does not exist, or has been pruned. To continue from the"
                f" newest checkpoint, which is of step {found.current[0]}, remove that key."
            )

    def _load_initial(self, port: CheckpointPort, step: int, is_folder_empty: bool) -> bool:
        """Leave the choice to torchtitan, in a folder without checkpoints."""
        self.source = port.initial_path
        try:
            # torchtitan 0.2 loads its initial checkpoint only if the folder does not exist. Our records must not count.
            with port.reading(f"{OWN_FOLDER}/none") if is_folder_empty else contextlib.nullcontext():
                return self._checkpoints.load(step, port.excluded)
        except FileNotFoundError as error:
            if step == -1:
                raise
            raise ConfigError(
                f"{self._table}.load_step is {step}, but {port.folder} has no checkpoint: correct the folder, or remove"
                " that key to train from the start."
            ) from error
        except CheckpointException as error:
            if not _is_mismatch(error):
                raise
            raise ConfigError(
                f"the initial checkpoint cannot be loaded ({cause_of(error)}). It is from another model or torchtitan"
                f" version: correct {self._table}.initial_load_path, or convert the weights through Hugging"
                " Face's format."
            ) from error

    def _load(self, port: CheckpointPort, step: int, excluded: Sequence[str], is_aside: bool) -> None:
        """Load one checkpoint. Raise ConfigError if it is intact, but does not fit this run."""
        path = _path_of(port, step, is_aside)
        self.source = path
        _require_same_view(path)
        stateless: list[str] = []
        if OPTIMIZER not in excluded:
            stateless = self._ask_leader(partial(_stateless_in, path))
        try:
            with (
                port.reading(ASIDE) if is_aside else contextlib.nullcontext(),
                self._effects.loading(port, stateless, excluded),
            ):
                self._checkpoints.load(step, excluded)
        except FormatError as error:
            raise ConfigError(f"training cannot resume from {path}: {error}.") from error
        except CheckpointException as error:
            is_mismatch = _is_mismatch(error)
            advice = other_version_advice(path) if is_mismatch else None
            if advice:
                raise ConfigError(f"training cannot resume from {path}: {advice}") from error
            if is_mismatch or port.is_export(step):
                raise ConfigError(
                    f"training cannot resume from {path} ({cause_of(error)}). That checkpoint is from another model,"
                    " optimizer or torchtitan version, or holds only weights because of"
                    f" {self._table}.last_save_model_only: use the setup that wrote it, select an older one with"
                    f" {self._table}.load_step, or set another {self._table}.folder."
                ) from error
            raise

    def _note_unusable(self, checkpoint: str) -> None:
        if dist.get_rank() == 0:
            self._unusable.append(without_password(checkpoint))

    def _restore(self) -> None:
        if dist.get_rank() == 0:
            self.warnings.extend(restore_without_manager())

    # --- joining ------------------------------------------------------------------------------------------------------

    def joined(self, steps_per_commit: int = 1) -> None:
        """Start to observe the steps, and claim the folder if no load has. Call when the Manager has the loaded head."""
        self._loaded_commit = self._context.manager.last_commit().step
        job_of(self._context.manager).parts.add(self)
        job_of(self._context.manager).parts.get(RehearsalGuard).folder_has_run = self._folder_has_run
        for checkpoint in self._unusable:
            self._context.manager.events.emit("unusable", checkpoint=checkpoint)
        for step in self._damaged_steps:
            job_of(self._context.manager).resuming.fallback.note(step, steps_per_commit)
        if (keeper := self._keeper()) is not None:
            keeper.owner.start()
            notes = job_of(self._context.manager).parts.get(LaunchNotes)
            notes.folder = (keeper.folder.storage, keeper.folder.root)

    def step_finished(self, outcome: StepOutcome) -> None:
        """At this process's first commit, tell the keeper whether the run continues from what was loaded here."""
        if self._loaded_commit is None or outcome.refused:
            return
        follows_load = outcome.head.step == self._loaded_commit + 1
        self._loaded_commit = None
        if self._made_keeper is not None:
            self._made_keeper.first_commit(follows_load, self._context.manager.is_writer_group())

    # --- saving ------------------------------------------------------------------------------------------------------

    def read_if_due(self, step: int, last_step: bool) -> None:
        """Give this group the side effects of the stock job's save. Call before ``save``, also while it catches up."""
        port = self._context.port.checkpoints
        if port is not None and port.is_due(step, last_step):
            with replaced(self._checkpoints, expects_head=False):  # The stock job has none of our entries.
                self._effects.read(port, step, last_step)

    def save(self, step: int, last_step: bool, every_group: bool = False, is_extra: bool = False) -> bool:
        """Save if a checkpoint is due, and return whether this group has written it.

        Every group that holds the state makes this call, and ``Checkpoints.run`` decides in which of them ``_write`` runs.
        With ``is_extra``, the checkpoint does not count towards ``keep_latest_k``.
        """
        port = self._context.port.checkpoints
        job = job_of(self._context.manager)
        if port is not None and job.saves.files.must_save_again:
            # A checkpoint was lost, so this step's replaces it whatever the interval is.
            job.saves.files.must_save_again = False
            with port.made_due():
                return self.save(step, last_step, every_group, is_extra)
        if port is None or not port.is_due(step, last_step):
            return False
        if is_verifying() and "://" in port.path_of(step):
            raise ConfigError(f"{remote_refusal('checkpoints at a URL')}.")
        self._run_checkpoints.requested(port.path_of(step), self._context.manager.last_commit())
        may_take_over = job.saves.checkpoints.stands_by and not last_step
        as_requested = None
        if may_take_over:
            # If the writer dies, this group writes within the next step, when the trainer's counters have moved on.
            # The writer reports a state that cannot be saved.
            with contextlib.suppress(Exception), self._effects.undone(port, step):
                as_requested = port.keep_train_state()
        step_write = StepWrite(self._keeper(), port, step, last_step, job.saves.files.pruned, is_extra)
        save = job.saves.run(
            "",
            partial(self._write, port, step, last_step, step_write, as_requested),
            step=step,
            last=last_step,
            automatic=True,
            every_group=every_group,
            periodic=port.is_asynchronous() and not every_group,
            probe=port.list_folder,  # The step's place is looked at on the training thread.
            folder=storage_at(port.folder),
            discard=step_write.discard,
        )
        writes_in_background = save.written and save.background is not None
        if writes_in_background and not self._has_staged:
            # The first copy also pins its memory, which may take longer than a step is allowed to. The other groups wait: if
            # they went on, the role would move to a group that has not pinned its memory either.
            with self._context.manager.phase("pinning a checkpoint's memory"):
                port.wait_for_staging()
            self._has_staged = True
        return save.written

    def _write(
        self,
        port: CheckpointPort,
        step: int,
        last_step: bool,
        step_write: StepWrite,
        as_requested: contextlib.AbstractContextManager[None] | None,
        save: RunningSave,
    ) -> None:
        """Write the checkpoint of ``step`` as its writer, or in place of a writer that has died, and fill in ``save``.

        ``as_requested`` is the result of ``keep_train_state`` at the time of the request, if this group has taken one.
        """
        group = job_of(self._context.manager).group
        self._await_upload(port)
        if port.is_asynchronous():
            save_process.replace_if_dead(group.exchange)
        is_taken_over = save.restore_point is not None
        if is_taken_over and any(group.exchange(as_requested is None)):
            raise OSError("its writer is gone, and the other groups could not copy the trainer's state")
        self._checkpoints.stateless = self._effects.stateless()
        keeper = self._keeper()
        if refuge := group.exchange("" if keeper is None else keeper.owner.refuge())[0]:
            self._write_beside(port, step, last_step, refuge, save)
            return
        self._begin_on_all_ranks(step_write)

        if save.restore_point is not None and as_requested is not None:
            # A save that was made due is taken over after that block has ended.
            due = contextlib.nullcontext() if port.is_due(step, last_step) else port.made_due()
            with due, as_requested, save.restore_point.objects_restored(), self._effects.undone(port, step):
                self._checkpoints.save(step, last_step)
                port.wait_for_staging()  # The objects hold the requested state only within this block.
        else:
            with self._effects.undone(port, step):
                save.resumable = self._checkpoints.save(step, last_step)

        path = port.path_of(step, last_step)
        if "://" in path:
            save.url = path
        else:
            save.paths = [os.path.abspath(path)]
        save.background = port.upload()
        if save.background is None:
            step_write.complete()
        else:
            save.background.add_done_callback(partial(_complete_if_written, step_write))

    def _write_beside(
        self, port: CheckpointPort, step: int, last_step: bool, refuge: str, save: RunningSave
    ) -> None:
        """Write into a subfolder, because another launch has the folder. The save on leaving follows a missing one."""
        if save.restore_point is not None:
            raise SaveDeclined(f"another launch is writing checkpoints to {without_password(port.folder)}")
        with port.reading(refuge), port.in_foreground(), self._effects.undone(port, step):
            save.resumable = self._checkpoints.save(step, last_step)
        save.background = port.upload()  # Not every checkpoint manager can write in the foreground.
        folder = without_password(os.path.join(port.folder, refuge))
        self._context.warn(
            f"step {step} is saved in {folder}: to continue from it, make that {self._table}.folder"
        )

    def _begin_on_all_ranks(self, step_write: StepWrite) -> None:
        """Wait until rank 0 has made room for the checkpoint. If it cannot, raise OSError on all ranks."""
        failure = None
        try:
            step_write.begin()
        except OSError as error:
            failure = error
        own_cause = "" if failure is None else cause_of(failure)
        leaders_cause = job_of(self._context.manager).group.exchange(own_cause)[0]
        if leaders_cause:
            raise failure or OSError(leaders_cause)

    def save_seed(self, step: int, last_step: bool) -> bool:
        """Write a seed checkpoint, for which there is no Manager. Of a launcher's groups, only the first one writes."""
        port = self._context.port.checkpoints
        plugin = self._context.plugin
        if port is None:
            return False
        process = f"{plugin.replica_name}.{dist.get_rank()}"
        with contextlib.closing(EventLog.from_environment(process, process)) as events:
            is_left_to_first = plugin.replica_index > 0 and bool(os.environ.get("TORCHFT_PLUS_LAUNCHED"))
            if is_left_to_first or not port.is_due(step, last_step):
                events.emit("save_due", step=step, last=True, name=SEED_CHECKPOINT, writer="")
                return False
            events.emit("saving", step=step, last=True, name=SEED_CHECKPOINT)
            port.save(step, last_step)
            events.emit("saved", step=step, last=True, name=SEED_CHECKPOINT, resumable=False)
        return True

    def save_between_regular(self, step: int, is_extra: bool) -> None:
        """Write a checkpoint like a regular one, unless that of ``step`` was due anyway. See ``save``."""
        port = self._context.port.checkpoints
        if port is not None and not port.is_due(step, False):
            with port.made_due():
                self.save(step, False, is_extra=is_extra)

    def save_before_leaving(self, step: int, is_at_risk: bool = False) -> None:
        """Write a checkpoint, unless that of ``step`` is complete. If no group stays, wait until one has written it.

        With ``is_at_risk``, no other group makes this call, so only the folder can tell whether it is complete.
        """
        context = self._context
        port = context.port.checkpoints
        if port is None or port.load_only:
            reason = "checkpoints are turned off" if port is None else f"{self._table}.load_only is true"
            text = f"no checkpoint is written before leaving, because {reason}"
            logger.warning("step %d: %s", step, text)
            context.warn(text)
            return
        job = job_of(context.manager)
        job.saves.checkpoints.folder = storage_at(port.folder)
        with context.manager.busy("saving"):
            job.saves.checkpoints.await_background()  # A failed write is removed before it is repeated.
            self._await_upload(port)
            is_missing = (
                is_at_risk or not port.is_due(step, False) or job.saves.checkpoints.must_repeat("", step)
            )
            keeper = self._keeper()
            try:
                writes = is_missing and job.group.from_leader(lambda: self._may_write_as_leaver(keeper, step))
                if writes:
                    # The checkpoint process may be dead, and a group that takes over would have to pin its memory first.
                    with port.in_foreground(), port.made_due():
                        self.save(step, False, every_group=not job.writer.role.is_leaving)
                self._await_upload(port)
            finally:
                if keeper is not None:
                    keeper.end_turn()
            is_last_holder = job.writer.role.is_leaving and job.writer.role.holds_state
            if is_last_holder and keeper is not None and not (keeper.owner.is_ousted or keeper.has(step)):
                text = f"this group leaves, and finds no complete checkpoint in {port.path_of(step)}"
                logger.warning("step %d: %s", step, text)
                context.warn(text)

    def _may_write_as_leaver(self, keeper: StepKeeper | None, step: int) -> bool:
        """Return whether this leaving group may write, and wait for its turn if it needs one.

        Where the Lighthouse names no writer, the leaving groups would ruin each other's files. So they take turns.
        """
        role = job_of(self._context.manager).writer.role
        lighthouse_decides = role.is_leaving and not role.is_self_appointed
        if keeper is None or lighthouse_decides or keeper.owner.is_ousted:
            return True
        timeout_s = self._context.plugin.fault_tolerance.busy_timeout_ms / 1000
        name = f"{step}-{self._context.manager.last_commit().quorum_id}"
        return keeper.await_turn(name, partial(keeper.has, step), timeout_s)

    def _await_upload(self, port: CheckpointPort) -> None:
        """Wait for an asynchronous save. ``Checkpoints`` reports how it has ended."""
        if (upload := port.upload()) is not None:
            upload.exception(self._context.plugin.fault_tolerance.busy_timeout_ms / 1000)
            port.upload(forget=True)

    # --- the folder's owner -------------------------------------------------------------------------------------------

    def _keeper(self) -> StepKeeper | None:
        """Return the keeper of the checkpoint folder. Only rank 0 of a job that can save has one."""
        port = self._context.port.checkpoints
        if port is None or port.load_only or dist.get_rank() != 0:
            return None
        if is_verifying() and "://" in port.folder:  # ``save`` refuses such a folder.
            return None
        if self._made_keeper is None:
            self._made_keeper = StepKeeper(port, self._settings(), self._report_loss)
        return self._made_keeper

    def _acquire_folder(self) -> None:
        """Become the folder's owner. Raise ConfigError on all ranks if another launch writes it."""

        def refusal() -> str:
            try:
                if (keeper := self._keeper()) is not None:
                    keeper.owner.acquire()
            except FolderInUse as error:
                reason = f"{error} (dump_folder or {self._table}.folder)."
                exit_report.report(exit_status.REFUSED, reason, Refusal.FOLDER_IN_USE)
                return reason
            return ""

        if text := by_leader(refusal, self._context.port.device):
            raise ConfigError(text)

    def _report_loss(self, reason: str, cause: Refusal) -> None:
        """Report that this launch has lost the folder, to the event log if there is one yet."""
        if self._context.joined is None:
            exit_report.report(exit_status.REFUSED, reason, cause)
        else:
            job_of(self._context.manager).events.emit(
                "fatal", reason=reason, status=exit_status.REFUSED, cause=cause.value
            )

    def release_folder(self, has_finished: bool) -> None:
        """Give up the folder, for the whole launch if no group trains on. Call when the group's saves have ended."""
        if self._made_keeper is None:
            return
        is_last_holder = False
        if self._context.joined is not None:
            role = job_of(self._context.manager).writer.role
            is_last_holder = role.is_leaving and role.holds_state
        if has_finished:  # No later save would remove the old checkpoints.
            self._made_keeper.await_upkeep(self._settings().timeout_ms / 1000)
        self._made_keeper.close(whole_launch=has_finished or is_last_holder)


def _listing(port: CheckpointPort) -> dict[str, Any]:
    """Return what the ranks need to choose a checkpoint, as JSON."""
    try:
        steps = StepFolder(port).steps()
    except FormatError as error:
        return {"problem": str(error)}
    return {"steps": asdict(steps), "names": [name for name in port.list_folder() if name != OWN_FOLDER]}


def _steps_to_try(step: int, newer: list[str], found: Steps) -> list[int]:
    """Return the steps of the checkpoints that a load of ``step`` may take, the best first."""
    if step == -1:
        steps = found.current[:_MAX_TRIES]
    else:
        steps = [int(path.rpartition("-")[2]) for path in newer]  # A path ends in "step-N".
        steps.append(step)
    # Do not fall back to a seed checkpoint: it holds only a model, and would leave the optimizer with parts of a
    # damaged checkpoint.
    without_seed = [saved_step for saved_step in steps if saved_step != 0]
    return without_seed or steps


def _complete_if_written(step_write: StepWrite, upload: Future[Any]) -> None:
    if not upload.cancelled() and upload.exception() is None:
        step_write.complete()


def by_leader(decide: Callable[[], Any], device: torch.device) -> Any:
    """Run ``decide`` on rank 0 and broadcast its JSON result to the group. Collective."""
    text = json.dumps(decide()) if dist.get_rank() == 0 else ""
    # The other ranks need the length first, to allocate the buffer.
    length = torch.tensor([len(text)], device=device)
    dist.broadcast(length, 0)
    data = torch.tensor(list(text.ljust(int(length)).encode()), dtype=torch.uint8, device=device)
    dist.broadcast(data, 0)
    return json.loads(bytes(data.tolist()))


def _exchange(value: Any) -> list[Any]:
    """Return the value of each rank of the group. Collective."""
    values = [value] * dist.get_world_size()
    if len(values) > 1:
        dist.all_gather_object(values, value)
    return values


def _require_same_view(location: str) -> None:
    """Raise OSError on all ranks if only some see the checkpoint. torchtitan would fail in the others before a collective."""
    if dist.get_world_size() == 1:
        return
    storage, path = storage_at(location)
    name = storage.describe(path)
    view = retried(lambda: [storage.is_dir(path), storage.is_file(f"{path}/.metadata")], name)
    if any(other != view for other in _exchange(view)):
        raise OSError(f"only some ranks of this group see {name}")


def _path_of(port: CheckpointPort, step: int, is_aside: bool) -> str:
    return os.path.join(port.folder, ASIDE, f"step-{step}") if is_aside else port.path_of(step)


def _readable_head_in(path: str) -> SavedHead | None:
    try:
        return saved_head_in(path)
    except (CheckpointException, FormatError, ValueError, OSError) as error:
        if is_unknown(error):
            raise
        return None  # Loading it reports the cause.


def _is_of_this_run(path: str) -> bool:
    saved = _readable_head_in(path)
    return saved is not None and bool(saved.run) and saved.run == run_name()


def _stateless_in(path: str) -> list[str]:
    saved = _readable_head_in(path)
    return [] if saved is None else list(saved.stateless)


def _is_mismatch(error: CheckpointException) -> bool:
    """Return whether the checkpoint is readable, but does not hold what the trainer asks for."""
    return any(sign in cause_of(error) for sign in ("Missing key", "Size mismatch"))
