"""Fetching a snapshot from its donors, straight into the joiner's tensors."""

from __future__ import annotations

import logging
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from torchft_plus.core.device.threads import become_helper, training_stream
from torchft_plus.core.process.cores import cores_of_rank
from torchft_plus.core.state.donor.relay import Offer, relay_of
from torchft_plus.core.state.donor.server import DEFAULT_TRANSFER_STALL_MS
from torchft_plus.core.state.errors import DigestError, StalledError, StateError
from torchft_plus.core.state.joiner import kept, siblings
from torchft_plus.core.state.joiner.donor_choice import CHOICE_GRACE_S, DonorChoice
from torchft_plus.core.state.joiner.donor_connection import DonorConnection, DonorRefusal
from torchft_plus.core.state.joiner.fetch_worker import FetchWorker, describe, is_too_slow
from torchft_plus.core.state.joiner.releases import Releases
from torchft_plus.core.state.joiner.retries import Retries, is_stall
from torchft_plus.core.state.joiner.shares import Share, is_replaceable, shares_of
from torchft_plus.core.state.model.load_plan import LoadPlan
from torchft_plus.core.state.model.manifest import Manifest, head_name
from torchft_plus.core.state.model.manifest_parser import parse_manifest
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.transport.connection import NOT_YET
from torchft_plus.core.state.transport.pieces import PieceTransport
from torchft_plus.core.state.transport.stripes import Stripes
from torchft_plus.core.state.transport.width import connections_to_donor

_POLL_S = 0.02
"""Interval at which the fetch checks for cancellation and for slow donors."""
logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FetchReport:
    """A snapshot that was received completely and verified."""

    head: Head
    size_bytes: int
    """Bytes that were fetched. Tensors that this rank already held do not count."""
    seconds: float
    donors: tuple[str, ...]
    """Addresses of the donors that provided data."""
    refetched_bytes: int
    """Bytes that were received more than once: damaged, torn, or lost with a donor before they were
    verified."""
    notes: tuple[str, ...]
    """One message for each problem during the fetch."""
    plan: LoadPlan
    """Pass it to ``StateRegistry.apply_tensors`` or ``CatchUp.replay``, and ``plan.manifest.values`` to ``apply_values``."""
    sibling_bytes: int = 0
    """Bytes that came from other ranks of this group instead of the donors."""


def fetch_state(
    registry: StateRegistry,
    head: Head,
    donors: Sequence[str],
    *,
    transfer_stall_ms: int = DEFAULT_TRANSFER_STALL_MS,
    wait_ms: int | None = None,
    cancel: threading.Event | None = None,
    on_progress: Callable[[int, int], None] | None = None,
    connections_per_donor: int | None = None,
    security: Security | None = None,
    transport: PieceTransport | None = None,
    only_differing: bool = True,
    on_bytes: Callable[[int], None] = lambda count: None,
    _siblings: Sequence[str] = (),
    _patience: int = 1,
    _hashes_once: bool = False,
) -> FetchReport:
    """Receive snapshot ``head`` into the memory of the registered tensors. Blocks, so call it on a background thread.

    The bytes are written into live tensors, which must not be used for computation meanwhile.
    ``registry.holds_state`` is False from the first byte on, even after an error, until the result of a fetch is
    applied on the training thread (``apply_values`` at the snapshot's head, then ``apply_tensors``). Optimizer state
    that does not exist here yet is allocated as the manifest describes.

    All donors are used at once, and share the work according to their speed. In a large download, each piece is
    kept by only two of them (``shares``). When a donor fails, the others take over its outstanding pieces:

    - A donor that stalls or violates the protocol is retried once, then dropped.
    - A donor that refuses a request is dropped immediately.
    - A broken connection is retried for ``transfer_stall_ms``, since the cause may be on this side.
    - A donor that sends many damaged pieces, or is slow enough to hold up the others, is dropped.

    Args:
        registry: The registry that receives the state.
        head: The snapshot to fetch. All of its fields must match.
        donors: "host:port" of each donor's state server, for the same shard as this rank's.
        transfer_stall_ms: A donor has stalled if it sends no data, or less than 1 MiB, for this long.
        wait_ms: How long donors may take to reach the boundary at which they can serve ``head``. Defaults to four
            times ``transfer_stall_ms``.
        cancel: Set this event to end the fetch with an error.
        on_progress: Called on the fetch's threads with the verified and the total number of bytes to fetch.
        connections_per_donor: By default, a rank uses up to 8 connections in all, and at least one for each donor.
            There is one for every two cores that a rank can use at either end, and for every 64 MiB to fetch.
        security: The credentials to present to donors.
        transport: The transport for pieces from donors that support it. None uses HTTP.
        only_differing: Skip the tensors that already have the donors' checksum here, such as a frozen base model.
        on_bytes: Called on the fetch's threads with the size of each chunk that arrives or is compared.
        _siblings: Internal. The state servers of this rank and then of its ``siblings``.
        _patience: Internal. Multiplies the waits for donors. The other limits must stay within those of the donors,
            which close idle connections and let pins expire.
        _hashes_once: Internal. Leaves the bytes that the manifest's digest covers without checksums for their pieces. Damage
            is found all the same, but only at the end, and it fails the fetch with a ``DigestError``.

    Raises:
        StateError: The donors could not provide the whole snapshot, it does not match the registered state, or the
            fetch was cancelled.
    """
    if not donors:
        raise StateError(f"version {head_name(head)} cannot be fetched: there is no donor")
    if wait_ms is None:
        wait_ms = 4 * _patience * transfer_stall_ms
    fetch = _Fetch(
        registry,
        head,
        list(dict.fromkeys(donors)),
        stall_ms=transfer_stall_ms,
        patience=_patience,
        wait_ms=wait_ms,
        connections=connections_per_donor,
        on_progress=on_progress or (lambda _done, _total: None),
        security=security,
        transport=transport,
        only_differing=only_differing,
        on_bytes=on_bytes,
        host_ranks=_siblings,
        hashes_once=_hashes_once,
    )
    cancel = cancel or threading.Event()
    relay = relay_of(registry)
    try:
        report = fetch.run(cancel)
        relay.drain(transfer_stall_ms / 1000, cancel)  # A replay would change what the siblings still read.
        return report
    finally:
        relay.withdraw()


@dataclass(frozen=True, slots=True)
class _Load:
    """The load plan and the work queue, created from the first accepted manifest."""

    donor: str
    """The donor that sent this manifest."""
    plan: LoadPlan
    stripes: Stripes
    shares: dict[str, Share]
    """The pieces that each donor keeps. A donor that is not listed keeps all."""
    undigested: list[tuple[int, int]]
    """The byte ranges that the manifest's digest does not cover."""


class _Fetch:
    """One call of ``fetch_state``, with a thread for each connection. It is the ``FetchHost`` of their workers.

    ``run`` starts one thread for each donor, which asks for that donor's manifest. The first manifest that is accepted
    yields the load plan and the queue of stripes. Each thread then runs a ``FetchWorker`` on that queue, while the
    caller's thread watches for cancellation and for slow donors.
    """

    def __init__(
        self,
        registry: StateRegistry,
        head: Head,
        donors: list[str],
        *,
        stall_ms: int,
        patience: int,
        wait_ms: int,
        connections: int | None,
        on_progress: Callable[[int, int], None],
        security: Security | None,
        transport: PieceTransport | None,
        only_differing: bool,
        on_bytes: Callable[[int], None],
        host_ranks: Sequence[str],
        hashes_once: bool,
    ) -> None:
        self._registry = registry
        self._head = head
        self._donors = donors
        self._stall_ms = stall_ms
        self._patience = patience
        self._wait_ms = wait_ms
        self._connections_per_donor = connections
        self._on_progress = on_progress
        self._security = security
        self._transport = transport
        self._only_differing = only_differing
        # The state servers of this host's ranks, beginning with this rank's.
        self._host_ranks = host_ranks
        self._hashes_once = hashes_once

        # The members of ``FetchHost``.
        self.stall_s = stall_ms / 1000
        self.width = len(donors)
        self.stopped = False
        self.on_bytes = on_bytes

        self._relay = relay_of(registry)
        # The name under which the donors track what this fetch has verified. All its connections share it.
        self._reader = uuid.uuid4().hex
        self._choice = DonorChoice(donors, min(self.stall_s / 4, CHOICE_GRACE_S))
        # Held while the load is planned, which may take long. It is never acquired while ``_changed`` is held.
        self._planning = threading.Lock()

        # Guards changes to ``stopped`` and ``width``, and to the fields from here to ``_sibling_bytes``.
        self._changed = threading.Condition()
        # Set once, from the first accepted manifest, and never after ``stopped``. No worker exists before.
        self._load: _Load | None = None
        # The connections that ``_stop`` must abort. Each is added before it connects, so that none is missed.
        self._open: set[DonorConnection] = set()
        # Every thread that was started. Only ``run`` and these threads start more, so once ``run`` has started its
        # own, ``_ended_threads == len(_threads)`` is final.
        self._threads: list[threading.Thread] = []
        self._ended_threads = 0
        # The workers that are running.
        self._workers: list[FetchWorker] = []
        self._ended_workers = 0
        self._sibling_bytes = 0

        # The outcome. Any thread writes these fields, and ``run`` reads them after it has joined all threads.
        # The donors of verified stripes, as an ordered set.
        self._contributed: dict[str, None] = {}
        self._stalled_donors: set[str] = set()
        self._notes: list[str] = []
        self._noting = threading.Lock()
        # An exception that escaped from a thread. It ends the fetch, unlike the failure of a donor.
        self._error: BaseException | None = None

    def run(self, cancel: threading.Event) -> FetchReport:
        """Run the fetch; see ``fetch_state``."""
        started = time.monotonic()
        try:
            for address in self._donors:
                self._start_thread(self._run_first_connection, address)
            self._wait_until_over(cancel)
        finally:
            self._stop()
        if self._error is not None:
            raise self._error
        if not self._is_complete():
            failure = StalledError if self._stalled_donors else StateError
            raise failure(self._describe_failure(cancel.is_set()))
        assert self._load is not None
        plan = self._load.plan
        stripes = self._load.stripes
        plan.finish()
        self._check_digest(plan)
        return FetchReport(
            head=self._head,
            size_bytes=stripes.size_bytes - stripes.present_bytes,
            seconds=time.monotonic() - started,
            donors=tuple(self._contributed),
            refetched_bytes=stripes.refetched_bytes,
            notes=tuple(self._notes),
            plan=plan,
            sibling_bytes=self._sibling_bytes,
        )

    def _wait_until_over(self, cancel: threading.Event) -> None:
        """Wait until the fetch is over or cancelled, and replace slow connections meanwhile."""
        with self._changed:
            while not cancel.is_set():
                if self._changed.wait_for(self._is_over, _POLL_S):
                    return
                self._replace_slow()

    def _is_over(self) -> bool:
        # After the last piece, the workers still tell their donors to free the snapshot.
        has_succeeded = self._is_complete() and self._ended_workers > 0 and not self._workers
        return has_succeeded or self._error is not None or self._ended_threads == len(self._threads)

    def _is_complete(self) -> bool:
        return self._load is not None and self._load.stripes.complete

    def _replace_slow(self) -> None:
        """When some connections are idle, abort those that hold them up, so that their stripes are reassigned."""
        if self._load is None or not self._load.stripes.idle:
            return
        for worker in self._workers:
            pace = worker.pace()
            best_bytes_per_s = max(other.best_bytes_per_s for other in self._workers)
            if not is_too_slow(pace, best_bytes_per_s):
                continue
            others = {
                other.address for other in self._workers if other is not worker and not other.is_left_out
            }
            if is_replaceable(self._load.shares, worker.address, others):
                worker.replace()

    def _stop(self) -> None:
        """Stop and join all threads, so that none writes to the tensors after the fetch has returned."""
        with self._changed:
            self.stopped = True
            self._changed.notify_all()
            self._choice.stop()
            if self._load is not None:
                self._load.stripes.stop()
            for connection in self._open:
                connection.abort()
        for thread in self._threads:  # This also joins threads that start in the meantime.
            thread.join()

    def _describe_failure(self, cancelled: bool) -> str:
        what = f"version {head_name(self._head)} could not be fetched"
        if cancelled:
            return f"{what}: it was cancelled"
        if self._load is not None:
            what += f" ({self._load.stripes.verified_bytes} of {self._load.stripes.size_bytes} bytes were received)"
        return f"{what}: " + "; ".join(self._notes)

    def _check_digest(self, plan: LoadPlan) -> None:
        """Raise DigestError unless the received state has the digest of the donors' manifest."""
        if plan.state_digest() == plan.manifest.state_digest:
            return
        causes = "a tensor was modified on a donor or on this rank"
        if self._hashes_once:  # Otherwise the checksums of the pieces have ruled this out.
            causes += ", or was corrupted on its way"
        raise DigestError(
            f"version {head_name(self._head)} was received, but its digest differs from the donors': {causes}"
        )

    def _start_thread(self, target: Callable[[str], None], address: str) -> None:
        thread = threading.Thread(
            target=self._run_thread, args=(target, address), name=f"state-fetch-{address}", daemon=True
        )
        with self._changed:
            thread.start()
            self._threads.append(thread)

    def _run_thread(self, target: Callable[[str], None], address: str) -> None:
        try:
            become_helper("state")
            target(address)
        except BaseException as error:  # noqa: BLE001 - raised again by run(), on the caller's thread
            self._error = error
        with self._changed:
            self._ended_threads += 1
            self._changed.notify_all()

    def _run_first_connection(self, address: str) -> None:
        """Run the first connection to a donor: get its manifest, start any further connections, then fetch stripes."""
        try:
            connection = self._handshake(address)
        except (OSError, ValueError, StateError) as error:
            if not self.stopped:
                self.note(f"donor {address}: {describe(error)}")
            if is_stall(error):
                self._stalled_donors.add(address)
            self._choice.failed(address)
            return
        assert self._load is not None
        releases = Releases(self._load.stripes, self._load.shares.get(address))
        further = self._count_connections(connection, self._load.stripes) - 1
        with self._changed:
            self.width += further
        for _ in range(further):
            self._start_thread(partial(self._run_worker, releases), address)
        self._run_worker(releases, address, connection)

    def _count_connections(self, first: DonorConnection, stripes: Stripes) -> int:
        """Return how many connections to use to the donor whose manifest ``first`` has received."""
        return self._connections_per_donor or connections_to_donor(
            cores_of_rank(),
            len(self._donors),
            stripes.pieces,
            first.offered_connections,
            has_transport=self._transport is not None,
        )

    def _handshake(self, address: str) -> DonorConnection:
        """Return a connection to the donor once its manifest is accepted, retrying after transient errors."""
        deadline = time.monotonic() + self._wait_ms / 1000
        retries = Retries(self.stall_s)
        while True:
            left_ms = int(1000 * (deadline - time.monotonic()))
            try:
                return self._try_handshake(address, left_ms)
            except DonorRefusal as error:
                if error.status != NOT_YET or left_ms <= 0:
                    raise
            except OSError as error:
                pause_s = retries.failed(error, time.monotonic())
                if pause_s is None or self.stopped:
                    raise
                self.rest(pause_s)

    def _try_handshake(self, address: str, left_ms: int) -> DonorConnection:
        """Connect to a donor, and ask once for its manifest. Return the connection if the manifest is accepted."""
        connection = self._connect(address, None)
        try:
            # The donor sends nothing while it waits for its boundary, so it must answer before it counts as stalled.
            wait_ms = max(0, min(left_ms, self._stall_ms // 2))
            text = connection.manifest(wait_ms)
            with _kept_alive(connection, self.stall_s / 2):
                self._accept_manifest(address, parse_manifest(text, self._head))
            if self._transport is not None:  # Only now, because the other groups wait for the manifest.
                connection.use(self._transport)
            return connection
        except BaseException:
            self.disconnect(connection)
            raise

    def _accept_manifest(self, address: str, manifest: Manifest) -> None:
        """Create the load plan from the first compatible manifest. All later manifests must equal that one."""
        if not self._choice.wait_for_choice(address, manifest.state_digest):
            raise StateError(f"its state differs from that of {self._choice.chosen_donor} at the same step")
        with self._planning:
            if self._load is None:
                load = self._plan_load(address, manifest)
                with self._changed:
                    self._check_running()  # A load that began now would never be stopped.
                    self._load = load
        first = self._load.plan.manifest
        if replace(manifest, header_bytes=first.header_bytes) != first:
            raise StateError(f"its manifest differs from that of {self._load.donor} for the same version")

    def _plan_load(self, address: str, manifest: Manifest) -> _Load:
        """Find memory for the snapshot, and what is left to fetch."""
        self._check_running()
        with training_stream():  # Memory allocated here becomes optimizer state.
            plan = self._registry.plan_load(manifest)
        # The other groups wait until the training thread has the manifest, so tensors are compared only afterwards.
        self._registry.begin_load(manifest)
        kept_tensors = kept.take()
        present = plan.reuse(kept_tensors, self._on_compared) if self._only_differing else ()
        stripes = Stripes(manifest.size_bytes, present)
        if len(self._host_ranks) > 1:
            self._share_with_siblings(Offer(siblings.key_of(manifest), plan, stripes))
        undigested = [(spec.end - spec.size_bytes, spec.end) for spec in manifest.tensors if not spec.shared]
        shares = shares_of(self._choice.agreeing, stripes.pieces)
        return _Load(address, plan, stripes, shares, undigested)

    def _on_compared(self, count: int) -> None:
        """Report progress in comparing tensors, or end the comparison by raising if the fetch has ended."""
        self._check_running()
        self.on_bytes(count)

    def _check_running(self) -> None:
        if self.stopped:
            raise StateError("the fetch has ended")

    def _run_worker(
        self, releases: Releases, address: str, connection: DonorConnection | None = None
    ) -> None:
        """Fetch stripes from one donor until nothing is wanted, or the donor has failed too often."""
        assert self._load is not None
        load = self._load
        worker = FetchWorker(
            self, address, load.plan, load.stripes, releases, connection, load.shares.get(address)
        )
        with self._changed:
            self._workers.append(worker)
        worker.run()
        if worker.has_stalled:
            self._stalled_donors.add(address)
        with self._changed:
            self._workers.remove(worker)
            self._ended_workers += 1

    def connect(self, address: str) -> DonorConnection:
        """Open a connection to a donor, which is aborted when the fetch ends. Raises OSError."""
        return self._connect(address, self._transport)

    def _connect(self, address: str, transport: PieceTransport | None) -> DonorConnection:
        connection = DonorConnection(
            address, self._head, self._reader, self._stall_ms, self._security, self._patience
        )
        self._open_connection(connection, transport)
        return connection

    def _open_connection(self, connection: DonorConnection, transport: PieceTransport | None) -> None:
        with self._changed:
            self._open.add(connection)
        try:
            if self.stopped:
                raise ConnectionAbortedError("the fetch has ended")
            connection.open()
            if transport is not None:
                connection.use(transport)
        except (OSError, StateError):
            self.disconnect(connection)
            raise

    def disconnect(self, connection: DonorConnection) -> None:
        """Close a connection."""
        with self._changed:
            self._open.discard(connection)
        connection.close()

    def checks_pieces(self, start: int, end: int) -> bool:
        """Return whether the pieces of the bytes ``[start, end)`` need checksums of their own."""
        assert self._load is not None
        if not self._hashes_once:
            return True
        return any(first < end and start < last for first, last in self._load.undigested)

    def contributed(self, address: str, stripes: Stripes) -> None:
        """Record that a stripe from ``address`` was verified."""
        self._contributed[address] = None
        self._report_progress(stripes)

    def _report_progress(self, stripes: Stripes) -> None:
        self._relay.advance()
        fetched_bytes = stripes.verified_bytes - stripes.present_bytes
        self._on_progress(fetched_bytes, stripes.size_bytes - stripes.present_bytes)

    def note(self, message: str) -> None:
        """Log a problem, and keep it for the report."""
        logger.warning("fetch of version %s: %s", head_name(self._head), message)
        self._notes.append(message)

    def note_once(self, message: str) -> None:
        """Like ``note``, unless the problem is known. Retries and a donor's other connections tend to repeat it."""
        with self._noting:
            if message not in self._notes:
                self.note(message)

    def rest(self, seconds: float) -> None:
        """Sleep for ``seconds``, or until the fetch ends."""
        with self._changed:
            self._changed.wait_for(lambda: self.stopped or self._is_complete(), seconds)

    def _share_with_siblings(self, offer: Offer) -> None:
        """Offer this download, and start a thread for the blocks of each sibling that downloads the same state."""
        self._relay.publish(offer)
        if offer.stripes.size_bytes - offer.stripes.present_bytes < siblings.LEAST_BYTES:
            return
        deadline = time.monotonic() + min(siblings.WAIT_S, self.stall_s / 2)
        connections: dict[str, siblings.SiblingConnection] = {}
        for address in self._host_ranks[1:]:
            connection = self._connect_to_sibling(address, offer, deadline)
            if connection is not None:
                connections[address] = connection
        blocks_of = siblings.take_blocks(
            offer.plan.manifest, offer.stripes, self._host_ranks, list(connections)
        )
        for address, blocks in blocks_of.items():
            self._start_thread(
                partial(self._fetch_from_sibling, connections[address], offer, blocks), address
            )

    def _connect_to_sibling(
        self, address: str, offer: Offer, deadline: float
    ) -> siblings.SiblingConnection | None:
        """Return a connection to a sibling that offers the same download by ``deadline``, or None."""
        connection = None
        try:
            connection = siblings.SiblingConnection(
                address, self._head, offer.key, self._stall_ms, self._security
            )
            self._open_connection(connection, None)
            # The range is empty, so this waits only for the sibling's offer.
            connection.wait(0, 0, deadline - time.monotonic())
            return connection
        except (OSError, ValueError, StateError) as error:
            logger.debug("the download is not shared with %s: %s", address, describe(error))
            if connection is not None:
                self.disconnect(connection)
            return None

    def _fetch_from_sibling(
        self,
        connection: siblings.SiblingConnection,
        offer: Offer,
        blocks: deque[siblings.Block],
        address: str,
    ) -> None:
        """Receive ``blocks`` from a sibling. Those that do not arrive go back into the donors' queue."""

        def count(size_bytes: int) -> None:
            with self._changed:
                self._sibling_bytes += size_bytes
            self._report_progress(offer.stripes)

        try:
            connection.fetch(blocks, offer.plan, offer.stripes, self.on_bytes, count)
        except (OSError, StateError) as error:
            if not self.stopped:
                self.note(f"this group's rank at {address}: {describe(error)}, so the donors send its part")
        finally:
            self.disconnect(connection)


@contextmanager
def _kept_alive(connection: DonorConnection, interval_s: float) -> Generator[None]:
    """Keep an unused connection and its donor's pin from expiring. Comparing a large state can outlast both."""
    done = threading.Event()

    def renew() -> None:
        try:
            while not done.wait(interval_s):
                connection.renew()
        except (OSError, StateError):
            connection.abort()  # Its worker reconnects, and reports the error if it persists.

    thread = threading.Thread(target=renew, name="state-fetch-renew", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
