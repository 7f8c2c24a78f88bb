"""Counterpart of ``torchft.work``."""

from torchft_plus.core.communicators.works import FinishedWork as _DummyWork

__all__ = ["_DummyWork"]
