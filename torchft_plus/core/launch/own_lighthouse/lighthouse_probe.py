"""Asks the Lighthouse, on a separate thread, whether it still answers, whose heartbeats it gets, and whom it suspects."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, fetch_status
from lighthouse.common.security import Security
from lighthouse.common.timeouts import Timeouts
from lighthouse.history.event import Event, parse_event

_EVERY_S = 1.0
_SHORTEST_PATIENCE_S = 5.0
_NO_JOB = "launcher-probe"
"""The status of an unknown job costs the Lighthouse nothing, however large the run is."""


class LighthouseProbe:
    """Calls the Lighthouse once a second.

    Args:
        address: returns the Lighthouse's current address, or an empty string while it has none.
        job_id: the job.
        security: the credentials for the Lighthouse.
        timeouts: the run's timeouts.
        now_s: returns the launcher's time.
    """

    def __init__(
        self,
        address: Callable[[], str],
        job_id: str,
        security: Security,
        timeouts: Timeouts,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._address = address
        self._job_id = job_id
        self._security = security
        self._now_s = now_s
        self._heartbeat_timeout_ms = timeouts.heartbeat_timeout_ms
        self.patience_s = max(_SHORTEST_PATIENCE_S, timeouts.timeout_ms / 4000)
        """A Lighthouse that has not answered for this long counts as frozen."""
        self.excused_until_s = 0.0
        """Calls that fail before this time do not count, because the Lighthouse is starting. An answer resets it."""
        self.has_answered = False
        """Whether any call has been answered."""
        self.asks = False
        """Whether the calls ask for the job's members."""
        self._heard: tuple[float, frozenset[str]] = (float("-inf"), frozenset())
        """When the members were last asked for, and the incarnations whose heartbeats were arriving."""
        self._suspects: frozenset[str] = frozenset()
        """The newest event ``suspect`` of each suspect in the last answer, as a line of the log."""
        self._taken_suspects: frozenset[str] = frozenset()
        self._failed_s: tuple[float, float] | None = None
        """When the first and the last of the calls began that have gone unanswered in a row."""
        self._closing = threading.Event()
        threading.Thread(target=self._run, name="lighthouse-probe", daemon=True).start()

    def has_missed(self, incarnation: str, since_s: float) -> bool:
        """Return whether an answer newer than ``since_s`` shows that the incarnation sends no heartbeats."""
        asked_s, heard = self._heard
        return asked_s >= since_s and incarnation not in heard

    def take_failed_tests(self) -> list[Event]:
        """Return the new events ``suspect``. They come with the members, which are asked for since a suspect is quiet."""
        lines = self._suspects
        new = lines - self._taken_suspects
        self._taken_suspects = lines
        events = (parse_event("lighthouse", 0, line.encode()) for line in sorted(new))
        return [event for event in events if event is not None]

    @property
    def is_unanswered(self) -> bool:
        """Whether the last call has not reached the Lighthouse."""
        return self._failed_s is not None

    @property
    def is_frozen(self) -> bool:
        """Whether no call has been answered for ``patience_s``."""
        failed_s = self._failed_s
        return (
            failed_s is not None and failed_s[1] - max(failed_s[0], self.excused_until_s) >= self.patience_s
        )

    def close(self) -> None:
        """Make no further call."""
        self._closing.set()

    def _run(self) -> None:
        while not self._closing.wait(_EVERY_S):
            if address := self._address():
                self._call(address, self.asks, self._now_s())

    def _call(self, address: str, asks: bool, began_s: float) -> None:
        try:
            job_id = self._job_id if asks else _NO_JOB
            reply = fetch_status(
                address, job_id, timeout_s=self.patience_s / 2, security=self._security, wait=False
            )
        except (LighthouseUnreachable, LighthouseRefused, ValueError) as error:
            first_s = began_s if self._failed_s is None else self._failed_s[0]
            # A Lighthouse that refuses the call, for example because a certificate has expired, is not frozen.
            self._failed_s = (first_s, began_s) if isinstance(error, LighthouseUnreachable) else None
            self._heard = (float("-inf"), frozenset())
            return
        self._failed_s = None
        self.has_answered = True
        self.excused_until_s = 0.0
        if asks:
            peers = (peer for job in reply.jobs for peer in job.peers)
            heard = (
                peer.process.incarnation for peer in peers if peer.silent_ms <= self._heartbeat_timeout_ms
            )
            self._heard = (began_s, frozenset(heard))
            self._suspects = frozenset(suspect.event for job in reply.jobs for suspect in job.suspects)
