"""The former location of ``DistributedSampler``, by which pickled samplers name it."""

from torchft_plus.scripting.loaders.sampler import DistributedSampler

__all__ = ["DistributedSampler"]
