"""The part of an integration that is the same for all frameworks: steps, data position and shared decisions."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, cast

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader

from lighthouse.common import policy
from lighthouse.common.reservations import Reservation
from torchft_plus.core.config.batch import BatchMode, LoaderOptions, resolve_batch
from torchft_plus.core.config.options import variable_of
from torchft_plus.core.manager.job.exits.exits import Exits, evaluations_of
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.resuming.held_values import HeldValues
from torchft_plus.core.manager.job.saves.last_copy import LastCopy
from torchft_plus.core.manager.job.saves.restore_point import RestorePoint
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.step_data import OTHER_ORDER
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.process.scaling import starting_groups
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.joiner.fsdp import reshard_all
from torchft_plus.core.state.lost_state import LostState
from torchft_plus.core.state.model.boundary_source import BoundarySource
from torchft_plus.core.state.model.registry import attributes_of, register_source
from torchft_plus.integrations.common.framework_steps import (
    FrameworkLoader,
    FrameworkStep,
    LoaderHooks,
)
from torchft_plus.integrations.common.plateau import Plateaus
from torchft_plus.integrations.common.public_sizes import SIZES
from torchft_plus.integrations.common.sharding import ShardedModel, refuse_offloaded_with_buffers
from torchft_plus.integrations.common.shared_folders import SharedFolders
from torchft_plus.integrations.common.storage import Storage
from torchft_plus.integrations.common.support import refuse
from torchft_plus.integrations.common.unsplit import UnsplitData
from torchft_plus.scripting.autosave.autosave import autosave_of
from torchft_plus.scripting.autosave.evidence import Seeding
from torchft_plus.scripting.loaders.copies.rank_loaders import stream_of
from torchft_plus.scripting.loaders.positions.entry import Entry
from torchft_plus.scripting.loaders.sources.epoch_source import Split, split_of
from torchft_plus.scripting.loaders.sources.function_source import LoaderFunction
from torchft_plus.scripting.loaders.step_loader import StepLoader, services_of
from torchft_plus.scripting.torchft_api.ddp import DistributedDataParallel
from torchft_plus.scripting.torchft_api.manager import GracefulExit, Manager
from torchft_plus.scripting.torchft_api.optim import Optimizer
from torchft_plus.scripting.watch.loop_checks import SameData
from torchft_plus.scripting.watch.loss_collectives import LossCollectives, is_whole_job
from torchft_plus.scripting.watch.stock_size import stock_groups

logger = logging.getLogger(__name__)

_STOP = "stop"
_DECISIONS = "decisions"
INTERRUPTED = "interrupted_evaluation"
"""The entry of a checkpoint's progress that says how to repeat the evaluation within which it was saved."""
SAME_LAYOUT = (
    "resume with the stock job's batch size, accumulation and data, and with as many ranks in all groups together, which "
    "fault_tolerance.virtual_groups can set. Or load only the weights, and start a new run"
)
_trained: dict[tuple[str, str], object] = {}
"""For each Lighthouse and job id, the token of the ``Job`` that has trained there with a Manager of its own making."""


@dataclass(frozen=True)
class TrainerHooks:
    """What a Job asks of a framework that owns the training loop. The defaults suit a script's own loop."""

    save_on_stop: Callable[[], object] = lambda: None
    """Saves a checkpoint when the last groups that hold the state leave, or when one was lost."""
    get_decisions: Callable[[], object] = lambda: None
    """Returns the JSON values that follow from evaluations. They are kept equal in all groups, also in one that was away."""
    set_decisions: Callable[[Any], object] = lambda _: None
    undo_step: Callable[[], object] = lambda: None
    """Undoes what the running step has changed, other than buffers and gradients."""
    has_place_to_save: Callable[[], bool] = lambda: True
    """Returns whether ``save_on_stop`` writes anything."""


class _CheckpointAtRisk(StepObserver):
    """Saves the framework's own checkpoint when ``LastCopy`` or an operator asks for it."""

    def __init__(self, job: Job, hooks: TrainerHooks) -> None:
        self._job = job
        self._hooks = hooks

    def has_place_to_save(self) -> bool:
        """The next launch resumes from a named autosave, unless a checkpoint of the same step would be preferred."""
        job = self._job
        is_autosaved = job.autosave is not None and job.autosave.is_named
        follows_checkpoint = job.interruption().get(INTERRUPTED, {}).get("follows_checkpoint")
        return job.up_to_date and not job.finished and (not is_autosaved or bool(follows_checkpoint))

    def save_on_request(self) -> bool:
        """Leave the save to the next draw. A step may begin within a batch, as in Lightning's manual optimization."""
        self._job.is_save_requested = self._hooks.has_place_to_save()
        return self._job.is_save_requested

    def save_at_risk(self, within_step: bool) -> None:
        reshard_all()
        with ExitStack() as stack:
            if within_step:
                self._hooks.undo_step()
                for buffer, at_boundary in self._job.manager.state.kept_at_boundary():
                    stack.callback(buffer.data.copy_, buffer.clone())
                    buffer.data.copy_(at_boundary)
            self._hooks.save_on_stop()


class Job:
    """Run a framework's training loop on a Manager.

    With a constant batch, the framework draws from ``steps``. Otherwise it draws from ``batches``, and calls
    ``before_backward`` and ``after_backward`` around the last backward of each step.

    Groups can exchange data only within a step. So what a group decides between two steps (to stop, which checkpoint is
    the best) is sent with the second one, and binds all groups once that step is committed.

    Args:
        manager: this rank's Manager, or None to create one from the environment.
        hooks: the hooks of the framework's trainer, if it has one.
    """

    def __init__(self, manager: Manager | None, hooks: TrainerHooks | None = None) -> None:
        self.manager = manager or Manager()
        self._hooks = hooks or TrainerHooks()
        self.was_given_state = manager is not None and len(manager.state.sources) > 1
        """The script has registered state with its Manager already, in addition to the Manager's own values."""
        self.services, self.storage = job_of(self.manager), Storage(self.manager)
        self.services.peers.report_presence()
        self.folders = SharedFolders(self.services, self.storage.warn)
        self._owns_manager = manager is None
        self._token = object()
        self.models: list[DistributedDataParallel] = []
        self.loader: StepLoader | None = None
        self.running_rank: int | None = None
        """In a script's own loop over a step, the virtual rank of the running micro-batch, if there is one."""
        self.unsplit: UnsplitData | None = None
        """Set before ``wrap_loader`` if every virtual rank reads the whole loader. It is cleared once that was reported."""
        self._blocker = ""
        """What makes ``batch="constant"`` impossible for the loader, if anything."""
        self._expected: Mapping[str, int] = {}
        """The positions of the checkpoint that the framework is loading."""
        self.stopping = False
        """The groups have agreed to stop after the last committed step."""
        self.finished = False
        self.is_save_requested = False
        """An operator has asked for the framework's checkpoint, which is written before the next batch is drawn."""
        self.after_vote: Callable[[], object] = lambda: None
        """Applies the step where the framework does so within its backward."""
        self.plateaus = Plateaus(self.manager)
        self._stop_requested = False
        self.up_to_date = False
        """True if this group held the state after its last step, so that its decisions since then are valid."""
        self._held = HeldValues()
        self._decisions = "null"
        """The decisions that the groups last agreed on, as JSON."""
        self._interrupted: dict[str, Any] | None = None
        """The step and the place of an evaluation that the state lacks. See ``evaluating``."""
        sent = ("_decisions", "stopping", "_stop_requested", "_interrupted")
        self.manager.state.register_values(
            "decisions",
            lambda: {name: getattr(self, name) for name in sent},
            vars(self).update,
            shared=False,
        )
        self.loss_collectives = job_of(self.manager).parts.get(LossCollectives)
        self.autosave = autosave_of(self.manager)
        if self.autosave is not None:
            self.autosave.save_within(self._own_decisions)
        self._last_copy = self.services.parts.get(LastCopy)
        if hooks is not None:
            self.services.parts.add(_CheckpointAtRisk(self, hooks))

    # --- set-up ---

    def note_start(self, model: nn.Module, seeding: Seeding | None = None) -> None:
        """See ``ResumeProof.note_start``."""
        if self.autosave is not None:
            self.autosave.proof.note_start(model.parameters(), seeding)

    def wrap_model(self, model: nn.Module, sharded: bool = False, **options: Any) -> DistributedDataParallel:
        """Return ``model`` in a ``DistributedDataParallel`` with ``options``. With ``sharded``, the framework uses FSDP2."""
        reshard_all()  # After an evaluation, FSDP2 holds gathered parameters in place of the shards.
        shards = [parameter for parameter in model.parameters() if isinstance(parameter, DTensor)]
        refuse(
            {
                "a model that was sharded without the framework's FSDP2 setting": shards and not sharded,
                "SyncBatchNorm": self.splits_batch_norm(model),
            }
        )
        refuse_offloaded_with_buffers(model, shards)
        self.manager.set_rank_local([])
        kind = ShardedModel if sharded else DistributedDataParallel
        self.models.append(kind(self.manager, model, **options))
        return self.models[-1]

    def splits_batch_norm(self, model: nn.Module) -> bool:
        """Return whether ``model`` has a ``SyncBatchNorm`` that would see only some of the stock job's ranks."""
        has_layer = any(isinstance(module, nn.SyncBatchNorm) for module in model.modules())
        return has_layer and not is_whole_job(self.manager)

    def watch_unchanged_script(self) -> None:
        """Under ``--patch-trainers``, check how the script uses sizes and collectives. Call once there is a loader."""
        if SIZES.is_enabled:
            SIZES.training_begins(self.groups, self._refuse_or_warn)
            self.loss_collectives.refuses = True
            self.loss_collectives.on_collective = SIZES.note_collective

    def _refuse_or_warn(self, text: str, reservation: Reservation | None) -> None:
        """Report a difference that the set-up shows. If the run would stop for it, no step need be computed."""
        accepted = self.services.differences.accepted
        if reservation is not None and policy.response_to(reservation, accepted) is policy.Response.STOP:
            raise SettingsError(policy.refusal(reservation.code, text))
        self.storage.warn(text, reservation)

    @property
    def groups(self) -> int:
        """The number of groups of the stock job."""
        if self.loader is None:
            return stock_groups() or 1
        return self.loader.world_size // self.services.settings.group_world_size

    def wrap_optimizer(self, optimizer: torch.optim.Optimizer) -> Optimizer:
        """Return ``optimizer`` in an ``Optimizer``."""
        self.plateaus.optimizers.append(optimizer)
        return Optimizer(self.manager, optimizer)

    def wrap_loader(
        self,
        loader: object,
        build: LoaderFunction | None = None,
        *,
        accumulate: int = 1,
        seed: int | None = None,
        random_seed: int | None = None,
        batch: BatchMode | None = None,
        default_batch: BatchMode | None = None,
        of_group: Callable[[], object] | None = None,
        blocker: str = "",
        likely_blocker: str = "",
        splits_turns: Callable[[], bool] = lambda: False,
        kind: type[FrameworkLoader] = FrameworkLoader,
    ) -> StepLoader:
        """Convert the training loader.

        Args:
            loader: the script's loader. It is split as ``EpochDataLoader`` does without ``build``, and in a run that has
                such a loader's position.
            build: returns the loader that the framework gives one rank of a DDP job.
            accumulate: batches of each virtual rank in a step.
            seed: replaces the seed with which ``loader`` is shuffled.
            random_seed: with the script's seed, seeds dropout and the loaders of ``build``. Default: ``seed``, or 0.
            batch: the mode, if the script names one.
            default_batch: the mode if neither the script nor the run file names one. None: the script's loop decides.
            of_group: builds ``loader`` with the ranks of one group. A stored elastic run may have split that one.
            blocker: what makes "constant" impossible in this script, if anything.
            likely_blocker: what seems to do so. It counts only if nothing asks for a constant batch.
            splits_turns: returns at the first step whether several groups may each compute some batches of one virtual rank's step.
            kind: the class of the loader.

        Raises:
            SettingsError: the data cannot be read in the chosen mode, or a checkpoint has other steps.
        """
        manager = self.manager
        if likely_blocker and not (blocker or _is_chosen(batch) or _needs_constant()):
            blocker = likely_blocker
        mode = self._mode(batch, default_batch, blocker)
        self._blocker = blocker

        def split(whole: object) -> Split:
            if not isinstance(whole, DataLoader):
                raise TypeError(f"it is a {type(whole).__name__}, and not a DataLoader")
            found = split_of(whole)[0]
            return found if seed is None else replace(found, seed=seed)

        def stored_split() -> Split:
            return split(of_group() if of_group is not None and mode == "elastic" else loader)

        hooks = LoaderHooks(
            stored_split,
            lambda: self._expected,
            self.before_backward,
            self.after_backward,
            self.leave,
            self._report_unsplit,
        )
        try:
            self.loader = kind(
                manager,
                build or split(loader),
                hooks,
                splits_turns,
                batch=mode,
                accumulate=accumulate,
                seed=seed if random_seed is None else random_seed,
            )
        except TypeError as error:
            if build is None:
                raise SettingsError(
                    "torchft_plus must split this training data itself, and does not support an IterableDataset, a "
                    f"batch_sampler or a sampler that splits by rank in it. It is a {type(loader).__name__}: use a torch "
                    "DataLoader of a map-style dataset with a batch_size"
                ) from error
            if mode == "elastic" and stream_of(loader) is not None:
                raise SettingsError(
                    'with batch="elastic", torchft_plus does not support an IterableDataset, which cannot skip the '
                    "batches of a group that is down: remove that setting"
                ) from error
            raise
        if self.unsplit is not None:
            # The stock job's ranks may well read the same batches too.
            self.loader.may_repeat_batches = True
            job_of(manager).parts.get(SameData).stop()
        self._refuse_other_layout()
        return self.loader

    def _report_unsplit(self) -> None:
        """A stream asks for its rank only when it is read, so this follows a step."""
        if self.unsplit is None or self.loader is None:
            return
        warning = self.unsplit.warning(self.groups)
        if warning and self.loader.world_size > 1:
            self.storage.warn(*warning)
        self.unsplit = None

    def _report_stored_split(self) -> None:
        """Report a checkpoint that splits a loader which nothing should split. An autosave is known only in the first step."""
        if self.unsplit is None or self.loader is None:
            return
        data = services_of(self.loader).data
        if data.follows_entry():
            return
        # An elastic run continues as it has begun.
        if self.loader.world_size > 1 and self.loader.batch != "elastic":
            self.storage.warn(*self.unsplit.warning_of_split(data.source.batches, self.loader.accumulate))
        self.unsplit = None

    def _mode(self, batch: BatchMode | None, default: BatchMode | None, blocker: str) -> BatchMode | None:
        """Return the mode, or None if the loop decides. A blocker changes the default to "wait", which trains the same model."""
        if _is_chosen(batch):
            mode = resolve_batch({"batch": batch}, os.environ, "constant").batch
            if mode == "constant" and self._has_spares():
                raise SettingsError(
                    'batch="constant" is not possible with a Manager with FIXED_WITH_SPARES: remove one of the two'
                )
            if mode == "constant" and blocker:
                raise SettingsError(
                    f'batch="constant" is not possible with {blocker}: change that, or use batch="wait"'
                )
            return mode
        if self._has_spares():
            self.storage.warn(
                'the Manager has FIXED_WITH_SPARES, so this run uses batch="elastic": the batches of a spare, and of a group '
                "that is down, are skipped. For the stock job's result, remove that argument"
            )
            return "elastic"
        if default == "constant" and blocker:
            self.storage.warn(
                f'batch="constant" is not possible with {blocker}, so this run uses batch="wait": while a group is down, '
                "the others wait for it. Set fault_tolerance.batch to choose the mode yourself"
            )
            return "wait"
        return default

    def _has_spares(self) -> bool:
        """Return whether the script has given its Manager torchft's ``FIXED_WITH_SPARES``, which asks for short steps."""
        return bool(self.services.step.calls.policy.shards)

    def agree_on_end(self, **limits: float | None) -> None:
        """Make all groups have the same ``limits`` of training. Call before the first step."""
        assert self.loader is not None
        for name, limit in limits.items():
            services_of(self.loader).terms.add_end(name, limit)

    def announce(self, steps: float, batch_size: int | None) -> None:
        """Tell the launcher the length of the run, which may be infinite, and the size of a step."""
        assert self.loader is not None
        batches = self.loader.world_size * self.loader.accumulate
        if self.services.settings.group_rank == 0:
            self.services.events.emit(
                "schedule",
                steps=int(steps) if 0 < steps < 2**63 else None,
                batches=batches,
                batch_size=batch_size if isinstance(batch_size, int) else None,
            )

    def expect_progress(self, progress: Any) -> None:
        """Give the loader the layout of a checkpoint that is loaded only after the framework has read the loader's length."""
        self._expected = progress["positions"]

    def load_progress(self, progress: Any) -> None:
        """Load the ``Manager.progress`` of a checkpoint.

        Raises:
            SettingsError: the checkpoint's steps consist of other batches than this run's.
        """
        self.manager.load_progress(progress)
        self._interrupted = progress.get(INTERRUPTED)
        self._refuse_other_layout()

    def progress_at(self, step: int, entry: Entry) -> dict[str, Any]:
        """Return the ``Manager.progress`` for a checkpoint of the stock framework, which would continue at ``entry``."""
        loader = self.loader
        assert loader is not None
        if not services_of(loader).data.follows_entry():
            self.storage.warn(
                "the checkpoint is the stock job's, but this run splits the data as DistributedSampler does, so the rest "
                f"of epoch {entry.epoch} may have other samples than it would have had there",
                OTHER_ORDER,
            )
        elif repetition := entry.repetition():
            self.storage.warn(
                f"as when the stock job resumes from this checkpoint, {repetition}, so samples may be repeated and left "
                "out. A checkpoint from the end of an epoch avoids that"
            )
        return {
            "step": step,
            "batches_committed": step * (loader.world_size // self.services.settings.group_world_size),
            "positions": services_of(loader).data.positions_at(entry),
            "reader_states": {},
        }

    def _refuse_other_layout(self) -> None:
        """A framework derives its epoch, its last step and its schedule from the step count and the loader's length."""
        if self.loader is not None and (change := services_of(self.loader).data.layout_change()):
            otherwise = "" if self._blocker else " or else a constant batch and its virtual_groups"
            raise SettingsError(
                f"{change}, so the steps and the schedule would differ: resume with the same batch size, accumulation and "
                f"data, and with as many ranks{otherwise}. Or load only the weights, and start a new run"
            )

    @contextmanager
    def _own_decisions(self) -> Generator[None]:
        """Treat the decisions since the last commit as agreed, because all groups that load an autosave then have them."""
        agreed = self._decisions
        if self.up_to_date:
            self._decisions = json.dumps(self._hooks.get_decisions())
        try:
            yield
        finally:
            self._decisions = agreed

    def send_state(
        self, owner: object, save: Callable[[Any], object], load: Callable[[Any, Any], object]
    ) -> None:
        """Send what the framework checkpoints of ``owner``, such as a callback, to a restarted group.

        Args:
            owner: the object whose state is sent.
            save, load: take ``owner``, and the second also its state.
        """
        name = type(owner).__name__
        try:
            self.register_object(name, lambda: save(owner), lambda values: load(owner, values))
        except StateError as error:
            remedy = f"Make its state_dict return only tensors and plain values: {error}"
            lost = LostState(f"the state of {name}", remedy, is_declared=True)
            self.services.resuming.lost_on_return.append(lost)
            self.storage.warn(
                f"a restarted group cannot receive the state of {name}, and will stay out: {error}"
            )

    def register_object(
        self, name: str, save: Callable[[], object], load: Callable[[Any], object]
    ) -> BoundarySource:
        """Register state that the script's own code updates. It may differ between the groups, so it is not compared."""
        state = self.manager.state
        name = self.manager.script_state.unused_name(name)
        source = BoundarySource(f"{name} state", save, load)
        register_source(state, source)
        # This makes a restarted group fetch the state before it takes part. A replay would leave it some steps behind.
        state.register_state_dict(name, dict, lambda _: None)
        return source

    # --- the loop ---

    @property
    def refused(self) -> bool:
        """Whether this group failed to commit its last step. Its counters must not advance, and may jump afterwards."""
        return self.manager.last_outcome is not None and self.manager.last_outcome.refused

    @property
    def holds_state(self) -> bool:
        """Whether this group's weights are the run's."""
        manager = self.manager
        if manager.in_step:
            return manager.is_participating()
        return manager.last_outcome is None or self.up_to_date

    def micro_batch(self) -> AbstractContextManager[None]:
        """Return a block in which a script under ``--patch-trainers`` sees the running micro-batch's virtual rank."""
        loader = self.loader
        assert loader is not None
        step = loader.last_step if isinstance(loader, FrameworkLoader) else None
        virtual_rank = services_of(loader).data.place.home if step is None else step.virtual_rank
        return SIZES.of_micro_batch(virtual_rank)

    def locate(self) -> None:
        """Make the Manager's step and the loader's position the run's. After a start or a refusal, this begins a step."""
        if self.manager.last_outcome is None or self.refused:
            self._begin_step()

    def batches(self) -> Iterator[Any]:
        """Yield the rest of the epoch's batches."""
        assert self.loader is not None
        return self._drawn(iter(self.loader))

    def steps(self, stop: int | None = None) -> Iterator[FrameworkStep]:
        """Yield the rest of the epoch's steps. Each makes the calls of ``before_backward`` and ``after_backward``."""
        assert isinstance(self.loader, FrameworkLoader)
        return self._drawn(cast("Iterator[FrameworkStep]", self.loader.steps(stop)))

    def _drawn[T](self, source: Iterator[T]) -> Iterator[T]:
        while True:
            self._prepare_step()
            if self.is_save_requested and not self.manager.in_step:
                self.is_save_requested = False
                self._save_checkpoint()
            try:
                drawn = next(source)
            except StopIteration:
                return
            except GracefulExit as leaving:
                self.leave(leaving)
                raise
            except Exception as error:
                self._last_copy.raised(error, has_whole_update=True)  # The framework has asked for a batch.
                raise
            yield drawn

    def raised(self, error: BaseException) -> None:
        """Call when ``error`` ends the framework's loop, while it can still save. That is possible only within a step."""
        self._last_copy.raised(error, has_whole_update=False)

    def request_stop(self) -> None:
        """Ask all groups to stop after the next step. Ignored in a group that has just been catching up."""
        self._stop_requested |= self.up_to_date or self.manager.current_step() == 0

    def before_backward(self) -> None:
        """Add this group's decisions to the step."""
        self._report_stored_split()
        notes = job_of(self.manager).step.notes
        if self._stop_requested:
            notes.offer(_STOP, True)
        if self.holds_state:
            self.folders.offer()
        is_current = self.up_to_date and self.holds_state
        if is_current and (text := json.dumps(self._hooks.get_decisions())) != self._decisions:
            notes.offer(_DECISIONS, text, priority=int(self.manager.is_writer()))

    def after_backward(self) -> None:
        """Adopt the decisions that came with the step."""
        outcome = self.manager.last_outcome
        notes = job_of(self.manager).step.notes
        if self.manager.in_step or outcome is None:
            raise SettingsError(
                "the last backward of a step did not finish it: compute the loss with the prepared model, and run "
                "forwards that get no backward under torch.no_grad()"
            )
        self.after_vote()
        was_up_to_date = self.up_to_date
        self.up_to_date = not (outcome.refused or outcome.catching_up)
        if outcome.refused:
            self._held.hold(self.manager.state)
            return
        self.folders.follow()
        if notes.chosen(_STOP) or self.services.end.is_cut_off():
            self.stopping = True
            self._stop_requested = False
        if offered := notes.chosen(_DECISIONS):
            self._decisions = offered
        if (offered or not was_up_to_date) and self._decisions != "null":
            self._hooks.set_decisions(json.loads(self._decisions))

    @contextmanager
    def evaluating(self, on_interruption: Callable[[], dict[str, Any]]) -> Generator[None]:
        """Run an evaluation within which the group can leave. It then saves the state with which the evaluation began.

        ``on_interruption`` runs on all ranks before that save. It returns the JSON values that ``take_interrupted`` returns
        in the job that resumes. Their ``follows_checkpoint`` says whether the framework has saved this step already.
        """
        manager = self.manager
        restore_point = None
        # A framework's checkpoint would lose the decision to stop.
        is_stopping = self.stopping or self._stop_requested
        if manager.committed is not None and self.up_to_date and not (manager.in_step or is_stopping):
            reshard_all()
            with suppress(StateError):
                restore_point = RestorePoint(manager.state, manager.last_commit(), manager.progress(), ())
        if restore_point is None:
            yield
            return
        decisions = self._hooks.get_decisions()
        attributes = restore_point.progress.get("attributes", "")

        @contextmanager
        def as_before() -> Generator[None]:
            self._interrupted = on_interruption() | {"step": manager.current_step()}
            self._hooks.set_decisions(decisions)
            with (
                restore_point.objects_restored(),
                replaced(attributes_of(manager.state), capture=lambda **_: attributes),
            ):
                yield

        try:
            with evaluations_of(manager).interruptible(restore_point.has_changed_tensors):
                yield
        except GracefulExit as leaving:
            with as_before():
                job_of(manager).parts.get(Exits).leave(leaving)
                self.leave(leaving)
            raise
        except Exception as error:
            self._last_copy.raised(error, not restore_point.has_changed_tensors(), as_before)
            raise

    def interruption(self) -> dict[str, Any]:
        """Return the entries that a checkpoint adds to its progress."""
        place = self._interrupted
        return {INTERRUPTED: place} if place and place["step"] == self.manager.current_step() else {}

    def note_interrupted(self, place: dict[str, Any]) -> None:
        """Make ``take_interrupted`` return ``place``, unless the run is past the step of the loaded checkpoint."""
        self._interrupted = place | {"step": self.manager.current_step()}

    def take_interrupted(self) -> dict[str, Any] | None:
        """After ``locate``, return the place of the evaluation that the caller must repeat before its first step, if any.

        The decisions and saves that follow then count as if this group had committed the last step itself.
        """
        place = self.interruption().get(INTERRUPTED)
        self._interrupted = None
        if place is None or not self.holds_state:
            return None
        if self._decisions != "null":
            self._hooks.set_decisions(json.loads(self._decisions))
        self.up_to_date = True
        self.services.writer.role.holds_state = True
        return place

    def barrier(self, between_steps: bool = False) -> None:
        """Call in a barrier of the framework. See ``Peers.barrier``."""
        if not self.storage.active:
            self.services.peers.barrier(between_steps and not self.manager.in_step)

    def finish(self) -> None:
        """Leave the quorum. The group still takes part in barriers and last saves.

        Raises:
            OSError: a save of the last step has failed in every group.
            GracefulExit: training ended before this group had caught up, so the script must not use its weights.
        """
        complete = self.holds_state
        self.finished = True
        if not complete:
            self.manager.shutdown()
            logger.warning("training ended before this group had caught up, so it exits without a model")
            raise GracefulExit
        self.folders.follow()
        self.services.end.finish()

    def _refuse_second_training(self) -> None:
        """Without this, a group that is ahead would join the others' first training, and fetch that model."""
        settings = self.services.settings
        if (
            self._owns_manager
            and _trained.setdefault((settings.lighthouse_address, settings.job_id), self._token)
            is not self._token
        ):
            raise SettingsError(
                "this script trains a second model in the same job: start each training as a run of its own"
            )

    def _prepare_step(self) -> None:
        if not self.manager.started:
            self._refuse_second_training()
        # Frameworks step their schedulers and scalers after a refused step too.
        self._held.restore(self.manager.state)
        self._held.release()
        if self.services.saves.files.must_save_again and not self.manager.in_step:
            self._save_again()

    def _save_again(self) -> None:
        """Make up for a checkpoint that a restarted script has removed."""
        self.services.saves.files.must_save_again = False
        if self.autosave is not None:
            self.autosave.hasten()
        self._save_checkpoint()

    def _save_checkpoint(self) -> None:
        if self.up_to_date:
            reshard_all()
            self._hooks.save_on_stop()

    def _begin_step(self) -> None:
        self._prepare_step()
        try:
            self.manager.ensure_step()
        except GracefulExit as leaving:
            self.leave(leaving)
            raise

    def leave(self, leaving: GracefulExit) -> None:
        """Save the framework's checkpoint, once, if no group stays. Call it outside any backward."""
        # The next launch resumes from a named autosave. An operator may want the checkpoint for other uses.
        is_autosaved = (
            self.autosave is not None
            and self.autosave.is_named
            and not self.services.status.is_ordered_to_stop
        )
        if self._interrupted is not None and self._interrupted["follows_checkpoint"]:
            is_autosaved = False  # That checkpoint would be preferred, and says nothing of the evaluation.
        if leaving.save and self.up_to_date and not is_autosaved:
            self.up_to_date = False
            reshard_all()
            self._hooks.save_on_stop()


def _is_chosen(batch: BatchMode | None) -> bool:
    """Return whether the script or the run file names the mode."""
    return bool(batch or os.environ.get(variable_of("batch")))


def _needs_constant() -> bool:
    """Return whether the run file has keys that only a constant batch supports."""
    keys = resolve_batch({"batch": "constant"}, os.environ, "constant").changed(LoaderOptions)
    return keys != ["batch"] or starting_groups() is not None


def can_be_split(loader: object) -> bool:
    """Return whether ``loader`` is a ``DataLoader`` whose dataset can be split as ``DistributedSampler`` does."""
    try:
        return isinstance(loader, DataLoader) and bool(split_of(loader))
    except TypeError:
        return False
