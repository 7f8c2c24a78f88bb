"""The loader that ``prepare`` returns: the data of a DDP job of virtual ranks, whichever groups are running."""

from __future__ import annotations

import copy
import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple, NoReturn

from torch.utils.data import DataLoader

from lighthouse.common.policy import refusal
from lighthouse.common.reservations import Code
from torchft_plus.core.config.batch import MAX_MICRO_BATCHES, BatchMode, LoaderOptions, resolve_batch
from torchft_plus.core.config.options import variable_of
from torchft_plus.core.data.checks.terms import JobTerms
from torchft_plus.core.data.policy import batch_policy
from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.core.data.sources.closing import close_with
from torchft_plus.core.data.step import Step, StepSetup
from torchft_plus.core.manager.job.bad_batches import BatchPlace, on_batch
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.peers.group_index import group_in_run
from torchft_plus.core.manager.job.resuming.held_values import HeldValues
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import Left, StepOutcome, StepPlan, UnsupportedLoopError
from torchft_plus.core.manager.training.readers import ReaderState
from torchft_plus.core.reduce.accumulation_sums import ScriptSums
from torchft_plus.core.reduce.contribution import BufferRole
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.scripting.autosave.autosave import autosave_of
from torchft_plus.scripting.loaders.checks.comparisons import Comparisons
from torchft_plus.scripting.loaders.checks.resume_sample import ResumeSample
from torchft_plus.scripting.loaders.checks.same_batches import SameBatches
from torchft_plus.scripting.loaders.checks.skipped_batches import SkippedBatches
from torchft_plus.scripting.loaders.copies.carried_changes import CarriedChanges
from torchft_plus.scripting.loaders.epochs import DataLoopError, Draw, EpochLoop
from torchft_plus.scripting.loaders.idle import IdleReading
from torchft_plus.scripting.loaders.loader_data import LoaderData
from torchft_plus.scripting.loaders.positions.place import declare_fixed_split, rank_in_group
from torchft_plus.scripting.loaders.positions.virtual_ranks import VirtualRanks
from torchft_plus.scripting.loaders.randomness.loader_seed import LoaderSeed
from torchft_plus.scripting.loaders.sources.epoch_source import (
    EpochSource,
    Split,
    split_of,
)
from torchft_plus.scripting.loaders.sources.function_source import LoaderFunction
from torchft_plus.scripting.loaders.sources.source import Read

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
            ``fault_tolerance.batch`` of the run file, else "constant" for a loop over ``steps`` and "wait" for a flat loop.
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
            rank = place.get("rank") if rank is None else rank
            ranks = ranks or place.get("ranks")
        self._split_turns = split_turns
        self._calls = job_of(manager).step.calls
        # With FIXED_WITH_SPARES, the Manager has asked for short steps, and has a policy already.
        default = "elastic" if self._calls.policy.shards else "constant"
        self._options = resolve_batch(
            options | {"batch": batch, "virtual_groups": virtual_groups}, os.environ, default
        )
        self.batch: BatchMode = self._options.batch or default
        """The mode in force. If nothing names one, a flat loop changes it from "constant" to "wait"."""
        is_named = batch or os.environ.get(variable_of("batch"))
        needs_constant = split_turns or self._options.changed(LoaderOptions) != ["batch"]
        self._follows_loop = self.batch == "constant" and not (is_named or needs_constant)
        """The first step that is trained decides the mode. ``epochs`` begins that step before the loop shows its kind."""
        self._is_flat = False
        """The script's last loop was a flat one."""
        self._given_place = group, groups
        self._place = self._find_place(manager, *rank_in_group(rank, ranks))
        given_seed = seed
        if given_seed is None:
            given_seed = data.seed if isinstance(data, Split) else 0
        self._seed = LoaderSeed(manager, given_seed, follows_script=seed is None or self._adds_script_seed)
        self._data = LoaderData(
            self, name, data, self._place, self._seed, self._expected, self._as_split, self._follows_loop
        )
        # A flat loop cannot adopt the groups of a checkpoint, so it could not do what the user has accepted.
        wants_own_groups = self._follows_loop and self._data.accepts_other_layout
        self._data.may_adopt_groups = self.batch == "constant" and not (
            self._options.virtual_groups or wants_own_groups
        )
        if self._data.source.is_stream and self.batch == "elastic":
            raise TypeError(
                'a stream cannot skip the batches of a group that is down: remove batch="elastic", or use '
                "CommittedStream"
            )
        self._idle = IdleReading(self._data, self._follow_seed)
        self._splits = 1
        """See ``StepSetup.splits``. It is fixed at the first step."""
        self._setup: StepSetup | None = None
        self._seeded = ExitStack()
        """Restores the global generators after the step of a flat loop."""
        self._has_drawn = False
        """The last step began with a draw, and was not a further step for the same batch."""
        self._skipped = SkippedBatches(manager.events)
        super().__init__(manager, name, accumulate)
        self._same_batches = SameBatches(job_of(manager), name, self._place.rank)
        self._comparisons = Comparisons(job_of(manager), name, lambda: self._data.source)
        self._add_observers()
        self._sample: ResumeSample | None = None
        if (autosave := autosave_of(manager)) is not None and autosave.is_named:
            self._sample = ResumeSample(
                manager,
                autosave,
                name,
                self._data.may_vary,
                lambda: self.batch == "elastic",
                self._began_elastic,
            )
            autosave.after_last_save.append(self._record_next_data)

    def _find_place(self, manager: Manager, rank: int, ranks: int) -> VirtualRanks:
        if self.batch != "constant":
            return VirtualRanks(manager, rank, ranks, *self._fixed_split(manager))
        group, groups = self._given_place
        groups = self._options.virtual_groups or group_in_run(0, groups, manager.replica_id())[1]
        return VirtualRanks(manager, rank, ranks, None, groups, group if self._follows_loop else None)

    def _fixed_split(self, manager: Manager) -> tuple[int, int]:
        """Return this group's index and the number of groups, and tell the launcher that neither may change."""
        group, groups = group_in_run(*self._given_place, manager.replica_id())
        loader = f'the loader, whose batch is "{self.batch}",'
        advice = "loop over loader.steps() with a constant batch"
        declare_fixed_split(manager.events, loader, groups, advice, waits=self.batch == "wait")
        return group, groups

    def _add_observers(self) -> None:
        manager = self._manager
        data = self._data
        follower = _Follower(
            self,
            self._first_start,
            self._step_begins,
            data.initial_digest,
            self._step_finished,
            lambda: self._idle.plan_seek(self._position(), self.accumulate),
            lambda: self._source.states(),
        )
        job_of(manager).parts.add(follower, self._same_batches, self._comparisons)
        close_with(manager, data.close_readers)
        if data.source.is_stream:
            manager.add_reader(follower)
        elif data.carries_changes:
            changes = CarriedChanges(
                attributes_of(manager.state), self._name, lambda: data.source, lambda: self.batch == "wait"
            )
            if (autosave := autosave_of(manager)) is not None:
                autosave.save_within(changes.autosaving)
            job_of(manager).parts.add(changes)

    def __services__(self) -> LoaderServices:
        """See ``services_of``."""
        return LoaderServices(self._data, self._terms, self._is_known_code, self._stand_in)

    # --- for the training loop ---

    def __len__(self) -> int:
        """Return the number of batches of one virtual rank in an epoch, as under DDP.

        Raises:
            TypeError: the data is a stream without a length.
        """
        batches = self._promised_source().batches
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
        return self._promised_source().ranks

    @property
    def dataset(self) -> Any:
        """The dataset of this process's own virtual rank. What the script does to it reaches the other ranks' copies."""
        return self._data.source.dataset

    @property
    def batch_size(self) -> int | None:
        """Samples of one virtual rank in a batch, or None if the loader does not say."""
        return self._data.source.batch_size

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
        self._is_flat = False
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
        if self._setup is not None or (self.batch == "constant" and not self._follows_loop):
            raise DataLoopError(
                'with batch="constant", or after loader.steps(), a step has a varying number of batches: write the loop as '
                "`for step in loader.steps(): for batch in step: ...`, or keep this loop and remove the settings of a "
                "constant batch"
            )
        self._is_flat = True
        try:
            yield from self._batches()
        except Left as left:
            if self.batch != "elastic" and self._owes_sample(left):
                self._take_one(self._place.home_group, self._position(), begins_step=True)
            raise
        finally:
            if self._follows_loop:  # After a peek, the script may seed the generators, or build a model.
                self._seeded.close()

    def _batches(self) -> Iterator[Any]:
        for number, draw in enumerate(self._draws()):
            group = self._place.home_group
            if self._is_complete(draw):
                raise self._too_many()
            self._seeded.close()
            reads = self._take_one(group, draw.end, begins_step=not draw.count)
            if not reads:
                raise self._data.no_batch(group, draw.end)
            if not number:  # It may be a peek.
                self._data.cursors.may_repeat(self._place.home, draw.end, reads[0])
            if self.batch == "wait":
                self._seeded.enter_context(generators_kept())
                seed_all(seed_of(self._seed.value, self._place.home, self.epoch, self.batches_done))
            if not draw.count:
                self._compare(group, reads)
            draw.count += 1
            draw.end, draw.ends_epoch = reads[0].end, reads[0].ends_epoch
            yield reads[0].batch

    def _take_one(self, virtual_group: int, position: int, begins_step: bool) -> list[Read]:
        self._open(virtual_group, position)
        if self._sample is None or not begins_step or self.batch == "elastic":
            return self._take(virtual_group, position, 1)
        reads = self._take_first(virtual_group, position, 1)
        if self._sample.watches(virtual_group):
            self._sample.computed(virtual_group)
        return reads

    # --- for the Manager (DataOfSteps) ---

    def positions(self) -> dict[str, int]:
        """See ``DataOfSteps``."""
        if self._follows_loop:  # A loop over ``steps`` would have decided.
            self._decide_to_wait()
        positions = super().positions()
        return positions | self._data.uncommitted_layout() if positions else positions

    def step_ended(self) -> None:
        """See ``DataOfSteps``."""
        self._seeded.close()
        self._has_drawn = self._draw is not None
        super().step_ended()

    # --- the set-up ---

    @property
    def _source(self) -> EpochSource:
        data = self._data
        return data.source if data.is_settled else data.fitting_source()  # A step asks many times.

    def _promised_source(self) -> EpochSource:
        """Return the source for a script that asks for its size. The script's schedule may then depend on the layout."""
        source = self._source
        self._data.may_adopt_groups = False
        return source

    def _expected(self) -> Mapping[str, int]:
        """See ``LoaderData``."""
        return {}

    def _as_split(self, function: LoaderFunction) -> Split:
        """See ``LoaderData``."""
        return split_of(function(0, 1))[0]

    def _first_start(self) -> None:
        """Fix the layout and the seed, and tell the Manager how the micro-batches are assigned."""
        if self._follows_loop and (mode := self._mode_beside_others()):
            self._set_mode(mode)
        self._data.settle()
        self._add_terms()
        self._declare_skipping()
        groups = self._place.groups
        if (cost := self._source.cost_of_failures()) and groups > 1 and not self._place.rank:
            logger.warning("%s", cost)
            job_of(self._manager).events.warn(cost)
        self._data.choose_seed()
        if self.batch == "constant":
            self._splits = self._count_splits()
            policy = batch_policy(self._options, groups * self._splits)
            if self._splits > 1:  # Further groups remain spares.
                policy.active_groups = min(policy.active_groups or groups, groups)
                self._follows_loop = False
            self._calls.use(policy, self._place.home_group if self._follows_loop else None)
            if not self._follows_loop:
                self._set_up_steps()
            if not self._is_flat:
                self._idle.prepare_filler()
        elif self.batch == "wait":
            self._calls.use(pb.BatchPolicy(shards=groups, wait=True), self._place.group)
            self._take_buffers_of_first_group()

    def _take_buffers_of_first_group(self) -> None:
        for reducer in self._reducers():
            reducer.contribution.take_buffers_of_one_group(self._place.group == 0)

    def _add_terms(self) -> None:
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

    def _count_splits(self) -> int:
        """Return among how many groups an accumulation may be split without changing the result."""
        options = self._options
        if (
            self._needs_whole_accumulations()
            or self._calls.exact  # An accumulation's batches are added in floating point.
            or options.max_micro_batches  # These two count whole accumulations.
            or options.on_death != "recompute"
        ):
            return 1
        if micro_batches := self._calls.policy.shards:  # Another loader of this Manager has decided.
            return max(1, micro_batches // self._place.groups)
        # Every group with a part opens the virtual rank's loader, which can take long for a stream.
        if self._data.source.is_stream and not self._data.source.is_read_once:
            return 1
        return min(self.accumulate, _MAX_SPLITS, MAX_MICRO_BATCHES // self._place.groups)

    def _needs_whole_accumulations(self) -> bool:
        """Return whether a batch can depend on those before it in its accumulation, as it does through BatchNorm's buffers."""
        may_split = self._is_known_code() if self._split_turns is None else self._split_turns
        return not may_split or any(reducer.kept_buffers() for reducer in self._reducers())

    def _is_known_code(self) -> bool:
        """Return whether the code that computes a batch is known to ignore its place in the accumulation."""
        return False

    # --- the mode, if nothing names one ---

    def _mode_beside_others(self) -> BatchMode | None:
        """Return the mode that the Manager's other loaders need, or None if it has no others."""
        followers = [one for one in job_of(self._manager).parts.observers if isinstance(one, _Follower)]
        others = [follower.loader for follower in followers if follower.loader is not self]
        if not others:
            return None
        # The first step does not show how the script will read the others, and "wait" serves every loop.
        named: list[BatchMode] = [other.batch for other in others if not other._follows_loop]
        return named[0] if named else "wait"

    def _set_mode(self, mode: BatchMode) -> None:
        """Continue as if the script had named ``mode``. Call before the first step."""
        self._follows_loop = False
        if mode == "constant":
            return
        self.batch = mode
        group, groups = self._fixed_split(self._manager)
        self._place.group = group
        self._data.may_adopt_groups = False
        if mode == "elastic" or groups != self._place.groups:
            self._place.groups = groups
            self._data.replace_source()

    def _fit_step(self) -> None:
        """Give the running step the policy that the script's loop needs. A draw may be a peek, so this is not final."""
        manager = self._manager
        if not self._follows_loop or any(part.has_inputs() for part in manager.attached):
            return
        before = self._calls.policy.wait
        self._calls.keep_own(self._is_flat)
        if self._calls.policy.wait != before:
            manager.start_step()  # Its weight and its virtual rank may have changed.

    def _step_begins(self) -> None:
        """Follow the policy, which a returning group gets from the run."""
        if not self._follows_loop:
            return
        if self._calls.policy.wait:
            self.batch = "wait"
            self._place.group = self._place.home_group
            self._take_buffers_of_first_group()
        else:
            self.batch = "constant"
            self._place.group = None

    def _decide_to_wait(self) -> None:
        """Make "wait" final, before the first step is voted on.

        Raises:
            DataLoopError: the loader has adopted another number of groups from a checkpoint.
        """
        if not self._calls.policy.wait:  # The step has begun without a draw.
            if not self._calls.microbatches:
                self._calls.abstain("this group was a spare when its step began")
            self._calls.keep_own(True)
            self._step_begins()
        self._follows_loop = False
        _, groups = self._fixed_split(self._manager)
        if groups != self._place.groups:
            cause = (
                f"the checkpoint was saved by {self._place.groups} groups, and a flat loop cannot take the same steps with "
                f"{groups}. Resume with as many groups, or write the loop as `for step in loader.steps()`"
            )
            raise DataLoopError(refusal(Code.RESUMED_WITH_OTHER_BATCH, cause))

    def _began_elastic(self) -> bool:
        """Return whether the loaded state may be that of an earlier release's elastic default."""
        return self._data.has_default_mode and self._seed.is_unshared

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

    def _record_next_data(self) -> None:
        """Record the batch that follows the last save if it has been read: by an abandoned step, or ahead in a stream.

        Any other batch may depend on what the script would still have done before the next step.
        """
        assert self._sample is not None
        source = self._data.source
        if source.reads_ahead_as_stock:
            group = self._place.home_group
            self._sample.keep(group, self._data.cursors.peek(self._place.of(group), self._position()))
        # Other data than the stock job's may be the reason why the run stops.
        if all(job_of(self._manager).group.exchange(source.reservations.is_repeatable)):
            self._sample.record_data()

    def _step_after_leaving(self, setup: StepSetup, left: Left) -> Iterator[Step]:
        """Yield a step that raises ``left`` after one batch. A job that resumes from the autosave must repeat its result."""
        manager = self._manager
        held = HeldValues()
        held.hold(manager.state)

        def leave() -> NoReturn:
            self._draw = None
            setup.sums.vote_begins()
            job_of(manager).step.calls.drop_inputs()
            held.restore(manager.state)
            raise left

        setup.leave = leave
        start = self._position()
        self._draw = Draw(self._committed(), start, start, self.accumulate)
        yield self._new_step(
            setup, [self._place.home // self._place.ranks * setup.splits], self._source.batches_before(start)
        )

    def _steps_of_run(self, stop: int | None) -> Iterator[Step]:
        manager = self._manager
        for draw in self._draws():
            if stop is not None and manager.current_step() >= stop:
                self._draw = None  # A group that has caught up finds the run finished.
                return
            if not manager.in_step:
                manager.start_step()
                self._fit_step()
            if self._follows_loop and self.batch == "wait":
                self._decide_to_wait()
            self._follows_loop = False
            setup = self._setup or self._set_up_steps()
            draw.count = self.accumulate
            self._follow_seed()
            if self._place.group is None:
                assigned = self._calls.microbatches
            else:
                assigned = (self._place.group,) if manager.is_participating() else ()
            if assigned:
                self._data.keep([self._place.of(group) for group in setup.by_virtual_group(assigned)])
            else:
                self._idle.stand_by(draw.start, self.accumulate)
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
            self._seed.value,
            self._place.of,
            self._open,
            self._read,
            self._fill,
            self._splits,
            self._data.source.is_stream,
            lambda: self._data.source.reservations.is_repeatable,
            sample=self._sample,
        )
        return self._setup

    def _reducers(self) -> list[GradientReducer]:
        return [
            attachment for attachment in self._manager.attached if isinstance(attachment, GradientReducer)
        ]

    # --- reading ---

    def _follow_seed(self) -> None:
        self._data.follow_seed(self._committed)
        if self._setup is not None:
            self._setup.seed = self._seed.value

    def _open(self, virtual_group: int, position: int | None = None) -> None:
        self._follow_seed()
        start = self._position() if position is None else position
        with on_batch(lambda: self._batch_place(virtual_group, start)):
            self._data.open(self._place.of(virtual_group), start)

    def _batch_place(self, virtual_group: int, position: int) -> BatchPlace:
        source = self._source
        virtual_rank = self._place.of(virtual_group)
        return BatchPlace(
            virtual_group, virtual_rank, source.batches_before(position), position // source.period
        )

    def _take(self, virtual_group: int, position: int, count: int) -> list[Read]:
        with on_batch(lambda: self._batch_place(virtual_group, position)):
            return self._data.cursors.take(self._place.of(virtual_group), position, count)

    def _read(self, virtual_group: int) -> list[Any]:
        draw = self._draw
        assert draw is not None
        reads = self._take_first(virtual_group, draw.start, self.accumulate)
        if not reads and not self._source.batches_before(draw.start):
            raise self._data.no_batch(virtual_group, draw.start)
        draw.ends_epoch |= not reads or reads[-1].ends_epoch
        self._compare(virtual_group, reads)
        return [read.batch for read in reads]

    def _take_first(self, virtual_group: int, position: int, count: int) -> list[Read]:
        """Return the batches with which ``virtual_group`` begins a step."""
        take = partial(self._take, virtual_group, position, count)
        return (
            take()
            if self._sample is None
            else self._sample.read(virtual_group, take, self._data.source.is_stream)
        )

    def _compare(self, virtual_group: int, reads: Sequence[Read]) -> None:
        # Data that is split by its indices needs no comparison, because its virtual ranks have no sample in common.
        if reads and not self._data.is_split and self._manager.is_participating():
            self._same_batches.read(virtual_group, reads[0].batch)
            if self._data.source.is_read_once and not (self._calls.proof and self._calls.proof.repeats):
                self._comparisons.rounds_count()

    def _fill(self) -> list[Any]:
        return [copy.deepcopy(self._idle.filler())]

    def _stand_in(self) -> Iterator[Any]:
        """Yield any batch for the epoch that has just been empty. A loop that leaves it is still in that epoch."""
        batch = self._fill()[0]
        self._loop_epoch -= 1
        yield batch
        self._loop_epoch += 1

    def _step_finished(self, outcome: StepOutcome) -> None:
        place = self._place
        is_short = 0 < outcome.micro_batches < place.groups
        if is_short and outcome.applied and not outcome.catching_up:
            for reducer in self._reducers():
                # The accumulation of virtual rank 0 may be the one that is missing.
                if reducer.contribution.buffers is not BufferRole.AVERAGED:
                    reducer.restore_buffers()
        draw = self._ended if self._has_drawn else None
        if draw is not None and outcome.contributed and not place.rank:
            present = (
                outcome.contributors if self.batch == "elastic" else outcome.micro_batches / self._splits
            )
            absent = max(0, place.groups - present)
            samples = place.ranks * self._source.samples_in(draw.start, draw.count) if absent else 0
            self._skipped.step_committed(
                outcome.head.step, absent, place.groups, samples, self.batch == "elastic"
            )


class LoaderServices(NamedTuple):
    """What an integration may use of a ``StepLoader`` beside its public members. It may change in any release."""

    data: LoaderData
    terms: JobTerms
    is_known_code: Callable[[], bool]
    """Returns whether the code that computes a batch is known to ignore its place in the accumulation."""
    stand_in: Callable[[], Iterator[Any]]
    """Yields any batch for the epoch that has just been empty."""


def services_of(loader: StepLoader) -> LoaderServices:
    """Return the services of ``loader``. As with ``job_of``, a special method keeps them out of its public members."""
    return loader.__services__()


class _Follower(StepObserver):
    """Passes the Manager's calls on to a loader. It is also the ``Reader`` of a stream."""

    stage = Stage.DATA

    def __init__(
        self,
        loader: StepLoader,
        first_start: Callable[[], None],
        step_begins: Callable[[], None],
        initial_digest: Callable[[], str],
        step_finished: Callable[[StepOutcome], None],
        plan_seek: Callable[[], Callable[[], None] | None],
        states: Callable[[], Mapping[str, ReaderState]],
    ) -> None:
        self.loader = loader
        self._first_start = first_start
        self._step_begins = step_begins
        self._step_finished = step_finished
        self._plan_seek = plan_seek
        self._states = states
        self._initial_digest = initial_digest

    def first_start(self) -> None:
        self._first_start()

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        self._step_begins()

    def initial_digest(self) -> str:
        return self._initial_digest()

    def step_finished(self, outcome: StepOutcome) -> None:
        self._step_finished(outcome)

    def plan_seek(self) -> Callable[[], None] | None:
        return self._plan_seek()

    def states(self) -> Mapping[str, ReaderState]:
        return self._states()
