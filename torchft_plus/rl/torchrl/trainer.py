"""TorchRL's trainers in replica groups."""

from torchft_plus.compat.regrouped import stand_for_home
from torchft_plus.scripting.rl.torchrl.trainer import replicate

__all__ = ["replicate"]

stand_for_home(__name__)
