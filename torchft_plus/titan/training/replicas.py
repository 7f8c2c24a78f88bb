"""Compares the parameters that HSDP, DDP or TP replicate on several ranks of one group, and warns if they differ."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from torchft_plus.manager.core.control_blocks import NOTE_PREFIX
from torchft_plus.manager.manager import Manager
from torchft_plus.manager.training.outcome import StepOutcome
from torchft_plus.sentinel.ranks import Copy, RankComparison, differ_in_every_group, differences, replicas_of

logger = logging.getLogger(__name__)


class ReplicaCheck:
    """Checks that replicated parameters stay equal within a group. All its ranks must call the methods in every step.

    Args:
        manager: This rank's Manager.
        parameters: The named parameters.
        plain_are_replicated: Whether every rank holds a copy of the parameters that are not DTensors, as under DDP.
        device: The device for collectives on the default process group.
    """

    def __init__(
        self,
        manager: Manager,
        parameters: Iterable[tuple[str, torch.Tensor]],
        plain_are_replicated: bool,
        device: torch.device,
    ) -> None:
        self._manager, self._device = manager, device
        plain_peers = "all" if plain_are_replicated else ""
        self._copies = [
            Copy(name, tensor, peers)
            for name, tensor in parameters
            if (peers := replicas_of(tensor) if isinstance(tensor, DTensor) else plain_peers)
        ]
        self._comparison = RankComparison(self._copies)

    def step_begins(self) -> None:
        """Digest the parameters that are due."""
        if self._copies:
            core = self._manager._loop.core  # pyright: ignore[reportPrivateUsage]
            self._comparison.step_begins(None if core.catching_up else core.head.step, core.digest_slices)

    def scalars(self) -> dict[str, float]:
        """Return what this rank adds to the scalars of the step."""
        return {NOTE_PREFIX + name: value for name, value in self._comparison.scalars().items()}

    def step_finished(self, outcome: StepOutcome) -> None:
        """Warn once for each set of ranks whose copies differ."""
        notes = {name.removeprefix(NOTE_PREFIX): value for name, value in outcome.scalars.items()}
        if not (outcome.applied and differ_in_every_group(notes, outcome.contributors)):
            return
        found = differences(self._gather(self._comparison.digests()))
        self._comparison.tolerate(list(found))
        if found and dist.get_rank() == 0:
            step, names = outcome.head.step - 1, sorted({name for some in found.values() for name in some})
            reason = (
                f"after step {step} the ranks of a group differ in {len(names)} replicated parameters, such as "
                f"{names[0]!r}: check that they are initialized and updated identically on every rank"
            )
            logger.warning("%s", reason)
            self._manager.events.emit(
                "divergence", step=step, outcome="warn", condemned=[], items=names, reason=reason
            )

    def _gather(self, value: object) -> list[Any]:
        """Return the JSON values of all ranks. ``all_gather_object`` would pickle them."""
        text = json.dumps(value).encode()
        longest = torch.tensor(len(text), device=self._device)
        collectives: Any = dist
        collectives.all_reduce(longest, dist.ReduceOp.MAX)
        own = torch.frombuffer(bytearray(text.ljust(int(longest))), dtype=torch.uint8).to(self._device)
        parts = [torch.empty_like(own) for _ in range(dist.get_world_size())]
        collectives.all_gather(parts, own)
        return [json.loads(part.cpu().numpy().tobytes()) for part in parts]
