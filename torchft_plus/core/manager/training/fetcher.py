"""Fetches the state of a head in the background, for one rank that is catching up."""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from lighthouse.common.addresses import parse_address
from lighthouse.common.events import EventLog
from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from lighthouse.common.state_ways import COMMUNICATOR, DOWNLOAD, describe_way
from torchft_plus.core.device.threads import become_helper
from torchft_plus.core.manager.control.system import SYSTEM, System
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.core.state.errors import DigestError, StalledError, StateError
from torchft_plus.core.state.joiner.fetch import FetchReport
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.transport.link import Link
from torchft_plus.core.state.transport.pieces import PieceTransport

logger = logging.getLogger(__name__)

_NEAR_NETWORK_S = 1
"""The wait for a donor on the network nearest to its GPU."""
PROGRESS_EVERY_S = 1.0
_MAX_PATIENCE = 8
"""Donors keep a snapshot for eight times ``transfer_stall_ms`` without a request."""


class Route(NamedTuple):
    """How to receive a state that comes over the communicator (rule M32)."""

    senders: Sequence[int]
    """The replica rank of each donor."""
    run: Callable[[Callable[[Callable[[], Link]], None]], None]
    """``CommunicatorTransport.receive``, bound to this transfer. It calls its argument, and reports a failure."""


class Fetcher:
    """Runs at most one fetch at a time. A newer fetch cancels the running one.

    Args:
        registry: Receives the state.
        timeouts: A donor that sends nothing for ``transfer_stall_ms`` has stalled. That limit doubles after each
            fetch that fails for it, until one succeeds.
        events: The event log.
        report_failure: Called with the reason when no donor can provide the state (fetch thread).
        wake: Called when a fetch has succeeded or failed (fetch thread).
        security: The credentials to present to donors.
        transport: See ``fetch_state``.
        system: Provides threads and the network.
    """

    def __init__(
        self,
        registry: StateRegistry,
        timeouts: SharedTimeouts,
        events: EventLog,
        report_failure: Callable[[str], None],
        wake: Callable[[], None],
        security: Security | None = None,
        transport: PieceTransport | None = None,
        system: System = SYSTEM,
    ) -> None:
        self._system = system
        self._security = security
        self._transport = transport
        self._registry = registry
        self._timeouts = timeouts
        self._events = events
        self._report_failure = report_failure
        self._wake = wake
        self._lock = threading.Lock()
        """Held to cancel a fetch and to store its result, so a cancelled fetch sets neither ``report`` nor ``failed``."""
        self._head: Head | None = None
        """The head that is being fetched, or has been. None after ``reset``, and after a download has failed."""
        self._donors: list[str] = []
        """The donors of the latest ``start``. A running download reads them again after each failed try."""
        self._siblings: Sequence[str] = ()
        self._why = ""
        self._cancel = self._system.event()
        """Cancels the latest fetch. Each fetch has an event of its own, and those of all earlier ones are set."""
        self._threads: list[threading.Thread] = []
        """The thread of the last fetch, and those of earlier ones that had not ended when it began."""
        self._patience = 1
        """The stall limit, in multiples of ``transfer_stall_ms``. It never exceeds ``_MAX_PATIENCE``."""
        self._has_seen_damage = False
        """A fetch has failed at its digest. From then on each piece has a checksum, so that damage costs only that piece."""
        self.report: FetchReport | None = None
        """The finished fetch of the wanted head. The fetch thread sets it; ``reset`` and a new fetch clear it."""
        self.failed = False
        """The last download has failed with all donors. The fetch thread sets it, and then reports the failure."""
        self.received_bytes = 0
        """Grows while a download makes progress. Concurrent connections may make it undercount."""
        self.share = 0.0
        """The share of the state that the last fetch has received."""

    def start(
        self,
        head: Head,
        donors: list[str],
        siblings: Sequence[str] = (),
        why: str = "",
        route: Route | None = None,
    ) -> None:
        """Start fetching ``head``. A running fetch of the same head continues, and uses the new donors if it fails.

        Args:
            head: The commit whose snapshot is wanted.
            donors: The addresses of the donors' state servers.
            siblings: The state servers of this rank, and then of the group's other ranks on this host.
            why: The reason for the way that the state takes, for the log.
            route: None for a download.
        """
        with self._lock:
            self._donors = donors
            self._siblings = siblings
            if self._head == head:
                return
            earlier = [thread for thread in self._threads if thread.is_alive()]
            self._cancel.set()
            self._head = head
            self.report = None
            self.failed = False
            cancel = self._system.event()
            self._cancel = cancel
            self._why = why
            if route is None:
                run = partial(self._download, head, cancel, earlier)
            else:
                receive = partial(self._receive, head, donors, route.senders, cancel, earlier)
                run = partial(route.run, receive)
            self._threads = [*earlier, self._system.spawn("fetch", run)]

    def reset(self) -> None:
        """Cancel the running fetch, because another head is wanted or the group is in sync."""
        with self._lock:
            self._cancel.set()
            self._head = None
            self.report = None
            self.failed = False

    def close(self, timeout_ms: int) -> None:
        """Cancel the running fetch, and wait for its thread."""
        self.reset()
        if self._threads:
            self._threads[-1].join(timeout_ms / 1000)

    # --- on the fetch thread ---

    def _download(self, head: Head, cancel: threading.Event, earlier: list[threading.Thread]) -> None:
        """Download the state. Report a failure once the latest donors have been tried on each of their networks."""
        become_helper("state")
        tried: list[str] | None = None
        # A cancelled fetch writes into the same tensors until its thread ends.
        is_alone = all(map(self._wait_for_end, earlier))
        reason = "" if is_alone else "the previous fetch did not stop"
        while True:
            with self._lock:
                if cancel.is_set():
                    return
                donors = list(self._donors)
                # Another try can help only if a new quorum has named other donors meanwhile (F31).
                if donors == tried or not is_alone:
                    self._head = None
                    self.failed = True
                    break
            tried = donors
            for addresses in _networks(donors):
                failure = self._try_download(head, addresses, cancel)
                if failure is None:
                    return
                reason = failure
                logger.warning("could not fetch the state of step %d: %s", head.step, reason)
                if cancel.is_set():
                    return
        self._report_failure(reason)
        self._wake()

    def _try_download(self, head: Head, addresses: list[str], cancel: threading.Event) -> str | None:
        """Download the state from ``addresses`` once. Return why that has failed, or None."""
        download = partial(
            self._system.fetch_state,
            self._registry,
            head,
            addresses,
            transport=self._transport,
            _siblings=self._siblings,
            _patience=self._patience,
            _hashes_once=not self._has_seen_damage,
        )
        try:
            self._fetch(head, addresses, cancel, DOWNLOAD, download)
        except StalledError as error:
            limit_s = self._patience * self._timeouts.current.transfer_stall_ms / 1000
            self._patience = min(2 * self._patience, _MAX_PATIENCE)
            return f"{error} (the stall limit was {limit_s:g} s: raise timeout_ms to start with a longer one)"
        except DigestError as error:
            self._has_seen_damage = True
            return str(error)
        except Exception as error:  # noqa: BLE001 - Report even a GPU OOM, or other groups wait.
            return str(error) if isinstance(error, StateError) else repr(error)
        return None

    def _receive(
        self,
        head: Head,
        donors: list[str],
        senders: Sequence[int],
        cancel: threading.Event,
        earlier: list[threading.Thread],
        connect: Callable[[], Link],
    ) -> None:
        """Receive the state over the communicator. A failure ends the quorum, so there is no second try (rule M32)."""
        become_helper("state")
        if not all(map(self._wait_for_end, earlier)):
            raise StateError("the previous fetch did not stop")
        addresses = _networks(donors)[0]
        ranks = dict(zip(addresses, senders, strict=True))
        receive = partial(self._system.receive_state, self._registry, head, ranks, connect)
        self._fetch(head, addresses, cancel, COMMUNICATOR, receive)

    def _fetch(
        self,
        head: Head,
        donors: list[str],
        cancel: threading.Event,
        way: str,
        fetch: Callable[..., FetchReport],
    ) -> None:
        """Run ``fetch`` and log its progress. Unless it was cancelled, store its report and wake the training thread."""
        why = self._why
        logger.info("the state of step %d comes %s", head.step, describe_way(way, why))
        self._events.emit("fetch_started", step=head.step, donors=donors, way=way, why=why)
        began_s = self._system.now_s()
        logged_s = began_s
        self.share = 0.0

        def log_progress(done_bytes: int, size_bytes: int) -> None:
            nonlocal logged_s
            self.share = done_bytes / max(1, size_bytes)
            now_s = self._system.now_s()
            if now_s - logged_s >= PROGRESS_EVERY_S:
                logged_s = now_s
                seconds = now_s - began_s
                self._events.emit(
                    "fetching", step=head.step, done_bytes=done_bytes, size_bytes=size_bytes, seconds=seconds
                )

        report = fetch(
            transfer_stall_ms=self._timeouts.current.transfer_stall_ms,
            cancel=cancel,
            on_progress=log_progress,
            on_bytes=self._count_bytes,
            security=self._security,
        )
        self._patience = 1
        with self._lock:
            if cancel.is_set():
                return
            self.report = report
        self._events.emit(
            "fetched",
            step=head.step,
            size_bytes=report.size_bytes,
            seconds=report.seconds,
            refetched_bytes=report.refetched_bytes,
            sibling_bytes=report.sibling_bytes,
            notes=list(report.notes),
            way=way,
            why=why,
        )
        self._wake()

    def _wait_for_end(self, thread: threading.Thread) -> bool:
        """Wait for the thread of an earlier fetch, and return whether it has ended."""
        thread.join(2 * self._timeouts.current.transfer_stall_ms / 1000)
        return not thread.is_alive()

    def _count_bytes(self, count: int) -> None:
        self.received_bytes += count


def _networks(donors: list[str]) -> list[list[str]]:
    """Return the donors' addresses as one list per network, in the order to try them.

    A donor may serve on the interface nearest to its GPU, and also on the one that leads to the Lighthouse. A fetch
    waits long for a network that does not answer, so the first network is tried last if a quick probe fails.
    """
    # A donor's entry is one address, or two that are separated by a comma.
    near = [donor.split(",")[0] for donor in donors]
    far = [donor.split(",")[-1] for donor in donors]
    probed = next((address for address, other in zip(near, far, strict=True) if address != other), None)
    if probed is None:
        return [near]
    try:
        socket.create_connection(parse_address(probed), _NEAR_NETWORK_S).close()
    except ConnectionRefusedError:
        pass  # That donor has died, but its network is reachable.
    except (OSError, ValueError) as error:
        logger.warning(
            "%s is unreachable (%s): fetching the state over the Lighthouse's network instead", probed, error
        )
        return [far, near]
    return [near, far]
