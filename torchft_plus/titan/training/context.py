"""State shared by the components of a ``Session``."""

from __future__ import annotations

import logging
from collections.abc import Generator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field

import torch
import torch.distributed as dist

from lighthouse.common.reservations import Reservation
from torchft_plus.core.config.batch import BatchMode
from torchft_plus.core.manager.job.bad_batches import BatchPlace
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.protocol.control_blocks import LOSS_SUM, LOSS_WEIGHT
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.metrics.shared_logger import SharedLogger
from torchft_plus.titan.setup_errors import setting_up
from torchft_plus.titan.training.accumulation import Accumulation
from torchft_plus.titan.training.data import Batch, VirtualGroup
from torchft_plus.titan.training.loaders import VirtualGroupLoaders
from torchft_plus.titan.training.port import TrainerPort

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Context:
    """The configuration, trainer and Manager of one rank."""

    plugin: TitanConfig
    port: TrainerPort
    virtual_group: VirtualGroup
    loaders: VirtualGroupLoaders
    shared_loggers: Sequence[SharedLogger]
    accumulation: Accumulation
    batch: BatchMode = "constant"
    """The configuration's, unless ``reason_to_wait`` has found one."""
    has_other_loader: bool = False
    """Whether the loaded checkpoint has the states of another kind of dataloader, so that only its fingerprints apply."""
    joined: Manager | None = None
    """The Manager, or None before training starts."""
    step: int = 0
    """The number of the torchtitan step in progress."""
    losses: list[torch.Tensor] = field(default_factory=list[torch.Tensor])
    """The losses of the current step's micro-batches."""
    computed_step: int | None = None
    """The step of the last forward, or None if this process has started none."""

    @property
    def manager(self) -> Manager:
        """The Manager of this rank. Available once training has started."""
        assert self.joined is not None, "the Manager is created when training starts"
        return self.joined

    @property
    def is_windowed(self) -> bool:
        """Whether groups train independently between syncs (DiLoCo or LocalSGD)."""
        return self.plugin.fault_tolerance.windows.semi_sync_method is not None

    @property
    def all_positions(self) -> dict[str, int]:
        """The Manager's committed positions themselves, of which ``Manager.positions`` makes a copy."""
        return job_of(self.manager).step.data.positions

    @property
    def batches_per_step(self) -> int:
        """The number of batches that one rank reads from a virtual group per step."""
        return self.port.accumulation_steps * self.port.pipeline_batches

    def virtual_rank(self, virtual_group: int) -> int:
        """Return the data-parallel rank of the stock job whose batches this rank reads for ``virtual_group``."""
        layout = self.port.layout
        data_ranks = layout.dp_replicate * layout.dp_shard
        return virtual_group * data_ranks + dist.get_rank() // (layout.cp * layout.tp) % data_ranks

    def place(self, virtual_group: int, position: int) -> BatchPlace:
        """Return this rank's batch of ``virtual_group`` at ``position``, for a message."""
        return BatchPlace(virtual_group, self.virtual_rank(virtual_group), position)

    @property
    def reads_ahead(self) -> bool:
        """Whether the running step reads the batches of the next one.

        The stock job's host reads while its GPU finishes the last step. Here the vote has waited for that.
        """
        port = self.port
        return port.device.type != "cpu" and port.is_stock and self.step < port.total_steps

    @contextmanager
    def computing(self) -> Generator[None]:
        """Wrap a forward and backward. In the first step, an error that a restart would not fix is a ``SetupError``."""
        self.computed_step = self.step
        with nullcontext() if self.step > 1 else setting_up():
            yield

    def tokens_of(self, batches: Sequence[Batch]) -> int:
        """Return how much ``batches`` add to torchtitan's ``ntokens_seen``."""
        return sum(map(self.port.tokens_of, batches))

    def loss_scalars(self, total: torch.Tensor, steps: int = 1, weight: float = 1.0) -> dict[str, float]:
        """Return the scalars for this rank's part of its group's mean loss over ``steps`` steps.

        ``total`` is from ``sum_of``, and ``weight`` is that of the group in the job's mean.
        """
        loss = float(total) * self.port.layout.loss_share / steps
        return {"loss": loss, LOSS_SUM: loss * weight, LOSS_WEIGHT: weight / dist.get_world_size()}

    def warn(self, text: str, reservation: Reservation | None = None) -> None:
        """Write a warning to the group's event log, or report a ``reservation`` that all ranks see. Only rank 0 does."""
        if dist.get_rank() != 0:
            return
        if reservation is None:
            self.manager.events.emit("warning", text=text)
        else:
            job_of(self.manager).differences.report(reservation, text)

    def report(self, reservation: Reservation, text: str, is_trained: bool = False) -> None:
        """Log what this rank has found, and let the policy respond. See ``Differences.report``."""
        logger.warning("%s", text)
        job_of(self.manager).differences.report(reservation, text, is_trained)


def sum_of(losses: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the sum of the losses of some micro-batches, on their device."""
    return torch.stack(list(losses)).sum() if losses else torch.zeros(())
