"""One connection of a fetch. It takes stripes, pipelines its requests and measures its speed."""

from __future__ import annotations

import contextlib
import ssl
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Protocol

from lighthouse.common.security import describe_tls_error
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.joiner.donor_connection import DonorConnection, PieceResult
from torchft_plus.core.state.joiner.releases import Releases
from torchft_plus.core.state.joiner.retries import Retries, is_stall
from torchft_plus.core.state.joiner.shares import Share
from torchft_plus.core.state.model.load_plan import LoadPlan
from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.core.state.transport.http import TooSlow
from torchft_plus.core.state.transport.stripes import MAX_STRIPE_PIECES, STRIPES_AHEAD, Stripes

_MAX_BAD_PIECES = 32
"""A connection is given up once this many of its pieces were damaged or torn."""
_FIRST_PIECES = 2
"""Size of a connection's stripes until its speed is known."""
_MOST_SECONDS = 0.5
_LEAST_SECONDS = 0.01
"""Bounds on the duration of a stripe. Below the minimum, the requests cost more than the transfer."""
_GRACE_SECONDS = 0.5
"""The wait for a donor that holds up faster ones."""
_LATE_SECONDS = 1.0
_LATE_FACTOR = 4.0
"""A connection is too slow if its outstanding bytes take over this long, and over this many times as long as on the fastest."""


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

    def note_once(self, message: str) -> None:
        """Report a problem, unless a connection has already reported it."""
        ...

    def rest(self, seconds: float) -> None:
        """Sleep for ``seconds``, or until the fetch ends."""
        ...

    def contributed(self, address: str, stripes: Stripes) -> None:
        """Record that a stripe from ``address`` was verified."""
        ...


class FetchWorker:
    """Fetches stripes over one connection, requesting the next before the previous one has arrived.

    It reconnects after failures as ``Retries`` decides.

    Args:
        host: The fetch that this worker belongs to.
        address: The donor's address.
        plan: The destination of the bytes.
        stripes: The shared work queue.
        releases: What to tell this donor. All connections to it share them.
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
        releases: Releases,
        connection: DonorConnection | None = None,
        share: Share | None = None,
    ) -> None:
        self._host = host
        self.address = address
        self._share = share
        self._releases = releases
        self._staging = plan.receive_staging()
        self._stripes = stripes
        # None after a failure, until the next stripe is requested.
        self._connection = connection
        # The stripes, as ranges ``[first, last)`` of pieces, that are taken from ``_stripes`` and not yet settled, oldest
        # first. There are at most ``STRIPES_AHEAD``. Each must be settled, or the other workers would wait for it forever.
        self._asked: deque[tuple[int, int]] = deque()
        # The results for the pieces of ``_asked[0]`` that have arrived so far.
        self._results: list[PieceResult] = []
        self._retries = Retries(host.stall_s)
        self._bad_pieces = 0
        # Set when the donor is dropped for its failures, or by the monitoring thread as too slow. Never cleared.
        self._left_out = False
        # When the wait for ``_asked[0]`` began, and how many bytes have arrived since.
        self._started = time.monotonic()
        self._received_bytes = 0
        # The speed of the last complete stripe, which sizes the next. 0 until there is one.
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
                    self._handle_failure(error)
            if self._bad_pieces >= _MAX_BAD_PIECES:
                self._note(f"{self._bad_pieces} pieces were modified while being sent, or arrived corrupted")
            if self._stripes.complete and self._connection is not None:
                with contextlib.suppress(OSError, StateError):  # best effort: the donor's pin expires anyway
                    self._connection.release([(0, self._stripes.size_bytes)])
        finally:
            self._give_back()
            self._disconnect()
            self._staging.finish()

    def _ask_ahead(self) -> None:
        """Take and request stripes until ``STRIPES_AHEAD`` are outstanding, or none is available."""
        while len(self._asked) < STRIPES_AHEAD:
            least_pieces, most_pieces = self._stripe_pieces()
            # ``take`` waits for outstanding stripes to be settled, so a worker that has one would wait for itself.
            stripe = self._stripes.take(
                self._host.width, least_pieces, most_pieces, wait=not self._asked, within=self._share
            )
            if stripe is None:
                return
            if not self._asked:
                self._restart_measurement()
            self._asked.append(stripe)  # Before the request, so that a failure gives the stripe back.
            self._request(stripe)

    def _stripe_pieces(self) -> tuple[int, int]:
        """Return the minimum and maximum number of pieces for the next stripe."""
        pieces_per_s = self._last_bytes_per_s / PIECE_BYTES
        if not pieces_per_s:
            return 1, _FIRST_PIECES
        most_pieces = max(1, min(MAX_STRIPE_PIECES, int(_MOST_SECONDS * pieces_per_s)))
        return min(most_pieces, int(_LEAST_SECONDS * pieces_per_s)), most_pieces

    def _request(self, stripe: tuple[int, int]) -> None:
        """Ask the donor for a stripe, and tell it which bytes it need not keep. Reconnects if necessary."""
        if self._connection is None:
            self._connection = self._host.connect(self.address)
        start, end = self._stripes.span(*stripe)
        self._connection.ask(start, end, self._releases.take(), self._host.checks_pieces(start, end))

    def _receive(self) -> None:
        """Receive the oldest outstanding stripe, settle it, and measure its speed."""
        assert self._connection is not None
        # If the connection breaks, the pieces in ``_results`` need not be fetched again.
        for result in self._connection.receive(self._staging, self._on_received):
            self._results.append(result)
        self._retries.succeeded()
        self._settle_oldest()
        self._last_bytes_per_s = self._received_bytes / max(time.monotonic() - self._started, 1e-9)
        self.best_bytes_per_s = max(self.best_bytes_per_s, self._last_bytes_per_s)
        self._restart_measurement()

    def _on_received(self, count: int) -> None:
        self._received_bytes += count
        self._host.on_bytes(count)

    def _settle_oldest(self) -> None:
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

    def _restart_measurement(self) -> None:
        self._started = time.monotonic()
        self._received_bytes = 0

    def _handle_failure(self, error: OSError | StateError) -> None:
        """Disconnect and give the outstanding stripes back. Then pause before a retry, or drop the donor."""
        self._disconnect()
        self._releases.repeat()
        if self._left_out:
            speed = self._received_bytes / max(time.monotonic() - self._started, 1e-9)
            self._note(f"too slow at {speed / 1e6:.3g} MB/s, so its pieces are fetched from the other donors")
        elif not self._host.stopped:
            self._note(describe(error))
        self._give_back()
        if is_stall(error):
            self.has_stalled = True
        pause_s = self._retries.failed(error, time.monotonic())
        if pause_s is None:
            self._left_out = True
        else:
            self._host.rest(pause_s)

    def _give_back(self) -> None:
        """Settle all outstanding stripes, so that any worker can take their missing pieces."""
        while self._asked:
            self._settle_oldest()
            self._received_bytes = 0

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._host.disconnect(self._connection)
            self._connection = None
            self._staging.abandon()

    def _note(self, what: str) -> None:
        self._host.note_once(f"donor {self.address}: {what}")

    def pace(self) -> Pace:
        """Return this connection's progress. Thread-safe."""
        asked = list(self._asked)
        if not asked:
            return Pace(0, 0.0, 0.0)
        received_bytes = self._received_bytes
        seconds = time.monotonic() - self._started
        spans = [self._stripes.span(first, last) for first, last in asked]
        asked_bytes = sum(end - start for start, end in spans)
        return Pace(max(1, asked_bytes - received_bytes), received_bytes / max(seconds, 1e-9), seconds)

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


class Pace(NamedTuple):
    """The progress of a connection."""

    owed_bytes: int
    """Bytes requested on the connection and not yet received."""
    bytes_per_s: float
    """The speed of the current stripe."""
    seconds: float
    """The time over which that speed was measured."""


def is_too_slow(pace: Pace, best_bytes_per_s: float) -> bool:
    """Return whether a connection holds up others that would be much faster.

    Args:
        pace: The connection's progress.
        best_bytes_per_s: The speed of the fastest connection, or 0 if unknown.
    """
    if not pace.owed_bytes or pace.seconds < _GRACE_SECONDS or not best_bytes_per_s:
        return False
    if not pace.bytes_per_s:
        return True
    left_s = pace.owed_bytes / pace.bytes_per_s
    return left_s > _LATE_SECONDS and left_s > _LATE_FACTOR * pace.owed_bytes / best_bytes_per_s


def describe(error: Exception) -> str:
    """Return the reason for a donor's failure, for messages."""
    if isinstance(error, TimeoutError):
        few = str(error) if isinstance(error, TooSlow) else "no data arrived"
        return f"{few} within transfer_stall_ms"
    if isinstance(error, ssl.SSLError):
        return describe_tls_error(error)
    return str(error) or type(error).__name__
