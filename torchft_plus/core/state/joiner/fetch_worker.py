"""One connection of a fetch. It takes stripes, pipelines its requests and measures its speed."""

from __future__ import annotations

import contextlib
import ssl
import time
from collections import deque
from collections.abc import Callable
from typing import Protocol

from lighthouse.common.deadlines import state as deadlines
from lighthouse.common.security import describe_tls_error
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.joiner.donor_connection import DonorConnection, PieceResult
from torchft_plus.core.state.joiner.retries import Retries, is_stall
from torchft_plus.core.state.joiner.shares import Share
from torchft_plus.core.state.model.load_plan import LoadPlan
from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.core.state.transport.http import TooSlow
from torchft_plus.core.state.transport.stripes import MAX_STRIPE_PIECES, STRIPES_AHEAD, Stripes

_MAX_BAD_PIECES = 32
_MAX_ANNOUNCED = 64
_FIRST_PIECES = 2
"""Size of a connection's stripes until its speed is known."""
_MOST_SECONDS = 0.5
_LEAST_SECONDS = 0.01
"""Bounds on the duration of a stripe. Below the minimum, the requests cost more than the transfer."""
_GRACE_SECONDS = deadlines.SLOW_DONOR.s
_LATE_SECONDS = 1.0
_LATE_FACTOR = 4.0


class FetchHost(Protocol):
    """The fetch that a connection works for."""

    width: int
    """How many connections share the work."""
    stopped: bool
    stall_s: float
    on_bytes: Callable[[int], None]
    """Called with the size of each chunk as it arrives."""

    def connect(self, address: str) -> DonorConnection:
        """Open a connection. Raises OSError."""
        ...

    def disconnect(self, connection: DonorConnection) -> None:
        """Close a connection."""
        ...

    def checks_pieces(self, start: int, end: int) -> bool:
        """Return whether the pieces of the bytes ``[start, end)`` need checksums of their own."""
        ...

    def note(self, message: str) -> None:
        """Report a problem."""
        ...

    def rest(self, seconds: float) -> None:
        """Sleep for ``seconds``, or until the fetch ends."""
        ...

    def contributed(self, address: str, stripes: Stripes) -> None:
        """Record that a stripe from ``address`` was verified."""
        ...


def is_too_slow(owed_bytes: int, bytes_per_s: float, seconds: float, best_bytes_per_s: float) -> bool:
    """Return whether a connection holds up others that would be much faster.

    Args:
        owed_bytes: Bytes requested on the connection and not yet received.
        bytes_per_s: The connection's speed.
        seconds: The time over which that speed was measured.
        best_bytes_per_s: The speed of the fastest connection, or 0 if unknown.
    """
    if not owed_bytes or seconds < _GRACE_SECONDS or not best_bytes_per_s:
        return False
    if not bytes_per_s:
        return True
    left_s = owed_bytes / bytes_per_s
    return left_s > _LATE_SECONDS and left_s > _LATE_FACTOR * owed_bytes / best_bytes_per_s


class FetchWorker:
    """Fetches stripes over one connection, requesting the next before the previous one has arrived.

    It reconnects after failures as ``Retries`` decides.

    Args:
        host: The fetch that this worker belongs to.
        address: The donor's address.
        plan: The destination of the bytes.
        stripes: The shared work queue.
        connection: An open connection to start with.
        share: The ranges of pieces to fetch from this donor, which can then free the other pieces.
            If None, the donor keeps the whole state.
    """

    def __init__(
        self,
        host: FetchHost,
        address: str,
        plan: LoadPlan,
        stripes: Stripes,
        connection: DonorConnection | None = None,
        share: Share | None = None,
    ) -> None:
        self._host = host
        self.address = address
        self._share = share
        self._unkept = stripes.outside(share) if share else []
        """Byte ranges to release with the next request."""
        self._staging = plan.receive_staging()
        self._stripes = stripes
        self._connection = connection
        self._asked: deque[tuple[int, int]] = deque()
        self._results: list[PieceResult] = []
        """Results for the pieces received so far of the oldest requested range."""
        self._announced = 0
        self._retries = Retries(host.stall_s)
        self._bad_pieces = 0
        self._left_out = False
        self._noted: set[str] = set()
        self._started = time.monotonic()
        self._received_bytes = 0
        self._last_bytes_per_s = 0.0
        self.best_bytes_per_s = 0.0
        """Highest speed of a stripe."""
        self.has_stalled = False
        """Whether the donor has exceeded a time limit."""

    def run(self) -> None:
        """Fetch stripes until none are left or this donor is dropped."""
        try:
            while self._bad_pieces < _MAX_BAD_PIECES and not self._left_out:
                try:
                    self._ask_ahead()
                    if not self._asked:
                        break
                    self._receive()
                except (OSError, StateError) as error:
                    self._fail(error)
            if self._bad_pieces >= _MAX_BAD_PIECES:
                self._note(f"{self._bad_pieces} pieces were modified while being sent, or arrived corrupted")
            if self._stripes.complete and self._connection is not None:
                with contextlib.suppress(OSError, StateError):  # best effort: the donor's pin expires anyway
                    self._connection.release([(0, self._stripes.size_bytes)])
        finally:
            self._give_back()
            self._disconnect()
            self._staging.finish()

    # --- speed, for the monitoring thread ---

    def pace(self) -> tuple[int, float, float]:
        """Return the outstanding bytes, the current stripe's speed in bytes/s, and its duration in seconds. Thread-safe."""
        asked = list(self._asked)
        if not asked:
            return 0, 0.0, 0.0
        received_bytes = self._received_bytes
        seconds = time.monotonic() - self._started
        owed_bytes = sum(end - start for start, end in (self._stripes.span(*request) for request in asked))
        return max(1, owed_bytes - received_bytes), received_bytes / max(seconds, 1e-9), seconds

    @property
    def is_left_out(self) -> bool:
        """Whether this worker will take no more stripes."""
        return self._left_out

    def replace(self) -> None:
        """Make the worker return its outstanding stripes to the queue and exit. Safe to call from any thread."""
        self._left_out = True
        connection = self._connection
        if connection is not None:
            connection.abort()

    # --- one stripe ---

    def _ask_ahead(self) -> None:
        while len(self._asked) < STRIPES_AHEAD:
            stripe = self._stripes.take(
                self._host.width, *self._stripe_pieces(), wait=not self._asked, within=self._share
            )
            if stripe is None:
                return
            if not self._asked:
                self._begin_to_wait()
            self._asked.append(stripe)
            if self._connection is None:
                self._connection = self._host.connect(self.address)
                self._announced = 0
            verified = self._stripes.verified_since(self._announced)[:_MAX_ANNOUNCED]
            start, end = self._stripes.span(*stripe)
            self._connection.ask(start, end, self._unkept + verified, self._host.checks_pieces(start, end))
            self._unkept = []
            self._announced += len(verified)

    def _stripe_pieces(self) -> tuple[int, int]:
        """Return the minimum and maximum number of pieces for the next stripe."""
        pieces_per_s = self._last_bytes_per_s / PIECE_BYTES
        if not pieces_per_s:
            return 1, _FIRST_PIECES
        most_pieces = max(1, min(MAX_STRIPE_PIECES, int(_MOST_SECONDS * pieces_per_s)))
        return min(most_pieces, int(_LEAST_SECONDS * pieces_per_s)), most_pieces

    def _begin_to_wait(self) -> None:
        self._started = time.monotonic()
        self._received_bytes = 0

    def _received(self, count: int) -> None:
        self._received_bytes += count
        self._host.on_bytes(count)

    def _receive(self) -> None:
        assert self._connection is not None
        for result in self._connection.receive(self._staging, self._received):
            self._results.append(result)
        self._retries.succeeded()
        self._settle_first()
        self._last_bytes_per_s = self._received_bytes / max(time.monotonic() - self._started, 1e-9)
        self.best_bytes_per_s = max(self.best_bytes_per_s, self._last_bytes_per_s)
        self._begin_to_wait()

    def _settle_first(self) -> None:
        """Finish the oldest requested range, and requeue its pieces that did not arrive intact."""
        first, last = self._asked.popleft()
        results = dict(enumerate(self._results, first))
        self._results.clear()
        bad = [piece for piece in range(first, last) if results.get(piece) is not PieceResult.INTACT]
        self._bad_pieces += sum(result is not PieceResult.INTACT for result in results.values())
        damaged = [piece for piece, result in results.items() if result is PieceResult.DAMAGED]
        if damaged:
            self._host.note(
                f"donor {self.address}: pieces {damaged} arrived corrupted and will be fetched again"
            )
        self._stripes.settle(first, last, bad, self._received_bytes)
        if len(bad) < last - first:
            self._host.contributed(self.address, self._stripes)

    def _fail(self, error: OSError | StateError) -> None:
        self._disconnect()
        if self._left_out:
            speed = self._received_bytes / max(time.monotonic() - self._started, 1e-9)
            self._note(f"too slow at {speed / 1e6:.3g} MB/s, so its pieces are fetched from the other donors")
        elif not self._host.stopped:
            self._note(describe(error))
        self._give_back()
        self.has_stalled |= is_stall(error)
        pause_s = self._retries.failed(error, time.monotonic())
        if pause_s is None:
            self._left_out = True
        else:
            self._host.rest(pause_s)

    def _note(self, what: str) -> None:
        if what not in self._noted:  # Retries tend to repeat the same few errors, so report each only once.
            self._host.note(f"donor {self.address}: {what}")
            self._noted.add(what)

    def _give_back(self) -> None:
        while self._asked:
            self._settle_first()
            self._received_bytes = 0

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._host.disconnect(self._connection)
            self._connection = None
            self._staging.abandon()


def describe(error: Exception) -> str:
    """Return the reason for a donor's failure, for messages."""
    if isinstance(error, TimeoutError):
        few = str(error) if isinstance(error, TooSlow) else "no data arrived"
        return f"{few} within transfer_stall_ms"
    if isinstance(error, ssl.SSLError):
        return describe_tls_error(error)
    return str(error) or type(error).__name__
