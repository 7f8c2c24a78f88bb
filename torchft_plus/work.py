"""Counterpart of ``torchft.work``."""

from torchft_plus.torchft_api.work import _DummyWork

__all__ = ["_DummyWork"]
