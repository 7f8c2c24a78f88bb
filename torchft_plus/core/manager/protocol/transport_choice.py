"""Chooses how a joiner gets the state: by a download, or over the quorum's communicator (rule M32). Pure.

A download runs beside training, but needs a copy on the donors and a replay on the joiner. The communicator needs
neither and is much faster, but all groups wait for it. So it is chosen only if they would wait anyway.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from torchft_plus.pb import peer_pb2 as pb

MAX_SENDERS = 16
"""The joiner's own link limits the rate, and each further sender costs a connection."""
_KEEPERS_OF_A_PIECE = 2
"""In a download, this many donors keep a copy of each piece (``state.joiner.shares``)."""


class TransportChoice(NamedTuple):
    """The transport for one joiner's state, and the reason for the log."""

    uses_communicator: bool
    why: str


def choose(joiner: pb.CarrierOffer, donors: Sequence[pb.PeerHello], common_obstacle: str) -> TransportChoice:
    """Choose the transport for one joiner. All members get the same result, because the inputs come from the hellos.

    Args:
        joiner: The joiner's offer.
        donors: The hellos of the donors.
        common_obstacle: Why the run as a whole waits for every joiner, or an empty string.
    """
    if not donors or not all(hello.HasField("carrier") for hello in donors):
        return TransportChoice(False, "a donor sends the state only as a download")
    if not joiner.receives:
        return TransportChoice(False, "an attempt over the communicator has failed")
    offers = [joiner, *(hello.carrier for hello in donors)]
    # An obstacle to a replay makes the other groups wait for a download too.
    obstacle = next((offer.obstacle for offer in offers if offer.obstacle), common_obstacle)
    if obstacle:
        return TransportChoice(True, obstacle)
    copied_share = min(1.0, _KEEPERS_OF_A_PIECE / len(donors))
    for hello in donors:
        if hello.carrier.copy_room < copied_share:
            return TransportChoice(True, f"{hello.replica_id} has no room for a copy of the state")
    return TransportChoice(False, "the other groups can train meanwhile")


def group_offer(ranks: Collection[pb.CarrierOffer]) -> pb.CarrierOffer:
    """Combine the offers of a group's ranks."""
    return pb.CarrierOffer(
        obstacle=next((offer.obstacle for offer in ranks if offer.obstacle), ""),
        copy_room=min(offer.copy_room for offer in ranks),
    )


def donors_among(holders: Sequence[int], hellos: Mapping[int, pb.PeerHello]) -> Sequence[int]:
    """Return the replica ranks that serve the state. One whose updates are unchecked is the last resort (rule M17)."""
    return [rank for rank in holders if not hellos[rank].awaits_trial] or holders
