"""Serves the dashboard, its report stream, operator actions and ``/metrics`` with aiohttp."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import time
from dataclasses import dataclass
from typing import Any

from aiohttp import web

from lighthouse.common.security import HANDSHAKE_DEADLINE_S, Security, server_context
from lighthouse.page.access import Right, right_of
from lighthouse.page.document import document
from lighthouse.page.metrics import CONTENT_TYPE, exposition
from lighthouse.page.source import DashboardSource
from lighthouse.rpc import is_loopback

_PAGE_REQUESTS_S = 0.1
"""The wait for open requests when the dashboard stops."""
EVERY_S = 0.2
PAUSE = 20
"""A report is cached for this many times its build time, so that the dashboard cannot delay quorums."""
MOST_CONNECTIONS = 200
"""Keeps dashboard clients from exhausting the file descriptors that members need."""
_HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff", "X-Frame-Options": "DENY"}
_NO_TOKEN = "The token is missing or wrong: open the link that `torchft-plus dashboard` prints."
_READ_ONLY = "This token is read-only: open the link that `torchft-plus dashboard --write` prints."


@dataclass(frozen=True, slots=True)
class _CachedReport:
    report: dict[str, Any]
    text: bytes
    good_until_s: float


async def serve(listener: socket.socket, host: str, source: DashboardSource, security: Security) -> None:
    """Serve on a listening socket of ``host`` until cancelled."""
    page = await asyncio.to_thread(_Page, source, security, is_loopback(host))  # It reads the assets.
    application = web.Application(client_max_size=4_096)
    application.add_routes(
        [
            web.get("/", page.index),
            web.get("/api/report", page.report),
            web.get("/api/events", page.events),
            web.post("/api/action", page.action),
            web.get("/metrics", page.metrics),
        ]
    )
    runner = web.AppRunner(
        application,
        access_log=None,
        handler_cancellation=True,
        shutdown_timeout=_PAGE_REQUESTS_S,
        keepalive_timeout=HANDSHAKE_DEADLINE_S,
    )
    await runner.setup()
    handlers = runner.server
    assert handlers is not None
    context = None if security.tls is None else server_context(security.tls)
    deadline_s = None if context is None else HANDSHAKE_DEADLINE_S
    admit = lambda: handlers() if len(handlers.connections) < MOST_CONNECTIONS else _Rejected()  # noqa: E731
    server = await asyncio.get_running_loop().create_server(
        admit, sock=listener, ssl=context, ssl_handshake_timeout=deadline_s
    )
    try:
        await _drop_silent(handlers, page)
    finally:
        server.close()
        page.end_streams()
        await runner.cleanup()


class _Rejected(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


async def _drop_silent(handlers: web.Server, page: _Page) -> None:
    """Close idle connections, since aiohttp has no deadline for a first request. Authenticated streams stay open."""
    before: set[object] = set()
    while True:
        await asyncio.sleep(HANDSHAKE_DEADLINE_S)
        for connection in handlers.connections:
            if connection in before and connection not in page.watchers:
                connection.close()
                connection.force_close()
        before = set(handlers.connections)


class _Page:
    def __init__(self, source: DashboardSource, security: Security, is_local: bool) -> None:
        self.watchers: set[object] = set()
        self._source = source
        self._security = security
        self._is_local = is_local
        self._html = document()
        self._cache: dict[str, _CachedReport] = {}
        self._is_ending = asyncio.Event()

    def end_streams(self) -> None:
        """Make each stream end with a new report, so that a page that is left open has the verdict."""
        self._cache.clear()
        self._is_ending.set()

    async def index(self, _request: web.Request) -> web.Response:
        return web.Response(text=self._html, content_type="text/html", headers=_HEADERS)

    async def report(self, request: web.Request) -> web.Response:
        self._require(request, Right.READ)
        if (cached := self._cached_report(request.query.get("job", ""))) is None:
            raise web.HTTPNotFound(text="The Lighthouse has no job with this ID.")
        return web.Response(body=cached.text, content_type="application/json", headers=_HEADERS)

    async def events(self, request: web.Request) -> web.StreamResponse:
        """Stream reports as server-sent events. A slow client skips reports and blocks no other client."""
        right = self._require(request, Right.READ)
        response = web.StreamResponse(headers=_HEADERS | {"Content-Type": "text/event-stream"})
        await response.prepare(request)
        self.watchers.add(request.protocol)
        try:
            with contextlib.suppress(ConnectionError):
                is_last = False
                while not is_last:
                    is_last = self._is_ending.is_set()
                    cached = self._cached_report(request.query.get("job", ""))
                    about = json.dumps(
                        {
                            "may_write": right is Right.WRITE and self._source.takes_actions(),
                            "jobs": list(self._source.job_ids()),
                        }
                    )
                    await response.write(f'data: {about[:-1]}, "report": '.encode())
                    await response.write(b"null" if cached is None else cached.text)
                    await response.write(b"}\n\n")
                    pause_s = max(0.01, cached.good_until_s - time.monotonic()) if cached else EVERY_S
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(pause_s):
                            await self._is_ending.wait()
        finally:
            self.watchers.discard(request.protocol)
        return response

    async def action(self, request: web.Request) -> web.Response:
        self._require(request, Right.WRITE)
        # An HTML form on another site cannot send this content type.
        if request.content_type != "application/json":
            raise web.HTTPUnsupportedMediaType(text="Send the action as application/json.")
        try:
            body = await request.json()
            job_id, action, replica_id = (str(body.get(name, "")) for name in ("job", "action", "replica_id"))
            if action == "scale":
                message = await self._source.scale(job_id, body.get("replicas"))
            else:
                message = await self._source.act(job_id, action, replica_id)
        except (ValueError, AttributeError, RecursionError) as error:
            raise web.HTTPBadRequest(text=str(error)) from error
        return web.Response(text=message, headers=_HEADERS)

    async def metrics(self, request: web.Request) -> web.Response:
        self._require(request, Right.READ)
        reports = [
            cached.report for cached in map(self._cached_report, self._source.job_ids()) if cached is not None
        ]
        return web.Response(
            body=await asyncio.to_thread(exposition, reports), headers={"Content-Type": CONTENT_TYPE}
        )

    def _require(self, request: web.Request, wanted: Right) -> Right:
        # Prevents DNS rebinding, in which another site resolves its own name to 127.0.0.1.
        if self._is_local and not self._security.guarded and not is_loopback(request.url.host or ""):
            raise web.HTTPForbidden(text="With --insecure, the dashboard is served to localhost only.")
        right = right_of(self._security, request.headers.get("Authorization", ""))
        if right is Right.NONE:
            raise web.HTTPUnauthorized(text=_NO_TOKEN, headers={"WWW-Authenticate": "Bearer"})
        if right < wanted:
            raise web.HTTPForbidden(text=_READ_ONLY)
        return right

    def _cached_report(self, job_id: str) -> _CachedReport | None:
        """Return the job's report, which all clients share, or None for an unknown job."""
        job_ids = self._source.job_ids()
        if (job_id := job_id or next(iter(job_ids), "")) not in job_ids:
            return None
        began_s = time.monotonic()
        if job_id not in self._cache or began_s >= self._cache[job_id].good_until_s:
            report = self._source.report(job_id)
            text = json.dumps(report, separators=(",", ":")).encode()
            self._cache[job_id] = _CachedReport(
                report, text, began_s + max(EVERY_S, PAUSE * (time.monotonic() - began_s))
            )
        return self._cache[job_id]
