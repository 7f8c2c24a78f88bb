"""Data loading for replica groups, with positions that follow committed steps (docs/data.md)."""

from torchft_plus.core.data.step import Step
from torchft_plus.scripting.loaders.epoch_loader import EpochDataLoader
from torchft_plus.scripting.loaders.loader import CommittedDataLoader
from torchft_plus.scripting.loaders.sampler import DistributedSampler
from torchft_plus.scripting.loaders.step_loader import StepLoader
from torchft_plus.scripting.loaders.stream import CommittedStream

__all__ = [
    "CommittedDataLoader",
    "CommittedStream",
    "DistributedSampler",
    "EpochDataLoader",
    "Step",
    "StepLoader",
]
