"""The calls that a constant-batch step makes to the Manager between its start and its end.

In the released names ``ShardStep`` and ``shards``, a shard is one of the step's micro-batches.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from torchft_plus.core.manager.training.exact_step import ExactStep
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.core.manager.training.step_loop import StepLoop
from torchft_plus.pb import peer_pb2 as pb


@dataclass(frozen=True, slots=True)
class ShardStep:
    """Reports the work on a step's micro-batches. Created by ``Manager.use_shards``. Training thread only."""

    _loop: StepLoop
    _touch: Callable[[str], None]

    @property
    def coming(self) -> tuple[int, ...]:
        """The micro-batches that this group gets once it has opened their readers."""
        return self._loop.core.coming

    def opened(self, shards: Sequence[int]) -> None:
        """Report the coming micro-batches whose readers are ready on this rank."""
        self._loop.core.opened(shards)

    @contextmanager
    def computing(self) -> Generator[None]:
        """Time the loading and computing of micro-batches. The block must end by waiting for the device."""
        meter = self._loop.meter
        since_s = meter.now_s()
        yield
        meter.compute_s += meter.now_s() - since_s

    def micro_batch_begins(self, weight: float, last: bool) -> None:
        """Start a micro-batch. ``weight`` is the group's in this step. Only the ``last`` one posts gradients."""
        self._touch("compute")
        self._loop.weigh(weight, last)

    def audited(self, fingerprint: pb.Fingerprint) -> None:
        """Record this rank's gradient fingerprint for the audit's micro-batch."""
        self._loop.core.audited(fingerprint)


class StepCalls(ShardStep):
    """Adds the private calls that a ``Step`` needs.

    A ``StepLoader`` has one whether or not the quorum assigns its micro-batches.
    """

    def use(self, policy: pb.BatchPolicy, pinned: int | None) -> None:
        """Follow ``policy`` from the first step on. Several loaders may do so if their policies are equal.

        Args:
            policy: how the quorum assigns micro-batches.
            pinned: the micro-batch that this group computes if the batch waits or comes to wait, or None.

        Raises:
            UnsupportedLoopError: another policy is in force.
        """
        core = self._loop.core
        has_policy = core.batch.shards > 0
        if has_policy and core.declared_batch != policy:
            raise UnsupportedLoopError(
                "the loaders of one Manager have different batch settings, or one is combined with ConstantBatch or "
                "FIXED_WITH_SPARES: use one loader, or give all the same batch and virtual_groups"
            )
        core.use_constant_batch(policy, pinned)

    def keep_own(self, keeps: bool) -> None:
        """See ``RankCore.keep_own``."""
        self._loop.core.keep_own(keeps)

    def abstain(self, reason: str) -> None:
        """Contribute nothing to the running step."""
        self._loop.core.abstain(reason)

    def allow_start_over(self) -> None:
        """Declare that the loop follows ``starts_over`` in the running step."""
        self._loop.core.allow_start_over()

    @property
    def starts_over(self) -> bool:
        """Whether the last top-up replaces all that the step has computed. Gradients and buffers are reset already."""
        return self._loop.core.starts_over

    def halt_if_nonfinite(self) -> None:
        """Declare that the stock job takes no step whose gradients are not finite. Call before the first step."""
        self._loop.core.on_nonfinite = pb.Nonfinite.HALT

    @property
    def average_is_finite(self) -> bool:
        """Whether the gradients of the last commit are finite."""
        return self._loop.core.average_is_finite

    @property
    def exact(self) -> ExactStep | None:
        """The sums to which each micro-batch's result is added, or None without ``exact_sums``."""
        return self._loop.exact

    @property
    def policy(self) -> pb.BatchPolicy:
        """The policy in force. It has no micro-batches before ``use``."""
        return self._loop.core.batch

    @property
    def microbatches(self) -> tuple[int, ...]:
        """The micro-batches of the running step, without top-ups."""
        return self._loop.core.microbatches

    @property
    def weight(self) -> float:
        """This rank's weight in the running step."""
        return self._loop.core.weight

    @property
    def balances(self) -> bool:
        """Whether micro-batches are assigned by the groups' speeds, which ``computing`` measures."""
        return self._loop.core.batch.balance

    @property
    def audit_is_due(self) -> bool:
        """Whether this group takes part in an audit in the running step."""
        return self._loop.core.audit_is_due

    @property
    def proof(self) -> pb.ProofOrder | None:
        """This group's part in the running step's comparison with a returning group, if it has one."""
        return self._loop.core.proof

    def drop_inputs(self) -> None:
        """Discard the gradients of a step that will not be finished."""
        self._loop.drop_inputs()

    def compared(self, results: Sequence[pb.TurnResult], names: Sequence[str]) -> None:
        """Record this rank's results for ``proof``. ``names`` are the parameters of their norms."""
        self._loop.core.compared(results, names)

    @property
    def has_own_reductions(self) -> bool:
        """Whether the script has called ``Manager.allreduce`` in the running step."""
        return not self._loop._recorded.is_empty()  # pyright: ignore[reportPrivateUsage]
