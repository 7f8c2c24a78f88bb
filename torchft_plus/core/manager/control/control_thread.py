"""The control thread of a rank: one asyncio loop that handles all coordination.

The leader's is in ``leader``. That of any other rank only maintains the link to its leader. A control thread never
touches a tensor.
"""

from __future__ import annotations

import asyncio
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import NoReturn

from torch.distributed import Store

from lighthouse.common import exit_status
from lighthouse.common.deadlines import ranks as deadlines
from lighthouse.common.events import EventLog
from lighthouse.common.messages import FINISHED, Progress
from lighthouse.common.security import HANDSHAKE_DEADLINE_S
from lighthouse.common.unauthenticated import RejectedCallers
from lighthouse.common.wire import MAX_NUMBER
from torchft_plus.core.loggers import get_logger
from torchft_plus.core.manager.control.dispatcher import Dispatcher
from torchft_plus.core.manager.control.event_relay import FLUSH_EVERY_S, UnsentEvents
from torchft_plus.core.manager.control.frame_connection import PeerRefused
from torchft_plus.core.manager.control.group_link import RankLink
from torchft_plus.core.manager.control.system import SYSTEM, System
from torchft_plus.core.manager.protocol.attempt import sample_interval_ms
from torchft_plus.core.manager.settings import Settings, SharedTimeouts
from torchft_plus.pb import peer_pb2 as pb

logger = get_logger("core.manager.agent.agent", former="manager.agent.agent")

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
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop: asyncio.Event | None = None
        self._graceful = True
        self._ready = system.event()
        self.failure: BaseException | None = None
        """The exception that ended the thread, or None."""
        self._unsent = UnsentEvents()
        self.lost = ""
        """Why the group ended, in a process that survives it; empty until then."""
        self.weight = 1.0
        """The current contribution weight, set by the training thread. Members choose their common scale from it."""
        self.shutting_down = False
        """Set by the training thread when ``Manager.shutdown`` begins. Until it leaves, a leader joins no new quorum."""
        self._silent_rank: int | None = None
        """The rank whose silence has ended this group, if any."""
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread and wait until the ranks of the group are connected.

        Raises:
            RuntimeError: If they do not connect in time.
        """
        self._thread = self._system.spawn("torchft_plus-agent", self._thread_main)
        settings = self._settings
        limit_s = deadlines.RANKS_MEET.s
        # The thread applies the deadline.
        while not self._ready.wait(settings.timeouts.timeout_ms / 2000):
            logger.warning(
                "rank %d of %s is waiting for ranks %s to create their Managers, for at most %g s",
                *(settings.group_rank, settings.replica_id, self._missing_ranks(), limit_s),
            )
        if self.failure is not None:
            raise RuntimeError(
                f"the ranks of {self._settings.replica_id} did not connect: {self.failure}"
            ) from self.failure

    def report(self, *frames: pb.RankFrame) -> None:
        """Send reports to the leader, in order (any thread). They wake the control thread once."""
        self._call(self._report_all, frames)

    def _report_all(self, frames: tuple[pb.RankFrame, ...]) -> None:
        for frame in frames:
            self._report(frame)

    def relay_events(self, unsent: UnsentEvents) -> None:
        """Start forwarding these events to the Lighthouse, a few times per second. Call after ``start``."""
        assert self._loop is not None
        self._unsent = unsent
        unsent.on_first = partial(self._call, self._loop.call_later, FLUSH_EVERY_S, self._flush_events)
        if unsent:
            unsent.on_first()

    def watch_transfers(self, sample: Callable[[], pb.RankMoving | None]) -> None:
        """Call ``sample`` periodically on the control thread, and send its reports to the leader. Call after ``start``."""
        self._call(self._sample_transfers, sample)

    def _sample_transfers(self, sample: Callable[[], pb.RankMoving | None]) -> None:
        assert self._loop is not None and self._stop is not None
        if self._stop.is_set():
            return
        if (moving := sample()) is not None:
            self._report(pb.RankFrame(moving=moving))
        self._loop.call_later(
            sample_interval_ms(self._timeouts.current) / 1000, self._sample_transfers, sample
        )

    def flush_events(self) -> None:
        """Forward the pending events immediately (any thread)."""
        if self._unsent:
            self._call(self._flush_events)

    def _flush_events(self) -> None:
        if lines := self._unsent.take():
            self._report(pb.RankFrame(events=pb.RankEvents(lines=lines)))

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
        loop = self._loop
        if loop is None or loop.is_closed():
            return
        try:
            loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            if not loop.is_closed():
                raise

    def _thread_main(self) -> None:
        try:
            self._system.run(self._main())
        except Exception as error:
            logger.exception("agent thread of %s failed", self._settings.replica_id)
            self.failure = error
        finally:
            self._ready.set()

    async def _main(self) -> None:
        self._loop, self._stop = asyncio.get_running_loop(), asyncio.Event()
        self._loop.set_exception_handler(self._loop_failed)
        try:
            await self._open()
            self._ready.set()
            await self._stop.wait()
        finally:
            await self._shut()
        if self.failure is not None:
            raise self.failure

    def _loop_failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
        """Stop the control thread after a callback raised, because its state can no longer be trusted."""
        loop.default_exception_handler(context)
        error = context.get("exception")
        if isinstance(error, Exception) and self._stop is not None and not self._stop.is_set():
            self.failure = error
            self._stop.set()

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

    @abstractmethod
    def _missing_ranks(self) -> list[int]: ...

    @abstractmethod
    def _report(self, frame: pb.RankFrame) -> None: ...

    @abstractmethod
    async def _open(self) -> None: ...

    @abstractmethod
    async def _shut(self) -> None: ...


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
        self._closing = False
        self._failed = False
        """Whether the leader has ended the group with an error."""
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

    def _deliver(self, command: pb.Command) -> None:
        if command.WhichOneof("body") == "dismiss":
            self._exit_dismissed(command.dismiss.reason)
        if command.WhichOneof("body") == "left":
            self._closing = True  # the leader may exit before this rank does
            if command.left.asked:
                limit_ms = max(self._settings.busy_timeout_ms, self._timeouts.current.timeout_ms)
                asyncio.get_running_loop().call_later(limit_ms / 1000, self._end_if_hung, limit_ms)
        self._failed |= command.WhichOneof("body") == "fatal"
        self._dispatcher.deliver(command)

    def _end_if_hung(self, limit_ms: int) -> None:
        """Exit unless the training thread has read the command to leave. The leader no longer watches it (rule M9)."""
        if self._progress().phase != FINISHED:
            self._system.dump_stacks()
            self.group_lost(
                f"rank {self._settings.group_rank} is still stalled {limit_ms} ms after its group left"
            )

    def _report(self, frame: pb.RankFrame) -> None:
        if frame.WhichOneof("body") == "bye":
            self._closing = True
        self._link.send(frame)

    def _missing_ranks(self) -> list[int]:
        return [0]

    async def _open(self) -> None:
        """Connect to the leader. The store may hold the previous incarnation's address, or one an outsider wrote."""
        loop = asyncio.get_running_loop()
        limit_s = deadlines.RANKS_MEET.s
        end_s = loop.time() + limit_s
        refusals = RejectedCallers(logger, "a leader")
        problem = "it has not created its Manager"
        while loop.time() < end_s:
            if address := await loop.run_in_executor(None, self._stored_address):
                try:
                    await self._link.connect(address, round(1000 * HANDSHAKE_DEADLINE_S))
                    return
                except (OSError, ValueError, OverflowError) as error:
                    if isinstance(error, PeerRefused):
                        refusals.add(str(error), address)
                    problem = f"{error!r} at {address}"
            await asyncio.sleep(RENDEZVOUS_POLL_MS / 1000)
        raise TimeoutError(f"no leader (rank 0) answered within {limit_s:g} s: {problem}")

    def _stored_address(self) -> str:
        """Does not wait for the key, because the interpreter's exit would wait for this thread."""
        key = self._settings.leader_key
        return self._store.get(key)[:256].decode(errors="replace") if self._store.check([key]) else ""

    async def _shut(self) -> None:
        self._closing = True
        self._link.close()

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
