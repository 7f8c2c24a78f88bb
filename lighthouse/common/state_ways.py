"""The two ways in which a joiner gets the state, as events name them."""

from __future__ import annotations

DOWNLOAD = "download"
COMMUNICATOR = "communicator"


def describe_way(way: str, why: str) -> str:
    """Return a phrase such as "over the communicator, because ..."."""
    phrase = "over the communicator" if way == COMMUNICATOR else "as a download"
    return f"{phrase}, because {why}" if why else phrase
