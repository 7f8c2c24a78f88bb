"""Keeps the ranks of one group consistent, for a given ``Layout``: it averages their gradients and compares their copies.

Rank r is reduced with rank r of the other groups, as for any layout. Ranks that are declared as replicas send only a shard
of their group's sum (``core/reduce/sharded.py``). Everything else is sent whole, and averaged within the group after the commit,
by an all-to-all, a sum in rank order and an all-gather: an allreduce may round differently on another group's hardware.

These stages have their own communicator, so ``torch.distributed`` is optional.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch.nn import Parameter

from lighthouse.common import exit_status
from torchft_plus.core.manager.job.group.exchange import GroupExchange
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.outcome import Ended, ManagerError, StepOutcome, StepPlan
from torchft_plus.core.reduce.contribution import BufferRole
from torchft_plus.core.reduce.local_tensors import gradient_entry, local_gradient
from torchft_plus.core.reduce.model_buffers import BufferPlace
from torchft_plus.core.reduce.ordered_norms import ordered_norms
from torchft_plus.core.reduce.reducer import GradientReducer, Sharding, sharding_of
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.core.reduce.sharded import GroupShards
from torchft_plus.core.reduce.within_group import WithinGroup
from torchft_plus.core.sentinel.ranks import (
    Copy,
    RankComparison,
    differ_in_every_group,
    differences,
    is_strict,
)

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Layout:
    """How the tensors of a group's ranks relate. By default each rank's are its own."""

    averaged: Sequence[tuple[str, Parameter]] = ()
    """The parameters whose gradients are averaged within the group. The same names, in the same order, on every rank."""
    buffers: Sequence[BufferPlace] = ()
    """The buffers that are averaged with them."""
    copies: Sequence[Copy] = ()
    """The parameters that must be equal on some ranks. Only a difference in a ``strict`` one can end the run."""
    advice: Callable[[str], str] = lambda _: "initialize and update them identically on every rank"
    """Returns the fix for a copy of this name that differs."""


class GroupRanks(StepObserver):
    """Exchanges values, averages gradients and compares parameters among the ranks of one group.

    Args:
        runtime: the Manager's runtime.
        exchange: the connection to the group's store.
    """

    stage = Stage.LAYOUT

    def __init__(self, runtime: Runtime, exchange: GroupExchange) -> None:
        self._runtime = runtime
        self._exchange = exchange
        self.rank = runtime.settings.group_rank
        self.size = runtime.settings.group_world_size
        self.reducer: GradientReducer | None = None
        """Any attached reducer, since all have the same weight. DiLoCo has none, and its ranks' weights are equal."""
        self._layout = Layout()
        self._comparison = RankComparison()
        self._group: WithinGroup | None = None
        self._shards: GroupShards | None = None
        self._sharded: list[Sharding] = []
        self._norms = ExitStack()
        """Holds ``ordered_norms`` from the first step until the Manager closes, in a group of more than two GPUs."""

    def declare(self, layout: Layout) -> None:
        """Follow ``layout`` from now on. It has no effect in a group of one rank."""
        if self.size > 1:
            self._layout = layout
            self._comparison = RankComparison(layout.copies)

    def shard_gradients(self, attached: Sequence[AttachedReduction]) -> None:
        """Send only shards between groups, if the layout averages all trained parameters. A collective, before the first step."""
        reducers = [attachment for attachment in attached if isinstance(attachment, GradientReducer)]
        parameters = [sharding_of(part).shardable() for part in reducers]
        covered = {id(parameter): parameter.device for some in parameters for parameter in some}
        # Every reduction must be a reducer with parameters, all on one device, none in two reducers, and all averaged.
        possible = (
            len(reducers) == len(attached)
            and all(parameters)
            and len(set(covered.values())) == 1
            and len(covered) == sum(map(len, parameters))
            and covered.keys() <= {id(parameter) for _, parameter in self._layout.averaged}
        )
        own = [part.digest() for part in reducers] if possible else None
        # Every rank takes part in the exchange, also one that cannot shard, so that all decide alike.
        if self.exchange("shards", own) != [own] * self.size or not possible:
            return
        self._shards = GroupShards(self.collectives(), self.size, parameters[0][0].device)
        self._sharded = [sharding_of(reducer) for reducer in reducers]
        for reducer in self._sharded:
            reducer.shard(self._shards)
        self._layout = replace(
            self._layout,
            averaged=[
                (name, parameter) for name, parameter in self._layout.averaged if id(parameter) not in covered
            ],
        )
        self._runtime.loop.without_communicator = self._scatter_rest
        self._runtime.loop.transport.before_sending = self._shards.wait_for_scatters
        logger.info(
            "each of this group's %d ranks sends one shard of the gradients to the other groups", self.size
        )

    def exchange(self, topic: str, value: object, timeout_ms: int | None = None) -> list[Any]:
        """Return the JSON values of all ranks. This also works before the first step.

        Raises:
            ManagerError: a rank made no call about ``topic`` within ``timeout_ms``, by default ``busy_timeout`` + ``timeout``.
        """
        found = self._exchange([topic, value], timeout_ms)
        if others := [other for other, _ in found if other != topic]:
            raise ManagerError(f"the ranks of this group made different calls: {topic!r} and {others[0]!r}")
        return [value for _, value in found]

    def collectives(self) -> WithinGroup:
        """Return the collectives of a group of several ranks."""
        if self._group is None:
            self._group = self._exchange.collectives()
        return self._group

    def attached(self, reduction: AttachedReduction) -> None:
        if self.reducer is None and isinstance(reduction, GradientReducer):
            self.reducer = reduction

    def first_start(self) -> None:
        if self.size > 2 and self.reducer is not None and torch.cuda.is_initialized():
            self._norms.enter_context(ordered_norms())

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        core = self._runtime.loop.core
        due = at_boundary and not plan.catching_up
        self._comparison.step_begins(core.head.step if due else None, core.digest_slices)

    def notes(self) -> Mapping[str, float]:
        return self._comparison.scalars()

    def step_finished(self, outcome: StepOutcome) -> None:
        if self._shards is not None and outcome.refused:
            self._shards.abandon_round()
        elif self._shards is not None:
            self._shards.next_round()

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        """Average within the group what the groups have averaged.

        Raises:
            Ended: strict copies differ between the ranks of every group.
        """
        if self.size > 1 and differ_in_every_group(notes, outcome.contributors):
            self._report_differences(outcome.head.step - 1)
        if self._shards is not None:
            self._shards.gather()
            for reducer in self._sharded:
                reducer.write_gathered()
        if self._layout.averaged or (self._sharded and self._layout.buffers):
            self._average()

    def close(self, wait: bool) -> None:
        self._norms.close()
        if self._group is not None:
            self._group.close(wait)
        if self._shards is not None:
            self._shards.close()

    def _scatter_rest(self) -> None:
        for reducer in self._sharded:
            reducer.scatter_rest()

    def _average(self) -> None:
        group = self.collectives()
        averaged = self._layout.averaged
        share = 1.0 if self.reducer is None else self.reducer.share
        has_gradient = [share > 0 and parameter.grad is not None for _, parameter in averaged]
        used = group.on_any_rank(has_gradient, averaged[0][1].device) if averaged else []
        tensors: list[torch.Tensor] = []
        for (name, parameter), is_used in zip(averaged, used, strict=True):
            if not is_used:
                parameter.grad = None
                continue
            if (gradient := local_gradient(name, parameter)) is None:
                dtype = gradient_entry(name, parameter).dtype
                gradient = torch.zeros_like(parameter, dtype=dtype)
                parameter.grad = gradient
            tensors.append(gradient)
        buffers = {
            tensor.data_ptr(): tensor
            for buffer in self._layout.buffers
            if (tensor := buffer.tensor()) is not None
        }
        if self.reducer is None or self.reducer.contribution.buffers is BufferRole.AVERAGED:
            group.average([*tensors, *buffers.values()], share)
        else:
            group.average(tensors, share)
            group.average(list(buffers.values()), 0 if self.rank else self.size)  # This selects rank 0's.

    def _report_differences(self, step: int) -> None:
        found = differences(self.exchange(f"digests {step}", self._comparison.digests()))
        if not found:
            return
        names = sorted({name for some in found.values() for name in some})
        more = f" and {len(names) - 1} others" if len(names) > 1 else ""
        fix = self._layout.advice(names[0])
        reason = f"after step {step} the ranks of a group differ in {names[0]!r}{more}: {fix}"
        ends = self._runtime.settings.on_divergence != "warn" and any(map(is_strict, found))
        events = self._runtime.events
        if self.rank == 0:
            outcome = "end" if ends else "warn"
            events.emit("divergence", step=step, outcome=outcome, condemned=[], items=names, reason=reason)
        if not ends:
            logger.warning("%s", reason)
            self._comparison.tolerate(list(found))
            return
        events.emit("fatal", reason=reason, status=exit_status.REPLICAS_DIFFER)
        print(f"torchft-plus: {reason}", file=sys.stderr, flush=True)
        self._runtime.loop.core.end()
        raise Ended(reason, exit_status.REPLICAS_DIFFER)
