"""Data loading for replica groups, with positions that follow committed steps (docs/data.md)."""

from torchft_plus.scripting.loaders import (
    CommittedDataLoader,
    CommittedStream,
    DistributedSampler,
    EpochDataLoader,
    Step,
    StepLoader,
)

__all__ = [
    "CommittedDataLoader",
    "CommittedStream",
    "DistributedSampler",
    "EpochDataLoader",
    "Step",
    "StepLoader",
]
