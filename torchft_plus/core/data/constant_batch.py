"""Steps with a constant global batch, however many groups are present. See docs/constant-batch.md."""

# A step is a part of its ConstantBatch:
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule

from torchft_plus.core.config.batch import ShardOptions
from torchft_plus.core.config.strict_table import load_table
from torchft_plus.core.data.policy import batch_policy
from torchft_plus.core.data.randomness.run_seed import propose_seed
from torchft_plus.core.data.randomness.seeding import generators_kept, host_states, seed_all, seed_of
from torchft_plus.core.data.sources.background_opener import BackgroundOpener
from torchft_plus.core.data.sources.opening import Openings
from torchft_plus.core.data.step import Role, Step, StepSetup
from torchft_plus.core.loggers import get_logger
from torchft_plus.core.manager.core.control_blocks import LOSS_SUM, LOSS_WEIGHT
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.run_record import SHARDS_SEED
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import ManagerError, StepOutcome, StepPlan
from torchft_plus.core.reduce.accumulation_sums import ModelSums
from torchft_plus.core.reduce.model_buffers import persistent_buffers
from torchft_plus.core.reduce.reducer import GradientReducer

logger = get_logger("core.data.constant_batch", former="data.constant_batch")

B = TypeVar("B")


class ConstantBatch(Generic[B]):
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

    _scalars_count_all_loads = True
    """The script's ``load`` and ``backward`` cannot tell a micro-batch that counts from one that is only compared."""

    _loads_audit_batch = True
    """If False, a subclass overrides ``_audit_batches``."""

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
        policy = self._policy = batch_policy(load_table(ShardOptions, options, "ConstantBatch"), shards)
        policy.proves_idle = self._scalars_count_all_loads
        policy.opens_ahead = open_shard is not None
        if attach and manager.attached:
            raise ManagerError(
                "ConstantBatch averages the gradients itself: do not wrap the model in DistributedDataParallel"
            )
        self._manager, self._model, self._stride = manager, model, stride
        self._load, self._count, self._backward = load, count, backward
        settings = job_of(manager).settings
        may_be_audited = policy.audit_every or settings.version
        self._audited = [load(0, 0)] if may_be_audited and self._loads_audit_batch else []
        manager.use_shards(policy)
        job_of(manager).parts.add(_SeedProposal(manager))
        self._openings = Openings(manager)
        self._opener = BackgroundOpener(open_shard, stride, self._openings)
        self._read_from: dict[int, int] = {}
        """Where the last accumulation of each virtual group began. It is the same on all ranks of the group."""
        if attach:
            parameters, buffers = list(model.named_parameters()), persistent_buffers(model)
            manager.attach(
                GradientReducer(
                    parameters, check_finite=True, buffers=buffers, module=model, **manager.wire_options()
                )
            )
        reducers = [attachment for attachment in manager.attached if isinstance(attachment, GradientReducer)]
        if not per_rank:
            for reducer in reducers:
                reducer.contribution.leave_ranks_to_script()
        self._sums = ModelSums(reducers, model, first_buffers=policy.top_up and not policy.max_micro_batches)
        self._setup = StepSetup(
            manager,
            job_of(manager).step.calls,
            self._sums,
            seed=0,
            virtual_rank=lambda virtual_group: virtual_group,
            open=self._await_opener,
            read=self._read,
            filler=self._audit_batches,
            is_stream=True,
            weighed=True,
        )
        self._starts: Mapping[str, int] = {}
        """The committed positions when the running step began."""
        self._counted: list[B] = []
        """The micro-batches of the running step whose gradients count."""
        self._counts_for: int | None = None
        """The virtual group of the running micro-batch, or None if its gradient does not count."""
        self._round_continues = False
        """Another micro-batch will add to the gradients before anything reads them."""
        self._batches_computed = 0
        self._draws_on_host = False
        """A forward was seen to use a generator from which a loader that opens in the background may draw too."""
        self._seed_rank = manager.ranks.rank if per_rank else 0
        """Ranks that may hold parts of one model must draw the same numbers."""
        self._reading_seed_rank = self._seed_rank
        """Ranks that share a batch must load the same one, even if their models draw different numbers."""
        ranks = settings.group_world_size
        # Scalars are summed over the ranks of a group, while their weights are averaged.
        self._loss_share = 1 / ranks if per_rank else 1.0
        if per_rank is None and attach and ranks > 1 and any(map(_averages_ranks, model.modules())):
            logger.warning(
                "FSDP2 and DDP average the gradients of a group's ranks by default, so a count that is summed over the ranks "
                "makes them too small. Pass per_rank=True to ConstantBatch and let count return the mean, or pass "
                "per_rank=False if the gradients are summed"
            )

    @property
    def opening(self) -> set[int]:
        """The virtual groups whose readers must stay open although this group does not hold them yet."""
        return {
            *self._setup.by_virtual_group([*self._setup.calls.coming, *self._compared]),
            *self._opener.running,
        }

    @property
    def _compared(self) -> list[int]:
        """The index of the micro-batch that this group compares with another in the running step, if any."""
        order = self._setup.calls.proof
        return [] if order is None else [order.shard]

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
        self._starts, self._counted = self._manager.positions, []
        self._open_ahead([*plan.shards, *self._compared])
        step = _MicroBatches(self, plan.shards, scalars)
        for batch in step:
            self._compute(step, batch)
        outcome = step.outcome
        assert outcome is not None
        if outcome.applied and not outcome.catching_up and 0 < outcome.micro_batches < self._policy.shards:
            self._sums.step_was_short()
        return outcome

    def _compute(self, step: _MicroBatches[B], batch: B) -> None:
        tokens = step.weigh_ahead(self._count, batch)
        self._batches_computed += 1
        is_watched = self._batches_computed.bit_count() == 1 and not (
            self._draws_on_host or self._opener.running
        )
        before = host_states() if is_watched else None
        self._counts_for = step._virtual_group if step.counts else None
        self._round_continues = step.round_continues
        loss = self._backward(batch, tokens or 1.0).detach().sum()
        self._draws_on_host |= is_watched and before != host_states()
        step.add_loss(loss.double() * tokens * self._loss_share)
        if step.counts:
            self._counted.append(batch)

    def _audit_batches(self) -> list[B]:
        return self._audited

    def _open_ahead(self, assigned: Sequence[int]) -> list[int]:
        """Open the readers of the coming virtual groups in the background. Return the micro-batch indices that are ready.

        The readers of ``assigned`` are in use, and opening them again would rewind them.
        """
        setup = self._setup
        used = setup.by_virtual_group(assigned).keys()
        ready = used | self._opener.advance(
            sorted(setup.by_virtual_group(setup.calls.coming).keys() - used), self._starts
        )
        return [index for index in setup.calls.coming if index // setup.splits in ready]

    def _await_opener(self, virtual_group: int) -> None:
        """Wait for the helper thread if it opens ``virtual_group``, or if it could take random numbers that a result depends on."""
        calls = self._setup.calls
        if virtual_group in self._opener.running:
            self._opener.wait()
        elif self._draws_on_host or calls.exact is not None or calls.proof is not None:
            self._opener.join()

    def _read(self, virtual_group: int) -> list[B]:
        start = self._starts.get(str(virtual_group), 0)
        is_open = self._read_from.get(virtual_group) in (start, start - self._setup.splits * self._stride)
        self._read_from[virtual_group] = start
        if is_open or not self._policy.opens_ahead:
            return self._read_accumulation(virtual_group, start)
        with self._openings.awaited():
            batches = self._read_first_accumulation(virtual_group, start)
            # A rank that went ahead would wait in a collective, whose timeout ends the process.
            job_of(self._manager).group.exchange(None)
        return batches

    def _read_first_accumulation(self, virtual_group: int, start: int) -> list[B]:
        return self._openings.retried(lambda: self._read_accumulation(virtual_group, start))

    def _read_accumulation(self, virtual_group: int, start: int) -> list[B]:
        with self._seeded(virtual_group, start):
            return self._load_accumulation(virtual_group, start)

    @contextmanager
    def _seeded(self, virtual_group: int, position: int) -> Generator[None]:
        with generators_kept():
            self._seed(virtual_group, position)
            yield

    def _load_accumulation(self, virtual_group: int, start: int) -> list[B]:
        """Return the micro-batches that a step takes from a virtual group: one for each of ``StepSetup.splits``."""
        return [self._load(virtual_group, start)]

    def _seed(self, virtual_group: int, position: int, *purpose: str) -> None:
        """Seed the global generators. A run that began in release 0.3.0 or earlier has no seed of its own."""
        of_run = job_of(self._manager).record.get(SHARDS_SEED)
        rank = self._seed_rank if purpose else self._reading_seed_rank
        seed_all(seed_of(virtual_group, position, rank, *purpose, *([] if of_run is None else [of_run])))


class _MicroBatches(Step, Generic[B]):
    """A step of a ``ConstantBatch``. It counts the tokens of all its micro-batches at once, which takes one collective."""

    def __init__(
        self,
        owner: ConstantBatch[B],
        shards: Sequence[int],
        scalars: Callable[[Mapping[str, int]], Mapping[str, float]],
    ) -> None:
        super().__init__(owner._setup, shards, epoch=0, first_batch=0)
        self._owner, self._scalars = owner, scalars
        self._uncounted: list[B] | None = None
        """The micro-batches of the running round, until they are counted. None while each is counted by itself."""
        self._tokens = 0.0
        self._ends: dict[str, int] = {}
        """The positions after this step of the virtual groups that this group has computed."""

    @property
    def counts(self) -> bool:
        """Whether the running micro-batch is part of the step."""
        return self._role is Role.COUNTS

    @property
    def round_continues(self) -> bool:
        """Whether another micro-batch will add to the gradients before anything reads them."""
        is_in_round = self._uncounted is not None  # Not under exact sums, nor in a comparison.
        return is_in_round and self.counts and not self._is_last

    def weigh_ahead(self, count: Callable[[Sequence[B]], float], batch: B) -> float:
        """Return the number by which the summed loss of ``batch`` is divided. ``.grad`` remains a mean over tokens."""
        batches = [batch] if self._uncounted is None else self._uncounted
        if self._role is Role.FILLS:
            return float(count(batches))
        if batches:
            tokens = float(count(batches))
            self._tokens += tokens if self.counts else 0.0
            if self._weight and tokens:
                self._owner._sums.scale(self._weight / (self._weight + tokens))
            self._set_weight(self._weight + tokens, self._weight + tokens)
            batches.clear()
        return self._weight

    def add_loss(self, loss_sum: torch.Tensor) -> None:
        """Record this rank's part of the running micro-batch's summed loss."""
        self._note_loss(loss_sum)
        self.add(loss_sum=loss_sum)

    def _accumulations(self, work: Mapping[int, Collection[int]]) -> list[tuple[int, Collection[int]]]:
        if self._setup.calls.exact is not None:
            # Each micro-batch is computed as if it were this group's only one.
            return [
                (virtual_group, (offset,))
                for virtual_group, offsets in work.items()
                for offset in sorted(offsets)
            ]
        self._uncounted = []
        for virtual_group, offsets in work.items():
            if virtual_group not in self._read_batches:
                self._read_batches[virtual_group] = self._setup.read(virtual_group)
            self._uncounted += [self._read_batches[virtual_group][offset] for offset in sorted(offsets)]
        return super()._accumulations(work)

    def _fill(self) -> Iterator[Any]:
        """A group without work computes nothing."""
        return iter(())

    def _audit(self) -> Iterator[Any]:
        self._owner._opener.join()
        return super()._audit()

    def _count_accumulation(self, virtual_group: int) -> None:
        super()._count_accumulation(virtual_group)
        self._ends[str(virtual_group)] = self._end_of(virtual_group)

    def _end_of(self, virtual_group: int) -> int:
        return self._owner._starts.get(str(virtual_group), 0) + self._setup.splits * self._owner._stride

    def _seed_batch(self, *purpose: str) -> None:
        owner = self._owner
        if self._role is Role.FILLS:
            owner._seed(0, self.number, "audit")
        else:
            start = owner._starts.get(str(self._virtual_group), 0)
            owner._seed(self._virtual_group, start + self._index * owner._stride, "backward")

    def _check_batch(self) -> None:
        self._setup.sums.batch_ended()

    def _finish(self) -> StepOutcome:
        owner, setup = self._owner, self._setup
        setup.sums.vote_begins()
        if not self._ends:
            owner._opener.linger()
        setup.calls.opened(
            owner._open_ahead(
                [*(int(virtual_group) * setup.splits for virtual_group in self._ends), *owner._compared]
            )
        )
        loss_sum = self._totals().get("loss_sum", 0.0)
        own = {"loss": loss_sum / (self._tokens or 1), "loss_sum": loss_sum}
        own |= {LOSS_SUM: loss_sum, LOSS_WEIGHT: self._tokens / setup.manager.ranks.size}
        ends = self._ends
        if setup.calls.exact is not None and ends:
            # A step that is skipped must advance all virtual groups, also those of a group that has died in it.
            ends = {
                str(virtual_group): self._end_of(virtual_group)
                for virtual_group in range(owner._policy.shards // setup.splits)
            }
        return setup.manager.finish_step({**self._scalars(dict(self._ends)), **own}, ends)


class _SeedProposal(StepObserver):
    stage = Stage.DATA

    def __init__(self, manager: Manager) -> None:
        self._manager = manager

    def first_start(self) -> None:
        propose_seed(self._manager, bool(self._manager.positions), SHARDS_SEED)


def _averages_ranks(module: nn.Module) -> bool:
    return isinstance(module, FSDPModule | nn.parallel.DistributedDataParallel)
