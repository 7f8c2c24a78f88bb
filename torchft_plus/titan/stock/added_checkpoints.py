"""The ``CheckpointPort`` that a job without a checkpointer gets for the saves that it has not asked for."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager

from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.stock.checkpoints import StockCheckpoints

OPTIONS = {"interval": sys.maxsize, "keep_latest_k": 2, "initial_load_model_only": False}
"""For torchtitan's config of that checkpointer. It keeps no fewer than two."""


class AddedCheckpoints(StockCheckpoints):
    """Saves only within ``made_due``. Unlike among a user's checkpoints, such a save replaces the older ones."""

    def is_due(self, step: int, last_step: bool) -> bool:
        return self._checkpointer.interval == 1

    def made_due(self) -> AbstractContextManager[None]:
        return replaced(self._checkpointer, interval=1)

    def close(self) -> None:
        """Wait for the removal of older saves."""
        self._checkpointer.close()
