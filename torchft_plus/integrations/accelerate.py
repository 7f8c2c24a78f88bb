"""Fault tolerance for Accelerate (docs/accelerate.md)."""

from torchft_plus.compat.regrouped import stand_for_home
from torchft_plus.scripting.integrations.accelerate import Accelerator

__all__ = ["Accelerator"]

stand_for_home(__name__)
