"""Fault tolerance for Lightning Fabric (docs/lightning.md)."""

from torchft_plus.compat.regrouped import stand_for_home
from torchft_plus.scripting.integrations.fabric import FaultTolerantStrategy

__all__ = ["FaultTolerantStrategy"]

stand_for_home(__name__)
