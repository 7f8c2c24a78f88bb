"""TorchRL in replica groups. Needs the extra ``torchrl``; see docs/reinforcement-learning.md."""

from torchft_plus.integrations.common.support import check_version
from torchft_plus.rl.torchrl.learner import Learner, Round
from torchft_plus.rl.torchrl.moments import SharedMoments, policy_tensors
from torchft_plus.rl.torchrl.scheme import CommittedWeights
from torchft_plus.rl.torchrl.trainer import replicate

check_version("torchrl")

__all__ = ["CommittedWeights", "Learner", "Round", "SharedMoments", "policy_tensors", "replicate"]
