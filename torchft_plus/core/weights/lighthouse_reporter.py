"""Keeps the Lighthouse informed of a learner or a reader, from a background thread."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable
from dataclasses import asdict

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, exchange_weights
from lighthouse.common.addresses import candidates
from lighthouse.common.security import Security
from lighthouse.core.weights import REPORT_EVERY_MS
from lighthouse.pb import lighthouse_pb2 as pb
from torchft_plus.core.process import deadlines
from torchft_plus.core.weights.manifest import Version

logger = logging.getLogger(__name__)

RETRY_PAUSE_S = 0.2


def held(version: Version, published_s: float) -> pb.WeightsHeld:
    """Return the report of a version that was published at a monotonic time."""
    age_ms = round(1000 * (time.monotonic() - published_s))
    head = pb.Head(**asdict(version.head))
    first = version._first_quorum_id  # pyright: ignore[reportPrivateUsage]
    return pb.WeightsHeld(head=head, digest=version.digest, age_ms=age_ms, first_quorum_id=first)


class LighthouseReporter:
    """Sends ``report()`` to the Lighthouse regularly, starting with the first ``report_now``.

    Args:
        address: The Lighthouse, in any form that ``candidates`` accepts.
        security: This process's credentials.
        timeout_s: The deadline of a call.
        report: Returns the current report. Called from any thread.
    """

    def __init__(
        self, address: str, security: Security, timeout_s: float, report: Callable[[], pb.WeightsRequest]
    ) -> None:
        self._address = address
        self._security = security
        self._timeout_s = timeout_s
        self._report = report
        self.is_down = False
        """The last call got no answer."""
        self._answered = ""
        """The address that answered last."""
        self._wake = threading.Event()
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="weights-link", daemon=True)
        self._thread.start()

    def report_now(self) -> None:
        """Have a report sent, without waiting for it."""
        self._wake.set()

    def call(self, request: pb.WeightsRequest) -> pb.WeightsReply | None:
        """Return the Lighthouse's reply, or None during an outage.

        Raises:
            LighthouseRefused: The credentials or version do not match. After a first success, this counts as an outage.
        """
        timeout_s = self._timeout_s + request.reader.query.wait_ms / 1000
        failure: Exception | None = None
        try:
            choices = sorted(candidates(self._address), key=lambda candidate: candidate != self._answered)
        except (OSError, ValueError) as error:  # The file with the address may not be written yet.
            choices = []
            failure = error
        for address in choices:
            try:
                reply = exchange_weights(address, request, timeout_s=timeout_s, security=self._security)
            except (LighthouseUnreachable, LighthouseRefused, ValueError) as error:
                failure = error
                if isinstance(error, LighthouseRefused) and not self._answered:
                    raise
            else:
                self._answered = address
                self.is_down = False
                return reply
        if not self.is_down and not self._closed:
            logger.warning("new versions of %r must wait for the Lighthouse: %s", request.name, failure)
            self._wake.set()  # Start retrying now.
        self.is_down = True
        return None

    def close(self) -> None:
        """Say goodbye, waiting at most a second. Without a goodbye, the Lighthouse notices the silence."""
        self._closed = True
        self._wake.set()
        self._thread.join(2 * deadlines.GOODBYE_S)

    def _run(self) -> None:
        self._wake.wait()
        refused = False
        while not self._closed:
            self._wake.clear()
            try:
                self.call(self._report())
            except LighthouseRefused as error:
                if not refused:
                    logger.warning("%s", error)
                refused = True
                self.is_down = False
            if not self._closed:
                self._wake.wait(RETRY_PAUSE_S if self.is_down else REPORT_EVERY_MS / 1000)
        if self._answered and not self.is_down:
            request = self._report()
            request.leaving = True
            with contextlib.suppress(LighthouseUnreachable, LighthouseRefused, ValueError):
                exchange_weights(
                    self._answered, request, timeout_s=deadlines.GOODBYE_S, security=self._security
                )
