"""OpenRLHF in replica groups (docs/reinforcement-learning.md)."""

from torchft_plus.compat.regrouped import stand_for_home
from torchft_plus.scripting.rl.openrlhf import PublishingTrainer, PullingWorker, ReplicatedStrategy

__all__ = ["PublishingTrainer", "PullingWorker", "ReplicatedStrategy"]

stand_for_home(__name__)
