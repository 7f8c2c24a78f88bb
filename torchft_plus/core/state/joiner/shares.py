"""Divides a download among many donors, so that each needs to keep only a part of the snapshot. Pure."""

from __future__ import annotations

from collections.abc import Sequence

KEEPERS = 2
"""Donors that keep each piece. If all of them fail, the recovery starts over at a later head."""
LEAST_PIECES = 64
"""A smaller download is not divided, because copying all of it takes a donor little time."""

Share = tuple[tuple[int, int], ...]
"""Ranges ``[first, last)`` of pieces, in the order in which to fetch them."""


def shares_of(donors: Sequence[str], pieces: int) -> dict[str, Share]:
    """Return the pieces that each donor keeps. A donor that is not in the result keeps all."""
    count = len(donors)
    if count <= KEEPERS or pieces < LEAST_PIECES:
        return {}
    parts = [(pieces * place // count, pieces * (place + 1) // count) for place in range(count)]
    return {
        donor: tuple(parts[(place + ahead) % count] for ahead in range(KEEPERS))
        for place, donor in enumerate(donors)
    }


def is_replaceable(shares: dict[str, Share], donor: str, others: set[str]) -> bool:
    """Return whether the donors ``others`` keep everything that ``donor`` keeps."""
    if others - shares.keys():
        return True  # A donor without a share keeps everything.
    wanted = [shares[donor]] if donor in shares else shares.values()
    wanted_parts = {part for share in wanted for part in share}
    kept_parts = {part for other in others for part in shares[other]}
    return wanted_parts <= kept_parts
