"""Serves what a joining rank has received so far to its siblings (``joiner.siblings``)."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

import xxhash

from lighthouse.common.messages import Head
from torchft_plus.core.state.donor.acceptor import Session
from torchft_plus.core.state.donor.ranges import RangeSet
from torchft_plus.core.state.donor.session import send_body, send_error
from torchft_plus.core.state.model.load_plan import LoadPlan
from torchft_plus.core.state.model.manifest import TORN, TRAILER_BYTES, parse_head, trailer
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.staging import SendStaging
from torchft_plus.core.state.transport.http import HttpError, Request, Stream, aligned_head
from torchft_plus.core.state.transport.pieces import HttpChannel
from torchft_plus.core.state.transport.stripes import Stripes, pieces_between

RELAY_PATH = "/v1/relay/"
_POLL_S = 0.02


@dataclass(eq=False, slots=True)
class Offer:
    """A download in progress. Its verified bytes do not change until it is withdrawn."""

    key: str
    """Equal on two ranks only if their shared tensors have the same bytes at the same offsets."""
    plan: LoadPlan
    stripes: Stripes
    verified: RangeSet = field(default_factory=RangeSet)
    merged: int = 0
    """How many of the verified ranges of ``stripes`` are in ``verified``."""
    readers: set[object] = field(default_factory=set[object])
    """The open connections that have presented ``key``."""
    requests: int = 0
    """Counts their requests, so that ``drain`` can tell whether they still read."""


class Relay:
    """Holds the offer of a rank's running fetch. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._head: Head | None = None
        """The head of the last offer. It outlasts the offer, so that a late sibling is refused at once."""
        self._offer: Offer | None = None

    def publish(self, offer: Offer) -> None:
        """Start serving a download."""
        with self._changed:
            self._head = offer.plan.manifest.head
            self._offer = offer
            self._changed.notify_all()

    def advance(self) -> None:
        """Wake the readers, because more bytes are verified."""
        with self._changed:
            self._changed.notify_all()

    def drain(self, stall_s: float, cancel: threading.Event) -> None:
        """Wait until all readers have disconnected, or none has made a request for ``stall_s``."""
        seen = -1
        deadline = 0.0
        with self._changed:
            while not cancel.is_set():
                offer = self._offer
                if offer is None or not offer.readers:
                    return
                if offer.requests != seen:
                    seen = offer.requests
                    deadline = time.monotonic() + stall_s
                elif time.monotonic() >= deadline:
                    return
                self._changed.wait(_POLL_S)

    def withdraw(self) -> None:
        """Stop serving, because the memory may change from now on."""
        with self._changed:
            self._offer = None
            self._changed.notify_all()

    def serves(self, offer: Offer) -> bool:
        """Return whether ``offer`` has not been withdrawn."""
        return self._offer is offer

    def acquire(self, reader: object, head: Head, key: str, span: tuple[int, int], wait_s: float) -> Offer:
        """Return the offer once the bytes ``span`` of it are verified.

        Raises:
            HttpError: 503 if the download is still advancing, and another status if asking again is of no use.
        """
        deadline = time.monotonic() + wait_s
        with self._changed:
            self._changed.wait_for(lambda: self._head == head, wait_s)
            offer = self._offer
            if offer is None or (self._head, offer.key) != (head, key):
                raise HttpError(404, "this rank is not downloading that state")
            offer.readers.add(reader)
            offer.requests += 1
            before = offer.stripes.verified_bytes
            if not self._changed.wait_for(
                lambda: not self.serves(offer) or _has_verified(offer, span), deadline - time.monotonic()
            ):
                if offer.stripes.verified_bytes > before:
                    raise HttpError(503, "these bytes have not arrived yet")
                raise HttpError(410, "its download has stalled")
            if not self.serves(offer):
                raise HttpError(410, "its download has ended")
            return offer

    def release(self, reader: object) -> None:
        """Record that a connection has closed."""
        with self._changed:
            if self._offer is not None:
                self._offer.readers.discard(reader)
                self._changed.notify_all()


def _has_verified(offer: Offer, span: tuple[int, int]) -> bool:
    for start, end in offer.stripes.verified_since(offer.merged):
        offer.verified.add(start, end)
        offer.merged += 1
    return offer.verified.covers(*span)


_relays: WeakKeyDictionary[StateRegistry, Relay] = WeakKeyDictionary()


def relay_of(registry: StateRegistry) -> Relay:
    """Return the relay that the fetches and the server of ``registry`` share."""
    return _relays.setdefault(registry, Relay())


class RelaySession:
    """Answers a sibling's requests, and passes all others to ``inner``.

    Both endpoints take the offer's key as ``reader``, and a range of bytes as ``start`` and ``end``:

    - ``GET /v1/relay/{step}-{quorum_id}/wait?wait_ms=N`` answers once the range is verified.
    - ``GET .../pieces`` then sends it, in the format of ``ReaderSession``.
    """

    def __init__(self, stream: Stream, relay: Relay, inner: Session) -> None:
        self._stream = stream
        self._relay = relay
        self._inner = inner
        self._staging = SendStaging()

    def close(self) -> None:
        """See ``Session``."""
        self._relay.release(self)
        self._inner.close()

    def answer(self, request: Request, max_wait_ms: int) -> bool:
        """See ``Session``."""
        if not request.path.startswith(RELAY_PATH):
            return self._inner.answer(request, max_wait_ms)
        name, _, action = request.path.removeprefix(RELAY_PATH).partition("/")
        try:
            is_known = request.method == "GET" and action in ("wait", "pieces")
            head = parse_head(name) if is_known else None
            if not head:
                raise HttpError(404, "unknown request: use GET /v1/relay/{step}-{quorum_id}/wait or /pieces")
            start = request.integer("start")
            end = request.integer("end")
            if start > end:
                raise HttpError(416, "start must not exceed end")
            wait_s = min(request.integer("wait_ms", 0), max_wait_ms) / 1000
            offer = self._relay.acquire(self, head, request.query.get("reader", ""), (start, end), wait_s)
        except HttpError as error:
            send_error(self._stream, error.status, str(error), request.method != "HEAD")
            return True
        if action == "wait":
            send_body(self._stream, b"", "text/plain", request)
        else:
            self._send(offer, start, end)
        return True

    def _send(self, offer: Offer, start: int, end: int) -> None:
        pieces = pieces_between(start, end)
        ahead = aligned_head(end - start + len(pieces) * TRAILER_BYTES, self._stream.sent_bytes)
        for piece in pieces:
            spans = offer.plan._spans(*piece)  # pyright: ignore[reportPrivateUsage]
            # No event is needed: a copy from the GPU follows the copy to it on the same stream.
            memory = self._staging.begin(spans, ()).wait()
            checksum = xxhash.xxh3_128()
            HttpChannel(self._stream).send(ahead, memory, checksum.update)
            ahead = trailer(checksum.digest() if self._relay.serves(offer) else TORN)
        self._stream.write([ahead])
