"""How many connections a download uses. Pure.

A connection keeps one thread busy at each end, so a fast network needs several. Both ends limit their number, and a
joiner opens as many to a donor as the stricter end allows.
"""

from __future__ import annotations

MOST_CONNECTIONS = 8
"""For one rank, with all its peers. Their threads share the GIL, and on a GPU each pins memory."""
MOST_WITH_TRANSPORT = 2
"""To one donor over a ``PieceTransport``, for which the donor registers a large buffer with each connection."""
_LEAST_PIECES = 16
"""A connection with fewer pieces to carry costs more than it saves."""


def connections_per_peer(cores: int, peers: int) -> int:
    """Return how many connections a rank affords for each of its donors or joiners. Half its cores stay with training."""
    return max(1, min(MOST_CONNECTIONS, (cores + 1) // 2) // max(1, peers))


def connections_to_donor(cores: int, donors: int, pieces: int, offered: int, has_transport: bool) -> int:
    """Return how many connections a joiner opens to one of its donors.

    Args:
        cores: The cores that the joiner can use.
        donors: The number of its donors.
        pieces: The number of pieces to fetch from all of them.
        offered: The donor's own ``connections_per_peer``.
        has_transport: Whether a ``PieceTransport`` carries the pieces.
    """
    most = MOST_WITH_TRANSPORT if has_transport else MOST_CONNECTIONS
    worthwhile = pieces // (donors * _LEAST_PIECES)
    return max(1, min(most, worthwhile, offered, connections_per_peer(cores, donors)))
