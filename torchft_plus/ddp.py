"""The data-parallel model wrapper."""

from torchft_plus.scripting.torchft_api.ddp import (
    DetachedCopy,
    DistributedDataParallel,
    PureDistributedDataParallel,
)

__all__ = ["DetachedCopy", "DistributedDataParallel", "PureDistributedDataParallel"]
