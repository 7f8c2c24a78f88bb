"""Normalization that all learners share."""

from torchft_plus.compat.regrouped import stand_for_home
from torchft_plus.scripting.rl.torchrl.moments import SharedMoments, policy_tensors

__all__ = ["SharedMoments", "policy_tensors"]

stand_for_home(__name__)
