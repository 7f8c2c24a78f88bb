"""The launcher's own dashboard and metrics (``launch.http_bind``). Unlike a restarted Lighthouse, it has the whole history."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
import time
from typing import Any

from lighthouse.common.security import Security
from lighthouse.history.report import report_of
from lighthouse.history.run import RunHistory
from lighthouse.page.listener import DashboardListener
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch import deadlines

_EVERY_S = 0.5
_PAUSE = 20


class LauncherPage:
    """A ``DashboardSource``. Its own thread serves the reports that the supervisor's thread builds.

    Raises:
        ConfigError: ``bind`` cannot be listened on.
    """

    def __init__(self, bind: str, job_id: str, security: Security) -> None:
        self._job_id = job_id
        self._due_s = 0.0
        self._history = RunHistory()
        self._report = report_of(self._history, job_id)
        self._stop: concurrent.futures.Future[None] = concurrent.futures.Future()
        opened: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._serve(bind, security, opened)), daemon=True
        )
        try:
            self._thread.start()
            opened.result(deadlines.LISTEN_S)
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"launch.http_bind is {bind!r}, but the launcher cannot listen there: {error}."
            ) from error

    def refresh(self, history: RunHistory, now_s: float) -> None:
        """Build the next report if it is due. Reports take at most a twentieth of the supervisor's time."""
        self._history = history
        if now_s >= self._due_s:
            self._report = report_of(history, self._job_id, time.time())
            self._due_s = now_s + max(_EVERY_S, _PAUSE * (time.monotonic() - now_s))

    def close(self) -> None:
        """Send open pages a last report, and end the thread."""
        self._report = report_of(self._history, self._job_id, time.time())
        self._stop.set_result(None)
        self._thread.join(deadlines.CLEAN_UP_S)

    def job_ids(self) -> list[str]:
        return [self._job_id]

    def report(self, job_id: str) -> dict[str, Any]:
        return self._report

    def takes_actions(self) -> bool:
        return False

    async def act(self, job_id: str, action: str, replica_id: str) -> str:
        raise ValueError("the launcher's dashboard is read-only: use the Lighthouse's dashboard for actions")

    async def scale(self, job_id: str, replicas: object) -> str:
        return await self.act(job_id, "scale", "")

    async def _serve(self, bind: str, security: Security, opened: concurrent.futures.Future[None]) -> None:
        try:
            listener = DashboardListener(bind, self, security)
        except (OSError, ValueError) as error:
            opened.set_exception(error)
            return
        opened.set_result(None)
        await asyncio.wrap_future(self._stop)
        await listener.close()
