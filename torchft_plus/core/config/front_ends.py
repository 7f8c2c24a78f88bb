"""The table of the front ends that a run file can select. The rest of the core asks for a trait, and never for a name.

An agent reads the run file on its own host, so the command line cannot hand it these values.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, kw_only=True)
class FrontEndTraits:
    """What the launcher and its agents need to know about the program that the ranks run."""

    preload: str
    """The module that the zygote imports, unless ``launch.preload`` names others."""
    remembers_comparison: bool
    """Whether the result of ``verify`` or a rehearsal is stored, and each later launch says whether it still applies."""


TORCHTITAN = FrontEndTraits(preload="torchft_plus.titan.preload", remembers_comparison=False)
SCRIPT = FrontEndTraits(preload="torchft_plus.scripting.preload", remembers_comparison=True)

STARTUP_FOLDER = Path(__file__).absolute().parents[2] / "tools" / "startup"
"""Holds the ``sitecustomize`` that applies the front ends' patches, for ``launch.patch_trainers`` and for ``verify``."""
