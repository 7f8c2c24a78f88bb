"""Finds out whether a separate Lighthouse runs link tests. It may start later than the launcher, so a thread asks it."""

from __future__ import annotations

import threading

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, fetch_status
from lighthouse.common.deadlines import launcher as deadlines
from lighthouse.common.security import Security

_EVERY_S = 1.0


class LighthouseCheck:
    """Asks until it has an answer, or is closed.

    Args:
        address: the Lighthouse's address. It is empty if the launcher starts its own, which needs no question.
        job_id: the job.
        security: the credentials for the Lighthouse.
    """

    def __init__(self, address: str, job_id: str, security: Security) -> None:
        self._blocker = "the Lighthouse has not said which release it is" if address else ""
        self._closing = threading.Event()
        if address:
            arguments = (address, job_id, security)
            threading.Thread(target=self._ask, args=arguments, name="lighthouse-check", daemon=True).start()

    def blocker(self) -> str:
        """Return why the Lighthouse may be unable to find a group with a dead link, or an empty string."""
        return self._blocker

    def close(self) -> None:
        """Make no further call."""
        self._closing.set()

    def _ask(self, address: str, job_id: str, security: Security) -> None:
        while not self._closing.is_set():
            try:
                reply = fetch_status(
                    address, job_id, timeout_s=deadlines.LIGHTHOUSE_CALL.s, security=security, wait=False
                )
            except (LighthouseUnreachable, LighthouseRefused, ValueError):
                self._closing.wait(_EVERY_S)
            else:
                # This field came with the same release as the link tests.
                self._blocker = "" if reply.instance else "a Lighthouse up to 0.6.0 runs no link tests"
                return
