"""The calls that a constant-batch step makes to the Manager between its start and its end."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from torchft_plus.manager.training.step_loop import StepLoop
from torchft_plus.pb import peer_pb2 as pb


@dataclass(frozen=True, slots=True)
class ShardStep:
    """Created by ``Manager.use_shards``. Training thread only."""

    _loop: StepLoop
    _touch: Callable[[str], None]

    @property
    def coming(self) -> tuple[int, ...]:
        """The shards that this group gets once it has opened their readers."""
        return self._loop.core.coming

    def opened(self, shards: Sequence[int]) -> None:
        """Report the coming shards whose readers are ready on this rank."""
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
