"""Counterpart of ``torchft.work``."""

from torchft_plus.scripting.torchft_api.work import _DummyWork

__all__ = ["_DummyWork"]
