"""Counterpart of ``torchft.work``."""

from torchft_plus.communicators.works import FinishedWork as _DummyWork

__all__ = ["_DummyWork"]
