"""The optimizer wrapper."""

from torchft_plus.torchft_api.optim import Optimizer, OptimizerWrapper

__all__ = ["Optimizer", "OptimizerWrapper"]
