"""The dashboard's listener. It binds immediately, but imports the web library only on the first connection.

That import would double the Lighthouse's startup time, and so delay every restart.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
from typing import Any

from lighthouse.common.addresses import join_address, open_listener, parse_address
from lighthouse.common.deadlines import MONITORING_S
from lighthouse.common.security import Security
from lighthouse.page.source import DashboardSource

logger = logging.getLogger(__name__)
importlib.import_module("concurrent.futures.thread")  # asyncio.to_thread would import it on the event loop.


class DashboardListener:
    """Listens in the running event loop until ``close`` is called.

    Args:
        bind: "host:port"; port 0 picks a free port.
        source: Provides the reports and actions.
        security: The run's token and TLS settings.

    Raises:
        OSError: If the address cannot be bound.
    """

    def __init__(self, bind: str, source: DashboardSource, security: Security) -> None:
        host = parse_address(bind)[0]
        self._socket = open_listener(bind)
        self.port: int = self._socket.getsockname()[1]
        self._task = asyncio.create_task(self._serve(host, source, security))
        logger.info("serving the dashboard at %s", join_address(host, self.port))

    async def close(self) -> None:
        """End all connections."""
        self._task.cancel()
        await asyncio.wait([self._task], timeout=MONITORING_S)
        self._socket.close()

    async def _serve(self, host: str, source: DashboardSource, security: Security) -> None:
        loop = asyncio.get_running_loop()
        connected = asyncio.Event()
        loop.add_reader(self._socket, connected.set)
        try:
            await connected.wait()
        finally:
            loop.remove_reader(self._socket)
        try:
            server: Any = await asyncio.to_thread(importlib.import_module, "lighthouse.page.server")
            await server.serve(self._socket, host, source, security)
        except (ImportError, OSError) as error:
            logger.error("cannot serve the dashboard; training is not affected: %s", error)
            self._socket.close()
