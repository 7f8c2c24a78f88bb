"""Digests the tensors that a script changes outside the optimizer's step (rule M30).

Such a change, as pruning is, often follows from scores or counters that a restarted process lacks, and may come long after
its return. So these tensors are compared in every step, and not only when their slice is due.
"""

from __future__ import annotations

from collections.abc import Collection

import xxhash

from torchft_plus.core.sentinel.queued import QueuedDigests
from torchft_plus.core.sentinel.shared import Bytes, SharedState
from torchft_plus.pb import peer_pb2 as pb


def moved_digest(
    shared: SharedState, known: Collection[str], latest: Collection[str]
) -> pb.MovedDigest | None:
    """Return the digests of the tensors ``known``, and of those among them that are ``latest``.

    Tensors that a forward pass changes, or that each group has for itself, are left out. The result is None if the layout is
    out of date.
    """
    pieces: list[Bytes] | None = []
    if known:
        layout = shared.layout or shared.lay_out()
        pieces = shared.find(
            tuple(part for unit in layout.units for part in unit if part.steady and part.name in known)
        )
        shared.forget_fresh()
    if pieces is None:
        return None
    digests = QueuedDigests([piece.data for piece in pieces]).read()
    rows = [(piece.part.name, digest) for piece, digest in zip(pieces, digests, strict=True)]
    return pb.MovedDigest(
        latest=_hash([row for row in rows if row[0] in latest]),
        known_names=_hash([name for name, _ in rows]),
        known=_hash(rows),
    )


def _hash(value: object) -> int:
    return xxhash.xxh3_64_intdigest(repr(value).encode())
