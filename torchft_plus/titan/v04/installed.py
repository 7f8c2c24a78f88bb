"""Chooses the class that describes the installed torchtitan. No other module of this adapter tests the version."""

from __future__ import annotations

from torchft_plus.titan import versions
from torchft_plus.titan.v04.version_0_4 import Titan04
from torchft_plus.titan.v04.version_0_5 import Titan05

_CLASSES: dict[tuple[int, int], type[Titan04]] = {(0, 4): Titan04, (0, 5): Titan05}

TITAN = _CLASSES[versions.check_installed()]()
"""A torchtitan that is newer than any tested one gets the newest class."""
