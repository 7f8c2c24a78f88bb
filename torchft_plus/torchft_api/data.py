"""The former location of ``DistributedSampler``, by which pickled samplers name it."""

from torchft_plus.data.sampler import DistributedSampler

__all__ = ["DistributedSampler"]
