"""Committed weights for TorchRL's collectors."""

from torchft_plus.compat.regrouped import stand_for_home
from torchft_plus.scripting.rl.torchrl.scheme import CommittedWeights

__all__ = ["CommittedWeights"]

stand_for_home(__name__)
