"""How the launcher tells a rank which version of the program it runs (docs/updates.md). Nothing here imports torch."""

from __future__ import annotations

VARIABLE = "TORCHFT_PLUS_VERSION"
"""The version's number, from 1. It is set only in a run that can be updated."""
CANARY_VARIABLE = "TORCHFT_PLUS_CANARY"
"""Not empty if this incarnation must pass an audit before its gradients count."""
FOLDER_VARIABLE = "TORCHFT_PLUS_VERSIONS"
"""The folder in which the ranks of version 1 record the settings that later versions must keep."""
FINGERPRINTS_VARIABLE = "TORCHFT_PLUS_FINGERPRINTS"
"""The folder for each version's first fingerprint. An agent sets it, because its ranks' events folder is per host."""


def fingerprint_file(number: int) -> str:
    """Return the name of the file in that folder with a version's first fingerprint. Without versions, ``number`` is 0."""
    return f"program.{number}.json"
