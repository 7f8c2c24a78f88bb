"""Counts the tokens of micro-batches over the data-parallel ranks of a group."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
import torch.distributed as dist

from torchft_plus.core.device.copies import HostCopy, to_device
from torchft_plus.titan.training.data import Batch, Place
from torchft_plus.titan.training.port import TrainerPort

_UNREAD = -(2**40)


class TokenCounter:
    """Sums ``TrainerPort.token_counts_of`` over the ranks that read different data. All of them must make the same calls.

    The sum is a collective on the device, whose result the host needs before the forward. So it is best queued in the
    step before, where it arrives with that step's wait for the device.
    """

    def __init__(self, port: TrainerPort) -> None:
        self._port = port
        self._unread: torch.Tensor
        """A row that makes the sum negative, so that all ranks count again. Set by the first ``count``."""
        self._rows_ahead: dict[Place | None, int] = {}
        """The row of ``_ahead`` for each place of the last ``count_ahead``."""
        self._ahead: HostCopy | None = None

    def count(
        self, micro_batches: Sequence[Sequence[Batch]], places: Sequence[Place | None] = ()
    ) -> torch.Tensor:
        """Return a row on the host for each micro-batch.

        This takes a collective and a wait for the device, unless ``count_ahead`` has had all their ``places`` in the data.
        """
        if self._ahead is not None and places and all(place in self._rows_ahead for place in places):
            rows = self._ahead.read()[[self._rows_ahead[place] for place in places]]
            if rows.min() >= 0:
                return rows
        rows = torch.stack([self._row(batches) for batches in micro_batches])
        self._unread = torch.full_like(rows[0], _UNREAD)
        return self._summed(rows).cpu()

    def count_ahead(self, micro_batches: Mapping[Place, Sequence[Batch]], size: int = 0) -> None:
        """Queue the sum for the batches at these places.

        Each has ``size`` batches, by default those of a micro-batch, or fewer if this rank has failed to read one.
        """
        if self._port.layout.data_group is None or not micro_batches:
            return
        size = size or self._port.pipeline_batches
        self._rows_ahead = {place: row for row, place in enumerate(micro_batches)}
        rows = [
            self._row(batches) if len(batches) == size else self._unread for batches in micro_batches.values()
        ]
        self._ahead = HostCopy(self._summed(torch.stack(rows)))

    def _row(self, batches: Sequence[Batch]) -> torch.Tensor:
        return torch.stack([self._port.token_counts_of(batch) for batch in batches]).sum(0).cpu()

    def _summed(self, rows: torch.Tensor) -> torch.Tensor:
        group = self._port.layout.data_group
        if group is not None:
            rows = to_device(rows, self._port.device)
            dist.all_reduce(rows, group=group)
        return rows
