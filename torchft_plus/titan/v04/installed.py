"""Chooses the class that describes the installed torchtitan. No other module of this adapter tests the version."""

from __future__ import annotations

from torchft_plus.titan import versions
from torchft_plus.titan.v04.version_0_4 import Titan04


def _describe(version: tuple[int, int]) -> Titan04:
    if version == (0, 4):
        return Titan04()
    from torchft_plus.titan.v04.version_0_5 import Titan05

    return Titan05()


TITAN = _describe(versions.check_installed())
"""A torchtitan that is newer than any tested one gets the newest class."""
