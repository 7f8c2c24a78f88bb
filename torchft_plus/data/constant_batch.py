"""Steps with a constant global batch, however many groups are present. See docs/constant-batch.md."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Generic, TypeVar

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule

from torchft_plus.config.batch import ShardOptions
from torchft_plus.config.strict_table import load_table
from torchft_plus.data.fingerprint import probe
from torchft_plus.data.policy import batch_policy
from torchft_plus.data.seeding import generators_kept, seed_all, seed_of
from torchft_plus.data.shard_opener import ShardOpener
from torchft_plus.data.step import Rounds
from torchft_plus.manager.manager import Manager
from torchft_plus.manager.training.exact_step import LEAST_WEIGHT, ExactStep
from torchft_plus.manager.training.outcome import ManagerError, StepOutcome, StepPlan
from torchft_plus.reduce.local_tensors import local_part
from torchft_plus.reduce.model_buffers import persistent_buffers
from torchft_plus.reduce.reducer import GradientReducer
from torchft_plus.reduce.turn_sums import TurnBuffers

logger = logging.getLogger(__name__)

B = TypeVar("B")


class ConstantBatch(Generic[B]):
    """Compute the micro-batches that the quorum assigns to this group, and average the gradients weighted by tokens.

    Use it instead of ``DistributedDataParallel``. Create it before the first step, with the same settings in all
    groups.

    Example::

        batch = ConstantBatch(manager, model, 12, load=load, count=count, backward=backward)
        while manager.current_step() < steps:
            plan = manager.start_step()
            optimizer.zero_grad()
            if batch.run(plan).applied:
                manager.record_or_step([optimizer], optimizer.step)

    Args:
        manager: this rank's Manager.
        model: the model whose gradients and persistent buffers are averaged.
        shards: micro-batches per step, over all groups. Each comes from its own shard of the data.
        load: returns this rank's micro-batch for a shard and a position in it. Must give the same result in every
            group.
        count: returns the number of tokens or samples in the given micro-batches, summed over the data-parallel ranks
            of the group unless ``per_rank`` is set.
        backward: runs the forward and backward for a micro-batch's summed loss divided by the given number, and returns
            this rank's part of that quotient.
        open_shard: prepares ``load`` for a shard from about the given position on, for example by opening its files.
            It is called on a helper thread, possibly twice, before a shard moves here from a slower group. ``load`` is
            not called for that shard meanwhile. It must not use collectives.
        stride: how far one micro-batch advances the position of its shard.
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
        policy = self._policy = batch_policy(load_table(ShardOptions, options, "ConstantBatch"), shards)
        if attach and manager.attached:
            raise ManagerError(
                "ConstantBatch averages the gradients itself: do not wrap the model in DistributedDataParallel"
            )
        self._manager, self._model, self._stride = manager, model, stride
        self._load, self._count, self._backward = load, count, backward
        settings = manager._runtime.settings  # pyright: ignore[reportPrivateUsage]
        self._audited = [load(0, 0)] if policy.audit_every or settings.version else []
        self._step = manager.use_shards(policy)
        self._opener = ShardOpener(open_shard, stride)
        self._tokens = self._loss_sum = 0.0
        if attach:
            parameters, buffers = list(model.named_parameters()), persistent_buffers(model)
            manager.attach(
                GradientReducer(
                    parameters, check_finite=True, buffers=buffers, module=model, **manager.wire_options()
                )
            )
        reducers = [attachment for attachment in manager.attached if isinstance(attachment, GradientReducer)]
        for reducer in reducers:
            reducer.ranks_are_summed = not per_rank
        self._buffers = TurnBuffers(reducers, first_buffers=True)
        """Only used with ``exact_sums``."""
        self._seed_rank = manager.ranks.rank if per_rank else 0
        """Ranks that may hold parts of one model must draw the same numbers."""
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
        """The shards whose readers must stay open although this group does not hold them yet."""
        return {*self._step.coming, *self._opener.running}

    def run(
        self, plan: StepPlan, scalars: Callable[[Mapping[str, int]], Mapping[str, float]] = lambda _: {}
    ) -> StepOutcome:
        """Compute and finish the step that ``Manager.start_step`` has begun. The gradients must have been cleared.

        The mean loss of the whole batch is ``outcome.scalars["loss_sum"] / outcome.total_weight``.

        Args:
            plan: the result of ``start_step``.
            scalars: takes the new positions of this group's shards, and returns additional scalars for
                ``Manager.finish_step``. It is called again after a top-up.

        Raises:
            ManagerError: this group cannot continue.
        """
        self._tokens = self._loss_sum = 0.0
        loop = self._manager._loop  # pyright: ignore[reportPrivateUsage]
        if loop.core.audit_is_due:
            self._audit(plan.step)
        committed, positions, exact = self._manager.positions, dict[str, int](), loop.exact
        self._buffers.step_begins()

        def finish() -> StepOutcome:
            coming = [shard for shard in self._step.coming if str(shard) not in positions]
            self._step.opened(self._opener.advance(coming, committed))
            own = {"loss": self._loss_sum / (self._tokens or 1), "loss_sum": self._loss_sum}
            ends = positions
            if exact is not None:
                self._buffers.vote_begins()
            if exact is not None and positions:
                # A step that is skipped must advance all shards, also those of a group that has died in it.
                names = map(str, range(self._policy.shards))
                ends = {name: committed.get(name, 0) + self._stride for name in names}
            return self._manager.finish_step({**scalars(positions), **own}, ends)

        self._opener.advance(self._step.coming, committed)
        for shards in (rounds := Rounds(plan.shards, finish)):
            starts = {shard: committed.get(str(shard), 0) for shard in shards}
            if not starts.keys().isdisjoint(self._opener.running):
                self._opener.wait()
            if starts:
                with self._step.computing():
                    if exact is None:
                        self._accumulate([self._load(shard, start) for shard, start in starts.items()])
                    else:
                        self._accumulate_exactly(exact, starts)
            positions |= {str(shard): start + self._stride for shard, start in starts.items()}
        assert rounds.outcome is not None
        return rounds.outcome

    def _accumulate(self, batches: Sequence[B]) -> None:
        """Accumulate ``batches``. The gradients remain the mean over this group's tokens, so its weight is the token count."""
        tokens = self._tokens + float(self._count(batches))
        if self._tokens:
            for parameter in self._model.parameters():
                if parameter.grad is not None:
                    local_part(parameter.grad).mul_(self._tokens / tokens)
        losses: list[torch.Tensor] = []
        for number, batch in enumerate(batches, 1):
            self._step.micro_batch_begins(tokens or LEAST_WEIGHT, last=number == len(batches))
            losses.append(self._backward(batch, tokens or 1.0).detach().sum())
        self._tokens = tokens
        self._loss_sum += float(torch.stack(losses).sum()) * tokens * self._loss_share

    def _accumulate_exactly(self, exact: ExactStep, starts: Mapping[int, int]) -> None:
        """Compute each shard's micro-batch as if it were this group's only one, and add its gradient to the exact sums."""
        self._opener.join()  # A loader that opens may draw from the generators that are seeded here.
        for shard, start in starts.items():
            with generators_kept():
                seed_all(seed_of(shard, start, self._seed_rank))
                batch = self._load(shard, start)
                tokens = float(self._count([batch]))
                self._buffers.turn_begins()
                self._step.micro_batch_begins(tokens or LEAST_WEIGHT, last=False)
                seed_all(seed_of(shard, start, self._seed_rank, "backward"))  # The first load may draw more.
                loss = self._backward(batch, tokens or 1.0).detach().sum()
            self._buffers.turn_ended(shard)
            exact.add_turn(tokens or LEAST_WEIGHT, tokens or LEAST_WEIGHT)
            loss_sum = float(loss) * tokens * self._loss_share
            exact.numbers.setdefault("loss_sum", []).append(loss_sum)
            self._tokens, self._loss_sum = self._tokens + tokens, self._loss_sum + loss_sum

    def _audit(self, step: int) -> None:
        self._opener.wait()  # A loader that opens may draw from the random generator that the audit has seeded.
        tokens, sketch = float(self._count(self._audited)) or 1.0, self._policy.audit_tolerance > 0
        self._step.micro_batch_begins(0.0, last=False)
        self._step.audited(probe(self._model, lambda: self._backward(self._audited[0], tokens), step, sketch))


def _averages_ranks(module: nn.Module) -> bool:
    return isinstance(module, FSDPModule | nn.parallel.DistributedDataParallel)
