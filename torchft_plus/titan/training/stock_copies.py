"""Keeps the stock ``train_step`` from waiting for the GPU when it moves its batches and token counts there.

Before torchtitan 0.5 those copies wait for all queued kernels. The GPU would then idle while the host begins each forward.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import contextmanager

from torchft_plus.core.device.copies import QueuedCopies
from torchft_plus.titan.training.data import Batch


class StockCopies:
    """Applies ``QueuedCopies`` to the stock step from its last batch to its vote, but not to the loader or the model."""

    def __init__(self) -> None:
        self._mode = QueuedCopies()
        self._is_on = False

    def after(self, batches: Iterator[Batch], count: int) -> Iterator[Batch]:
        """Yield ``batches``, and begin once ``count`` of them are read."""
        for number, batch in enumerate(batches, 1):
            if number == count:
                self._begin()
            yield batch

    @contextmanager
    def paused(self) -> Generator[None]:
        """Wrap a forward and backward."""
        was_on = self._is_on
        self.end()
        yield
        if was_on:
            self._begin()

    def end(self) -> None:
        """Call when the step has moved everything, or has failed. Further calls do nothing."""
        if self._is_on:
            self._is_on = False
            self._mode.__exit__(None, None, None)

    def _begin(self) -> None:
        self._is_on = True
        self._mode.__enter__()
