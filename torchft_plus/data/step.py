"""A step is an iterator over batches. It ends when the groups have voted, so a top-up is only more batches."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from torchft_plus.data.fingerprint import fingerprint
from torchft_plus.data.seeding import generators_kept, seed_all, seed_of
from torchft_plus.manager.core.border import MAX_WEIGHT
from torchft_plus.manager.manager import Manager
from torchft_plus.manager.training.exact_step import LEAST_WEIGHT
from torchft_plus.manager.training.outcome import StepOutcome, UnsupportedLoopError
from torchft_plus.manager.training.shard_step import TurnCalls
from torchft_plus.reduce.turn_sums import TurnSums


class Rounds:
    """Yields the shards that this group computes: first ``shards``, which may be none, and then those of each top-up.

    Args:
        shards: the shards of the step's plan.
        finish: calls ``Manager.finish_step`` with all that was computed so far.
    """

    def __init__(self, shards: Sequence[int], finish: Callable[[], StepOutcome]) -> None:
        self._shards, self._finish = shards, finish
        self.outcome: StepOutcome | None = None
        """How the step ended. None until the iteration has ended."""

    def __iter__(self) -> Iterator[Sequence[int]]:
        yield self._shards
        while (outcome := self._finish()).top_up:
            yield outcome.top_up
        self.outcome = outcome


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
    weighed: bool | None = None
    """Whether the script calls ``Step.weigh``. None until a batch has had a backward."""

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
        self.number, self.epoch = turns.manager.current_step(), epoch
        self._first_batch = first_batch
        """How many batches of each virtual rank the epoch had before this step."""
        self._turn: list[Any] = []
        """The batches of the running turn."""
        self._index = self._virtual_rank = 0
        """The place of the running batch in ``_turn``, and the rank of the stock job whose turn that is."""
        self._counts = False
        """False in a turn whose gradients are dropped.

        A group without work gets one, so that the loop's variables exist, and an audit begins with one.
        """
        self.outcome: StepOutcome | None = None
        self.sums: dict[str, float] = {}
        self._added: dict[str, list[float | torch.Tensor]] = {}
        self._weight = self._before_batch = self._before_turn = 0.0
        """This rank's weight so far: with the running batch, without it, and without its turn."""
        self._is_last = self._is_weighed = False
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
        if self._counts:
            self._is_weighed = True
            done = tokens * (self._index + 1) / len(self._turn)
            self._set_weight(tokens, self._before_turn + done if whole_turn else self._before_batch + tokens)

    def add(self, **values: float | torch.Tensor) -> None:
        """Add numbers to ``sums``, which totals them over all batches of all virtual ranks.

        Raises:
            UnsupportedLoopError: no batch is running.
        """
        if not self._turns.sums.in_batch:
            raise UnsupportedLoopError("call step.add() inside `for batch in step`")
        for name, value in values.items():
            added = self._added.setdefault(name, [])
            if self._counts:  # A tensor is read only when the step ends, so that the host does not wait here.
                added.append(value.detach().clone() if isinstance(value, torch.Tensor) else float(value))

    def _run(self, planned: Sequence[int]) -> Iterator[Any]:
        turns, rounds = self._turns, Rounds(planned, self._finish)
        turns.sums.step_begins()
        if turns.calls.audit_is_due:
            yield from self._play(None, turns.filler(), is_last=False)
        for shards in map(turns.by_shard, rounds):
            for shard in shards:
                turns.open(shard)
            with turns.calls.computing():
                for done, (shard, parts) in enumerate(shards.items(), 1):
                    if not self._counts and self._turn:
                        turns.sums.clear()
                    yield from self._play(shard, turns.read(shard), done == len(shards), parts)
                if shards and turns.calls.balances and torch.cuda.is_initialized():
                    torch.cuda.current_stream().synchronize()
            if not self._turn:
                yield from self._play(None, turns.filler(), is_last=False)
            if shards and not self._counts:  # They had no batch left, which must be committed.
                turns.sums.clear()
                self._is_last = False
                self._set_weight(0.0, 0.0)
        outcome = self.outcome = rounds.outcome
        assert outcome is not None
        self.sums = dict.fromkeys(self._added, math.nan) | (outcome.scalars if outcome.applied else {})

    def _play(
        self, shard: int | None, batches: list[Any], is_last: bool, parts: Collection[int] = (0,)
    ) -> Iterator[Any]:
        """Yield these parts of one turn. Without ``shard`` it does not count."""
        turns, sums = self._turns, self._turns.sums
        if not (own := [index for index in range(len(batches)) if index % turns.parts in parts]):
            return
        self._turn, self._counts, self._virtual_rank = (
            batches,
            shard is not None,
            turns.virtual_rank(shard or 0),
        )
        self._before_turn = self._weight
        sums.turn_begins()
        with generators_kept():
            for done, self._index in enumerate(own, 1):
                seed_all(seed_of(turns.seed, self._virtual_rank, self.epoch, self._first_batch + self._index))
                self._before_batch, self._is_weighed = self._weight, False
                self._is_last = is_last and done == len(own)
                if not self._counts:
                    turns.calls.micro_batch_begins(0.0, last=False)
                elif turns.weighed:
                    self._set_weight(sums.unit, self._weight)
                else:
                    self._set_weight(1.0, self._before_turn + done / len(batches))
                sums.batch_begins()
                yield batches[self._index]
                self._check_batch()
            if shard is not None:
                sums.turn_ended(shard)
                if exact := turns.calls.exact:
                    exact.add_turn(sums.unit, self._weight or LEAST_WEIGHT)
                    # Every turn counts from 0, so that no rounding depends on the turns before it.
                    exact.numbers, self._weight = self._added, 0.0
            elif turns.calls.audit_is_due:
                turns.calls.audited(fingerprint(sums.gradients(), turns.calls.audit_has_tolerance))

    def _set_weight(self, unit: float, weight: float) -> None:
        self._weight = weight
        if unit or not weight:  # A batch without tokens adds zeros, whatever the unit.
            self._turns.sums.set_unit(unit or LEAST_WEIGHT)
        self._turns.calls.micro_batch_begins(weight or LEAST_WEIGHT, self._is_last)

    def _check_batch(self) -> None:
        turns = self._turns
        turns.sums.batch_ended()
        if turns.calls.has_own_reductions:
            raise UnsupportedLoopError(
                "manager.allreduce() cannot be used with loader.steps(), because the groups compute different numbers "
                "of batches: sum numbers with step.add()"
            )
        if not (self._counts and turns.sums.has_backward):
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
        turns.calls.opened(
            turns.calls.coming
        )  # Readers seed the global generators, so they open on this thread.
        return turns.manager.finish_step({name: sum(map(float, some)) for name, some in self._added.items()})
