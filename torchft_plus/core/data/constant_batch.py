"""Steps with a constant global batch, however many groups are present. See docs/constant-batch.md.

``ConstantBatch`` is for scripts, whose data comes from a function. It hands its work to a ``ConstantBatchRunner``, which a
front end with dataloaders of its own builds directly, with its own ``BatchReader``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule

from torchft_plus.core.config.batch import MicrobatchOptions
from torchft_plus.core.config.tables import load_table
from torchft_plus.core.data.policy import batch_policy
from torchft_plus.core.data.randomness.run_seed import propose_seed
from torchft_plus.core.data.sources.batch_reader import BatchFeed, BatchReader
from torchft_plus.core.data.step import Role, StepRunner, StepSetup
from torchft_plus.core.manager.job.bad_batches import BatchPlace
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.run_record import CONSTANT_BATCH_SEED
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.job.skipped_data import SkippedData
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.protocol.control_blocks import LOSS_SUM, LOSS_WEIGHT
from torchft_plus.core.manager.training.outcome import ManagerError, StepOutcome, StepPlan
from torchft_plus.core.reduce.accumulation_sums import ModelSums
from torchft_plus.core.reduce.model_buffers import persistent_buffers
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)


class ConstantBatch[B]:
    """Compute the micro-batches that the quorum assigns to this group, and average the gradients weighted by tokens.

    Use it instead of ``DistributedDataParallel``. Create it before the first step, with the same settings in all
    groups.

    The data is split among ``shards`` virtual groups, numbered from 0. Each has its own position, and contributes one
    micro-batch to every step.

    Register the model and the optimizer with ``manager.state``. If steps may be short, the buffers are averaged, and depend
    on the assignment of virtual groups. The run's seed is in ``Manager.progress`` and in all checkpoints, but not in
    ``Manager.positions``, so a run that resumes from those alone draws other random numbers.

    Example::

        batch = ConstantBatch(manager, model, 12, load=load, count=count, backward=backward)
        while manager.current_step() < steps:
            plan = manager.start_step()
            optimizer.zero_grad()
            if batch.run(plan).applied:
                manager.record_or_step([optimizer], optimizer.step)

    Args:
        manager: this rank's Manager.
        model: the model whose gradients are averaged. Its persistent buffers become those of virtual group 0, as under DDP.
        shards: micro-batches per step, over all groups. This is also the number of virtual groups.
        load: returns this rank's micro-batch for a virtual group and a position in its data. Must give the same result in every
            group.
        count: returns the number of tokens or samples in the given micro-batches, summed over the data-parallel ranks
            of the group unless ``per_rank`` is set.
        backward: runs the forward and backward for a micro-batch's summed loss divided by the given number, and returns
            this rank's part of that quotient.
        open_shard: prepares ``load`` for a virtual group from about the given position on, for example by opening its files.
            It is called on a helper thread, possibly several times, before a virtual group moves here from a live group.
            ``load`` is not called for that virtual group meanwhile. It must not use collectives. If it is given, the other groups
            also wait for the first ``load`` of a virtual group, and that is retried if it fails.
        stride: how far one micro-batch advances the position of its virtual group.
        attach: False if the caller has already attached a gradient reduction.
        per_rank: how a group of several ranks combines its gradients. True: they are averaged, and ``count`` returns
            the mean of the ranks' tokens. Plain ranks, which this class then averages, may each return their own count.
            False or None: the script sums the gradients, and ``count`` returns the sum. None warns if the model is
            under FSDP2 or DDP, which average.
        options: ``on_death``, ``max_micro_batches``, ``active_groups``, ``balance``, ``audit_every``,
            ``audit_tolerance``.

    Raises:
        ValueError: an option is unknown or out of range.
        ManagerError: training has begun, or the model is already wrapped.
    """

    def __init__(
        self,
        manager: Manager,
        model: nn.Module,
        shards: int,
        *,
        load: Callable[[int, int], B],
        count: Callable[[Sequence[B]], float],
        backward: Callable[[B, float], torch.Tensor],
        open_shard: Callable[[int, int], object] | None = None,
        stride: int = 1,
        attach: bool = True,
        per_rank: bool | None = None,
        **options: Any,
    ) -> None:
        policy = batch_policy(load_table(MicrobatchOptions, options, "ConstantBatch"), shards)
        # The script's ``load`` and ``backward`` cannot tell a micro-batch that counts from one that is only compared.
        policy.proves_idle = True
        if attach and manager.attached:
            raise ManagerError(
                "ConstantBatch averages the gradients itself: do not wrap the model in DistributedDataParallel"
            )
        settings = job_of(manager).settings
        may_be_audited = policy.audit_every or settings.version
        audit_batches = [load(0, 0)] if may_be_audited else []
        self._runner = ConstantBatchRunner(
            manager,
            model,
            policy,
            _FunctionReader(load, open_shard),
            count=count,
            forward_backward=lambda micro_batch: backward(micro_batch.data, micro_batch.divisor),
            audit_batches=lambda: audit_batches,
            stride=stride,
            attach=attach,
            per_rank=bool(per_rank),
        )
        job_of(manager).parts.get(SkippedData).declare()
        may_need_per_rank = per_rank is None and attach and settings.group_world_size > 1
        if may_need_per_rank and any(map(_averages_ranks, model.modules())):
            logger.warning(
                "FSDP2 and DDP average the gradients of a group's ranks by default, so a count that is summed over the ranks "
                "makes them too small. Pass per_rank=True to ConstantBatch and let count return the mean, or pass "
                "per_rank=False if the gradients are summed"
            )

    @property
    def opening(self) -> set[int]:
        """The virtual groups whose readers must stay open although this group does not hold them yet."""
        return self._runner.opening

    def run(
        self, plan: StepPlan, scalars: Callable[[Mapping[str, int]], Mapping[str, float]] = lambda _: {}
    ) -> StepOutcome:
        """Compute and finish the step that ``Manager.start_step`` has begun. The gradients must have been cleared.

        The mean loss of the whole batch is ``outcome.scalars["loss_sum"] / outcome.total_weight``.

        Args:
            plan: the result of ``start_step``.
            scalars: takes the new positions of this group's virtual groups, and returns additional scalars for
                ``Manager.finish_step``. It is called again after a top-up.

        Raises:
            ManagerError: this group cannot continue.
        """
        return self._runner.compute_and_vote(plan, scalars)


class _FunctionReader[B](BatchReader[B]):
    """Reads with the ``load`` and ``open_shard`` of a ``ConstantBatch``."""

    skips_by_position = True

    def __init__(
        self, load: Callable[[int, int], B], open_ahead: Callable[[int, int], object] | None
    ) -> None:
        self._load = load
        self._open_ahead = open_ahead
        self.opens_ahead = open_ahead is not None

    def load(self, virtual_group: int, position: int, micro_batches: int) -> list[B]:
        assert micro_batches == 1  # A script has as many virtual groups as micro-batches.
        return [self._load(virtual_group, position)]

    def open_ahead(self, virtual_group: int, position: int) -> None:
        assert self._open_ahead is not None
        self._open_ahead(virtual_group, position)


@dataclass(frozen=True, slots=True)
class MicroBatch[B]:
    """A micro-batch whose forward and backward are due."""

    data: B
    """What the ``BatchReader`` has returned."""
    divisor: float
    """Its summed loss must be divided by this, so that ``.grad`` remains a mean over tokens."""
    virtual_group: int | None
    """None if it is only computed for a comparison, so that its gradient does not count."""
    more_follow: bool
    """Whether another micro-batch will add to the gradients before anything reads them."""


class ConstantBatchRunner[B]:
    """Computes the micro-batches that the quorum assigns to this group, and votes. Create it before the first step.

    Args:
        manager, model, count, stride, attach, per_rank: see ``ConstantBatch``.
        policy: how the quorum assigns micro-batches. Its ``opens_ahead`` is set to that of ``reader``.
        reader: reads the micro-batches.
        forward_backward: computes a micro-batch, and returns this rank's part of its summed loss over its ``divisor``.
        audit_batches: returns the one micro-batch that all groups compute in an audit.
        virtual_rank: returns the rank of the stock job that this rank acts as for a virtual group. Messages name it.
        model_seed_rank: ranks with the same number draw the same random numbers in the forward. By default, those
            that share a batch do.
        before_wait: called on all ranks when a round's last backward is queued, before the host waits for the device.
        on_start_over: called when the micro-batches computed so far in the step are dropped, to be computed again.
    """

    def __init__(
        self,
        manager: Manager,
        model: nn.Module,
        policy: pb.BatchPolicy,
        reader: BatchReader[B],
        *,
        count: Callable[[Sequence[B]], float],
        forward_backward: Callable[[MicroBatch[B]], torch.Tensor],
        audit_batches: Callable[[], list[B]],
        stride: int,
        attach: bool = False,
        per_rank: bool = False,
        virtual_rank: Callable[[int], int] = lambda virtual_group: virtual_group,
        model_seed_rank: int | None = None,
        before_wait: Callable[[], None] = lambda: None,
        on_start_over: Callable[[], None] = lambda: None,
    ) -> None:
        job = job_of(manager)
        self._on_start_over = on_start_over
        self._policy = policy
        self._count = count
        self._before_wait = before_wait
        self._forward_backward = forward_backward
        policy.opens_ahead = reader.opens_ahead
        manager.use_shards(policy)
        job.parts.add(_SeedProposal(manager))
        if attach:
            _attach_reducer(manager, model)
        reducers = [attachment for attachment in manager.attached if isinstance(attachment, GradientReducer)]
        if not per_rank:
            for reducer in reducers:
                reducer.contribution.leave_ranks_to_script()
        self._sums = ModelSums(reducers, model, first_buffers=policy.top_up and not policy.max_micro_batches)
        # Without ``per_rank``, the ranks may hold parts of one model and share a batch, so they must draw the same numbers.
        reading_seed_rank = manager.ranks.rank if per_rank else 0
        if model_seed_rank is None:
            model_seed_rank = reading_seed_rank
        self._feed = BatchFeed(manager, reader, stride, reading_seed_rank, model_seed_rank, virtual_rank)
        self._setup = StepSetup(
            manager,
            job.step.calls,
            self._sums,
            seed=0,
            virtual_rank=virtual_rank,
            open=self._feed.await_opener,
            read=self._read,
            filler=audit_batches,
            is_stream=True,
            is_repeatable=reader.is_repeatable,
            weighed=True,
        )
        # Scalars are summed over the ranks of a group, while their weights are averaged.
        self._loss_share = 1 / job.settings.group_world_size if per_rank else 1.0
        self.counted: list[B] = []
        """The micro-batches of the running step whose gradients count."""
        self._accumulation = 1
        self._kept_open: set[int] = set()
        """The virtual groups that the front end reads in the running step, whether or not it computes them."""

    # --- before the step is computed ---

    def begin_step(self, plan: StepPlan, virtual_groups: int, kept_open: Collection[int] = ()) -> set[int]:
        """Return the virtual groups whose data must stay open for ``plan``. The caller may close that of all others.

        This is optional. Without it, each micro-batch of a step has a virtual group of its own.

        Args:
            plan: the result of ``Manager.start_step``.
            virtual_groups: the number of parts that the data is split into. It divides the number of micro-batches.
            kept_open: further virtual groups that the caller expects to ``peek`` at.
        """
        setup = self._setup
        setup.splits = self._policy.shards // virtual_groups
        self._kept_open = set()
        read = {*setup.by_virtual_group([*plan.shards, *_compared(setup)]), *kept_open}
        self._feed.keep_only(read)
        return {*read, *self.opening}

    @property
    def opening(self) -> set[int]:
        """The virtual groups whose readers must stay open although this group does not hold them yet."""
        setup = self._setup
        return {*setup.by_virtual_group([*setup.calls.coming, *_compared(setup)]), *self._feed.opener.running}

    def virtual_groups_in(self, plan: StepPlan) -> list[int]:
        """Return the virtual groups of which ``plan`` gives this group some micro-batches."""
        return list(self._setup.by_virtual_group(plan.shards))

    def peek(self, virtual_group: int, micro_batches: int) -> list[B]:
        """Return the first micro-batches that the running step takes from ``virtual_group``. It asks the reader again."""
        self._kept_open.add(virtual_group)
        self._feed.begin_step()
        self._feed.await_opener(virtual_group)
        return self._feed.read(virtual_group, micro_batches)

    def open_in_step[T](self, read: Callable[[], T]) -> T:
        """See ``BatchFeed.open_in_step``."""
        return self._feed.open_in_step(read)

    # --- the step ---

    def compute_and_vote(
        self,
        plan: StepPlan,
        scalars: Callable[[Mapping[str, int]], Mapping[str, float]],
        accumulation: int = 1,
    ) -> StepOutcome:
        """Run the forward and the backward of each micro-batch, including top-ups, and vote. See ``ConstantBatch.run``.

        The step takes ``accumulation`` micro-batches from each virtual group. That number may change from step to step,
        because an index of the policy stands for any number of them (``StepSetup.splits``).
        """
        self.counted = []
        self._accumulation = accumulation
        self._feed.begin_step()
        step = _ConstantStep(
            self._setup,
            self._feed,
            self._sums,
            _StepShape(self._policy.shards // self._setup.splits, accumulation, self._kept_open),
            scalars,
            self._before_wait,
            self._start_over,
        )
        step.open_ahead(in_use=plan.shards)
        for batch in step.run(plan.shards):
            self._compute(step, batch)
        outcome = step.outcome
        assert outcome is not None
        is_short = 0 < outcome.micro_batches < self._policy.shards
        if is_short and outcome.applied and not outcome.catching_up:
            self._sums.step_was_short()
        return outcome

    def _start_over(self) -> None:
        self.counted = []
        self._on_start_over()

    def _read(self, virtual_group: int) -> list[B]:
        return self._feed.read(virtual_group, self._accumulation)

    def _compute(self, step: _ConstantStep[B], batch: B) -> None:
        """Weigh one micro-batch, run its forward and backward, and record its loss."""
        tokens = step.weigh_ahead(self._count, batch)
        micro_batch = MicroBatch(
            batch,
            divisor=tokens or 1.0,
            virtual_group=step.accumulation.virtual_group if step.counts else None,
            more_follow=step.more_follow,
        )
        loss = self._feed.watch_forward(lambda: self._forward_backward(micro_batch)).detach().sum()
        step.add_loss(loss.double() * tokens * self._loss_share)
        if step.counts:
            self.counted.append(batch)


@dataclass(frozen=True, slots=True)
class _StepShape:
    virtual_groups: int
    accumulation: int
    """The number of micro-batches that the step takes from each of them."""
    kept_open: Collection[int]
    """The virtual groups that the front end has read."""


class _ConstantStep[B](StepRunner):
    """One step of a ``ConstantBatchRunner``. It counts the tokens of a round's micro-batches at once, in one collective."""

    def __init__(
        self,
        setup: StepSetup,
        feed: BatchFeed[B],
        sums: ModelSums,
        shape: _StepShape,
        scalars: Callable[[Mapping[str, int]], Mapping[str, float]],
        before_wait: Callable[[], None],
        on_start_over: Callable[[], None],
    ) -> None:
        super().__init__(setup, epoch=0, first_batch=0)
        self._on_start_over = on_start_over
        self._before_wait = before_wait
        self._feed = feed
        self._model_sums = sums
        self._shape = shape
        self._scalars = scalars
        self._uncounted: list[B] | None = None
        """The micro-batches of the running round, until they are counted. None while each is counted by itself."""
        self._tokens = 0.0
        """The tokens of this group's micro-batches that count."""
        self._ends: dict[str, int] = {}
        """The positions after this step of the virtual groups that this group has computed."""

    def open_ahead(self, in_use: Sequence[int]) -> list[int]:
        """Open the readers of the coming micro-batches in the background, and return the indices of those that are ready.

        The readers of the indices ``in_use`` are left alone, because opening them again would rewind them.
        """
        setup = self._setup
        coming = setup.calls.coming
        used = {*setup.by_virtual_group([*in_use, *_compared(setup)]), *self._shape.kept_open}
        ready = used.union(self._feed.open_ahead(sorted(setup.by_virtual_group(coming).keys() - used)))
        return [index for index in coming if index // setup.splits in ready]

    def _start_over(self) -> None:
        super()._start_over()
        self._tokens = 0.0
        self._ends = {}
        self._on_start_over()

    def _audit(self) -> Iterator[Any]:
        self._feed.opener.join()  # The helper thread could take random numbers that the result depends on.
        return super()._audit()

    def _accumulations(self, work: Mapping[int, Collection[int]]) -> list[tuple[int, Collection[int]]]:
        """Read all micro-batches of the round, so that ``weigh_ahead`` can count them together."""
        if self._setup.calls.exact is not None:
            # Each index is computed as if it were this group's only one.
            return [
                (virtual_group, (offset,))
                for virtual_group, offsets in work.items()
                for offset in sorted(offsets)
            ]
        self._uncounted = []
        for virtual_group, offsets in work.items():
            if virtual_group not in self._read_batches:
                self._read_batches[virtual_group] = self._setup.read(virtual_group)
            batches = self._read_batches[virtual_group]
            self._uncounted += [batches[place] for place in self._setup.places(len(batches), offsets)]
        # Only an accumulation that has batches can be the last, whose backward sends the gradients.
        return [one for one in super()._accumulations(work) if min(one[1]) < self._shape.accumulation]

    def seed_batch(self, *purpose: str) -> None:
        """Seed by the position in the data, since a constant batch has no epochs."""
        accumulation = self.accumulation
        if accumulation.role is Role.FILLS:
            self._feed.seed_forward(0, self.number, "audit")
        else:
            position = self._feed.position(accumulation.virtual_group, accumulation.index)
            self._feed.seed_forward(accumulation.virtual_group, position, "backward")

    def _place(self) -> BatchPlace:
        return self._feed.place(self.accumulation.virtual_group, self.accumulation.index)

    @property
    def counts(self) -> bool:
        """Whether the running micro-batch is part of the step."""
        return self.accumulation.role is Role.COUNTS

    @property
    def more_follow(self) -> bool:
        """See ``MicroBatch``."""
        is_in_round = self._uncounted is not None  # Not under exact sums, nor in a comparison.
        return is_in_round and self.counts and not self._is_last

    def weigh_ahead(self, count: Callable[[Sequence[B]], float], batch: B) -> float:
        """Return the number by which the summed loss of ``batch`` is divided. ``.grad`` remains a mean over tokens."""
        # scripting/watch/loss_collectives.py recognizes a collective in ``count`` by the name of this method.
        batches = [batch] if self._uncounted is None else self._uncounted
        if self.accumulation.role is Role.FILLS:
            return float(count(batches))
        if batches:
            tokens = float(count(batches))
            if self.counts:
                self._tokens += tokens
            total = self._weight + tokens
            if self._weight and tokens:
                self._model_sums.scale(self._weight / total)  # ``.grad`` is a mean over the earlier tokens.
            self._set_weight(total, total)
            batches.clear()
        return self._weight

    def add_loss(self, loss_sum: torch.Tensor) -> None:
        """Record this rank's part of the running micro-batch's summed loss."""
        self.note_loss(loss_sum)
        self.add({"loss_sum": loss_sum})

    def _batch_queued(self, share_done: float) -> None:
        """Read a part of the next step's micro-batches. The device's queue is too short to read all after the last backward."""
        if self.counts:
            self._feed.read_ahead(self.accumulation.virtual_group, self._shape.accumulation, share_done)
        if self._is_last:
            self._before_wait()

    def _check_batch(self) -> None:
        """Check nothing, because the loop is not the script's."""

    def _count_accumulation(self, virtual_group: int) -> None:
        super()._count_accumulation(virtual_group)
        self._ends[str(virtual_group)] = self._end_of(virtual_group)

    def _end_of(self, virtual_group: int) -> int:
        """Return the position of ``virtual_group`` after this step."""
        return self._feed.position(virtual_group, self._shape.accumulation)

    def _fill(self) -> Iterator[Any]:
        """Yield nothing, because no script's loop needs a batch."""
        return iter(())

    def _vote(self) -> StepOutcome:
        """Report which readers are open, and finish the step with this group's loss and new positions."""
        setup = self._setup
        setup.sums.vote_begins()
        if not self._ends:  # This group has no work, and may get some as soon as a reader is open.
            self._feed.opener.linger()
        computed = [int(virtual_group) * setup.splits for virtual_group in self._ends]
        setup.calls.opened(self.open_ahead(in_use=computed))
        loss_sum = self._totals().get("loss_sum", 0.0)
        losses = {
            "loss": loss_sum / (self._tokens or 1),
            "loss_sum": loss_sum,
            LOSS_SUM: loss_sum,
            LOSS_WEIGHT: self._tokens / setup.manager.ranks.size,
        }
        ends = self._ends
        if setup.calls.exact is not None and ends:
            # A step that is skipped must advance all virtual groups, also those of a group that has died in it.
            ends = {str(group): self._end_of(group) for group in range(self._shape.virtual_groups)}
        return setup.manager.finish_step({**self._scalars(dict(self._ends)), **losses}, ends)


class _SeedProposal(StepObserver):
    """Proposes this group's seed for the run, just before the first step."""

    stage = Stage.DATA

    def __init__(self, manager: Manager) -> None:
        self._manager = manager

    def first_start(self) -> None:
        propose_seed(self._manager, bool(self._manager.positions), CONSTANT_BATCH_SEED)


def _compared(setup: StepSetup) -> list[int]:
    """Return the index of the micro-batch that this group compares with another in the running step, if any."""
    order = setup.calls.proof
    return [] if order is None else [order.shard]


def _attach_reducer(manager: Manager, model: nn.Module) -> None:
    parameters = list(model.named_parameters())
    buffers = persistent_buffers(model)
    manager.attach(
        GradientReducer(
            parameters, check_finite=True, buffers=buffers, module=model, **manager.wire_options()
        )
    )


def _averages_ranks(module: nn.Module) -> bool:
    return isinstance(module, FSDPModule | nn.parallel.DistributedDataParallel)
