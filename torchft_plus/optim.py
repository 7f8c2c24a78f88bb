"""The optimizer wrapper."""

from torchft_plus.scripting.torchft_api.optim import Optimizer, OptimizerWrapper

__all__ = ["Optimizer", "OptimizerWrapper"]
