"""A step is an iterator over batches. It ends when the groups have voted, so a top-up is only more batches.

While a returning group proves itself, the older group keeps one of its micro-batches for one more step. Under the
frameworks, and in a loop with buffers or a stream, it keeps all accumulated batches of one virtual rank. With
``ConstantBatch`` it keeps the whole share, so that the script's own sums never include a repeated batch.
"""

from __future__ import annotations

import contextlib
import copy
import math
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, NoReturn

import torch

from torchft_plus.data.checks.batch_digest import contents_of
from torchft_plus.data.checks.fingerprint import MAX_NORMS, fingerprint, turn_result
from torchft_plus.data.checks.resume_sample import ResumeSample
from torchft_plus.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.manager.core.border import MAX_WEIGHT
from torchft_plus.manager.core.proof import REPEATS
from torchft_plus.manager.manager import Manager
from torchft_plus.manager.training.exact_step import LEAST_WEIGHT
from torchft_plus.manager.training.outcome import StepOutcome, UnsupportedLoopError
from torchft_plus.manager.training.shard_step import TurnCalls
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.reduce.local_tensors import local_part
from torchft_plus.reduce.turn_sums import TurnSums
from torchft_plus.state.model.registry import attributes_of


class Role(Enum):
    """Why a turn is computed."""

    COUNTS = auto()
    """Its gradients are part of the step."""
    FILLS = auto()
    """It is for an audit, or for a group without work, so that the loop's variables exist. Its gradients are dropped."""
    PROVES = auto()
    """It repeats another group's turn in every detail, to be compared with that. Its gradients are dropped too."""


@dataclass(slots=True)
class Turns:
    """What the steps of one loader have in common."""

    manager: Manager
    calls: TurnCalls
    sums: TurnSums
    seed: int
    virtual_rank: Callable[[int], int]
    """Returns the virtual rank that this rank plays for a shard."""
    open: Callable[[int], None]
    """Prepares a shard for reading in the running step."""
    read: Callable[[int], list[Any]]
    """Returns this rank's batches of a shard in the running step. The list is empty if the shard has ended."""
    filler: Callable[[], list[Any]]
    """Returns copies of one batch, which is the same in all groups."""
    parts: int = 1
    """The quorum deals each turn in this many parts. Its number n stands for part ``n % parts`` of shard ``n // parts``."""
    is_stream: bool = False
    """Reading a batch again may take long."""
    is_repeatable: Callable[[], bool] = lambda: True
    """Returns False if two healthy processes may read different batches at one position, as with an unseeded shuffle."""
    weighed: bool | None = None
    """Whether the script calls ``Step.weigh``. None until a batch has had a backward."""
    sample: ResumeSample | None = None
    """Set in a job with a named autosave."""
    leave: Callable[[], NoReturn] | None = None
    """Set when the group has left. A last step then yields one batch for ``sample``, and calls this."""

    def by_shard(self, dealt: Sequence[int]) -> dict[int, set[int]]:
        """Return the parts of each shard's turn that the quorum's numbers stand for. Batch i is in part ``i % parts``."""
        shards: dict[int, set[int]] = {}
        for number in dealt:
            shards.setdefault(number // self.parts, set()).add(number % self.parts)
        return shards


class Step:
    """The batches that this group computes for one optimizer step. There is always at least one.

    A *turn* is the batches of one virtual rank: ``accumulate`` of them, or fewer at the end of an epoch. The iteration
    yields one turn after the other, also those of a group that fails meanwhile. When it ends, ``.grad`` holds the
    average over all virtual ranks of the job. It can be continued by a second ``for``, or by ``next``.

    Attributes:
        number: the number of steps that the run has committed before this one.
        epoch: the epoch, from 0.
        outcome: how the step ended. None until the iteration has ended.
        sums: the results of ``add`` once the iteration has ended. They are NaN if the step was not applied.
    """

    def __init__(self, turns: Turns, shards: Sequence[int], epoch: int, first_batch: int) -> None:
        self._turns = turns
        self._forwards = attributes_of(turns.manager.state).forwards
        self.number, self.epoch = turns.manager.current_step(), epoch
        self._first_batch = first_batch
        """How many batches of each virtual rank the epoch had before this step."""
        self._turn: list[Any] = []
        """The batches of the running turn."""
        self._index = self._virtual_rank = 0
        """The place of the running batch in ``_turn``, and the rank of the stock job whose turn that is."""
        self._played: Sequence[int] = ()
        """The places in ``_turn`` of the batches that this group computes."""
        self._shard = 0
        self._role = Role.FILLS
        self._read_turns: dict[int, list[Any]] = {}
        """The batches of those shards that may be needed again in this step, because only some parts were computed."""
        self._losses: list[float | torch.Tensor] | None = None
        """The losses of the running turn, if it is compared with another group's."""
        self.outcome: StepOutcome | None = None
        self.sums: dict[str, float] = {}
        self._added: dict[str, list[float | torch.Tensor]] = {}
        self._weight = self._before_batch = self._before_turn = 0.0
        """This rank's weight so far: with the running batch, without it, and without its turn."""
        self._is_last = self._is_weighed = self._is_played = False
        self._batches = self._run(shards)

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
        self._weigh(float(tokens), whole_turn=False)

    def _weigh(self, tokens: float, whole_turn: bool) -> None:
        """With ``whole_turn``, ``tokens`` counts the whole turn, and the losses of its batches add up to that mean."""
        sums = self._turns.sums
        if not 0 <= tokens <= MAX_WEIGHT:
            raise ValueError(f"tokens is {tokens}: it must be a finite number from 0 to {MAX_WEIGHT}")
        if not sums.in_batch or sums.has_backward:
            raise UnsupportedLoopError("call step.weigh() inside `for batch in step`, before the backward")
        if self._role is not Role.FILLS:
            self._is_weighed = True
            done = tokens * (self._played.index(self._index) + 1) / len(self._turn)
            self._set_weight(tokens, self._before_turn + done if whole_turn else self._before_batch + tokens)

    def add(self, **values: float | torch.Tensor) -> None:
        """Add numbers to ``sums``, which totals them over all batches of all virtual ranks.

        Raises:
            UnsupportedLoopError: no batch is running.
        """
        if not self._turns.sums.in_batch:
            raise UnsupportedLoopError("call step.add() inside `for batch in step`")
        if "loss" in values:
            self._note_loss(values["loss"])
        for name, value in values.items():
            added = self._added.setdefault(name, [])
            if self._role is Role.COUNTS:
                added.append(_kept(value))

    def _note_loss(self, loss: float | torch.Tensor) -> None:
        if self._losses is not None:
            self._losses.append(_kept(loss))

    def _run(self, planned: Sequence[int]) -> Iterator[Any]:
        turns, order = self._turns, self._turns.calls.proof
        turns.sums.step_begins()
        if turns.leave is not None:
            yield from self._play_one_batch(planned[0] // turns.parts)
            turns.leave()
        if turns.calls.audit_is_due:
            yield from self._audit()
        dealt = planned
        if order is not None and order.repeats:
            yield from self._prove(order)
        elif order is not None and order.shard in planned:
            yield from self._witness(order)
            dealt = [number for number in planned if number != order.shard]
        elif turns.sample and (expected := turns.sample.expected) and expected.shard * turns.parts in planned:
            yield from self._play_expected(
                turns.sample, expected.shard, turns.by_shard(planned)[expected.shard]
            )
            dealt = [number for number in planned if number // turns.parts != expected.shard]
        yield from self._compute(dealt, has_work=bool(planned))
        while (outcome := self._finish()).top_up:
            yield from self._compute(outcome.top_up, has_work=True)
        self.outcome, self._read_turns = outcome, {}
        self.sums = dict.fromkeys(self._added, math.nan) | (outcome.scalars if outcome.applied else {})

    def _compute(self, dealt: Sequence[int], has_work: bool) -> Iterator[Any]:
        """Yield the batches that the quorum's numbers ``dealt`` stand for."""
        turns, shards = self._turns, self._turns.by_shard(dealt)
        for shard in shards:
            if shard not in self._read_turns:
                turns.open(shard)
        with turns.calls.computing():
            pieces = self._pieces(shards)
            for done, (shard, parts) in enumerate(pieces, 1):
                yield from self._play(
                    Role.COUNTS, shard, self._take(shard), parts, is_last=done == len(pieces)
                )
                self._count_turn(shard)
            if shards:
                self._await_device()
        if not self._turn:
            yield from self._fill()
        if has_work and self._role is not Role.COUNTS:
            # Its shards had no batch left, which must be committed.
            turns.sums.clear()
            self._role, self._is_last = Role.COUNTS, False
            self._set_weight(0.0, 0.0)

    def _pieces(self, shards: Mapping[int, Collection[int]]) -> list[tuple[int, Collection[int]]]:
        """Return the turns of a round, each as a shard and some of its parts."""
        return list(shards.items())

    def _fill(self) -> Iterator[Any]:
        yield from self._play(Role.FILLS, 0, self._turns.filler(), None)

    def _audit(self) -> Iterator[Any]:
        calls, sums = self._turns.calls, self._turns.sums
        yield from self._play(Role.FILLS, 0, self._turns.filler(), None)
        with generators_kept():
            self._seed_batch()
            calls.audited(fingerprint(sums.gradients()))
        sums.turn_dropped()

    # --- the proof of a resumed job ---

    def _play_one_batch(self, shard: int) -> Iterator[Any]:
        """Yield the first batch of a turn, whose other batches a framework may count."""
        self._turns.open(shard)
        batches = self._take(shard)
        if self._turns.sample is None or not self._turns.sample.watches(shard):
            return
        with contextlib.closing(self._play(Role.PROVES, shard, batches, None)) as turn:
            yield next(turn)
            next(turn, None)

    def _play_expected(self, sample: ResumeSample, shard: int, parts: Collection[int]) -> Iterator[Any]:
        """Compute a turn before all others, as often as ``sample`` wants. Only the last time counts."""
        turns = self._turns
        self._read_anew(shard)
        with turns.calls.computing():
            while True:
                yield from self._play(Role.COUNTS, shard, self._copy_of(shard), parts)
                if not sample.wants_repeat:
                    break
                self._role = Role.PROVES
                self._weight = 0.0
                self._added.clear()
            self._count_turn(shard)
            self._await_device()

    @contextlib.contextmanager
    def _sampling(self) -> Generator[None]:
        """Give ``Turns.sample`` the result of the batch that the block yields, if it wants that."""
        turns = self._turns
        if turns.sample is None or not turns.sample.watches(self._shard):
            yield
            return
        compared = self._losses
        losses = self._losses = [] if compared is None else compared
        yield
        self._losses = compared
        turns.sample.computed(
            self._shard, turns.sums.gradients(), sum(map(_as_float, losses)), len(self._played) == 1
        )

    # --- the proof of a returning group (rule M29) ---

    def _witness(self, order: pb.ProofOrder) -> Iterator[Any]:
        """Compute the shard of ``order`` before this group's others, while its gradient can still be told from theirs."""
        turns, results = self._turns, list[pb.TurnResult]()
        shard, part = divmod(order.shard, turns.parts)
        turns.open(shard)
        with turns.calls.computing():
            yield from self._compare(Role.COUNTS, shard, self._take(shard), part, results)
            self._count_turn(shard)
            self._await_device()
        turns.calls.compared(results, ())

    def _prove(self, order: pb.ProofOrder) -> Iterator[Any]:
        """Compute another group's shard, to be proven or as a second witness. After a difference, read it again too."""
        turns, results = self._turns, list[pb.TurnResult]()
        shard, part = divmod(order.shard, turns.parts)
        is_thorough = order.repeats != REPEATS
        reads = 1 if not is_thorough else REPEATS if turns.is_stream else order.repeats
        with turns.manager.phase("repeating a batch") if is_thorough else contextlib.nullcontext():
            for repeat in range(order.repeats):
                if repeat < reads:
                    self._read_anew(shard)
                yield from self._compare(Role.PROVES, shard, self._copy_of(shard), part, results)
                turns.sums.turn_dropped()
                self._weight = 0.0
        turns.calls.compared(results, turns.sums.names[:MAX_NORMS])

    def _compare(
        self, role: Role, shard: int, batches: list[Any], part: int, results: list[pb.TurnResult]
    ) -> Iterator[Any]:
        """Yield one part of a turn, and append what it has given to ``results``."""
        sums, own = self._turns.sums, batches[part :: self._turns.parts]
        data, self._losses = _digest(own), []  # The script may change a batch.
        yield from self._play(role, shard, batches, (part,))
        gradients = sums.gradients() if own else []
        result = turn_result(gradients, sums.unit, sums.reduced_buffers(), self._turns.manager.ranks.rank)
        result.batches, result.data, result.loss = len(own), data, sum(map(_as_float, self._losses))
        result.data_varies = not self._turns.is_repeatable()
        result.drifts = bool(self._forwards.drifting)
        results.append(result)
        self._losses = None

    def _read_anew(self, shard: int) -> None:
        self._turns.open(shard)
        self._read_turns[shard] = self._turns.read(shard)

    def _copy_of(self, shard: int) -> list[Any]:
        batches = self._read_turns[shard]
        try:
            return copy.deepcopy(batches)
        except Exception:  # noqa: BLE001 - A batch may be any object of the script's.
            self._read_anew(shard)
            return batches

    # --- a turn ---

    def _take(self, shard: int) -> list[Any]:
        """Return the batches of an opened shard's turn."""
        if shard not in self._read_turns:
            self._read_turns[shard] = self._turns.read(shard)
        return self._read_turns[shard] if self._turns.parts > 1 else self._read_turns.pop(shard)

    def _play(
        self, role: Role, shard: int, batches: list[Any], parts: Collection[int] | None, is_last: bool = False
    ) -> Generator[Any]:
        """Yield these parts of one turn, or for None all. Gradients are sent during the backward only if it ``is_last``."""
        turns, sums = self._turns, self._turns.sums
        own = [index for index in range(len(batches)) if parts is None or index % turns.parts in parts]
        self._is_played = bool(own)
        if not own:
            return
        # Only the gradient of a first batch can be told from the others.
        may_sample = turns.sample is not None and self._role is not Role.COUNTS and role is not Role.FILLS
        if self._turn and self._role is not Role.COUNTS:
            sums.clear()
        self._turn, self._played, self._role, self._shard = batches, own, role, shard
        self._virtual_rank, self._before_turn = turns.virtual_rank(shard), self._weight
        sums.turn_begins(counts=role is Role.COUNTS)
        if turns.calls.policy.shards:  # An elastic job has no stock job to follow.
            ranks = turns.manager.ranks
            self._forwards.turn_begins(
                shard * ranks.size + ranks.rank, role is Role.COUNTS, len(own) == len(batches)
            )
        with generators_kept():
            for done, self._index in enumerate(own, 1):
                self._seed_batch()
                self._before_batch, self._is_weighed = self._weight, False
                self._is_last = is_last and done == len(own)
                if role is Role.FILLS:
                    turns.calls.micro_batch_begins(0.0, last=False)
                elif turns.weighed:
                    self._set_weight(sums.unit, self._weight)
                else:
                    self._set_weight(1.0, self._before_turn + done / len(batches))
                sums.batch_begins()
                with self._sampling() if may_sample and not self._index else contextlib.nullcontext():
                    yield batches[self._index]
                    self._check_batch()
        self._forwards.turn_ended()

    def _count_turn(self, shard: int) -> None:
        """Keep the result of the turn that was just played, unless it had no batch."""
        if not self._is_played:
            return
        sums = self._turns.sums
        sums.turn_ended(shard)
        if exact := self._turns.calls.exact:
            exact.add_turn(
                shard * self._turns.parts + self._index % self._turns.parts,
                sums.unit,
                self._weight or LEAST_WEIGHT,
            )
            # Every turn counts from 0, so that no rounding depends on the turns before it.
            exact.numbers, self._weight = self._added, 0.0

    def _seed_batch(self, *purpose: str) -> None:
        batch = self._first_batch + self._index
        seed_all(seed_of(self._turns.seed, self._virtual_rank, self.epoch, batch, *purpose))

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
        if unread or self._turns.calls.balances:
            numbers = self._turns.sums.await_gpu(list(unread.values()))
            for (name, place), number in zip(unread, numbers, strict=True):
                self._added[name][place] = number

    def _set_weight(self, unit: float, weight: float) -> None:
        self._weight = weight
        if unit or not weight:  # A batch without tokens adds zeros, whatever the unit.
            self._turns.sums.set_unit(unit or LEAST_WEIGHT)
        counted = (weight or LEAST_WEIGHT) if self._role is Role.COUNTS else 0.0
        self._turns.calls.micro_batch_begins(counted, self._is_last)

    def _check_batch(self) -> None:
        turns = self._turns
        turns.sums.batch_ended()
        if turns.calls.has_own_reductions:
            raise UnsupportedLoopError(
                "manager.allreduce() cannot be used with loader.steps(), because the groups compute different numbers "
                "of batches: sum numbers with step.add()"
            )
        if self._role is Role.FILLS or not turns.sums.has_backward:
            return
        if turns.calls.weight not in (0.0, self._weight or LEAST_WEIGHT):
            raise UnsupportedLoopError(
                "with loader.steps(), call step.weigh() in place of manager.set_weight()"
            )
        if turns.weighed not in (None, self._is_weighed):
            raise UnsupportedLoopError(
                "step.weigh() was called for some batches only: call it for every batch"
            )
        turns.weighed = self._is_weighed

    def _finish(self) -> StepOutcome:
        turns = self._turns
        turns.sums.vote_begins()
        # Readers seed the global generators, so they open on this thread.
        turns.calls.opened(turns.calls.coming)
        return turns.manager.finish_step(self._totals())

    def _totals(self) -> dict[str, float]:
        return {name: sum(map(float, some)) for name, some in self._added.items()}


def _kept(value: float | torch.Tensor) -> float | torch.Tensor:
    """A tensor is read only when the step ends, so that the host does not wait here."""
    return value.detach().clone() if isinstance(value, torch.Tensor) else float(value)


def _as_float(loss: float | torch.Tensor) -> float:
    return float(local_part(loss).sum()) if isinstance(loss, torch.Tensor) else loss


def _digest(batches: list[Any]) -> int:
    try:
        return seed_of(*contents_of(batches))
    except (RuntimeError, TypeError, ValueError):  # For example, a sparse tensor.
        return 0
