"""Data loading for replica groups. Each sample is committed once, across failures and restarts (docs/pytorch.md)."""

from __future__ import annotations

from typing import Any

from torchft_plus.compat.names import look_up
from torchft_plus.data.loader import CommittedDataLoader
from torchft_plus.data.stream import CommittedStream

__all__ = ["CommittedDataLoader", "CommittedStream"]


def __getattr__(name: str) -> Any:
    return look_up(__name__, name)
