"""Counterpart of ``torchft.otel``. The records that torchft exports are in the event log (``TORCHFT_PLUS_EVENTS``)."""

from __future__ import annotations


def setup_logger(name: str) -> None:
    """Do nothing (torchft compatibility).

    Args:
        name: name of the logger; ignored.
    """
    del name


def shutdown() -> None:
    """Do nothing (torchft compatibility)."""
