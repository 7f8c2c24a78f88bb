"""torchtitan's steps with a constant global batch.

The stock ``train_step`` reads all its batches before it computes, but here they are only known during the step. It
therefore gets a placeholder batch, and the real micro-batches are computed when the trainer reports the end
of its backward.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import fields
from itertools import islice, repeat

import torch
import torch.distributed as dist

from torchft_plus.config.batch import ShardOptions
from torchft_plus.data.constant_batch import ConstantBatch
from torchft_plus.manager.training.outcome import StepOutcome, StepPlan
from torchft_plus.manager.training.readers import ReaderState
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import Batch, Share
from torchft_plus.titan.training.reader import ShareReader
from torchft_plus.titan.training.step_mode import GradientSteps

logger = logging.getLogger(__name__)


class ShardReaders:
    """One of torchtitan's dataloaders for each shard that this group holds. It is a ``Reader`` of the Manager."""

    def __init__(self, context: Context, shards: int) -> None:
        self._context, self._shards = context, shards
        self._open: dict[int, ShareReader] = {}
        self._used: list[ShareReader] = []
        self._opening: tuple[int, ...] = ()
        self.handover_expected = False
        """If True, each step carries the readers' states, so that a group that takes over a shard rereads nothing."""

    def step_begins(self, shards: Collection[int]) -> None:
        """Close the readers of the shards that are not in ``shards``."""
        for shard in set(self._open).difference(shards):
            self._open.pop(shard).close()
        self._used = []

    def close(self) -> None:
        """Close all readers, except one that the helper thread is opening."""
        self.step_begins(self._opening)

    def open_shard(self, shard: int, position: int) -> None:
        """Open the reader of a shard that another group still holds. Called on a helper thread."""
        self._opening = (shard,)
        try:
            self._reader(shard).prepare(position)
        finally:
            self._opening = ()

    def _reader(self, shard: int) -> ShareReader:
        if shard not in self._open:
            loader = self._context.build_loader(Share(shard, self._shards))
            self._open[shard] = ShareReader(self._context, loader, str(shard))
        return self._open[shard]

    def load(self, shard: int, position: int) -> list[Batch]:
        """Return the batches of one micro-batch: several with a pipeline."""
        reader = self._reader(shard)
        if position == reader.batches.position:
            reader.batches.commit()
        reader.seek(position)
        self._used.append(reader)
        return list(islice(reader.batches.step(), self._context.batches_per_step))

    def given(self) -> list[Batch]:
        """Return the batches of the current step."""
        return [batch for reader in self._used for batch in reader.batches.given]

    def plan_seek(self) -> Callable[[], None] | None:
        """See ``Reader``. A joiner does not know its shards before it is in sync."""

    def states(self) -> Mapping[str, ReaderState]:
        """See ``Reader``."""
        return dict(item for reader in self._used for item in reader.states(self.handover_expected).items())


class ConstantSteps(GradientSteps):
    """A ``StepMode`` in which the quorum determines which data shards this group computes."""

    def __init__(self, context: Context, reader: ShareReader) -> None:
        super().__init__(context, reader)
        if context.port.has_global_batch:
            self.shares = context.port.accumulation_steps
        context.port.accumulation_steps = 1
        self._readers = ShardReaders(context, self.shares)
        logger.info(
            "the global batch is constant: %d micro-batches, divided among the live groups", self.shares
        )

    def _join_data(self) -> None:
        context = self._context
        if (text := self._options.unread_shards(self.shares, context.share.size)) and dist.get_rank() == 0:
            logger.warning("%s", text)
            context.warn(text)
        context.manager.add_reader(self._readers)
        self._stand_in = self._readers.load(0, 0)[0]
        self._batch = ConstantBatch[list[Batch]](
            context.manager,
            torch.nn.ModuleList(self._port.model_parts),
            self.shares,
            load=self._readers.load,
            count=lambda loaded: context.valid_tokens_of([batch for batches in loaded for batch in batches]),
            backward=self._backward,
            open_shard=self._readers.open_shard,
            stride=context.batches_per_step,
            attach=False,
            **{field.name: getattr(self._options, field.name) for field in fields(ShardOptions)},
        )

    def _start_step(self) -> StepPlan:
        manager = self._context.manager
        self._plan = manager.start_step()
        self._readers.step_begins({*self._plan.shards, *self._batch.opening})
        self._readers.handover_expected = manager.quorum_size() > manager.num_participants()
        return self._plan

    def stand_ins(self) -> Iterator[Batch]:
        """See ``StepMode``."""
        return repeat(self._stand_in, self._context.batches_per_step)

    def _finish_step(self) -> StepOutcome:
        return self._batch.run(self._plan, lambda positions: self._scalars(self._readers.given(), positions))

    def _backward(self, batches: list[Batch], tokens: float) -> torch.Tensor:
        with self._context.computing():
            return self._port.accumulate(batches, tokens) * self._port.layout.loss_share

    def mean_loss(self, own: float) -> float:
        """Return the mean over all tokens of the step, or NaN if it was skipped. ``own`` is only the placeholder's zero."""
        outcome = self._outcome
        return outcome.scalars["loss_sum"] / outcome.total_weight if outcome and outcome.applied else math.nan

    def close(self) -> None:
        """See ``StepMode``."""
        self._readers.close()
