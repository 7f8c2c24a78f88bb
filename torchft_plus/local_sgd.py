"""DiLoCo, Streaming DiLoCo and LocalSGD."""

from torchft_plus.scripting.torchft_api.local_sgd import (
    STATE_DICT_FORMAT,
    DiLoCo,
    LocalSGD,
    extract_local_tensor,
)

__all__ = ["STATE_DICT_FORMAT", "DiLoCo", "LocalSGD", "extract_local_tensor"]
