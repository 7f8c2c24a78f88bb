"""The releases whose stored data the tests open."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
RELEASES = ("5e2441e", "bf1a26e")
"""The two commits that were released as 0.1.0."""
STORED_RELEASES = (*RELEASES, "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0")
"""The releases with fixtures in tests/compat. ``scripts/release-fixtures`` writes them."""


def stored_since(release: str) -> tuple[str, ...]:
    """Return ``release`` and the later ones, for a fixture that earlier releases lack."""
    return STORED_RELEASES[STORED_RELEASES.index(release) :]
