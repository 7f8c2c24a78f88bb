"""The loader that ``prepare`` returns: the data of a DDP job of virtual ranks, whichever groups are running."""

from __future__ import annotations

import copy
import logging
import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from typing import Any, NoReturn

import torch
from torch.utils.data import DataLoader

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.config.batch import MAX_MICRO_BATCHES, BatchMode, resolve_batch
from torchft_plus.core.data.policy import batch_policy
from torchft_plus.core.data.randomness.run_seed import propose_seed, script_seed
from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.core.data.sources.closing import close_with
from torchft_plus.core.data.sources.opening import Openings
from torchft_plus.core.data.step import Step, StepSetup
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.peers.place import group_in_run
from torchft_plus.core.manager.job.resuming.held_values import HeldValues
from torchft_plus.core.manager.job.run_record import LOADER_SEED, loader_fields
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import Left, StepOutcome, UnsupportedLoopError
from torchft_plus.core.manager.training.readers import ReaderState
from torchft_plus.core.pb import peer_pb2 as pb
from torchft_plus.core.reduce.accumulation_sums import ScriptSums
from torchft_plus.core.reduce.contribution import BufferRole
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.scripting.autosave.autosave import autosave_of
from torchft_plus.scripting.loaders.checks.comparisons import Comparisons
from torchft_plus.scripting.loaders.checks.resume_sample import ResumeSample
from torchft_plus.scripting.loaders.checks.same_batches import SameBatches
from torchft_plus.scripting.loaders.copies.carried_changes import CarriedChanges
from torchft_plus.scripting.loaders.epochs import DataLoopError, Draw, EpochLoop
from torchft_plus.scripting.loaders.positions.across_epochs import AcrossEpochs
from torchft_plus.scripting.loaders.positions.entry import Entry
from torchft_plus.scripting.loaders.positions.layout import Layout
from torchft_plus.scripting.loaders.positions.place import declare_fixed_split, home_group, rank_in_group
from torchft_plus.scripting.loaders.randomness.first_generators import FirstGenerators
from torchft_plus.scripting.loaders.randomness.private_generators import private_generators_of
from torchft_plus.scripting.loaders.sources.epoch_source import (
    ALL_GROUPS,
    EpochSource,
    Reading,
    Split,
    SplitSource,
    split_of,
)
from torchft_plus.scripting.loaders.sources.function_source import FunctionSource, LoaderFunction
from torchft_plus.scripting.loaders.sources.source import Cursors, Read

logger = logging.getLogger(__name__)

_MAX_SPLITS = 16
"""An accumulation has at most this many micro-batch indices, because each adds to the messages of every step."""


class StepLoader(EpochLoop):
    """Yields the steps of a DDP job of ``virtual_groups`` groups. See docs/data.md.

    In groups of R ranks, rank r of the group that computes virtual group g acts as *virtual rank* ``g * R + r``. All virtual
    ranks share one position, which advances with each committed step, so a restarted group resumes at the run's epoch
    and batch. Drawing a batch or a step begins a step. Use an ordinary ``DataLoader`` for evaluation.

    With ``accumulate`` and ``split_turns``, the survivors share the batches of an absent group. One survivor still computes
    them all in these cases:

    - The model has persistent buffers, or the data is a stream that Accelerate does not dispatch.
    - The run sets ``exact_sums``, ``max_micro_batches`` or ``on_death = "skip"``.

    A virtual rank's workers end, also with ``persistent_workers``, when the group hands that rank back, and at
    ``Manager.shutdown``. Those of the group's own stream last until then.
    Workers that the script has started itself keep running. For a map-style dataset,
    ``get_worker_info().seed`` varies with the run's seed, the virtual rank and the worker, and with the epoch unless the
    workers are persistent. A batch goes to the same worker whichever group loads it.

    Example::

        for epoch in loader.epochs(3):
            for step in loader.steps():
                for inputs, labels in step:
                    loss_fn(model(inputs), labels).backward()
                optimizer.step()

    Args:
        manager: this rank's Manager, before its first step.
        data: a ``DataLoader`` of a map-style dataset, which is split as ``DistributedSampler`` does, or a function
            ``(rank, world_size) -> loader`` that builds any loader for a virtual rank.
        batch: what happens to the batches of a group that is down. "constant": the other groups compute them, and the
            loop must use ``steps``. "wait": the other groups wait. "elastic": they are skipped. Default:
            ``fault_tolerance.batch`` of the run file, else "elastic".
        virtual_groups: for "constant". Default: the run file's key, else the number in the checkpoint, else
            ``launch.max_replicas``, else ``launch.replicas``.
        accumulate: batches of each virtual rank in a step. The last step of an epoch takes the remainder.
        split_turns: whether several groups may each compute some of one virtual rank's accumulated batches. Pass True
            only if the loop treats every batch alike, whatever its place in the accumulation. Default: False.
        seed: dropout and augmentation are seeded by this and the batch, except in a flat loop under "elastic". Default: the
            script's ``torch.manual_seed``, together with the seed of the ``DistributedSampler``. If it is given, the
            global generators are also seeded for each batch of a stream, equally on all ranks.
        name: distinguishes this loader's position if the script has several loaders.
        group, groups, rank, ranks: as in ``CommittedDataLoader``.
        options: for "constant", those of ``ConstantBatch``: ``active_groups``, ``balance``, ``audit_every``, ...

    Raises:
        ValueError: an argument is invalid, or an epoch has no batch.
        TypeError: it is unknown how ``data`` splits by rank, or it is a stream under "elastic".
    """

    _is_across_epochs = False
    _adds_script_seed = False
    """The script's seed counts even if ``seed`` is given."""

    def __init__(
        self,
        manager: Manager,
        data: DataLoader[Any] | LoaderFunction | Split,
        *,
        batch: BatchMode | None = None,
        virtual_groups: int | None = None,
        accumulate: int = 1,
        split_turns: bool | None = None,
        seed: int | None = None,
        name: str = "data",
        group: int | None = None,
        groups: int | None = None,
        rank: int | None = None,
        ranks: int | None = None,
        **options: Any,
    ) -> None:
        if isinstance(data, DataLoader):
            data, place = split_of(data)
            rank, ranks = place.get("rank") if rank is None else rank, ranks or place.get("ranks")
        self._options = resolve_batch(
            options | {"batch": batch, "virtual_groups": virtual_groups}, os.environ, "elastic"
        )
        self.batch: BatchMode = self._options.batch or "elastic"
        """The mode in force."""
        self._data = data
        self._split_turns = split_turns
        self._given_seed = seed if seed is not None else data.seed if isinstance(data, Split) else 0
        self._follows_script = seed is None or self._adds_script_seed
        self._script_seed: int | None = None
        """What ``_seed`` includes of the script's seed."""
        self._own_seed: int | None = None
        """Under "elastic", the seed of this process."""
        self._rank, self._ranks = rank_in_group(rank, ranks)
        self._group: int | None = None
        """The virtual group that this group always computes. None if the quorum assigns the virtual groups."""
        if self.batch == "constant":
            self._groups = self._options.virtual_groups or group_in_run(0, groups, manager.replica_id())[1]
        else:
            self._group, self._groups = group_in_run(group, groups, manager.replica_id())
            advice = 'use batch="constant" and loader.steps()'
            declare_fixed_split(
                manager.events,
                f'EpochDataLoader with batch="{self.batch}"',
                self._groups,
                advice,
                self.batch == "wait",
            )
        self._manager, self._name = manager, name
        self._calls = job_of(manager).calls
        self._chosen = self._make_source(data)
        if self._chosen.is_stream and self.batch == "elastic":
            raise TypeError(
                'a stream cannot skip the batches of a group that is down: pass batch="constant" or "wait" to prepare(), '
                "or use CommittedStream"
            )
        self._cursors = Cursors(self._chosen)
        self._length_is_known = False
        """The script has asked for the length, so its schedule may depend on the layout."""
        self._is_settled = False
        self._splits = 1
        """See ``StepSetup.splits``. It is fixed at the first step."""
        self._setup: StepSetup | None = None
        self._filler: list[Any] = []
        self._filler_is_early = False
        """Its loader was built before this group had the run's state, so other groups may have another batch."""
        self._has_begun_early = False
        self._first_generators: FirstGenerators | None = None
        """Set in a new run whose stream is dealt out, until its first step is committed."""
        self._seeded = ExitStack()
        """Restores the global generators after the step of a flat loop."""
        super().__init__(manager, name, accumulate)
        follower = _Follower(
            self._first_start,
            self._initial_digest,
            self._step_finished,
            self._plan_seek,
            lambda: self._source.states(),
        )
        self._same_batches = SameBatches(job_of(manager), name)
        self._comparisons = Comparisons(job_of(manager), name, lambda: self._chosen)
        job_of(manager).add(follower, self._same_batches, self._comparisons)
        close_with(manager, self._close_readers)
        if self._chosen.is_stream:
            manager.add_reader(follower)
        elif self._carries_changes:
            changes = CarriedChanges(
                attributes_of(manager.state), name, lambda: self._chosen, self.batch == "wait"
            )
            if (autosave := autosave_of(manager)) is not None:
                autosave.save_within(changes.autosaving)
            job_of(manager).add(changes)
        self._sample: ResumeSample | None = None
        if (autosave := autosave_of(manager)) is not None and autosave.is_named:
            self._sample = ResumeSample(manager, autosave, name, self._data_may_vary, self.batch == "elastic")
        self._absent: float = 0
        self._has_drawn = False
        """The last step began with a draw, and was not a further step for the same batch."""

    # --- for the training loop ---

    def __len__(self) -> int:
        """Return the number of batches of one virtual rank in an epoch, as under DDP.

        Raises:
            TypeError: the data is a stream without a length.
        """
        batches, self._length_is_known = self._source.batches, True
        if batches is None:
            raise TypeError("this loader reads a stream that has no length")
        return batches

    def __bool__(self) -> bool:
        return True

    @property
    def steps_per_epoch(self) -> int:
        """Number of steps in a whole epoch."""
        return -(-len(self) // self.accumulate)

    @property
    def world_size(self) -> int:
        """The number of virtual ranks, which is the world size of the DDP job that this run equals."""
        ranks, self._length_is_known = self._source.ranks, True
        return ranks

    @property
    def dataset(self) -> Any:
        """The dataset of this process's own virtual rank. What the script does to it reaches the other ranks' copies."""
        return self._chosen.dataset

    @property
    def batch_size(self) -> int | None:
        """Samples of one virtual rank in a batch, or None if the loader does not say."""
        return self._chosen.batch_size

    @property
    def batches_done(self) -> int:
        """Batches of ``epoch`` that are committed, or that a flat loop has drawn for the running step.

        Use it in place of ``enumerate(loader)``, which counts from 0 in a group that restarts within an epoch.
        """
        drawn = self._draw.count if self._draw and self._setup is None else 0
        return self._source.batches_before(self._position()) + drawn

    @property
    def ends_step(self) -> bool:
        """In a flat loop, whether the batch that was yielded last is the last of its step. Run the others in ``no_sync()``."""
        return self._draw is None or self._is_complete(self._draw)

    def steps(self, stop: int | None = None) -> Iterator[Step]:
        """Yield the remaining steps of the epoch. Iterate over each to its end, and then step the optimizer.

        Args:
            stop: continue from epoch to epoch instead, until the run has committed this many steps.

        Raises:
            UnsupportedLoopError: the loop over a step was left early.
            DataLoopError: the loop of a job that resumes from a checkpoint starts at an earlier epoch.
        """
        self._terms.add_end("the number of steps", stop)
        if stop is None or self._yields_nothing:
            yield from self._steps(None)
            return
        self._attributes.training_begins(after_set_up=True)
        while self._manager.current_step() < stop and not self._is_cut_off():
            self._begun[self._inside] = -1  # This loop has no code between two epochs.
            self._locate()
            self.set_epoch(self.epoch)
            yield from self._steps(stop)

    def __iter__(self) -> Iterator[Any]:
        """Yield the remaining batches of the epoch. A batch that no step has used, such as a peek, is yielded again.

        Raises:
            DataLoopError: ``batch`` is "constant", a step took more or fewer batches than ``accumulate``, or the loop
                of a job that resumes from a checkpoint starts at an earlier epoch.
            ValueError: the committed position belongs to a different dataset length or seed.
        """
        if self._group is None or self._setup is not None:
            raise DataLoopError(
                'with batch="constant", or after loader.steps(), a step has a varying number of batches: write the loop as '
                '`for step in loader.steps(): for batch in step: ...`, or keep this loop and pass batch="wait"'
            )
        try:
            yield from self._batches()
        except Left as left:
            if self.batch == "wait" and self._owes_sample(left):
                self._take_one(self._group, self._position(), begins_step=True)
            raise

    def _batches(self) -> Iterator[Any]:
        assert self._group is not None
        for number, draw in enumerate(self._draws()):
            if self._is_complete(draw):
                raise self._too_many()
            self._seeded.close()
            reads = self._take_one(self._group, draw.end, begins_step=not draw.count)
            if not reads:
                raise self._no_batch(self._group, draw.end)
            if not number:  # It may be a peek.
                self._cursors.may_repeat(self._virtual_rank_of(self._group), draw.end, reads[0])
            if self.batch == "wait":
                self._seeded.enter_context(generators_kept())
                seed_all(
                    seed_of(self._seed, self._virtual_rank_of(self._group), self.epoch, self.batches_done)
                )
            if not draw.count:
                self._compare(self._group, reads)
            draw.count, draw.end, draw.ends_epoch = draw.count + 1, reads[0].end, reads[0].ends_epoch
            yield reads[0].batch

    def _take_one(self, virtual_group: int, position: int, begins_step: bool) -> list[Read]:
        self._open(virtual_group, position)
        if self._sample is None or not begins_step or self.batch != "wait":
            return self._cursors.take(self._virtual_rank_of(virtual_group), position, 1)
        reads = self._take_first(virtual_group, position, 1)
        if self._sample.watches(virtual_group):
            self._sample.computed(virtual_group)
        return reads

    # --- for the Manager (DataOfSteps) ---

    def positions(self) -> dict[str, int]:
        """See ``DataOfSteps``."""
        if self._phase.steps and self.batch == "wait":
            raise UnsupportedLoopError(
                'with batch="wait" a restarted group must be able to compute any step, but this loop takes a second step '
                'for one batch: pass batch="elastic"'
            )
        positions = super().positions()
        if positions and Layout.stored(self._manager.positions, self._name) != self._layout():
            positions |= self._layout().as_positions(self._name)
            if self._is_legacy():
                positions |= loader_fields(self._name).began_without_layout.entries()
        return positions

    def step_ended(self) -> None:
        """See ``DataOfSteps``."""
        self._seeded.close()
        self._has_drawn = self._draw is not None
        super().step_ended()

    # --- the layout ---

    @property
    def _source(self) -> EpochSource:
        """The source for the layout of the run, which a checkpoint can change until the first step."""
        if not self._is_settled:
            self._adopt_checkpoint()
        return self._chosen

    def _layout(self) -> Layout:
        return Layout(self._source.ranks, self.accumulate, self._source.batches or 0)

    def _accumulate_across_epochs(self) -> None:
        """Call before the first step. See ``AcrossEpochs``."""
        self._is_across_epochs = True
        self._replace_source()

    def _begin_early(self) -> None:
        """Call on all ranks where the stock loop of a new run begins its first pass. See ``Builder.begins_early``."""
        source, job = self._source, job_of(self._manager)
        if not (isinstance(source, FunctionSource) and source.is_stream) or self._stored_positions():
            return
        if not job.from_leader(job.peers_hold_state):
            self._has_begun_early = source.begin_early()

    def _replace_source(self) -> None:
        self._close_readers()
        self._chosen = self._make_source(self._data)
        self._cursors = Cursors(self._chosen)

    def _make_source(self, data: LoaderFunction | Split) -> EpochSource:
        source = self._source_of(data)
        return AcrossEpochs(source, self.accumulate) if self._is_across_epochs else source

    def _source_of(self, data: LoaderFunction | Split) -> EpochSource:
        ranks, is_exact = self._groups * self._ranks, self._calls.exact is not None
        reading = Reading(
            home=self._home,
            shows_identity=self._ranks == self._manager.ranks.size,
            seeds_streams=is_exact or not self._follows_script,
            seeds_private=is_exact,
            carries_changes=self._carries_changes,
            openings=Openings(self._manager),
        )
        if isinstance(data, Split):
            seeds_batches = self.batch != "elastic"
            return SplitSource(
                data,
                ranks,
                self._name,
                lambda: self._seed,
                seeds_batches,
                lambda: not self._is_legacy(),
                reading,
                self._manager.events.emit,
            )
        return FunctionSource(
            self._manager,
            data,
            ranks,
            self._name,
            self._given_seed,
            lambda: self._seed,
            reading,
        )

    def _adopt_checkpoint(self) -> None:
        positions, data, groups = self._stored_positions(), self._data, self._groups
        stored = Layout.stored(positions, self._name)
        if (
            stored
            and self.batch == "constant"
            and not (self._options.virtual_groups or self._length_is_known)
        ):
            groups = max(1, stored.virtual_ranks // self._ranks)
        if not isinstance(data, Split) and self._has_split_position(positions):
            data = self._as_split(data)
        if data is not self._data or groups != self._groups:
            self._data, self._groups = data, groups
            self._replace_source()

    def _has_split_position(self, positions: Mapping[str, int]) -> bool:
        return any(position.startswith(f"{self._name}: {ALL_GROUPS},") for position in positions)

    def _is_legacy(self) -> bool:
        """Return whether the run began in version 0.2.0, which did not call the dataset's ``set_epoch``."""
        positions = self._stored_positions()
        has_layout = Layout.stored(positions, self._name) is not None
        return bool(loader_fields(self._name).began_without_layout.read(positions)) or (
            self._has_split_position(positions) and not has_layout
        )

    def _stored_positions(self) -> Mapping[str, int]:
        return self._manager.positions or job_of(self._manager).expected_positions

    def _as_split(self, function: LoaderFunction) -> Split:
        """Return what to read in place of ``function`` if the run has the position of an ``EpochDataLoader``."""
        return split_of(function(0, 1))[0]

    def _layout_change(self) -> str:
        """Return how the layout differs from that of the loaded checkpoint, or an empty string."""
        stored, own = Layout.stored(self._stored_positions(), self._name), self._layout()
        if stored is None or stored == own:
            return ""
        return f"the checkpoint was saved with {stored.describe(self._ranks)}, but this run has {own.describe(self._ranks)}"

    def _positions_at(self, entry: Entry) -> dict[str, int]:
        """Return the positions of a run that begins at ``entry``. For a stream without a length, this reads that far."""
        source = self._source
        start, ends_epoch = entry.epoch * source.period, False
        if source.batches is None and entry.first_read:
            ends_epoch = not self._cursors.take(0, start + entry.first_read, 1)
            self._close_readers()
        positions = source.positions_after(start, entry.batches, ends_epoch)
        return positions | self._layout().as_positions(self._name) | entry.as_positions(self._name)

    def _follows_entry(self) -> bool:
        """Return whether the batches come from the framework's own loaders, which is what an ``Entry`` describes."""
        return isinstance(self._source, FunctionSource)

    def _first_start(self) -> None:
        """Fix the layout, and tell the Manager how the micro-batches are assigned."""
        self._adopt_checkpoint()
        self._is_settled = True
        if change := self._layout_change():
            if self.batch != "elastic":
                raise DataLoopError(
                    f'{change}, so its steps and schedule would differ. Resume with batch="constant" and the '
                    "checkpoint's settings, which work with any number of groups, or pass another name= to start the data over"
                )
            job_of(self._manager).warn(
                f"{change}: the samples continue, but in other steps than they would have had",
                Reservation(
                    Code.RESUMED_WITH_OTHER_BATCH, "the job resumed with another batch or number of groups"
                ),
            )
        source = self._source
        if self.batch == "elastic" and source.samples is not None:  # A group's batch may suit its own GPUs.
            self._terms.tolerate("the batch size", "the number of batches in an epoch")
        self._terms.add(
            {
                "the number of samples in the data": source.samples,
                "the number of batches in an epoch": source.batches,
                "the batch size": source.batch_size if isinstance(source.batch_size, int) else None,
                "the number of batches in a step": self.accumulate,
                "the number of ranks that share the data": source.ranks,
            }
        )
        if (cost := source.cost_of_failures()) and self._groups > 1 and not self._rank:
            logger.warning("%s", cost)
            job_of(self._manager).warn(cost)
        self._choose_seed()
        if self.batch == "constant":
            self._splits = self._count_splits()
            policy = batch_policy(self._options, self._groups * self._splits)
            if self._splits > 1:  # Further groups remain spares.
                policy.active_groups = min(policy.active_groups or self._groups, self._groups)
            self._calls.use(policy, None)
        elif self.batch == "wait":
            self._calls.use(pb.BatchPolicy(shards=self._groups, wait=True), self._group)
        if self.batch == "wait":
            for reducer in self._reducers():
                reducer.contribution.take_buffers_of_one_group(self._group == 0)
        if self.batch == "constant":
            self._set_up_steps()
            self._prepare_filler()

    def _prepare_filler(self) -> None:
        """A returning group's first steps have no work. It builds a loader for them before the others wait for it."""
        job = job_of(self._manager)
        if isinstance(self._chosen, FunctionSource) and job.from_leader(job.peers_hold_state):
            self._chosen.prepare_first_batch(self._virtual_rank_of(0))
            self._filler_is_early = True

    def _count_splits(self) -> int:
        """Return among how many groups an accumulation may be split without changing the result."""
        options = self._options
        if (
            self._needs_whole_accumulations()
            or self._calls.exact  # An accumulation's batches are added in floating point.
            or options.max_micro_batches  # These two count whole accumulations.
            or options.on_death != "top_up"
        ):
            return 1
        if micro_batches := self._calls.policy.shards:  # Another loader of this Manager has decided.
            return max(1, micro_batches // self._groups)
        # Every group with a part opens the virtual rank's loader, which can take long for a stream.
        if self._chosen.is_stream and not self._chosen.is_read_once:
            return 1
        return min(self.accumulate, _MAX_SPLITS, MAX_MICRO_BATCHES // self._groups)

    def _needs_whole_accumulations(self) -> bool:
        """Return whether a batch can depend on those before it in its accumulation, as it does through BatchNorm's buffers."""
        may_split = self._is_known_code() if self._split_turns is None else self._split_turns
        return not may_split or any(reducer.kept_buffers() for reducer in self._reducers())

    def _is_known_code(self) -> bool:
        """Return whether the code that computes a batch is known to ignore its place in the accumulation."""
        return False

    # --- the seed ---

    @property
    def _seed(self) -> int:
        """The seed from which those of all batches are derived."""
        return self._given_seed if self._script_seed is None else seed_of(self._given_seed, self._script_seed)

    def _choose_seed(self) -> None:
        if not self._follows_script:
            return
        if self.batch != "elastic":
            has_positions = bool(self._stored_positions())
            propose_seed(self._manager, has_positions, LOADER_SEED)
            if self._chosen.is_read_once and not has_positions:
                self._first_generators = FirstGenerators(self._manager, self._name)
        elif isinstance(self._data, Split) and self._ranks == self._manager.ranks.size:
            # No other process reads this rank's batches, and to agree on a seed would cost the groups some.
            self._own_seed = script_seed()

    def _follow_seed(self) -> None:
        """Take the run's seed, which a joiner receives with the state, and forget what was read under another."""
        seed = self._manager.positions.get(LOADER_SEED.name, self._own_seed) if self._follows_script else None
        if seed != self._script_seed:
            self._script_seed = seed
            # A pass that has begun early does not depend on the seed.
            if not self._has_begun_early or self._committed():
                self._close_readers()
        if self._setup is not None:
            self._setup.seed = self._seed
        self._follow_first_generators()

    def _follow_first_generators(self) -> None:
        if (proposal := self._first_generators) is None:
            return
        if self._committed():
            self._first_generators = (
                None  # The groups now share the generators with which an epoch has begun.
            )
        elif first := proposal.take_news():
            assert isinstance(self._chosen, FunctionSource)
            self._close_readers()
            self._chosen.borrow_generators(proposal.own, first)

    def _initial_digest(self) -> str:
        return "" if self._first_generators is None else self._first_generators.digest

    # --- steps ---

    def _steps(self, stop: int | None) -> Iterator[Step]:
        try:
            yield from self._steps_of_run(stop)
        except Left as left:
            if self._setup is not None and self._owes_sample(left):
                yield from self._step_after_leaving(self._setup, left)
            raise

    def _owes_sample(self, left: Left) -> bool:
        """Return whether this group has saved the run's last state between two steps."""
        return left.save and not self._manager.in_step and self._sample is not None and self._sample.is_due

    def _step_after_leaving(self, setup: StepSetup, left: Left) -> Iterator[Step]:
        """Yield a step that raises ``left`` after one batch. A job that resumes from the autosave must repeat its result."""
        manager = self._manager
        held = HeldValues()
        held.hold(manager.state)

        def leave() -> NoReturn:
            self._draw = None
            setup.sums.vote_begins()
            job_of(manager).calls.drop_inputs()
            held.restore(manager.state)
            raise left

        setup.leave = leave
        start = self._position()
        self._draw = Draw(self._committed(), start, start, self.accumulate)
        yield self._new_step(
            setup, [self._home // self._ranks * setup.splits], self._source.batches_before(start)
        )

    def _steps_of_run(self, stop: int | None) -> Iterator[Step]:
        manager = self._manager
        for draw in self._draws():
            if stop is not None and manager.current_step() >= stop:
                self._draw = None  # A group that has caught up finds the run finished.
                return
            manager.ensure_step()
            setup, draw.count = self._setup or self._set_up_steps(), self.accumulate
            self._follow_seed()
            pinned = () if self._group is None or not manager.is_participating() else (self._group,)
            assigned = self._calls.shards if self._group is None else pinned
            if assigned:
                self._keep(
                    [
                        self._virtual_rank_of(virtual_group)
                        for virtual_group in setup.by_virtual_group(assigned)
                    ]
                )
            else:
                self._stand_by(draw.start)
            step = self._new_step(setup, assigned, self._source.batches_before(draw.start))
            yield step
            if step.outcome is None:
                raise UnsupportedLoopError(
                    "the loop `for batch in step` was left before its end, so the step was never committed: remove the "
                    "break, and leave the loop over loader.steps() after optimizer.step()"
                )
            if stop is not None and manager.current_step() >= stop:
                return

    def _new_step(self, setup: StepSetup, assigned: Sequence[int], first_batch: int) -> Step:
        return Step(setup, assigned, self.epoch, first_batch)

    def _set_up_steps(self) -> StepSetup:
        first_buffers = self.batch != "elastic" and not self._options.max_micro_batches
        sums = ScriptSums(self._reducers(), first_buffers, UnsupportedLoopError)
        self._setup = StepSetup(
            self._manager,
            self._calls,
            sums,
            self._seed,
            self._virtual_rank_of,
            self._open,
            self._read,
            self._fill,
            self._splits,
            self._chosen.is_stream,
            lambda: self._chosen.reservations.is_repeatable,
            sample=self._sample,
        )
        return self._setup

    def _reducers(self) -> list[GradientReducer]:
        return [
            attachment for attachment in self._manager.attached if isinstance(attachment, GradientReducer)
        ]

    def _virtual_rank_of(self, virtual_group: int) -> int:
        return virtual_group * self._ranks + self._rank

    @property
    def _home(self) -> int:
        """The virtual rank that this process plays while nothing has failed."""
        return self._virtual_rank_of(
            home_group(self._manager, self._groups) if self._group is None else self._group
        )

    @property
    def _carries_changes(self) -> bool:
        return self.batch == "wait" or autosave_of(self._manager) is not None

    def _close_readers(self) -> None:
        self._cursors.keep()
        self._chosen.close()
        self._filler = []

    def _keep(self, virtual_ranks: list[int]) -> None:
        self._cursors.keep(virtual_ranks)
        self._chosen.keep(virtual_ranks)

    @property
    def _near(self) -> int:
        """The number of batches that a group may read and drop while the others wait."""
        return 16 + 2 * self.accumulate

    def _likely_rank(self) -> int | None:
        """Return the virtual rank that this group should have open while it has no work. A returning group mostly gets its own."""
        return self._source.likely_rank(self._home)

    def _stand_by(self, position: int) -> None:
        """Close the readers of a group without work, except for one that makes it ready to take over."""
        likely = self._likely_rank() if self.batch == "constant" else None
        if likely is None:
            self._keep([])
        elif self._manager.is_participating():  # Otherwise ``_plan_seek`` may be reading.
            self._keep([likely])
            self._source.follow(position, self._near)

    def _plan_seek(self) -> Callable[[], None] | None:
        """See ``Reader``."""
        likely = self._likely_rank() if self.batch == "constant" else None
        if likely is None or not job_of(self._manager).status.is_catching_up:
            return None
        if self._source.batches_before(self._position()) <= self._near:
            return None  # A pass must not begin before the script's code for the start of the epoch.
        self._follow_seed()
        self._fill()  # During the seek, the steps must not need the readers.
        self._cursors.keep()
        self._source.keep([likely])
        return self._source.plan_seek(likely, self._position(), self._near)

    def _open(self, virtual_group: int, position: int | None = None) -> None:
        """Seek within a phase, so that a group which reads a stream again or starts further workers is not taken to hang."""
        self._follow_seed()
        virtual_rank, position = (
            self._virtual_rank_of(virtual_group),
            self._position() if position is None else position,
        )
        if not self._cursors.is_at(virtual_rank, position):
            is_within_epoch = self._source.batches_before(position) > 0
            is_slow = self._source.is_stream or (
                self._has_workers and (is_within_epoch or virtual_rank != self._home)
            )
            with Openings(self._manager).awaited() if is_slow else nullcontext():
                self._cursors.seek(virtual_rank, position)

    @property
    def _has_workers(self) -> bool:
        if isinstance(self._data, Split):
            return bool(self._data.options.get("num_workers"))
        return bool(getattr(getattr(self._chosen, "own", None), "num_workers", 0))

    def _read(self, virtual_group: int) -> list[Any]:
        draw = self._draw
        assert draw is not None
        reads = self._take_first(virtual_group, draw.start, self.accumulate)
        if not reads and not self._source.batches_before(draw.start):
            raise self._no_batch(virtual_group, draw.start)
        draw.ends_epoch |= not reads or reads[-1].ends_epoch
        self._compare(virtual_group, reads)
        return [read.batch for read in reads]

    def _take_first(self, virtual_group: int, position: int, count: int) -> list[Read]:
        """Return the batches with which ``virtual_group`` begins a step."""

        def take() -> list[Read]:
            return self._cursors.take(self._virtual_rank_of(virtual_group), position, count)

        return (
            take() if self._sample is None else self._sample.read(virtual_group, take, self._chosen.is_stream)
        )

    def _data_may_vary(self) -> bool:
        """Reading a batch again does not show a private generator in a worker, because new workers all begin alike."""
        if self.batch == "elastic" or self._chosen.reservations.has_doubts:
            return True
        if isinstance(self._data, Split):
            parts: dict[str, object] = {**self._data.options, "sampler": self._data.sampler}
        else:
            own = getattr(self._chosen, "own", None)
            parts = {name: getattr(own, name, None) for name in ("collate_fn", "sampler", "batch_sampler")}
        if private_generators_of(dataset=self._chosen.dataset, collate=parts.get("collate_fn")):
            return True
        # The samplers of torch and Accelerate keep a generator that follows the seed.
        of_order = private_generators_of(sampler=parts["sampler"], batches=parts.get("batch_sampler"))
        return not all(isinstance(generator, torch.Generator) for generator in of_order)

    def _compare(self, virtual_group: int, reads: Sequence[Read]) -> None:
        """A ``Split`` needs no comparison, because its virtual ranks have no sample in common."""
        if reads and not isinstance(self._data, Split) and self._manager.is_participating():
            self._same_batches.read(virtual_group, reads[0].batch)
            if self._chosen.is_read_once and not (self._calls.proof and self._calls.proof.repeats):
                self._comparisons.rounds_count()

    def _fill(self) -> list[Any]:
        if self._filler_is_early and self._calls.audit_is_due:
            self._filler_is_early = False
            self._filler = []
            assert isinstance(self._chosen, FunctionSource)
            self._chosen.prepare_first_batch(self._virtual_rank_of(0))
        if not self._filler:
            self._follow_seed()
            if self._source.is_stream:
                with Openings(self._manager).awaited():
                    self._filler = self._source.first_batch(self._virtual_rank_of(0))
            else:
                self._keep([])  # The loaders may share a dataset, whose epoch changes here.
                told = self._source.told_epochs.pop(0, 0)  # A restarted group does not know it.
                self._filler = self._source.first_batch(self._virtual_rank_of(0))
                self._source.told_epochs[0] = told
                self._keep([])
        if not self._filler:
            raise self._no_batch(0, 0)
        return [copy.deepcopy(self._filler[0])]

    def _stand_in(self) -> Iterator[Any]:
        """Yield any batch for the epoch that has just been empty. A loop that leaves it is still in that epoch."""
        batch = self._fill()[0]
        self._loop_epoch -= 1
        yield batch
        self._loop_epoch += 1

    def _no_batch(self, virtual_group: int, position: int) -> DataLoopError:
        return DataLoopError(
            f"the loader of rank {self._virtual_rank_of(virtual_group)} of {self._source.ranks} has no batch "
            f"{self._source.batches_before(position)} in epoch {position // self._source.period}: give every rank "
            "data, and return a loader that can be iterated in every epoch"
        )

    def _step_finished(self, outcome: StepOutcome) -> None:
        if outcome.applied and not outcome.catching_up and 0 < outcome.micro_batches < self._groups:
            for reducer in self._reducers():
                # The accumulation of virtual rank 0 may be the one that is missing.
                if reducer.contribution.buffers is not BufferRole.AVERAGED:
                    reducer.restore_buffers()
        if self._has_drawn and self._ended is not None and outcome.contributed and not self._rank:
            present = (
                outcome.contributors if self.batch == "elastic" else outcome.micro_batches / self._splits
            )
            self._report_absent(max(0, self._groups - present), outcome.head.step, self._ended)

    def _report_absent(self, absent: float, step: int, draw: Draw) -> None:
        if absent != self._absent and self.batch == "elastic":
            text = f"from step {step} on, " + (
                f"the batches of {absent} of {self._groups} groups are skipped because those groups do not contribute. "
                'To train on them, pass batch="constant" or batch="wait" to prepare()'
                if absent
                else "no batches are skipped any more"
            )
            logger.log(logging.WARNING if absent else logging.INFO, "%s", text)
        if absent:
            samples = round(absent * self._ranks * self._source.samples_in(draw.start, draw.count))
            self._manager.events.emit("batches_skipped", step=step, groups=math.ceil(absent), samples=samples)
        self._absent = absent


class _Follower(StepObserver):
    """Passes the Manager's calls on to a loader. It is also the ``Reader`` of a stream."""

    stage = Stage.DATA

    def __init__(
        self,
        first_start: Callable[[], None],
        initial_digest: Callable[[], str],
        step_finished: Callable[[StepOutcome], None],
        plan_seek: Callable[[], Callable[[], None] | None],
        states: Callable[[], Mapping[str, ReaderState]],
    ) -> None:
        self._first_start, self._step_finished = first_start, step_finished
        self._plan_seek, self._states = plan_seek, states
        self._initial_digest = initial_digest

    def first_start(self) -> None:
        self._first_start()

    def initial_digest(self) -> str:
        return self._initial_digest()

    def step_finished(self, outcome: StepOutcome) -> None:
        self._step_finished(outcome)

    def plan_seek(self) -> Callable[[], None] | None:
        return self._plan_seek()

    def states(self) -> Mapping[str, ReaderState]:
        return self._states()
