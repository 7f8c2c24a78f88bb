"""The control thread of a rank: one asyncio loop that handles all coordination.

``ControlThread`` starts and stops the loop. On group rank 0, ``leader.LeaderControlThread`` runs the protocol in it. On any
other rank, ``RankControlThread`` only maintains the link to the leader. A control thread never touches a tensor.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NoReturn

from torch.distributed import Store

from lighthouse.common import exit_status
from lighthouse.common.events import EventLog
from lighthouse.common.messages import FINISHED, Progress
from lighthouse.common.security import HANDSHAKE_DEADLINE_S
from lighthouse.common.unauthenticated import RejectedCallers
from lighthouse.common.wire import MAX_NUMBER
from torchft_plus.core.manager.control.dispatcher import Dispatcher
from torchft_plus.core.manager.control.event_relay import FLUSH_EVERY_S, UnsentEvents
from torchft_plus.core.manager.control.frame_connection import PeerRefused
from torchft_plus.core.manager.control.group_link import RankLink
from torchft_plus.core.manager.control.system import SYSTEM, System
from torchft_plus.core.manager.protocol.attempt import sample_interval_ms
from torchft_plus.core.manager.settings import Settings, SharedTimeouts
from torchft_plus.core.process import deadlines
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)

RENDEZVOUS_POLL_MS = 100
"""The interval at which the leader writes its address to the group's store, and unconnected ranks read it."""


class ControlThread(ABC):
    """The training thread's interface to its control thread, on any rank."""

    def __init__(
        self,
        settings: Settings,
        dispatcher: Dispatcher,
        events: EventLog,
        system: System,
        timeouts: SharedTimeouts | None,
    ) -> None:
        self._timeouts = timeouts or SharedTimeouts(settings.timeouts)
        self._system = system
        self._settings = settings
        self._dispatcher = dispatcher
        self._events = events
        # The thread sets the loop and its stop event when it starts. Both are None before that.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop: asyncio.Event | None = None
        # Whether the other ranks are to be told of a graceful end. ``close`` and ``rank_lost`` can only clear it.
        self._graceful = True
        # Set once the group's ranks are connected, or the thread has ended. ``start`` waits for it.
        self._ready = system.event()
        # Where the leader listens for its ranks, once they are connected. The handshake has proved this address.
        self.link_address = ""
        # The exception that ended the thread, or None.
        self.failure: BaseException | None = None
        # The events to forward to the Lighthouse. An empty placeholder until ``relay_events``.
        self._unsent = UnsentEvents()
        # Why the group ended, in a process that survives it; empty until then.
        self.lost = ""
        # The current contribution weight, set by the training thread. Members choose their common scale from it.
        self.weight = 1.0
        # Set by the training thread when ``Manager.shutdown`` begins. Until it leaves, a leader joins no new quorum.
        self.shutting_down = False
        # The IDs of an operator's orders to save, for ``SavesOnRequest``. Only a leader gets any.
        self.save_orders: deque[str] = deque()
        # The rank whose silence has ended this group, if any.
        self._silent_rank: int | None = None
        self._thread: threading.Thread | None = None

    # --- called by other threads ----------------------------------------------------------------------------

    def start(self) -> None:
        """Start the thread and wait until the ranks of the group are connected.

        Raises:
            RuntimeError: If they do not connect in time.
        """
        self._thread = self._system.spawn("torchft_plus-agent", self._thread_main)
        settings = self._settings
        limit_s = deadlines.RANKS_MEET_S
        # This loop only warns. The control thread applies the deadline, and sets ``_ready`` if it fails.
        while not self._ready.wait(settings.timeouts.timeout_ms / 2000):
            logger.warning(
                "rank %d of %s is waiting for ranks %s to create their Managers, for at most %g s",
                settings.group_rank,
                settings.replica_id,
                self._missing_ranks(),
                limit_s,
            )
        if self.failure is not None:
            raise RuntimeError(
                f"the ranks of {settings.replica_id} did not connect: {self.failure}"
            ) from self.failure

    def report(self, *frames: pb.RankFrame) -> None:
        """Send reports to the leader, in order (any thread). They wake the control thread once."""
        self._call(self._report_all, frames)

    def relay_events(self, unsent: UnsentEvents) -> None:
        """Start forwarding these events to the Lighthouse, a few times per second. Call after ``start``."""
        assert self._loop is not None
        self._unsent = unsent
        unsent.on_first = partial(self._call, self._loop.call_later, FLUSH_EVERY_S, self._flush_events)
        if unsent:  # These events were queued before there was a callback.
            unsent.on_first()

    def flush_events(self) -> None:
        """Forward the pending events immediately (any thread)."""
        if self._unsent:
            self._call(self._flush_events)

    def watch_transfers(self, sample: Callable[[], pb.RankMoving | None]) -> None:
        """Call ``sample`` periodically on the control thread, and send its reports to the leader. Call after ``start``."""
        self._call(self._sample_transfers, sample)

    def close(self, timeout_ms: int, *, gracefully: bool = True) -> None:
        """Stop the thread.

        Args:
            timeout_ms: The longest time to wait for the thread.
            gracefully: If True, notify the group's other ranks that the group has left gracefully. Otherwise they
                see the leader as lost, and exit to be restarted.
        """
        self._graceful = self._graceful and gracefully
        if self._stop is not None:
            self._call(self._stop.set)
        if self._thread is not None:
            self._thread.join(timeout_ms / 1000)

    @property
    def alive(self) -> bool:
        """True while the thread runs."""
        return self._thread is not None and self._thread.is_alive()

    def _call(self, function: Callable[..., object], *arguments: object) -> None:
        """Schedule ``function`` on the control thread (any thread). Do nothing if its loop is not running."""
        loop = self._loop
        if loop is None or loop.is_closed():
            return
        try:
            loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            # The loop may have closed since the check above.
            if not loop.is_closed():
                raise

    # --- on the control thread ------------------------------------------------------------------------------

    def _thread_main(self) -> None:
        try:
            self._system.run(self._main())
        except Exception as error:
            logger.exception("agent thread of %s failed", self._settings.replica_id)
            self.failure = error
        finally:
            self._ready.set()

    async def _main(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stop = asyncio.Event()
        self._loop.set_exception_handler(self._loop_failed)
        try:
            await self._open()
            self._ready.set()
            await self._stop.wait()
        finally:
            await self._shut()
        if self.failure is not None:
            raise self.failure

    def _report_all(self, frames: tuple[pb.RankFrame, ...]) -> None:
        for frame in frames:
            self._report(frame)

    def _flush_events(self) -> None:
        if lines := self._unsent.take():
            self._report(pb.RankFrame(events=pb.RankEvents(lines=lines)))

    def _sample_transfers(self, sample: Callable[[], pb.RankMoving | None]) -> None:
        assert self._loop is not None and self._stop is not None
        if self._stop.is_set():
            return
        if (moving := sample()) is not None:
            self._report(pb.RankFrame(moving=moving))
        interval_s = sample_interval_ms(self._timeouts.current) / 1000
        self._loop.call_later(interval_s, self._sample_transfers, sample)

    def _loop_failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
        """Stop the control thread after a callback raised, because its state can no longer be trusted."""
        loop.default_exception_handler(context)
        error = context.get("exception")
        if isinstance(error, Exception) and self._stop is not None and not self._stop.is_set():
            self.failure = error
            self._stop.set()

    # --- ways to end the group ------------------------------------------------------------------------------

    def rank_lost(self, message: str) -> None:
        """End this incarnation because another rank is gone (rule M7).

        The process exits, unless it is set to survive its group. In that case only the control thread stops.
        """
        if not self._system.outlives_group(message):
            self.group_lost(message)
        assert self._stop is not None
        self._graceful = False
        self.lost = message
        self._stop.set()
        # The training thread may wait for a reduction or for a command, so both are ended, for every quorum.
        self._dispatcher.deliver(pb.Command(abort=pb.AbortCommand(quorum_id=MAX_NUMBER, reason=message)))
        self._dispatcher.deliver(pb.Command(fatal=pb.FatalCommand(reason=message)))

    def group_lost(self, message: str) -> NoReturn:
        """Exit the process so that the group is restarted. The training thread may be stuck in a collective."""
        self._end(f"{message}; exiting so that the launcher restarts the group", exit_status.TRY_AGAIN)

    def refused(self, message: str) -> NoReturn:
        """Exit the process because it was refused, and a restart would not help."""
        self._end(message, exit_status.REFUSED)

    def _exit_dismissed(self, reason: str) -> NoReturn:
        """Exit with status 0 and without unwinding: a ``finally`` could save an outdated model over the run's output."""
        self._events.emit("left", reason=reason)
        self._events.close()
        self._system.exit(f"{self._settings.replica_id}: {reason}", 0)

    def _end(self, message: str, status: int) -> NoReturn:
        message = f"{self._settings.replica_id}: {message}"
        silent = {} if self._silent_rank is None else {"silent_rank": self._silent_rank}
        self._events.emit("fatal", reason=message, **silent)
        self._events.close()
        self._system.exit(message, status)

    # --- what differs between the leader and the other ranks ------------------------------------------------

    @abstractmethod
    async def _open(self) -> None:
        """Connect the ranks of the group, or raise at the deadline."""

    @abstractmethod
    def _missing_ranks(self) -> list[int]:
        """Return the group ranks that this rank is not connected to yet (any thread)."""

    @abstractmethod
    def _report(self, frame: pb.RankFrame) -> None:
        """Pass one report of this rank to the leader."""

    @abstractmethod
    async def _shut(self) -> None:
        """Close all connections. This also runs if ``_open`` has failed."""


class RankControlThread(ControlThread):
    """The control thread of a rank that is not the leader."""

    def __init__(
        self,
        settings: Settings,
        dispatcher: Dispatcher,
        events: EventLog,
        store: Store,
        progress: Callable[[], Progress],
        system: System = SYSTEM,
        timeouts: SharedTimeouts | None = None,
    ) -> None:
        super().__init__(settings, dispatcher, events, system, timeouts)
        self._store = store
        self._progress = progress
        # Set once the group has left, or this rank has said goodbye or is stopping. Never cleared. From then on, the
        # leader may disconnect.
        self._closing = False
        # Whether the leader has ended the group with an error.
        self._failed = False
        self._link = RankLink(
            pb.RankHello(
                job_id=settings.job_id,
                replica_id=settings.replica_id,
                group_rank=settings.group_rank,
                group_world_size=settings.group_world_size,
            ),
            self._timeouts,
            self._deliver,
            self._lost,
            self._leader_silent,
            settings.security,
            system,
            progress,
        )

    async def _open(self) -> None:
        """Connect to the leader. The store may hold the previous incarnation's address, or one an outsider wrote."""
        loop = asyncio.get_running_loop()
        limit_s = deadlines.RANKS_MEET_S
        end_s = loop.time() + limit_s
        refusals = RejectedCallers(logger, "a leader")
        problem = "it has not created its Manager"
        while loop.time() < end_s:
            if address := await loop.run_in_executor(None, self._stored_address):
                try:
                    await self._link.connect(address, round(1000 * HANDSHAKE_DEADLINE_S))
                    self.link_address = address
                    return
                except (OSError, ValueError, OverflowError) as error:
                    if isinstance(error, PeerRefused):
                        refusals.add(str(error), address)
                    problem = f"{error!r} at {address}"
            await asyncio.sleep(RENDEZVOUS_POLL_MS / 1000)
        raise TimeoutError(f"no leader (rank 0) answered within {limit_s:g} s: {problem}")

    def _stored_address(self) -> str:
        """Return the leader's address from the group's store, or "" if there is none yet."""
        key = self._settings.leader_key
        # ``get`` would wait for a missing key, and the interpreter's exit would wait for this executor thread.
        if not self._store.check([key]):
            return ""
        return self._store.get(key)[:256].decode(errors="replace")

    def _missing_ranks(self) -> list[int]:
        return [0]

    def _report(self, frame: pb.RankFrame) -> None:
        if frame.WhichOneof("body") == "bye":
            self._closing = True
        self._link.send(frame)

    def _deliver(self, command: pb.Command) -> None:
        """Note what a command means for the link, and pass it to the dispatcher."""
        body = command.WhichOneof("body")
        if body == "dismiss":
            self._exit_dismissed(command.dismiss.reason)
        elif body == "left":
            self._closing = True  # The leader may exit before this rank does.
            if command.left.asked:
                limit_ms = max(self._settings.busy_timeout_ms, self._timeouts.current.timeout_ms)
                asyncio.get_running_loop().call_later(limit_ms / 1000, self._end_if_hung, limit_ms)
        elif body == "fatal":
            self._failed = True
        self._dispatcher.deliver(command)

    def _end_if_hung(self, limit_ms: int) -> None:
        """Exit unless the training thread has read the command to leave. The leader no longer watches it (rule M9)."""
        if self._progress().phase != FINISHED:
            self._system.dump_stacks()
            self.group_lost(
                f"rank {self._settings.group_rank} is still stalled {limit_ms} ms after its group left"
            )

    def _leader_silent(self, silent_ms: int) -> None:
        """Give up on the leader at the long limit, unless a watchdog does that (rule M27)."""
        limit_ms = self._timeouts.current.long_limit_ms(self._settings.busy_timeout_ms)
        if silent_ms >= limit_ms and not self._settings.has_watchdog and not self._closing:
            self._silent_rank = 0
            self.group_lost(f"the leader (rank 0) has been silent for {limit_ms} ms (twice busy_timeout_ms)")

    def _lost(self, reason: str) -> None:
        message = f"the leader (rank 0) was lost: {reason}"
        if not self._closing:
            self.rank_lost(message)
        elif self._failed:
            # The leader shut down after the error. A rank that is stuck never sees that error, and must still exit.
            delay_s = self._timeouts.current.timeout_ms / 1000
            asyncio.get_running_loop().call_later(delay_s, self.rank_lost, message)

    async def _shut(self) -> None:
        self._closing = True
        self._link.close()
