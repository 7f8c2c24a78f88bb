"""TRL's GRPO in replica groups (docs/reinforcement-learning.md)."""

from torchft_plus.compat.regrouped import stand_for_home
from torchft_plus.scripting.rl.trl import GRPOTrainer

__all__ = ["GRPOTrainer"]

stand_for_home(__name__)
