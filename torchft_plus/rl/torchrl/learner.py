"""A learner with a loop of its own."""

from torchft_plus.compat.regrouped import stand_for_home
from torchft_plus.scripting.rl.torchrl.learner import Learner, Round

__all__ = ["Learner", "Round"]

stand_for_home(__name__)
