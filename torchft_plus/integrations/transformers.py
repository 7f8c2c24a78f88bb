"""Fault tolerance for Hugging Face's Trainer (docs/trainer.md)."""

from torchft_plus.compat.regrouped import stand_for_home
from torchft_plus.scripting.integrations.transformers import FaultTolerantMixin, Trainer

__all__ = ["FaultTolerantMixin", "Trainer"]

stand_for_home(__name__)
