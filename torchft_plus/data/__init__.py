"""Data loading for replica groups, with positions that follow committed steps (docs/data.md)."""

from torchft_plus.data.epoch_loader import EpochDataLoader
from torchft_plus.data.loader import CommittedDataLoader
from torchft_plus.data.sampler import DistributedSampler
from torchft_plus.data.step import Step
from torchft_plus.data.step_loader import StepLoader
from torchft_plus.data.stream import CommittedStream

__all__ = [
    "CommittedDataLoader",
    "CommittedStream",
    "DistributedSampler",
    "EpochDataLoader",
    "Step",
    "StepLoader",
]
