"""The version-independent part of the fault-tolerant trainer. Nothing in this package imports torchtitan.

A version's adapter reports the trainer's events to a ``Session``, and the session acts on the trainer only through
the adapter's ``TrainerPort``. A ``StepMode`` defines how a step is coordinated with the other groups.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.fsdp import FSDPModule

from lighthouse.common import exit_status, policy
from lighthouse.common.messages import Head
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.batch import BatchMode
from torchft_plus.core.data.streams.checked_reader import CheckedReader
from torchft_plus.core.data.streams.reader_state import to_json, to_stored
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager import surviving_rank
from torchft_plus.core.manager.job.exits.exits import Exits, evaluations_of
from torchft_plus.core.manager.job.launch_notes import LaunchNotes
from torchft_plus.core.manager.job.run_record import SavedProgress
from torchft_plus.core.manager.job.saves.last_copy import LastCopy
from torchft_plus.core.manager.job.saves.storage_errors import cause_of, is_unknown
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager, progress_of, restore_progress
from torchft_plus.core.manager.record_encoding import with_skipped_spans
from torchft_plus.core.manager.stepper import Stepper
from torchft_plus.core.manager.training.outcome import Ended, Left
from torchft_plus.core.process import standby
from torchft_plus.core.process.launch_id import launch_id
from torchft_plus.core.process.own_saves import run_name
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.process.scaling import declare_own_share
from torchft_plus.core.state.joiner.preparation import prepare_download
from torchft_plus.titan import program
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.manager_setup import connect, loading_together, peers_hold_state, settings_of
from torchft_plus.titan.metrics.shared_logger import SharedLogger
from torchft_plus.titan.resolved import plain_config
from torchft_plus.titan.setup_errors import setting_up
from torchft_plus.titan.training import sources
from torchft_plus.titan.training.accumulation import Accumulation
from torchft_plus.titan.training.batch_choice import reason_to_wait, waits_by_choice
from torchft_plus.titan.training.checkpoint import KEY, READERS, RESTART_DATA, CommittedCheckpoints, SavedHead
from torchft_plus.titan.training.checkpoint_origin import data_ranks_of, entry_in
from torchft_plus.titan.training.constant_batch import ConstantSteps
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import GroupPlace, VirtualGroup
from torchft_plus.titan.training.disk import Disk, by_leader
from torchft_plus.titan.training.last_saves import LastSaves
from torchft_plus.titan.training.loaders import VirtualGroupLoaders
from torchft_plus.titan.training.other_layout import DataLayout, RankEntry, SavedRanks
from torchft_plus.titan.training.port import Loader, TrainerPort
from torchft_plus.titan.training.profiling import Profiler
from torchft_plus.titan.training.reader import VirtualGroupReader
from torchft_plus.titan.training.semi_sync import Windows
from torchft_plus.titan.training.split import UNNORMALIZED_PIPELINE, expected_split
from torchft_plus.titan.training.step_mode import GradientSteps, StepMode
from torchft_plus.titan.training.trainer_step import TrainerStep
from torchft_plus.titan.training.validation import Validations

logger = logging.getLogger(__name__)


class Session:
    """One rank's part in a fault-tolerant run.

    An adapter calls these methods, in this order:

    1. While the trainer is built: ``groups_formed``, ``build_own_loader`` and ``built``.
    2. Before the first step: ``load_checkpoint`` and ``join``.
    3. For each step: ``train_step``. Within it the trainer reaches ``trainer_step.forward_backward`` one or more times,
       then ``step_optimizers``, ``step_schedulers`` and ``values_to_log``.
    4. Between steps: ``save_checkpoint``, ``may_validate`` and ``validating``.
    5. At the end: ``training_ended`` and ``close``.

    Args:
        plugin: The validated configuration.
        connect_manager: Creates the Manager. By default it is the one that ``plugin`` describes.
        unfinished_folder: The result of ``unfinished.folder_for``.
        config: torchtitan's config object, for the record of the launch.
    """

    def __init__(
        self,
        plugin: TitanConfig,
        connect_manager: Callable[[], Manager] | None = None,
        unfinished_folder: str = "",
        config: object = None,
    ) -> None:
        require(Feature.TITAN)
        self.plugin = plugin
        self.virtual_group = VirtualGroup(plugin.replica_index, plugin.group_size)
        """The part of the data that has this group's index. With a constant batch the group may read others."""
        self.shared_loggers: list[SharedLogger] = []
        """The loggers that replace torchtitan's. The adapter adds them while the trainer is built."""
        self.profilers: list[Profiler] = []
        """The profilers that the trainer is running."""
        self.relies_on_peers = False
        """Whether other groups hold the state, so that this one reads no checkpoint. Decided once, in ``groups_formed``."""
        self.accumulation = Accumulation(plugin)
        """The adapter passes each assignment to ``gradient_accumulation_steps`` through it."""
        self._connect = connect_manager or (lambda: connect(plugin))
        self._unfinished_folder = unfinished_folder
        self._plain_config = plain_config(config, plugin) if config is not None and launch_id() else None

        # Set while the trainer is built, and constant afterwards.
        self._place: GroupPlace
        self._trains = True
        """False if this process only writes a seed checkpoint."""
        self._warms_up = False
        """Whether ``built`` runs a step within the group before it joins."""
        self._data_rank: int | None = None
        """This rank's place among the data-parallel ranks of its group, if the config has built the loader."""
        self._loaders: list[VirtualGroupLoaders] = []
        """One for each dataloader that the trainer has built from its config."""
        self._batch_note = ""
        """Why the groups wait for each other although the configuration does not say so, or an empty string."""

        # A checkpoint is loaded before the Manager exists, so these keep its contents until ``join`` passes them on.
        self._saved: SavedHead | None = None
        """The checkpoint's head, converted to this run's layout. None if no ``train_state`` was loaded."""
        self._saved_readers: dict[str, Any] = {}
        """This rank's reader states. A reader without one skips batches up to its position."""
        self._saved_attributes: str | None = None
        self._saved_rows: list[Any] = []
        """The last logged points, which the metrics' sinks may lack."""
        self._data_doubt = ""
        """Why the loaded checkpoint may not continue the data where it was, or an empty string."""
        self._data_loss = ""
        """Why it cannot do that, or an empty string."""

        # Changed during training.
        self._timeouts_lowered = False
        """Set for good by the first step that counts after this process has run a forward."""
        self._has_updated = False
        """Whether the running step has stepped its schedulers. After that, the stock trainer only logs."""
        self._has_finished = False
        """Whether training has reached its last step, as opposed to leaving or failing."""

    # --- set-up ------------------------------------------------------------------------------------------------------

    def groups_formed(
        self,
        device: torch.device,
        *,
        trains: bool,
        compiles: bool,
        pipeline_degree: int,
        may_warm_up: bool = True,
    ) -> None:
        """Check whether peers hold the state. Call after the process groups are created and before the model is.

        Args:
            device: The device for collectives.
            trains: False if this process only writes a seed checkpoint.
            compiles: Whether the configuration asks for ``torch.compile``.
            pipeline_degree: The number of ranks in a pipeline.
            may_warm_up: False if the trainer's step may need the Manager. Only a waiting standby warms up then.
        """
        self._trains = trains
        self.accumulation.is_building = True
        self._place = GroupPlace(dist.get_rank(), dist.get_world_size(), pipeline_degree)
        standby.wait_before_building()
        self.relies_on_peers = standby.was_one() or (
            trains and by_leader(lambda: peers_hold_state(self.plugin), device)
        )
        if self.relies_on_peers:
            prepare_download()
        # The other groups would wait for a joiner's first backward. On a GPU, attention is compiled in any case.
        slow_start = compiles or device.type != "cpu"
        is_slow_joiner = self.relies_on_peers and slow_start
        self._warms_up = standby.is_waiting() or (is_slow_joiner and may_warm_up)

    @property
    def needs_no_weights(self) -> bool:
        """Whether the initial weights are never used. A warm-up needs them: zeros would send all tokens to one expert."""
        return self.relies_on_peers and not self._warms_up

    def build_own_loader(
        self, build: Callable[..., Loader], /, *, dp_world_size: int, dp_rank: int, **named: Any
    ) -> Loader:
        """Build the dataloader of this group's virtual group. Call in place of torchtitan's dataloader ``build``."""

        def build_loader(virtual_group: VirtualGroup) -> Loader:
            rank, size = virtual_group.shift(dp_rank, dp_world_size)
            try:
                return build(dp_world_size=size, dp_rank=rank, **named)
            except Exception as error:
                if isinstance(error, ConfigError) or not self.relies_on_peers:
                    raise
                # Unlike most errors during the set-up, this one leads to a restart.
                raise OSError(f"the data that other groups read cannot be opened: {error!r}") from error

        self._data_rank = dp_rank
        stands_in = self.plugin.is_constant
        own = self.virtual_group
        if stands_in:
            # With a constant batch, the number of virtual groups may differ from that of the groups.
            own = expected_split(self.plugin, dp_world_size).own(self.virtual_group.index)
        self._loaders.append(VirtualGroupLoaders(build_loader, own, self._place, stands_in))
        return self._loaders[-1].own

    def batches_to_prefetch(self, data_ranks: int) -> int:
        """Return how many micro-batches one dataloader should have ready when a vote ends."""
        return 0 if self.windowed else expected_split(self.plugin, data_ranks).accumulation

    def build_loader(self, virtual_group: VirtualGroup) -> Loader:
        """Build a further dataloader like torchtitan's."""
        return self.context.loaders.further(virtual_group)

    def built(self, port: TrainerPort) -> None:
        """Take control of the finished trainer. A waiting standby, or a joiner that must compile, warms up first."""
        self.port = port
        self.accumulation.is_building = False
        configured = next((one for one in self._loaders if one.own is port.loader), None)
        batch = self._choose_batch(port, can_copy_loader=configured is not None)
        loaders = configured or self._loaders_for_replaced(port, batch)
        context = Context(
            self.plugin, port, self.virtual_group, loaders, self.shared_loggers, self.accumulation, batch
        )
        self.context = context
        self.reader = VirtualGroupReader(context, port.loader, loaders.virtual_group)
        self._checkpoints = CommittedCheckpoints(port.checkpoints, _DataOnly(self))
        self._disk = Disk(context, self._checkpoints, lambda: settings_of(self.plugin))
        self._last_saves = LastSaves(context, self._disk, self._checkpoints, self._unfinished_folder)
        self._build_steps()
        # Between two syncs the groups have different models, so they cannot share a validation.
        self.validations = Validations(context, lambda: 1 if self.windowed else self._mode.virtual_groups)
        with setting_up():
            if self._warms_up:
                self._warm_up()
            if self.relies_on_peers and isinstance(self._mode, ConstantSteps):
                self._mode.read_placeholder()  # The other groups would wait for that in a step.
            self._mode.prepare()
        port.intercept(self)

    def _choose_batch(self, port: TrainerPort, can_copy_loader: bool) -> BatchMode:
        """Return the batch mode. "wait" may replace a constant batch, with one virtual group for each group."""
        reason = reason_to_wait(self.plugin, port, self.accumulation.configured, can_copy_loader)
        if not reason:
            return self.plugin.fault_tolerance.batch_mode
        if self.plugin.group_size > 1:
            self._batch_note = (
                f'fault_tolerance.batch is "wait", so all groups wait while one is down, because {reason}'
            )
        return "wait"

    def _loaders_for_replaced(self, port: TrainerPort, batch: BatchMode) -> VirtualGroupLoaders:
        """Return the loaders for a trainer whose dataloader is not one that its config has built."""
        if batch != "constant":
            return VirtualGroupLoaders(
                lambda _: port.loader, self.virtual_group, self._place, stands_in=False, is_from_config=False
            )
        if not self._loaders:
            raise ConfigError(
                "the batch is constant, but the trainer has not built its dataloader from its config, so no group could"
                ' build one for another: call config.dataloader.build, or set fault_tolerance.batch = "wait".'
            )
        return self._loaders[-1]

    def _build_steps(self) -> None:
        self._mode = self._build_mode()
        self.trainer_step = TrainerStep(self.context, self._mode, self.profilers)

    def _build_mode(self) -> StepMode:
        if self.windowed:
            return Windows(self.context, self.reader, self._checkpoints)
        if self.context.batch == "constant":
            if not self.port.normalizes_loss:
                raise ConfigError(UNNORMALIZED_PIPELINE)
            return ConstantSteps(self.context, self.reader)
        return GradientSteps(self.context, self.reader)

    @property
    def windowed(self) -> bool:
        """Whether groups train independently between syncs (DiLoCo or LocalSGD)."""
        return self.plugin.fault_tolerance.windows.semi_sync_method is not None

    def _warm_up(self) -> None:
        """Run one step within the group, to compile kernels, map memory and finish lazy imports.

        The state that this group fetches later overwrites the step's effect on parameters, optimizers and buffers.
        """
        self.reader.batches.seek(0)
        (batch,) = self.reader.batches.prefetch(1)
        with self.context.computing(), replaced(self.accumulation, is_chosen=False):
            self.port.warm_up(batch)
        if self.windowed:
            for optimizer in self.port.optimizers:
                optimizer.state.clear()  # Inner optimizers are not fetched.

    # --- before the first step: loading a checkpoint ------------------------------------------------------------------

    def load_checkpoint(self, step: int) -> bool:
        """Load a checkpoint unless peers hold the state, and return whether one was loaded. See ``Disk.load``."""
        self._disk.begins_with(step)
        if self.relies_on_peers:
            logger.info("other groups hold the state: no checkpoint is read")
            return False
        self._last_saves.find_earlier()
        if self.port.checkpoints is None:
            return False
        with setting_up(), loading_together(self.plugin):
            is_loaded = self._disk.load(step)
        if self._data_loss and Code.SAMPLES_LOST not in self.plugin.fault_tolerance.accepted():
            raise ConfigError(policy.refusal(Code.SAMPLES_LOST, self._data_loss))
        return is_loaded

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Read the entries that ``state_dict`` has added. Call after the trainer has loaded its own."""
        self._load_head(state_dict, self.port.completed_steps)

    def load_data_position(self, state_dict: Mapping[str, Any]) -> None:
        """Take only the position of the data from a checkpoint's ``train_state``. The run begins with its first step."""
        self._load_head(state_dict, state_dict["step"])
        assert self._saved is not None
        # The steps are numbered from 1 again, so only the batches that the loaders have dropped still apply.
        run_values = with_skipped_spans(self._saved.run_values, ())
        self._saved = replace(self._saved, step=0, quorum_id=0, metrics={}, norms={}, run_values=run_values)
        self._saved_attributes = None

    def _load_head(self, state_dict: Mapping[str, Any], step: int) -> None:
        """Convert our entries of a checkpoint to this run's layout, and keep them for ``join``."""
        self._data_doubt = ""
        self._data_loss = ""
        self.context.has_other_loader = False
        restarts_data = "dataloader" in self._checkpoints.excluded
        if restarts_data:
            self._disk.warnings.append(
                f'the data is read from its beginning after step {step}, because exclude_from_loading has "dataloader".'
                " Remove that before you launch this run again"
            )
        text = state_dict.get(KEY)
        if text is None:  # The stock trainer has written this checkpoint.
            self._load_stock_head(step, restarts_data)
            return
        saved = SavedHead.from_text(text)
        own = RankEntry.from_text(state_dict.get(f"{READERS}{dist.get_rank()}"))
        saved_ranks = SavedRanks(self._disk.source, saved, dist.get_rank(), own)
        if restarts_data:
            saved = saved.without_data(self._virtual_ranks)
        self._follow_checkpoint(saved.virtual_ranks)
        layout = self._data_layout
        saved = saved.for_virtual_ranks(self._virtual_ranks)
        saved, entry = saved_ranks.converted(saved, layout)
        # The ranks of one group share the count of the whole job's tokens.
        self.port.tokens = self.port.tokens * saved_ranks.data_ranks(layout) // layout.data_ranks
        self._saved = saved.for_steps_per_commit(self._mode.steps_per_commit)
        self._saved_attributes = entry.attributes
        self._saved_rows = list(entry.metric_rows)
        self._saved_readers = dict(entry.readers) if saved.has_data_state else {}
        if restarts_data:
            self._saved_readers = {}
        elif saved.step and not saved.has_data_state:
            self._data_loss = (
                f"the checkpoint of step {step} holds no data positions for {self._virtual_ranks} virtual ranks, so every group"
                f" reads its data from the beginning. If that is intended, {RESTART_DATA}"
            )
        elif saved.has_data_state and saved_ranks.has_other_loader(layout):
            self._continue_other_loader(step, saved)
        elif saved.has_data_state and (doubt := saved_ranks.doubt(layout)):
            self._data_doubt = (
                f"the checkpoint of step {step} {doubt}: each virtual rank skips its saved number of batches, which are the"
                " same samples only if the data and its seed are unchanged"
            )

    def _continue_other_loader(self, step: int, saved: SavedHead) -> None:
        """Let the readers compare their batches with those that another kind of loader has given, if they can."""
        self.context.has_other_loader = True
        read = [name for name, position in saved.positions.items() if name.isdecimal() and position]
        if any(CheckedReader.check_name(name) not in self._saved_readers for name in read):
            self._data_loss = (
                f"the checkpoint of step {step} was written with another dataloader, number of workers or torchtitan"
                " version, so each virtual rank only skips its saved number of batches. Resume with the same, or"
                f" {RESTART_DATA}"
            )

    def _load_stock_head(self, step: int, restarts_data: bool) -> None:
        """Continue from a checkpoint of the stock trainer, each of whose ranks has read the same number of batches."""
        stock_ranks = data_ranks_of(self._disk.source) if self._disk.source else 0
        # The log sums the counts of one group's ranks, so these also count the tokens of all other groups.
        group_ranks = self.port.layout.dp_replicate * self.port.layout.dp_shard
        self.port.tokens = self.port.tokens * (stock_ranks or self._virtual_ranks) // group_ranks
        ranks = 0 if restarts_data else stock_ranks  # 0 stands for an unknown number.
        self._follow_checkpoint(ranks)
        # A dataloader that does not name its ranks is taken to match, unless this run has to split its data further.
        is_same_split = ranks == self._virtual_ranks or (not ranks and self._mode.virtual_groups == 1)
        positions: dict[str, int] = {}
        has_positions = is_same_split or self._mode.virtual_groups == 1
        if has_positions and not restarts_data:
            # Without a global batch size, a rank of the stock job has read one micro-batch in each step.
            per_step = (
                self._mode.batches_per_virtual_group
                if self.port.has_global_batch
                else self.port.pipeline_batches
            )
            positions = {
                str(virtual_group): step * per_step for virtual_group in range(self._mode.virtual_groups)
            }
        saved = SavedHead(step, quorum_id=0, virtual_ranks=self._virtual_ranks, positions=positions)
        self._saved = saved.for_steps_per_commit(self._mode.steps_per_commit)
        self._saved_attributes = None
        self._saved_readers = self._stock_readers(positions) if ranks == self._virtual_ranks else {}
        may_repeat_samples = not is_same_split and not restarts_data
        if step and may_repeat_samples:
            effect = (
                "skips as many batches as it would have read" if positions else "is read from the beginning"
            )
            of_ranks = f"{ranks} data-parallel ranks" if ranks else "an unknown number of data-parallel ranks"
            self._data_loss = (
                f"the stock trainer's checkpoint of step {step} holds the data positions of {of_ranks}, but"
                f" this run has {self._virtual_ranks} virtual ranks: each {effect}, so samples are repeated."
                " To continue the data, use a constant batch with the stock job's global batch size, or as many"
                f" data-parallel ranks in all groups together. Otherwise {RESTART_DATA}"
            )

    def _stock_readers(self, positions: Mapping[str, int]) -> dict[str, Any]:
        """Return the states of the stock job's loaders. Its steps may not tell where they are, as after a change of the data."""
        readers: dict[str, Any] = {}
        if self._data_rank is None or self._disk.source is None:
            return readers
        virtual_groups = self._mode.virtual_groups
        for name, position in positions.items():
            rank, ranks = VirtualGroup(int(name), virtual_groups).shift(
                self._data_rank, self._virtual_ranks // virtual_groups
            )
            read = partial(entry_in, self._disk.source, f"dataloader.dp_rank_{rank}")
            try:
                state = self.port.stock_loader_state(read, rank, ranks)
            except CheckpointException as error:
                if is_unknown(error):
                    raise
                self._data_loss = (
                    f"the stock trainer's state of the dataloader cannot be loaded ({cause_of(error)}), so each virtual rank only"
                    f" skips as many batches as it would have read. Use the stock job's dataloader, or {RESTART_DATA}"
                )
                return {}
            if state is None:
                continue
            if text := to_json({"position": position, "epoch": 0, "state": state}):
                readers[name] = [position, text]
        return readers

    def _follow_checkpoint(self, data_ranks: int) -> None:
        """Let the mode adopt a checkpoint's split of the data, if its ``data_ranks`` form whole groups of this size."""
        groups, rest = divmod(data_ranks, self.port.layout.dp_replicate * self.port.layout.dp_shard)
        if rest:
            return
        if groups > 1 and waits_by_choice(self.context):
            self.context.batch = "constant"  # Only that reads the data of several virtual groups.
            self._build_steps()
        self._mode.follow_checkpoint(groups)

    @property
    def _data_layout(self) -> DataLayout:
        layout = self.port.layout
        degrees = (layout.dp_replicate, layout.dp_shard, layout.cp, layout.tp, layout.pp)
        return DataLayout(self._mode.virtual_groups, *degrees, self.port.loader_format())

    @property
    def _virtual_ranks(self) -> int:
        """The number of parts that the data is split into, over all virtual groups."""
        return self._mode.virtual_groups * self.port.layout.dp_replicate * self.port.layout.dp_shard

    # --- before the first step: joining -------------------------------------------------------------------------------

    def join(self) -> None:
        """Create the Manager, register the state, and pass on what was loaded. Later calls do nothing."""
        if self.context.joined is not None:
            return
        with setting_up():
            manager = self._connect()
            self.context.joined = manager
            job_of(manager).end.script_writes_output = program.is_users_script
            job_of(manager).parts.add(self._last_saves)
            job_of(manager).parts.get(LaunchNotes).config = self._plain_config
            self._mode.join()
            self.port.register_state(manager)
            self._report_plan(manager)
            self._report_load_warnings()
            self._report_replaced_loader()
            if self.relies_on_peers:
                manager.require_state_from_peers()
            saved = self._saved
            if saved is not None:
                self._restore_progress(manager, saved)
            # These two need the Manager's head and positions, so they come last.
            self._disk.joined(self._mode.steps_per_commit)
            self._mode.metrics.join({} if saved is None else saved.metrics, self._saved_rows)

    def _report_plan(self, manager: Manager) -> None:
        """Log how many steps the run wants, and whether each group reads a fixed part of the data."""
        if dist.get_rank() != 0:
            return
        batching = self.plugin.fault_tolerance.batching
        # With a token budget the number of steps is not known in advance.
        if batching.budget != "tokens":
            window = self._mode.steps_per_commit
            manager.events.emit("plan", steps_wanted=self.port.total_steps // window, steps_per_commit=window)
        groups = self.plugin.group_size
        if self.context.batch == "elastic":
            declare_own_share(manager.events, "TorchTitan's data loader", groups)
        elif self.context.batch == "wait" and os.environ.get("TORCHFT_PLUS_LAUNCHED"):
            reason = f"each of TorchTitan's steps waits for exactly {groups} groups: only a constant batch can be scaled"
            manager.events.emit("fixed_split", reason=reason, needed_groups=groups)
        if self._batch_note:
            logger.warning("%s", self._batch_note)
            self.context.warn(self._batch_note)

    def _report_load_warnings(self) -> None:
        """Log what the load has found. It ran before there was an event log."""
        for text in self._disk.warnings:
            self.context.warn(text)
        if (text := self._data_loss or self._data_doubt) and dist.get_rank() == 0:
            reservation = Reservation(
                Code.SAMPLES_LOST, "samples may have been lost or repeated", is_guess=not self._data_loss
            )
            self.context.report(reservation, text)

    def _report_replaced_loader(self) -> None:
        if self.port.has_replaced_loader():
            cause = "the trainer has replaced its dataloader after it was built"
            self.context.report(
                Reservation(Code.TRAINER_NOT_FOLLOWED, cause),
                f"{cause}, but the steps read the first one. Replace it in the trainer's constructor",
            )

    def _restore_progress(self, manager: Manager, saved: SavedHead) -> None:
        progress = SavedProgress(
            positions=saved.positions,
            reader_states=self._saved_readers,
            attributes=self._saved_attributes,
            norms=saved.norms,
            run_values=saved.run_values,
        )
        restore_progress(manager, Head(saved.step, saved.quorum_id), progress)

    @property
    def manager(self) -> Manager:
        """The Manager of this rank. Available once training has started."""
        return self.context.manager

    # --- a step ------------------------------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """The number of the torchtitan step in progress, or of the last one that was attempted."""
        return self.context.step

    @property
    def counts(self) -> bool:
        """Whether the last step may be logged, checkpointed and validated."""
        return self._mode.counts

    def train_step(self) -> None:
        """Take a step. A refused attempt changes nothing, and its batches are used again.

        The data position follows the commits, including those of a previous incarnation.
        """
        context = self.context
        if context.joined is None:
            raise ConfigError(
                "the trainer started a step before it joined the run: call checkpointer.load (with torchtitan 0.4,"
                " engine.load_checkpoint) before the first step, even if checkpoints are disabled."
            )
        if self._last_saves.is_requested:
            self._last_saves.is_requested = False
            if self._mode.may_save():
                self._last_saves.save_as_requested()
        is_out_of_data = False
        self._has_updated = False
        self._last_saves.committed_tokens = self.port.tokens
        try:
            self.trainer_step.run()
        except self.port.exhausted:
            is_out_of_data = True
        except Left as left:
            self._save_before_leaving(left)
            raise
        except Exception as error:
            self.raised(error, has_whole_update=self._has_updated and self.port.is_stock)
            raise
        if is_out_of_data:  # Not in the handler, because the state is not digested during an exception.
            self._end_out_of_data()
        # The first backward may compile for minutes, and a spare or a joiner takes steps without one.
        has_computed = context.computed_step is not None
        if self.counts and has_computed and not self._timeouts_lowered:
            self._timeouts_lowered = True
            self.port.lower_timeouts()
        if self.may_validate():
            for profiler in self.profilers:
                profiler.step_completed(self.port.completed_steps)
        is_last_step = self.port.completed_steps >= self.port.total_steps
        if is_last_step and self._mode.may_save():
            self._mode.metrics.last_step_committed()

    def step_optimizers(self, step: Callable[[], object]) -> None:
        """Call the optimizers' ``step`` if the step was applied, or record it for replay on a joiner."""
        self._mode.step_optimizers(step)

    def step_schedulers(self, step: Callable[[], object]) -> None:
        """Call the schedulers' ``step`` if the step was applied. With DiLoCo or LocalSGD, also run a sync that is due."""
        self._mode.step_schedulers(step)
        self._has_updated = True

    def values_to_log(self, own_loss: float) -> dict[str, float] | None:
        """Return the run's losses and the fault tolerance metrics, or None if this step must not be logged."""
        if not self.may_validate():
            return None
        return self._mode.losses_to_log(own_loss) | self._mode.metrics.take_values()

    def _end_out_of_data(self) -> NoReturn:
        """Exit with ``OUT_OF_DATA``. torchtitan would exit with 0, which a launcher cannot distinguish from leaving."""
        reason = (
            f"{self.plugin.replica_name} is out of data at step {self.port.completed_steps} of"
            f" {self.port.total_steps}: lower training.steps, or provide more data"
        )
        logger.error("%s", reason)
        # A forward or an inner step may have changed the state of the last commit.
        may_have_changed = self.windowed or self.context.computed_step == self.context.step
        if not may_have_changed:
            job_of(self.manager).parts.get(Stepper).compare_in_open_step()
        job_of(self.manager).parts.get(LastCopy).ends("its data has ended", has_whole_update=False)
        self.manager.events.emit("fatal", reason=reason, status=exit_status.OUT_OF_DATA)
        raise Ended(reason, exit_status.OUT_OF_DATA)

    # --- between steps: validating ------------------------------------------------------------------------------------

    def may_validate(self) -> bool:
        """Return whether the last step was committed and this group holds its result."""
        return self.counts and not self._mode.catching_up

    @contextmanager
    def validating(self) -> Generator[None]:
        """Wrap a validation, so that the group does not look hung, and can leave within it."""
        manager = self.manager
        if self.windowed and self.virtual_group.size > 1 and self.step == 1:
            logger.info("each group validates its own model, with the batches of one group's ranks")
        is_last = self.port.completed_steps >= self.port.total_steps  # Its checkpoint has been written.
        try:
            with (
                manager.busy("validating"),
                nullcontext() if is_last else evaluations_of(manager).interruptible(),
            ):
                yield
        except Left as left:
            job_of(manager).parts.get(Exits).leave(left)
            if left.save:
                text = f"the job stopped within the validation of step {self.step}"
                self.context.warn(text, Reservation(Code.METRICS_LOST, text))
            self._save_before_leaving(left)
            raise
        self._reshard_model()

    def _reshard_model(self) -> None:
        """Free the gathered parameters that a validation has left.

        Without a backward, FSDP2 keeps the last layers unsharded. The model would then list those copies as its
        parameters, and keep computing with them after its shards have changed.
        """
        for module in (module for part in self.port.model_parts for module in part.modules()):
            if isinstance(module, FSDPModule):
                module.reshard()

    # --- between steps: saving ----------------------------------------------------------------------------------------

    def save_checkpoint(self, step: int, last_step: bool) -> bool:
        """Write a checkpoint if one is due and this group is the writer."""
        if self.context.joined is not None:
            if self.counts:
                self._disk.read_if_due(step, last_step)
            return self._mode.may_save() and self._disk.save(step, last_step)
        if not self._trains:
            return self._disk.save_seed(step, last_step)
        # Before the join there is no elected writer.
        return self.port.checkpoints is not None and self.port.checkpoints.save(step, last_step)

    def state_dict(self) -> dict[str, str]:
        """Return the entries to add to torchtitan's ``train_state``: the head and this rank's reader states."""
        if not self._checkpoints.expects_head:
            return {}
        head = self._mode.head()
        manager = self.context.joined
        self._checkpoints.note_saved()
        progress = SavedProgress() if manager is None else progress_of(manager)
        has_exclusions = self.port.checkpoints is not None and self.port.checkpoints.excluded
        saved = SavedHead(
            step=head.step,
            quorum_id=head.quorum_id,
            virtual_ranks=self._virtual_ranks,
            positions=progress.positions,
            steps_per_commit=self._mode.steps_per_commit,
            metrics=self._mode.metrics.to_save(),
            norms=progress.norms,
            run=run_name() if has_exclusions else "",
            virtual_groups=self._mode.virtual_groups,
            run_values=progress.run_values,
            stateless=self._checkpoints.stateless,
        )
        # The parts of the progress that are equal on all ranks go into one entry, and the others into the rank's own.
        state = {KEY: saved.to_text()}
        if self._checkpoints.expects_readers:
            rows = self._mode.metrics.rows_to_save(head.step)
            of_rank = to_stored(self._data_layout, progress.reader_states, progress.attributes or "", rows)
            state[f"{READERS}{dist.get_rank()}"] = of_rank
        return state

    def _save_before_leaving(self, left: Left) -> None:
        """Save the last commit, if the job stops or ``checkpoint_on_sigterm`` is set."""
        for profiler in self.profilers:
            profiler.interrupt()
        is_wanted = left.save or self.plugin.fault_tolerance.checkpoint_on_sigterm
        has_commit = self._mode.head().step != 0
        if is_wanted and has_commit and self.manager.is_participating():
            self._last_saves.save()
            self._mode.metrics.saved_before_leaving()

    def raised(self, error: BaseException | None, has_whole_update: bool = True) -> None:
        """Save the last commit if ``error`` ends its last holder. Only ``train_step`` changes the state."""
        if self.context.joined is not None:
            job_of(self.manager).parts.get(LastCopy).raised(error, has_whole_update)

    # --- end ---------------------------------------------------------------------------------------------------------

    def training_ended(self) -> None:
        """Finish a catch-up that is under way, and have the last metrics written. Call after the last step."""
        self._has_finished = True
        self._mode.end_of_training()
        self._mode.metrics.training_ended()

    def close(self) -> None:
        """Leave the run gracefully. Call before the trainer closes its own components."""
        if surviving_rank.is_unwinding():
            # This process outlives its group, and will build another trainer.
            self.port.release_graphs()
        elif self.context.joined is not None:
            self.raised(sys.exception())
            self.manager.shutdown()
        self._last_saves.release_folder(self._has_finished)
        self._mode.close()
        self.reader.stop()
        if not surviving_rank.is_unwinding():
            sources.forget()


class _DataOnly:
    """Stands in for the trainer's ``train_state`` if that is excluded from loading, but the dataloader is not."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def state_dict(self) -> dict[str, Any]:
        return {"step": 0, **self._session.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._session.load_data_position(state_dict)
