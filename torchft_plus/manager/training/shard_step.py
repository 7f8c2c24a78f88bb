"""The calls that a constant-batch step makes to the Manager between its start and its end."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from torchft_plus.manager.training.step_loop import StepLoop
from torchft_plus.pb import peer_pb2 as pb


@dataclass(frozen=True, slots=True)
class ShardStep:
    """Created by ``Manager.use_shards``. Training thread only."""

    _loop: StepLoop
    _touch: Callable[[str], None]

    def micro_batch_begins(self, weight: float, last: bool) -> None:
        """Start a micro-batch. ``weight`` is the group's in this step. Only the ``last`` one posts gradients."""
        self._touch("compute")
        self._loop.weigh(weight, last)

    def audited(self, fingerprint: pb.Fingerprint) -> None:
        """Record this rank's gradient fingerprint for the audit's micro-batch."""
        self._loop.core.audited(fingerprint)
