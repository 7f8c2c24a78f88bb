"""TorchRL in replica groups (docs/reinforcement-learning.md)."""

from torchft_plus.scripting.rl.torchrl import (
    CommittedWeights,
    Learner,
    Round,
    SharedMoments,
    policy_tensors,
    replicate,
)

__all__ = ["CommittedWeights", "Learner", "Round", "SharedMoments", "policy_tensors", "replicate"]
