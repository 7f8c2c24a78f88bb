"""A Lighthouse in a thread of this process."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import threading
from dataclasses import replace
from pathlib import Path

from lighthouse.common.events import EventLog
from lighthouse.common.queued_logging import vital_thread
from lighthouse.common.security import Security
from lighthouse.common.timeouts import DEFAULT_TIMEOUT_MS, Timeouts
from lighthouse.core.interface import CoreConfig
from lighthouse.server.daemon import DEFAULT_TICK_MS, LighthouseDaemon
from lighthouse.server.guard import lighthouse_security
from lighthouse.server.storage import MemoryStorage, SqliteStorage, Storage

logger = logging.getLogger(__name__)


class LighthouseServer:
    """Runs a Lighthouse in a background thread, like torchft's class of this name. For tests and single-node runs.

    Args:
        bind: "host:port" to listen on; port 0 picks a free port.
        min_replicas: The minimum number of replica groups in a quorum.
        join_timeout_ms: How long a new quorum waits for connected groups that are not ready.
        quorum_tick_ms: The maximum interval between timeout checks.
        heartbeat_timeout_ms: Time without a heartbeat after which a group is evicted. Default: ``timeout_ms /
            12``.
        expected_replicas: Form the first quorum as soon as this many groups are ready.
        restart_timeout_ms: How long to wait for all groups to restart after all have failed.
        timeout_ms: How long a group may stall the others before it is evicted.
        store: The SQLite file for the last quorum. Default: keep it in memory.
        events: The event log. Default: the folder in ``TORCHFT_PLUS_EVENTS``.
        security: The token and TLS settings. Default: read them from the environment. Without a token, it is the user's.
        insecure: Also serve callers without the token, such as torchft's managers. Anyone who can reach the port can
            then take over the run.

    Raises:
        ValueError: If a setting is invalid.
        BindError: If the address cannot be bound.
        StorageError: If the store cannot be opened.

    Example::

        with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse:
            os.environ["TORCHFT_LIGHTHOUSE"] = lighthouse.address()
    """

    def __init__(
        self,
        bind: str = "127.0.0.1:0",
        min_replicas: int = 1,
        join_timeout_ms: int | None = None,
        quorum_tick_ms: int | None = None,
        heartbeat_timeout_ms: int | None = None,
        *,
        expected_replicas: int | None = None,
        restart_timeout_ms: int | None = None,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        store: Path | None = None,
        events: EventLog | None = None,
        security: Security | None = None,
        insecure: bool = False,
    ) -> None:
        timeouts = Timeouts(timeout_ms, heartbeat_override_ms=heartbeat_timeout_ms)
        given = {"join_timeout_ms": join_timeout_ms, "restart_timeout_ms": restart_timeout_ms}
        config = replace(
            CoreConfig(min_replicas, expected_replicas, timeouts=timeouts),
            **{name: value for name, value in given.items() if value is not None},
        )
        self._security = lighthouse_security(security, insecure)
        self._insecure = insecure
        self._bind = bind
        self._ready: concurrent.futures.Future[tuple[LighthouseDaemon, asyncio.AbstractEventLoop]]
        self._ready = concurrent.futures.Future()
        arguments = (config, store, events, quorum_tick_ms or DEFAULT_TICK_MS)
        self._thread = threading.Thread(target=self._run, args=arguments, name="lighthouse", daemon=True)
        self._thread.start()
        self._daemon, self._loop = self._ready.result()

    def address(self) -> str:
        """Return the Lighthouse's address as "http://host:port"."""
        return f"http://{self._daemon.address}"

    def shutdown(self) -> None:
        """Stop serving and wait for the thread to exit. Connected groups keep training."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._daemon.stop)
            self._thread.join()

    def __enter__(self) -> LighthouseServer:
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()

    def _run(self, config: CoreConfig, store: Path | None, events: EventLog | None, tick_ms: int) -> None:
        try:
            storage = SqliteStorage(store) if store is not None else MemoryStorage()
            own_events = events or EventLog.from_environment("lighthouse", "lighthouse")
            try:
                with vital_thread():
                    asyncio.run(self._serve(config, storage, own_events, tick_ms))
            finally:
                storage.close()
                if events is None:
                    own_events.close()
        except BaseException as error:
            # The constructor re-raises a startup error. A later error can only be logged.
            if not self._ready.done():
                self._ready.set_exception(error)
            else:
                logger.exception("the Lighthouse stopped because of an error")

    async def _serve(self, config: CoreConfig, storage: Storage, events: EventLog, tick_ms: int) -> None:
        daemon = LighthouseDaemon(config, storage, events, tick_ms, self._security, self._insecure)
        server = await daemon.start(self._bind)
        self._ready.set_result((daemon, asyncio.get_running_loop()))
        await daemon.serve(server)
