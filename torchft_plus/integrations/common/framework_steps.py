"""Steps for a loop that belongs to a framework.

In each step, the framework sees one *accumulation*: the micro-batches of one virtual rank, as under DDP. Those of further
virtual ranks, including top-ups, are computed within its last backward. Callbacks, clipping and schedulers therefore run as
often as in the stock job.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from torchft_plus.core.data.step import Role, Step, StepSetup, control_of
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.protocol.control_blocks import LOSS_SUM, LOSS_WEIGHT
from torchft_plus.core.manager.record_encoding import loader_fields
from torchft_plus.core.manager.training.outcome import Left, StepOutcome
from torchft_plus.core.reduce.accumulation_sums import ScriptSums
from torchft_plus.scripting.loaders.sources.epoch_source import Split
from torchft_plus.scripting.loaders.sources.function_source import FunctionSource, LoaderFunction
from torchft_plus.scripting.loaders.sources.source import Read
from torchft_plus.scripting.loaders.step_loader import StepLoader


class LoaderHooks(NamedTuple):
    """What a ``FrameworkLoader`` needs from its job."""

    split: Callable[[], Split]
    """Returns the data of a run that has the position of an ``EpochDataLoader``."""
    expected: Callable[[], Mapping[str, int]]
    """Returns the positions of a checkpoint that the Manager has not loaded yet."""
    before_vote: Callable[[], None]
    """Runs once in a step, after its first accumulation."""
    after_vote: Callable[[], None]
    leave: Callable[[Left], None] = lambda _: None
    """Saves the framework's checkpoint, if the group has to. It may be called twice."""
    contributed: Callable[[], None] = lambda: None
    """Runs after each step in which this group's batches have counted."""


class FrameworkStep(Step):
    """A ``Step`` that shows its accumulations. ``next`` begins its first batch."""

    def __init__(
        self, setup: StepSetup, assigned: Sequence[int], epoch: int, first_batch: int, hooks: LoaderHooks
    ) -> None:
        super().__init__(setup, assigned, epoch, first_batch)
        self._control = control_of(self)
        self._gradient_sums = setup.sums
        self._hooked_batches = self._with_hooks(hooks)
        self.first_batch = first_batch
        """How many batches of each virtual rank the epoch had before this step."""
        self.is_first_accumulation = True
        self.has_split_accumulation = False
        """Whether this group has computed only some batches of an accumulation that counts."""

    def __next__(self) -> Any:
        return next(self._hooked_batches)

    def _with_hooks(self, hooks: LoaderHooks) -> Iterator[Any]:
        while True:
            try:
                batch = super().__next__()
            except StopIteration:
                break
            self.has_split_accumulation |= self.counts and not self.is_whole_accumulation
            yield batch
            if self.is_first_accumulation and self.ends_accumulation:
                self.is_first_accumulation = False
                hooks.before_vote()
        hooks.after_vote()

    @property
    def accumulation(self) -> list[Any]:
        """The batches of the running accumulation. If the groups split accumulations, others may compute some of them."""
        return self._control.accumulation.batches

    @property
    def index(self) -> int:
        """The place of the running batch in ``accumulation``."""
        return self._control.accumulation.index

    @property
    def begins_accumulation(self) -> bool:
        """Whether the running batch is this group's first of its accumulation."""
        return self.index == self._control.accumulation.own[0]

    @property
    def ends_accumulation(self) -> bool:
        """Whether the running batch is this group's last of its accumulation."""
        return self.index == self._control.accumulation.own[-1]

    @property
    def is_whole_accumulation(self) -> bool:
        """Whether this group computes all batches of the running accumulation."""
        return len(self._control.accumulation.own) == len(self.accumulation)

    @property
    def virtual_rank(self) -> int:
        """The rank of the stock job whose accumulation is running."""
        return self._control.accumulation.virtual_rank

    @property
    def counts(self) -> bool:
        """False in an accumulation whose gradients are dropped: that of a group without work, an audit's or a proof's."""
        return self._control.accumulation.role is Role.COUNTS

    def advise(self, advice: str) -> None:
        """End the errors about what the script has done with a batch with ``advice``, which names the framework's way."""
        self._control.advice = advice

    def note_loss(self, loss: torch.Tensor) -> None:
        """Give the running batch's loss, for the message about a returning group that computes another gradient."""
        self._control.note_loss(loss)

    def show_loss(self, weighted: torch.Tensor, weight: float) -> None:
        """Give the running batch's loss, multiplied by its ``weight``, for the mean that the console shows."""
        self.add(**{LOSS_SUM: weighted, LOSS_WEIGHT: weight})

    def weigh_accumulation(self, tokens: float | torch.Tensor) -> None:
        """Say that the losses of this accumulation add up to a mean over ``tokens`` tokens. Call it before every backward."""
        self._control.weigh(float(tokens), whole_accumulation=True)

    def let_fsdp_defer(self) -> None:
        """Say that the framework makes FSDP2 reduce the gradients with the last batch of each accumulation, which is enough."""
        assert isinstance(self._gradient_sums, ScriptSums)
        self._gradient_sums.fsdp.may_defer = True

    def seed(self, *purpose: str) -> None:
        """Seed the global generators for the running batch again, after code that does not run in every accumulation."""
        self._control.seed_batch(*purpose)

    def gradients_were_cleared(self) -> None:
        """Call before the step's first backward if the framework has called ``zero_grad``, which does no harm there."""
        self._gradient_sums.batch_begins()

    def advance(self, compute: Callable[[Any], object]) -> bool:
        """Call after each backward of the first accumulation. Return whether the step has ended.

        Args:
            compute: runs the forward and the backward of a batch. After the first accumulation it gets all further batches.
        """
        if not self.ends_accumulation:
            next(self)
            return False
        for batch in self:
            compute(batch)
        return True


class FrameworkLoader(StepLoader):
    """A ``StepLoader`` of ``FrameworkStep`` objects.

    ``splits_turns`` returns whether the framework can compute some batches of an accumulation without the others.
    ``options`` are those of ``StepLoader``.
    """

    _adds_script_seed = True

    def __init__(
        self,
        manager: Manager,
        data: LoaderFunction | Split,
        hooks: LoaderHooks,
        splits_turns: Callable[[], bool],
        **options: Any,
    ) -> None:
        self._hooks = hooks
        self._splits_turns = splits_turns
        self._has_stopped_splitting = False
        self._filler_epoch = -1
        self._assigned: Sequence[int] = ()
        """The indices of this group's micro-batches in the running step."""
        self._read_early: dict[int, list[Any]] = {}
        """By virtual group, the accumulations that ``read_ahead`` has read, until the step takes them."""
        self.last_step: FrameworkStep | None = None
        """The step that was yielded last."""
        self.may_repeat_batches = False
        """Whether all ranks of the stock job may read the same batches."""
        super().__init__(manager, data, **options)

    def read_ahead(self) -> None:
        """Read the batches of the step that was just yielded, for a loop that does so before its hooks run."""
        assert self._setup is not None
        proof = self._calls.proof
        proven = [proof.shard] if proof is not None and proof.repeats else []
        for virtual_group in self._setup.by_virtual_group([*self._assigned, *proven]):
            self._open(virtual_group)
            with self._calls.computing():
                self._read_early[virtual_group] = self._read(virtual_group)

    @property
    def may_split(self) -> bool:
        """Whether several groups may share an accumulation, and ``stop_splitting`` has not been called."""
        return self._splits > 1 and not self._has_stopped_splitting

    def stop_splitting(self) -> None:
        """Make one group compute each accumulation, from the step after this group's next vote on."""
        self._has_stopped_splitting = True

    def positions(self) -> dict[str, int]:
        """See ``DataOfSteps``. The positions reach all groups with a commit, also one that has resumed from a checkpoint."""
        positions = super().positions()
        if positions and self._has_stopped_splitting:
            return positions | loader_fields(self._name).keeps_accumulations_whole.entries()
        return positions

    def script_tells_epoch(self, part: object) -> bool:
        """Return whether the script has called ``set_epoch`` on this part of its loader."""
        source = self._data.source
        return isinstance(source, FunctionSource) and source.is_told_epoch_by_script(part)

    def order_changed(self) -> None:
        """Build the loaders again, because the seed of their sampler has changed."""
        self._data.replace_source()

    @property
    def own(self) -> Any:
        """The loader of this process's own virtual rank, or None if the data is split by its indices."""
        return self._data.own

    def _expected(self) -> Mapping[str, int]:
        return self._hooks.expected()

    def _as_split(self, function: LoaderFunction) -> Split:
        return self._hooks.split()

    def _step_after_leaving(self, setup: StepSetup, left: Left) -> Iterator[Step]:
        self._hooks.leave(left)
        return super()._step_after_leaving(setup, left)

    def _set_up_steps(self) -> StepSetup:
        setup = super()._set_up_steps()
        mark = loader_fields(self._name).keeps_accumulations_whole
        data = job_of(self._manager).step.data
        setup.keeps_whole = lambda: bool(mark.read(data.positions))
        return setup

    def _is_known_code(self) -> bool:
        return self._splits_turns()

    def _new_step(self, setup: StepSetup, assigned: Sequence[int], first_batch: int) -> FrameworkStep:
        self._assigned = assigned
        self._read_early = {}
        self.last_step = FrameworkStep(setup, assigned, self.epoch, first_batch, self._hooks)
        return self.last_step

    def _compare(self, virtual_group: int, reads: Sequence[Read]) -> None:
        if not self.may_repeat_batches:
            super()._compare(virtual_group, reads)

    def _step_finished(self, outcome: StepOutcome) -> None:
        super()._step_finished(outcome)
        if outcome.contributed:
            self._hooks.contributed()

    def _open(self, virtual_group: int, position: int | None = None) -> None:
        if virtual_group not in self._read_early:
            super()._open(virtual_group, position)

    def _read(self, virtual_group: int) -> list[Any]:
        return (
            self._read_early.pop(virtual_group)
            if virtual_group in self._read_early
            else super()._read(virtual_group)
        )

    def _fill(self) -> list[Any]:
        """Return as many batches as an accumulation that counts has, because the framework counts them."""
        if self._filler_epoch != self.epoch and not self._source.is_stream:
            # The script's hooks may change the dataset in each epoch, and an audit needs the same batch in all groups.
            self._data.filler = []
            self._filler_epoch = self.epoch
        [batch], count, batches = super()._fill(), self.accumulate, self._source.batches
        if batches is not None:
            count = min(count, batches - self.batches_done)
        return [batch, *(copy.deepcopy(batch) for _ in range(count - 1))]
