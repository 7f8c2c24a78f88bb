"""Lets the ranks of a joiner that run on one host, its *siblings*, download a replicated state once between them.

Siblings whose manifests describe the same bytes divide the data into blocks. Each fetches its own blocks from the donors,
and the others from the siblings (``donor.relay``). Nothing depends on a declared layout: ranks with different shards have
different keys, and download alone. A block that a sibling does not deliver is fetched from the donors, which keep it
until this rank has verified it or their pin expires. A sibling that is merely slow is waited for, as the group must anyway.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import groupby

import xxhash

from torchft_plus.core.state.donor.ranges import RangeSet
from torchft_plus.core.state.donor.relay import RELAY_PATH
from torchft_plus.core.state.joiner.donor_connection import DonorConnection, DonorRefusal, PieceResult
from torchft_plus.core.state.model.load_plan import LoadPlan
from torchft_plus.core.state.model.manifest import PIECE_BYTES, Manifest
from torchft_plus.core.state.transport.connection import NOT_YET
from torchft_plus.core.state.transport.stripes import Stripes

LEAST_BYTES = 64 << 20
"""A smaller download is not shared, because waiting for the siblings would take longer than it saves."""
BLOCK_PIECES = 2
WAIT_S = 5
"""How long a rank waits for its siblings to receive their manifests."""

Block = tuple[int, int]
"""A range ``[first, last)`` of pieces that is taken from ``Stripes``."""


def key_of(manifest: Manifest) -> str:
    """Return a digest of the bytes and the offsets of the shared tensors."""
    return xxhash.xxh3_128_hexdigest(repr((manifest.state_digest, _shared_spans(manifest))).encode())


def _shared_spans(manifest: Manifest) -> list[tuple[int, int]]:
    return [(spec.offset, spec.end) for spec in manifest.tensors if spec.shared]


def take_blocks(
    manifest: Manifest, stripes: Stripes, ranks: Sequence[str], connected: Sequence[str]
) -> dict[str, deque[Block]]:
    """Take the blocks of the ``connected`` siblings out of ``stripes``, before any connection has taken a piece.

    ``ranks`` are all ranks of the host, beginning with this one. A block's offset puts them in an order, and its owner is
    the first that is this rank or connected to it. So no two ranks wait for each other, even if they have reached different
    siblings or already hold different tensors. A piece with bytes that are not shared always comes from this rank's donors.
    """
    shared = RangeSet()
    own = ranks[0]
    ring = sorted(ranks)
    owners = [
        next(rank for rank in ring[first:] + ring[:first] if rank == own or rank in connected)
        for first in range(len(ring))
    ]
    for span in _shared_spans(manifest):
        shared.add(*span)

    def owner_of(piece: int) -> str:
        start, end = stripes.span(piece, piece + 1)
        if not shared.covers(start, end):
            return own
        block_number = start // (BLOCK_PIECES * PIECE_BYTES)
        return owners[block_number % len(ring)]

    blocks = {address: deque[Block]() for address in connected}
    for owner, run in groupby(range(stripes.pieces), owner_of):
        pieces = list(run)
        if owner == own:
            continue
        while block := stripes.take(1, wait=False, within=[(pieces[0], pieces[-1] + 1)]):
            blocks[owner].append(block)
    return blocks


class SiblingConnection(DonorConnection):
    """A connection to a sibling's relay. Its ``reader`` is the result of ``key_of``."""

    _ROOT = RELAY_PATH

    def wait(self, start: int, end: int, wait_s: float) -> None:
        """Return once the sibling has verified these bytes. Keep waiting as long as it advances every ``wait_s``.

        Raises:
            DonorRefusal: The sibling downloads another state, or its download has stalled or ended.
            OSError: The connection broke or stalled.
        """
        query = f"/wait?{self._reader}&start={start}&end={end}&wait_ms={max(0, int(1000 * wait_s))}"
        while True:
            self._stream.write([self._request("GET", query)])
            try:
                self._answer(0)
                return
            except DonorRefusal as error:
                if error.status != NOT_YET:
                    raise

    def fetch(
        self,
        blocks: deque[Block],
        plan: LoadPlan,
        stripes: Stripes,
        on_bytes: Callable[[int], None],
        on_block: Callable[[int], None],
    ) -> None:
        """Receive ``blocks``, and return to ``stripes`` all that does not arrive intact. Errors are as for ``wait``.

        Args:
            blocks: This sibling's result of ``take_blocks``. It is emptied.
            plan: The destination of the bytes.
            stripes: The work queue.
            on_bytes: Called with the size of each chunk that arrives.
            on_block: Called with the size of each block that has arrived.
        """
        staging = plan.receive_staging()
        try:
            while blocks:
                first, last = blocks[0]
                start, end = stripes.span(first, last)
                self.wait(start, end, self._stall_s / 2)
                self.ask(start, end, ())
                results = enumerate(self.receive(staging, on_bytes), first)
                bad = [piece for piece, result in results if result is not PieceResult.INTACT]
                blocks.popleft()  # Only now, so that an error above returns this block with the rest.
                stripes.settle(first, last, bad, end - start)
                on_block(end - start)
        finally:
            staging.finish()
            while blocks:
                first, last = blocks.pop()
                stripes.settle(first, last, list(range(first, last)), 0)
