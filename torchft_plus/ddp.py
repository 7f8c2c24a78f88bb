"""The data-parallel model wrapper."""

from torchft_plus.torchft_api.ddp import DetachedCopy, DistributedDataParallel, PureDistributedDataParallel

__all__ = ["DetachedCopy", "DistributedDataParallel", "PureDistributedDataParallel"]
