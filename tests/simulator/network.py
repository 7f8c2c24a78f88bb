"""A simulated network with delays, partitions and broken connections, and the processes that use it.

As with TCP, messages within a connection are never lost, duplicated or reordered. Messages in flight are lost when the
connection breaks. A *dead* connection (one that a router has dropped) silently discards everything sent afterwards.
There is no ordering between connections, so a client that reconnects and resends may be received twice, in any order.

A ``Life`` is one process on a host. Messages to a paused process are queued until it resumes. Each process has a clock
that may run slightly fast or slow.
"""

from __future__ import annotations

import itertools
import math
import traceback
from collections import deque
from collections.abc import Callable
from typing import Any

from simulator.scheduler import Timer
from simulator.world import Violation, World

Deliver = Callable[[Any], None]
Lost = Callable[[str], None]
LIGHTHOUSE_ADDRESS = "lighthouse"


class Killed(BaseException):
    """Raised to unwind the stack of a simulated process that has terminated."""


class Life:
    """One simulated operating system process on a host."""

    def __init__(self, world: World, host: str, name: str, rank: int = 0) -> None:
        self.world = world
        self.host = host
        self.name = name
        self.rank = rank
        """Its rank within its group."""
        self.alive = True
        self.paused = False
        self.woken_ms = 0
        """When the last pause ended."""
        self.storage_back_ms = 0
        """Until this time, a thread that uses a file waits."""
        self.clock_rate = world.clock_rate()
        self.ends: dict[End, None] = {}
        self.addresses: list[str] = []
        self.fuse: tuple[int, Callable[[], None]] | None = None
        """A message count and a callback. The callback interrupts the process after it has sent that many more messages."""
        world.at_end.append(lambda: setattr(self, "alive", False))
        self._backlog: list[tuple[Callable[..., object], tuple[Any, ...]]] = []

    @property
    def now_ms(self) -> int:
        """Monotonic time on this host's clock."""
        return int(self.world.now_ms * self.clock_rate)

    def now_s(self) -> float:
        """Return the time in seconds, at the middle of the millisecond so that rounding down gives ``now_ms``."""
        return (self.now_ms + 0.5) / 1000

    def crashed(self, error: BaseException) -> None:
        """Fail the run because of an unhandled exception in this process."""
        scheduler = self.world.scheduler
        if self.alive and scheduler.failure is None:
            where = "".join(traceback.format_tb(error.__traceback__, limit=-3))
            scheduler.failure = Violation(f"shell: {self.name} raises {error!r}\n{where}")

    def run(self, call: Callable[..., object], *arguments: Any) -> None:
        """Run ``call`` in this process: now, after its pause, or never if it is dead."""
        if not self.alive:
            return
        if self.paused:
            self._backlog.append((call, arguments))
        else:
            call(*arguments)

    def after(self, delay_ms: float, call: Callable[..., object], *arguments: Any) -> Timer:
        """Run ``call`` in this process after ``delay_ms`` on its own clock."""
        return self.world.scheduler.after(math.ceil(delay_ms / self.clock_rate), self.run, call, *arguments)

    def pause(self) -> None:
        """Pause the process (SIGSTOP)."""
        self.paused = True
        self.world.trace(self.name, "is paused")

    def wake(self) -> None:
        """Resume the process (SIGCONT). Queued events run in any order that the connections allow."""
        if not self.paused:
            return
        self.paused = False
        self.woken_ms = self.world.now_ms
        self.world.trace(self.name, "wakes")
        backlog = self._backlog
        self._backlog = []
        for call, arguments in backlog:
            self.after(self.world.between((0, 3)), call, *arguments)


class End:
    """One end of a connection."""

    def __init__(self, network: Network, life: Life) -> None:
        self.network = network
        self.life = life
        self.peer: End | None = None
        self.closed = False
        self.dead = False
        """If True, messages sent to this end are silently dropped."""
        self._on_message: Deliver | None = None
        self._on_lost: Lost | None = None
        self._queue: deque[Any] = deque()
        self._last_ms = 0
        life.ends[self] = None

    def attach(self, on_message: Deliver, on_lost: Lost) -> None:
        """Set the receive callbacks. Messages that arrive before the first call are queued."""
        first = self._on_message is None
        self._on_message = on_message
        self._on_lost = on_lost
        if first:
            for _ in range(len(self._queue)):
                self.life.after(0, self._deliver)

    def send(self, message: Any) -> None:
        """Send a message to the other end, in order. Drop it if either end is closed."""
        if self.life.fuse is not None:
            left, blow = self.life.fuse
            self.life.fuse = (left - 1, blow) if left else None
            if not left:
                blow()
        if not self.closed and self.peer is not None and not self.peer.closed:
            self.peer.put(message)

    def put(self, message: Any) -> None:
        """Schedule the delivery of a message to this end."""
        if self.dead:
            return
        world = self.network.world
        self._queue.append(message)
        source = self.peer.life.host if self.peer is not None else self.life.host
        delay_ms = self.network.delay_ms(source, self.life.host)
        self._last_ms = max(self._last_ms, world.now_ms + delay_ms)
        world.scheduler.after(self._last_ms - world.now_ms, self._arrive)

    def close(self) -> None:
        """Close the connection after the messages already sent. This end receives nothing more."""
        if self.closed:
            return
        self.forget()
        if self.peer is not None and not self.peer.closed:
            self.peer.put(_Lost("closed by peer"))

    def cut(self, reason: str, silently: bool = False) -> None:
        """Break the connection at this end, and lose a random part of the messages in flight to it."""
        if self.closed:
            return
        keep = self.network.world.between((0, len(self._queue)))
        while len(self._queue) > keep:
            self._queue.pop()
        if not silently:
            self.put(_Lost(reason))

    def forget(self) -> None:
        """Close this end and drop its queue, without notifying the peer."""
        self.closed = True
        self._queue.clear()
        self.life.ends.pop(self, None)

    def _arrive(self) -> None:
        if self.closed:
            return
        source = self.peer.life.host if self.peer is not None else self.life.host
        if self.network.blocked(source, self.life.host):
            self.network.hold(source, self.life.host, self._arrive)
            return
        self.life.run(self._deliver)

    def _deliver(self) -> None:
        if self.closed or not self._queue or self._on_message is None or self._on_lost is None:
            return
        message = self._queue.popleft()
        if isinstance(message, _Lost):
            self.forget()
            self._on_lost(message.reason)
        else:
            self._on_message(message)


class _Lost:
    """Queue marker for the end of a connection."""

    __slots__ = ("reason",)

    def __init__(self, reason: str) -> None:
        self.reason = reason


class Network:
    """Connections between processes, and the partitions and slow links between their hosts."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._blocked: set[tuple[str, str]] = set()
        self._slow: dict[tuple[str, str], tuple[int, int]] = {}
        self._held: dict[tuple[str, str], list[Callable[[], None]]] = {}
        self._listeners: dict[str, tuple[Life, Callable[[End], object]]] = {}
        self.ports = itertools.count(1_024)
        self.healed_ms = 0
        """When the last partition healed or the last slow link recovered."""
        self.dark: set[str] = set()
        """Addresses on hosts that lost power. Connection attempts to them hang instead of being refused."""

    # --- partitions ------------------------------------------------------------------------------------------------

    def blocked(self, source: str, target: str) -> bool:
        """Return True if traffic from ``source`` to ``target`` is blocked."""
        return (source, target) in self._blocked

    @property
    def is_whole(self) -> bool:
        """True while there is no partition and no slow link."""
        return not self._blocked and not self._slow

    def cut_off(self, pairs: list[tuple[str, str]]) -> None:
        """Block directed pairs of hosts."""
        self.world.trace("network", "blocks {}", pairs)
        self._blocked.update(pairs)

    def heal(self, pairs: list[tuple[str, str]] | None = None) -> None:
        """Unblock directed pairs of hosts (None means all), and deliver the held messages."""
        if pairs is None:
            self.quicken(list(self._slow))
        pairs = sorted(self._blocked) if pairs is None else pairs
        if pairs:
            self.world.trace("network", "heals {}", pairs)
            self.healed_ms = self.world.now_ms
        for pair in pairs:
            self._blocked.discard(pair)
            for call in self._held.pop(pair, []):
                self.world.scheduler.after(self.delay_ms(*pair), call)

    def slow_down(self, pairs: list[tuple[str, str]], delay_ms: tuple[int, int]) -> None:
        """Delay traffic between these directed pairs of hosts by a time in the range ``delay_ms``."""
        self.world.trace("network", "takes {} ms between {}", delay_ms, pairs)
        self._slow.update(dict.fromkeys(pairs, delay_ms))

    def quicken(self, pairs: list[tuple[str, str]]) -> None:
        """Restore normal latency between these directed pairs of hosts."""
        last_ms = max((self._slow.pop(pair)[1] for pair in pairs if pair in self._slow), default=0)
        self.healed_ms = self.world.now_ms + last_ms  # Messages in flight are still delayed.

    def delay_ms(self, source: str, target: str) -> int:
        """Return a random delay for one message from ``source`` to ``target``."""
        if source == target:
            return self.world.between((0, 2))
        slow = self._slow.get((source, target))
        return self.world.delay_ms() if slow is None else self.world.between(slow)

    def hold(self, source: str, target: str, call: Callable[[], None]) -> None:
        """Defer a delivery until the partition heals."""
        self._held.setdefault((source, target), []).append(call)

    # --- connections -----------------------------------------------------------------------------------------------

    def listen(self, address: str, life: Life, accept: Callable[[End], object]) -> None:
        """Listen on ``address``, and call ``accept`` with the server's end of each connection."""
        self._listeners[address] = (life, accept)
        life.addresses.append(address)

    def dial(
        self,
        life: Life,
        address: str,
        on_open: Callable[[End], object],
        on_refused: Callable[[str], None],
    ) -> None:
        """Connect to "host:port". If the host does not answer, neither callback runs, so the caller needs a timeout."""
        host = address.partition(":")[0]
        self._pass(life.host, host, self._knock, life, host, address, on_open, on_refused)

    def _knock(
        self,
        life: Life,
        host: str,
        address: str,
        on_open: Callable[[End], object],
        on_refused: Callable[[str], None],
    ) -> None:
        listener = self._listeners.get(address)
        if listener is None or not listener[0].alive:
            if address not in self.dark:
                self._pass(host, life.host, life.run, on_refused, "connection refused")
            return
        if not life.alive:
            return
        mine = End(self, life)
        theirs = End(self, listener[0])
        mine.peer = theirs
        theirs.peer = mine
        listener[0].run(listener[1], theirs)
        self._pass(host, life.host, life.run, on_open, mine)

    def _pass(self, source: str, target: str, call: Callable[..., object], *arguments: Any) -> None:
        def arrive() -> None:
            if self.blocked(source, target):
                self.hold(source, target, arrive)
            else:
                call(*arguments)

        self.world.scheduler.after(self.delay_ms(source, target), arrive)

    def break_connection(self, end: End, reason: str) -> None:
        """Reset a connection, as a proxy or switch might. Each end is notified after a delay."""
        for side in (end, end.peer):
            if side is not None:
                side.cut(reason)

    def lose_silently(self, end: End) -> None:
        """Drop all further traffic on a connection without notifying either end."""
        for side in (end, end.peer):
            if side is not None:
                side.dead = True

    def end_life(self, life: Life, silently: bool = False) -> None:
        """Terminate a process and close its connections. With ``silently`` (power loss), the peers are not notified."""
        life.alive = False
        if silently:
            self.dark.update(life.addresses)
        for address in life.addresses:
            listener = self._listeners.get(address)
            if listener is not None and listener[0] is life:
                del self._listeners[address]
        for end in list(life.ends):
            peer = end.peer
            end.forget()
            if peer is None:
                continue
            if silently:
                peer.cut("", silently=True)
            elif self.world.chance(0.5):
                peer.cut("connection reset")
            else:
                peer.put(_Lost("closed by peer"))
