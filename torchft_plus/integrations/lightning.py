"""Fault tolerance for Lightning's Trainer (docs/lightning.md)."""

from torchft_plus.compat.regrouped import stand_for_home
from torchft_plus.scripting.integrations.lightning import (
    FaultTolerantModelParallelStrategy,
    FaultTolerantStrategy,
)

__all__ = ["FaultTolerantModelParallelStrategy", "FaultTolerantStrategy"]

stand_for_home(__name__)
