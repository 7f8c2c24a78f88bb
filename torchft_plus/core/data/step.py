"""Runs one optimizer step as an iterator over batches.

The iteration ends when the groups have voted. So a *top-up*, in which a group takes over micro-batches from one that has
failed, only yields more batches.

``Step`` is what a script sees. ``StepRunner`` does the work, and its ``run`` shows the order of a step's parts. A
framework's loop needs more than a script, and gets that from ``StepControl``.

An *accumulation* is the micro-batches that one virtual rank has in a step. A group computes one accumulation after the
other. The quorum assigns the work by micro-batch index, which ``StepSetup.splits`` explains.

A returning group proves itself by repeating work that another group, its *witness*, computes too. For that, the witness
keeps one of the returning group's micro-batches for one more step, or a whole accumulation if those are not split. With
``ConstantBatch``, the returning group gets no other work in that step, so that the script's own sums never include a
repeated micro-batch.
"""

from __future__ import annotations

import contextlib
import copy
import math
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NoReturn, Protocol

import torch

from torchft_plus.core.data.checks.batch_digest import contents_of
from torchft_plus.core.data.checks.fingerprint import MAX_NORMS, fingerprint, gradient_result
from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.core.manager.job.bad_batches import BatchPlace
from torchft_plus.core.manager.job.batch_blame import BatchBlame
from torchft_plus.core.manager.job.saves.last_copy import LastCopy
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.protocol.control_blocks import LOSS_WEIGHT, script_scalars
from torchft_plus.core.manager.protocol.frame_validation import MAX_WEIGHT
from torchft_plus.core.manager.protocol.proof import REPEATS
from torchft_plus.core.manager.training.exact_step import LEAST_WEIGHT
from torchft_plus.core.manager.training.outcome import StepOutcome, UnsupportedLoopError
from torchft_plus.core.manager.training.shard_step import StepCalls
from torchft_plus.core.reduce.accumulation_sums import AccumulationSums
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.pb import peer_pb2 as pb


class Role(Enum):
    """Why an accumulation is computed."""

    COUNTS = auto()
    """Its gradients are part of the step."""
    FILLS = auto()
    """It is for an audit, or for a group without work, so that the loop's variables exist. Its gradients are dropped."""
    PROVES = auto()
    """It repeats another group's accumulation in every detail, to be compared with that. Its gradients are dropped too."""


class BatchSample(Protocol):
    """Records the first batch after a save, or compares it in a job that resumes from there."""

    wants_repeat: bool
    """The compared accumulation must be dropped, and computed again."""

    @property
    def expected_group(self) -> int | None:
        """The virtual group whose first batch is compared in the running step, if any."""
        ...

    def watches(self, microbatch: int) -> bool:
        """Return whether ``computed`` must follow the first batch of this virtual group, if that begins the step."""
        ...

    def computed(
        self, microbatch: int, gradients: Sequence[torch.Tensor], loss: float, ends_turn: bool
    ) -> None:
        """Take the result of a batch that is watched."""
        ...


@dataclass(slots=True)
class StepSetup:
    """What the steps of one loader have in common."""

    manager: Manager
    calls: StepCalls
    sums: AccumulationSums
    seed: int
    virtual_rank: Callable[[int], int]
    """Returns the virtual rank that this rank acts as for a virtual group."""
    open: Callable[[int], None]
    """Prepares a virtual group for reading in the running step."""
    read: Callable[[int], list[Any]]
    """Returns this rank's batches of a virtual group in the running step. The list is empty if the virtual group has ended."""
    filler: Callable[[], list[Any]]
    """Returns copies of one batch, which is the same in all groups."""
    splits: int = 1
    """How many micro-batch indices each virtual group has, and so how many groups can work on one accumulation.

    Index n belongs to virtual group ``n // splits``, and has the *offset* ``n % splits``. It stands for the micro-batches
    ``accumulation[offset::splits]``. With 1, an index stands for a whole accumulation.
    """
    is_stream: bool = False
    """Reading a batch again may take long."""
    is_repeatable: Callable[[], bool] = lambda: True
    """Returns False if two healthy processes may read different batches at one position, as with an unseeded shuffle."""
    weighed: bool | None = None
    """Whether the script calls ``Step.weigh``. None until a batch has had a backward."""
    sample: BatchSample | None = None
    """Set in a job with a named autosave."""
    leave: Callable[[], NoReturn] | None = None
    """Set when the group has left. A last step then yields one batch for ``sample``, and calls this."""
    keeps_whole: Callable[[], bool] = lambda: False
    """Returns whether offset 0 stands for the whole accumulation, and the others for nothing. All groups must agree."""

    def places(self, batches: int, offsets: Collection[int] | None) -> list[int]:
        """Return the places of these offsets' micro-batches in an accumulation of ``batches``. None stands for all."""
        splits = 1 if self.splits == 1 or self.keeps_whole() else self.splits
        return [index for index in range(batches) if offsets is None or index % splits in offsets]

    def by_virtual_group(self, assigned: Sequence[int]) -> dict[int, set[int]]:
        """Return the offsets of the ``assigned`` micro-batch indices, by virtual group."""
        offsets: dict[int, set[int]] = {}
        for index in assigned:
            offsets.setdefault(index // self.splits, set()).add(index % self.splits)
        return offsets


@dataclass(slots=True)
class Accumulation:
    """The accumulation that a step is computing, or has computed last. It has no batches before the first one."""

    role: Role = Role.FILLS
    virtual_group: int = 0
    virtual_rank: int = 0
    """The rank of the stock job whose accumulation this is."""
    batches: list[Any] = field(default_factory=list)
    """All its batches. If the groups split accumulations, others may compute some of them."""
    own: Sequence[int] = ()
    """The places in ``batches`` of those that this group computes, in ascending order."""
    index: int = 0
    """The place in ``batches`` of the running batch. It is one of ``own``."""


class Step:
    """The batches that this group computes for one optimizer step. There is always at least one.

    Each virtual rank has ``accumulate`` micro-batches in a step, or fewer at the end of an epoch. The iteration yields those
    of one virtual rank after the other, including those of a group that fails meanwhile. When it ends, ``.grad`` holds the
    average over all virtual ranks of the job. It can be continued by a second ``for``, or by ``next``.

    Attributes:
        number: the number of steps that the run has committed before this one.
        epoch: the epoch, from 0.
        outcome: how the step ended. None until the iteration has ended.
        sums: the results of ``add`` once the iteration has ended. They are NaN if the step was not applied.
    """

    def __init__(self, turns: StepSetup, shards: Sequence[int], epoch: int, first_batch: int) -> None:
        # The arguments keep their released names.
        self._runner = StepRunner(turns, epoch, first_batch)
        self._batches = self._run(shards)
        self.number = self._runner.number
        self.epoch = epoch
        self.outcome: StepOutcome | None = None
        self.sums: dict[str, float] = {}

    def _run(self, planned: Sequence[int]) -> Iterator[Any]:
        yield from self._runner.run(planned)
        self.outcome = self._runner.outcome
        self.sums = self._runner.sums

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._batches)

    def weigh(self, tokens: float | torch.Tensor) -> None:
        """Say that this batch's loss is a mean over ``tokens`` tokens. Call it for every batch, before the backward.

        The step's gradient is then that of the mean over all tokens of the job. Do not divide the loss by ``accumulate``.

        Args:
            tokens: a number from 0 up. Ranks that compute one gradient together, as under FSDP2, must pass the same one.

        Raises:
            UnsupportedLoopError: no batch is running, or its backward has run.
        """
        self._runner.weigh(float(tokens), whole_accumulation=False)

    def add(self, **values: float | torch.Tensor) -> None:
        """Add numbers to ``sums``, which totals them over all batches of all virtual ranks.

        The console and the report show the sum of ``loss`` divided by that of ``batches``, or else the mean of ``loss``.

        Raises:
            UnsupportedLoopError: no batch is running.
        """
        self._runner.add(values)


class StepControl(Protocol):
    """What a framework's loop needs from a ``Step`` beyond its public members."""

    advice: str
    """Ends the errors about what the script has done with a batch, and names the framework's way to do it."""

    @property
    def accumulation(self) -> Accumulation:
        """The running accumulation. Only the step changes it."""
        ...

    def seed_batch(self, *purpose: str) -> None:
        """Seed the global generators for the running batch. Each ``purpose`` gives other numbers."""
        ...

    def weigh(self, tokens: float, whole_accumulation: bool) -> None:
        """See ``Step.weigh``. With ``whole_accumulation``, the losses of all its batches add up to a mean over ``tokens``."""
        ...

    def note_loss(self, loss: float | torch.Tensor) -> None:
        """Record the running batch's loss, in case it is compared with that of another group or an earlier job."""
        ...


def control_of(step: Step) -> StepControl:
    """Return the ``StepControl`` of ``step``. This is a function because a member would be part of the public API."""
    return step._runner  # pyright: ignore[reportPrivateUsage]


class StepRunner:
    """Yields the batches of one step, and votes. The caller runs the forward and the backward of each batch.

    Args:
        setup: what the steps of the loader have in common.
        epoch: the epoch, from 0.
        first_batch: how many batches of each virtual rank the epoch had before this step.
    """

    def __init__(self, setup: StepSetup, epoch: int, first_batch: int) -> None:
        self._setup = setup
        self._epoch = epoch
        self._first_batch = first_batch
        self._forwards = attributes_of(setup.manager.state).forwards
        self._blame = job_of(setup.manager).parts.get(BatchBlame)
        self.number = setup.manager.current_step()
        self.advice = ""
        """See ``StepControl``."""
        self.accumulation = Accumulation()
        self._had_batches = False
        """Whether the last ``_yield_accumulation`` had a batch for this group. If not, ``accumulation`` is an earlier one."""
        self._read_batches: dict[int, list[Any]] = {}
        """By virtual group, the accumulations that were computed only in part. A top-up may need the rest."""
        self._is_last = False
        """Whether the running batch is the last before a vote, so that its backward sends the gradients."""
        self._is_weighed = False
        """Whether ``weigh`` was called for the running batch."""
        self._weight = 0.0
        """This rank's weight so far, including the running batch."""
        self._weight_before_batch = 0.0
        self._weight_before_accumulation = 0.0
        self._losses: list[float | torch.Tensor] | None = None
        """The losses of the running accumulation, if it is compared with another group's."""
        self._added: dict[str, list[float | torch.Tensor]] = {}
        """By name, the values that ``add`` got for the batches that count."""
        self.outcome: StepOutcome | None = None
        """See ``Step``."""
        self.sums: dict[str, float] = {}
        """See ``Step``."""

    def run(self, planned: Sequence[int]) -> Iterator[Any]:
        """Yield the step's batches until the groups have voted. ``planned`` has this group's micro-batch indices."""
        setup = self._setup
        order = setup.calls.proof
        setup.sums.step_begins()
        setup.calls.allow_start_over()
        if setup.leave is not None:
            yield from self._yield_one_batch(planned[0] // setup.splits)
            setup.leave()
        if setup.calls.audit_is_due:
            yield from self._audit()

        # A batch that is compared comes first, while its gradient can still be told from those of the others.
        remaining = planned
        if order is not None and order.repeats:
            yield from self._prove(order)
        elif order is not None and order.shard in planned:
            yield from self._witness(order)
            remaining = [index for index in planned if index != order.shard]
        elif (group := self._expected_group(planned)) is not None:
            yield from self._yield_expected(group, setup.by_virtual_group(planned)[group])
            remaining = [index for index in planned if index // setup.splits != group]

        yield from self._compute(remaining, has_work=bool(planned))
        outcome = self._vote()
        while (
            outcome.top_up
        ):  # This group takes over the micro-batches of one that has failed, or repeats its own.
            if setup.calls.starts_over:
                self._start_over()
            else:
                job_of(setup.manager).parts.get(LastCopy).before_taking_over(outcome.top_up)
            yield from self._compute(outcome.top_up, has_work=True)
            outcome = self._vote()

        self._read_batches = {}
        self.outcome = outcome
        unknown = script_scalars(dict.fromkeys(self._added, math.nan))
        self.sums = unknown | (outcome.scalars if outcome.applied else {})

    def _start_over(self) -> None:
        """Forget the batches of this step, because their gradient was not finite (rule M11)."""
        self._setup.sums.step_begins()
        self.accumulation = Accumulation()
        self._read_batches = {}
        self._weight = 0.0
        self._added.clear()

    # --- a round: the micro-batches before one vote ---

    def _compute(self, assigned: Sequence[int], has_work: bool) -> Iterator[Any]:
        """Yield the micro-batches of the ``assigned`` indices."""
        setup = self._setup
        work = setup.by_virtual_group(assigned)
        for virtual_group in work:
            if virtual_group not in self._read_batches:
                setup.open(virtual_group)
        with setup.calls.computing():
            accumulations = self._accumulations(work)
            for done, (virtual_group, offsets) in enumerate(accumulations, 1):
                batches = self._take(virtual_group)
                is_last = done == len(accumulations)
                yield from self._yield_accumulation(Role.COUNTS, virtual_group, batches, offsets, is_last)
                self._count_accumulation(virtual_group)
            if work:
                self._await_device()
        if not self.accumulation.batches:
            yield from self._fill()
        if has_work and self.accumulation.role is not Role.COUNTS:
            # Its virtual groups had no batch left. It still contributes, so that their end is committed.
            setup.sums.clear()
            self.accumulation.role = Role.COUNTS
            self._is_last = False
            self._set_weight(0.0, 0.0)

    def _accumulations(self, work: Mapping[int, Collection[int]]) -> list[tuple[int, Collection[int]]]:
        """Return the accumulations of a round, each as a virtual group and the offsets to compute."""
        return list(work.items())

    def _take(self, virtual_group: int) -> list[Any]:
        """Return the batches of an opened virtual group's accumulation."""
        if virtual_group not in self._read_batches:
            self._read_batches[virtual_group] = self._setup.read(virtual_group)
        if self._setup.splits > 1:
            return self._read_batches[virtual_group]  # A top-up may need other offsets.
        return self._read_batches.pop(virtual_group)

    def _yield_accumulation(
        self,
        role: Role,
        virtual_group: int,
        batches: list[Any],
        offsets: Collection[int] | None,
        is_last: bool = False,
    ) -> Generator[Any]:
        """Yield the micro-batches of ``offsets``, or all for None. Only with ``is_last`` does the backward send gradients."""
        setup = self._setup
        own = setup.places(len(batches), offsets)
        self._had_batches = bool(own)
        if not own:
            return
        # Only the gradient of a first batch can be told from the others.
        is_first = self.accumulation.role is not Role.COUNTS
        may_sample = setup.sample is not None and is_first and role is not Role.FILLS
        if is_first and self.accumulation.batches:
            setup.sums.clear()  # These gradients are of an accumulation that does not count.
        self._begin_accumulation(
            Accumulation(role, virtual_group, setup.virtual_rank(virtual_group), batches, own, own[0])
        )
        for done, index in enumerate(own, 1):
            self.accumulation.index = index
            self._is_last = is_last and done == len(own)
            with generators_kept():
                self._begin_batch(share_done=done / len(batches))
                is_sampled = may_sample and index == 0
                with self._sampling() if is_sampled else contextlib.nullcontext():
                    self._blame.computing = None if role is Role.FILLS else self._place()
                    yield batches[index]
                    self._blame.computing = None
                    self._end_batch()
            self._batch_queued(share_done=done / len(own))
        self._forwards.accumulation_ended()

    def _place(self) -> BatchPlace:
        """Return where the running batch is in the data."""
        running = self.accumulation
        position = self._first_batch + running.index
        return BatchPlace(running.virtual_group, running.virtual_rank, position, self._epoch)

    def _batch_queued(self, share_done: float) -> None:
        """Use the time in which the device computes a batch, which completes this share of the group's part in an accumulation."""

    def _begin_accumulation(self, accumulation: Accumulation) -> None:
        setup = self._setup
        counts = accumulation.role is Role.COUNTS
        self.accumulation = accumulation
        self._weight_before_accumulation = self._weight
        setup.sums.accumulation_begins(counts=counts)
        if setup.calls.policy.shards:  # An elastic job has no stock job to follow.
            ranks = setup.manager.ranks
            is_whole = len(accumulation.own) == len(accumulation.batches)
            self._forwards.accumulation_begins(
                accumulation.virtual_group * ranks.size + ranks.rank, counts, is_whole
            )

    def _count_accumulation(self, virtual_group: int) -> None:
        """Keep the result of the accumulation that was just computed, unless it had no batch."""
        if not self._had_batches:
            return
        setup = self._setup
        setup.sums.accumulation_ended(virtual_group)
        if exact := setup.calls.exact:
            index = virtual_group * setup.splits + self.accumulation.index % setup.splits
            exact.add_accumulation(index, setup.sums.unit, self._weight or LEAST_WEIGHT)
            exact.numbers = self._added
            # Every accumulation counts from 0, so that no rounding depends on the accumulations before it.
            self._weight = 0.0

    def _await_device(self) -> None:
        """Wait for the GPU if its time is measured, or has to be waited for anyway to read the results of ``add``."""
        if not torch.cuda.is_initialized():
            return
        unread = {
            (name, place): value.reshape(())
            for name, added in self._added.items()
            for place, value in enumerate(added)
            if type(value) is torch.Tensor and value.is_cuda and value.numel() == 1
        }
        if unread or self._setup.calls.balances:
            numbers = self._setup.sums.await_gpu(list(unread.values()))
            for (name, place), number in zip(unread, numbers, strict=True):
                self._added[name][place] = number

    def _fill(self) -> Iterator[Any]:
        """Yield a batch that does not count, so that the loop's variables exist in a group without work."""
        yield from self._yield_accumulation(Role.FILLS, 0, self._setup.filler(), None)

    def _vote(self) -> StepOutcome:
        """Average the gradients with the other groups, and vote. The outcome may ask for a top-up."""
        setup = self._setup
        setup.sums.vote_begins()
        # Readers seed the global generators, so they open on this thread.
        setup.calls.opened(setup.calls.coming)
        totals = self._totals()
        if "loss" in totals and "batches" not in totals:
            totals[LOSS_WEIGHT] = len(self._added["loss"])
        return setup.manager.finish_step(totals)

    def _totals(self) -> dict[str, float]:
        """Return this rank's sum for each name that was passed to ``add``."""
        return {name: sum(map(float, some)) for name, some in self._added.items()}

    # --- one batch ---

    def _begin_batch(self, share_done: float) -> None:
        """Seed and weigh the next batch. With it, this group has computed ``share_done`` of the accumulation."""
        setup = self._setup
        self.seed_batch()
        self._weight_before_batch = self._weight
        self._is_weighed = False
        if self.accumulation.role is Role.FILLS:
            setup.calls.micro_batch_begins(0.0, last=False)
        elif setup.weighed:
            self._set_weight(setup.sums.unit, self._weight)  # ``weigh`` will add this batch.
        else:
            self._set_weight(1.0, self._weight_before_accumulation + share_done)
        setup.sums.batch_begins()

    def seed_batch(self, *purpose: str) -> None:
        """See ``StepControl``."""
        batch = self._first_batch + self.accumulation.index
        seed_all(seed_of(self._setup.seed, self.accumulation.virtual_rank, self._epoch, batch, *purpose))

    def weigh(self, tokens: float, whole_accumulation: bool) -> None:
        """See ``StepControl``."""
        sums = self._setup.sums
        accumulation = self.accumulation
        if not 0 <= tokens <= MAX_WEIGHT:
            raise ValueError(f"tokens is {tokens}: it must be a finite number from 0 to {MAX_WEIGHT}")
        if not sums.in_batch or sums.has_backward:
            raise UnsupportedLoopError("call step.weigh() inside `for batch in step`, before the backward")
        if accumulation.role is Role.FILLS:
            return
        self._is_weighed = True
        if whole_accumulation:
            done = accumulation.own.index(accumulation.index) + 1
            weight = self._weight_before_accumulation + tokens * done / len(accumulation.batches)
        else:
            weight = self._weight_before_batch + tokens
        self._set_weight(tokens, weight)

    def _set_weight(self, unit: float, weight: float) -> None:
        """Make the next backward count with the weight ``unit``, which brings this rank's total to ``weight``."""
        self._weight = weight
        if unit or not weight:  # A batch without tokens adds zeros, whatever the unit.
            self._setup.sums.set_unit(unit or LEAST_WEIGHT)
        counted = (weight or LEAST_WEIGHT) if self.accumulation.role is Role.COUNTS else 0.0
        self._setup.calls.micro_batch_begins(counted, self._is_last)

    def add(self, values: Mapping[str, float | torch.Tensor]) -> None:
        """See ``Step.add``."""
        if not self._setup.sums.in_batch:
            raise UnsupportedLoopError("call step.add() inside `for batch in step`")
        if "loss" in values:
            self.note_loss(values["loss"])
        for name, value in values.items():
            added = self._added.setdefault(name, [])
            if self.accumulation.role is Role.COUNTS:
                added.append(_kept(value))

    def note_loss(self, loss: float | torch.Tensor) -> None:
        """See ``StepControl``."""
        if self._losses is not None:
            self._losses.append(_kept(loss))

    def _end_batch(self) -> None:
        try:
            self._setup.sums.batch_ended()
            self._check_batch()
        except UnsupportedLoopError as error:
            if not self.advice:
                raise
            raise UnsupportedLoopError(f"{error}. {self.advice}") from None

    def _check_batch(self) -> None:
        """Raise an error if the script has done something with the batch that gives another result than the stock job's."""
        setup = self._setup
        if setup.calls.has_own_reductions:
            raise UnsupportedLoopError(
                "manager.allreduce() cannot be used with loader.steps(), because the groups compute different numbers "
                "of batches: sum numbers with step.add()"
            )
        if self.accumulation.role is Role.FILLS or not setup.sums.has_backward:
            return
        if setup.calls.weight not in (0.0, self._weight or LEAST_WEIGHT):
            raise UnsupportedLoopError(
                "with loader.steps(), call step.weigh() in place of manager.set_weight()"
            )
        if setup.weighed not in (None, self._is_weighed):
            raise UnsupportedLoopError(
                "step.weigh() was called for some batches only: call it for every batch"
            )
        setup.weighed = self._is_weighed

    # --- an audit ---

    def _audit(self) -> Iterator[Any]:
        """Yield the batch that all groups compute, and report the fingerprint of its gradients."""
        setup = self._setup
        yield from self._yield_accumulation(Role.FILLS, 0, setup.filler(), None)
        with generators_kept():
            self.seed_batch()
            setup.calls.audited(fingerprint(setup.sums.gradients()))
        setup.sums.accumulation_dropped()

    # --- the proof of a returning group (rule M29) ---

    def _prove(self, order: pb.ProofOrder) -> Iterator[Any]:
        """Compute another group's micro-batch, to be proven or as a second witness. After a difference, read it again too."""
        setup = self._setup
        results: list[pb.TurnResult] = []
        virtual_group, offset = divmod(order.shard, setup.splits)
        is_thorough = order.repeats != REPEATS
        if not is_thorough:
            reads = 1
        elif setup.is_stream:
            reads = REPEATS  # Each further read may take long.
        else:
            reads = order.repeats
        with setup.manager.phase("repeating a batch") if is_thorough else contextlib.nullcontext():
            for repeat in range(order.repeats):
                if repeat < reads:
                    self._read_anew(virtual_group)
                batches = self._copy_of(virtual_group)
                yield from self._compare(Role.PROVES, virtual_group, batches, offset, results)
                setup.sums.accumulation_dropped()
                self._weight = 0.0
        setup.calls.compared(results, setup.sums.names[:MAX_NORMS])

    def _witness(self, order: pb.ProofOrder) -> Iterator[Any]:
        """Compute this group's own micro-batch that another group repeats, and report its result."""
        setup = self._setup
        results: list[pb.TurnResult] = []
        virtual_group, offset = divmod(order.shard, setup.splits)
        setup.open(virtual_group)
        with setup.calls.computing():
            yield from self._compare(Role.COUNTS, virtual_group, self._take(virtual_group), offset, results)
            self._count_accumulation(virtual_group)
            self._await_device()
        setup.calls.compared(results, ())

    def _compare(
        self, role: Role, virtual_group: int, batches: list[Any], offset: int, results: list[pb.TurnResult]
    ) -> Iterator[Any]:
        """Yield the micro-batches of one offset, and append their result to ``results``."""
        setup = self._setup
        sums = setup.sums
        own = [batches[index] for index in setup.places(len(batches), (offset,))]
        digest = _digest(own)  # Before the script gets a batch, which it may change.
        self._losses = []
        yield from self._yield_accumulation(role, virtual_group, batches, (offset,))
        gradients = sums.gradients() if own else []
        result = gradient_result(gradients, sums.unit, sums.reduced_buffers(), setup.manager.ranks.rank)
        result.batches = len(own)
        result.data = digest
        result.loss = sum(map(_as_float, self._losses))
        result.data_varies = not setup.is_repeatable()
        result.drifts = bool(self._forwards.drifting)
        results.append(result)
        self._losses = None

    def _read_anew(self, virtual_group: int) -> None:
        self._setup.open(virtual_group)
        self._read_batches[virtual_group] = self._setup.read(virtual_group)

    def _copy_of(self, virtual_group: int) -> list[Any]:
        """Return batches that the script may change. Those in ``_read_batches`` remain unchanged for a repeat."""
        batches = self._read_batches[virtual_group]
        try:
            return copy.deepcopy(batches)
        except Exception:  # noqa: BLE001 - A batch may be any object of the script's.
            self._read_anew(virtual_group)
            return batches

    # --- the proof of a resumed job ---

    def _yield_one_batch(self, virtual_group: int) -> Iterator[Any]:
        """Yield the first batch of an accumulation, whose other batches a framework may count."""
        self._setup.open(virtual_group)
        batches = self._take(virtual_group)
        if self._setup.sample is None or not self._setup.sample.watches(virtual_group):
            return
        with contextlib.closing(
            self._yield_accumulation(Role.PROVES, virtual_group, batches, None)
        ) as accumulation:
            yield next(accumulation)
            next(accumulation, None)

    def _expected_group(self, planned: Sequence[int]) -> int | None:
        """Return the virtual group whose first batch ``StepSetup.sample`` compares, if this group computes that batch."""
        sample = self._setup.sample
        group = sample.expected_group if sample else None
        if group is None:
            return None
        first_index = group * self._setup.splits
        return group if first_index in planned else None

    def _yield_expected(self, virtual_group: int, offsets: Collection[int]) -> Iterator[Any]:
        """Compute an accumulation as often as ``StepSetup.sample`` wants. Only the last time counts."""
        setup = self._setup
        sample = setup.sample
        assert sample is not None
        self._read_anew(virtual_group)
        with setup.calls.computing():
            while True:
                yield from self._yield_accumulation(
                    Role.COUNTS, virtual_group, self._copy_of(virtual_group), offsets
                )
                if not sample.wants_repeat:
                    break
                # With this role, the next ``_yield_accumulation`` drops the gradients.
                self.accumulation.role = Role.PROVES
                self._weight = 0.0
                self._added.clear()
            self._count_accumulation(virtual_group)
            self._await_device()

    @contextlib.contextmanager
    def _sampling(self) -> Generator[None]:
        """Give ``StepSetup.sample`` the result of the batch that the block yields, if it wants that."""
        setup = self._setup
        virtual_group = self.accumulation.virtual_group
        if setup.sample is None or not setup.sample.watches(virtual_group):
            yield
            return
        compared = self._losses
        losses = [] if compared is None else compared
        self._losses = losses
        yield
        self._losses = compared
        is_only_batch = len(self.accumulation.own) == 1
        setup.sample.computed(
            virtual_group, setup.sums.gradients(), sum(map(_as_float, losses)), is_only_batch
        )


def _kept(value: float | torch.Tensor) -> float | torch.Tensor:
    """Return a copy of ``value``. A tensor is read only when the step ends, so that the host does not wait here."""
    return value.detach().clone() if isinstance(value, torch.Tensor) else float(value)


def _as_float(loss: float | torch.Tensor) -> float:
    return float(local_part(loss).sum()) if isinstance(loss, torch.Tensor) else loss


def _digest(batches: list[Any]) -> int:
    """Return a digest of the contents of ``batches``, or 0 if they cannot be read."""
    try:
        return seed_of(*contents_of(batches))
    except (RuntimeError, TypeError, ValueError):  # For example, a sparse tensor.
        return 0
