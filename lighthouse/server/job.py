"""One job on the Lighthouse: its quorum core, its open sessions, and the execution of the core's effects."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Protocol

from lighthouse.common import wire
from lighthouse.common.events import EventLog
from lighthouse.common.messages import Down, Process
from lighthouse.common.versions import PROTOCOL
from lighthouse.core.interface import (
    Close,
    Effect,
    Emit,
    Event,
    JobView,
    NewRun,
    Record,
    Send,
    SendPing,
    Store,
)
from lighthouse.server.histories import JobHistory
from lighthouse.server.sequencer import Sequencer
from lighthouse.server.storage import Storage
from lighthouse.server.storage import Superseded as Superseded
from lighthouse.torchft.interface import Reply

logger = logging.getLogger(__name__)

MAX_OUTBOX = 4096
HEARTBEAT_ANSWER = wire.encode_down(wire.HeartbeatAnswer())
PING = wire.encode_down(wire.Ping())


class Core(Protocol):
    """The interface that a job needs from ``QuorumCore``, or from an adapter around it."""

    @property
    def epoch(self) -> int:
        """See QuorumCore."""
        ...

    @property
    def stored_epoch(self) -> int | None:
        """See QuorumCore."""
        ...

    def start(self) -> Sequence[Effect | Reply]:
        """See QuorumCore."""
        ...

    def handle(self, event: Event, now_ms: int) -> Sequence[Effect | Reply]:
        """See QuorumCore."""
        ...

    def note(self, event: Event, now_ms: int) -> bool:
        """See QuorumCore."""
        ...

    def tick(self, now_ms: int) -> Sequence[Effect | Reply]:
        """See QuorumCore."""
        ...

    def deadline_ms(self) -> int | None:
        """See QuorumCore."""
        ...

    def view(self, now_ms: int) -> JobView:
        """See QuorumCore."""
        ...

    def knows(self, process: Process) -> bool:
        """See QuorumCore."""
        ...


class Session:
    """One open stream and its queue of outgoing messages."""

    def __init__(self, process: Process, number: int, limits: bytes = b"", protocol: int = PROTOCOL) -> None:
        self._limits = limits
        self.protocol = protocol
        self.process = process
        self.number = number
        self.end_reason = ""
        self._outbox: asyncio.Queue[bytes | None] = asyncio.Queue()

    def put(self, data: bytes) -> None:
        """Queue a message, or end the session if the receiver has let the queue fill up."""
        if self._outbox.qsize() >= MAX_OUTBOX:
            self.end("the process does not read the Lighthouse's messages")
        else:
            self._outbox.put_nowait(data)

    def send_limits(self) -> None:
        """Send the Lighthouse's settings. A repetition shows that it is alive, and acknowledges nothing (rule M8)."""
        self.put(self._limits)

    def end(self, reason: str) -> None:
        """End the stream after what was queued before."""
        if not self.end_reason:
            self.end_reason = reason
            self._outbox.put_nowait(None)

    async def next(self) -> bytes | None:
        """Return the next message to write, or None if the stream should end."""
        return await self._outbox.get()


class Job:
    """Passes events to the core of one job, and executes the core's effects in order.

    With ``sequencer``, each call belongs in an operation of its own, and the store's errors go there.
    """

    def __init__(
        self, job_id: str, core: Core, storage: Storage, events: EventLog, sequencer: Sequencer | None = None
    ) -> None:
        self._sequencer = sequencer or Sequencer()
        self.job_id = job_id
        self.core = core
        # The open streams, by process and session number. The daemon adds and removes them. A process may have
        # several.
        self.sessions: dict[tuple[Process, int], Session] = {}
        self._storage = storage
        self._events = events
        self.history = JobHistory()
        # The message that was encoded last, and its bytes.
        self._last_message: Down | None = None
        self._last_encoded = b""
        # The sessions whose heartbeats are answered once the next ``settle`` has been carried out.
        self._unanswered: list[Session] = []
        # True if the core has received events but not decided on them yet, so ``settle`` is due.
        self.unsettled = False
        # CPU time of the last ``settle``.
        self.settle_cpu_s = 0.0
        # The event loop's time at the end of the last ``settle``.
        self.settled_s = 0.0

    def start(self, loaded: Record | None, then: Callable[[bool], object]) -> None:
        """Claim the epoch. Raises Superseded or StorageError.

        Args:
            loaded: the record that was used to create the core.
            then: called with True if the claim succeeded. False means that the stored record changed after it
                was loaded, so the caller must discard this job and load the record again.
        """
        effects = list(self.core.start())
        claim = next(effect for effect in effects if isinstance(effect, Store))
        effects.remove(claim)
        has_claimed = False

        def write_claim() -> None:
            nonlocal has_claimed
            has_claimed = self._storage.claim(self.job_id, loaded, claim.record)

        self._sequencer.use_store(write_claim)
        self._sequencer.then(lambda: self._apply(effects if has_claimed else []))
        self._sequencer.then(lambda: then(has_claimed))

    # --- events and time ------------------------------------------------------------------------------------

    def handle(self, event: Event, now_ms: int) -> None:
        """Process an event and execute its effects. Raises Superseded or StorageError."""
        self._apply(self.core.handle(event, now_ms))

    def note(self, event: Event, now_ms: int) -> None:
        """Record an event, and defer the decision to ``settle``."""
        if self.core.note(event, now_ms):
            self.unsettled = True

    def settle(self, now_ms: int) -> None:
        """Decide on the events passed to ``note``. Raises Superseded or StorageError."""
        self.unsettled = False
        self._apply(self.core.tick(now_ms))
        self._sequencer.then(self._answer_all)

    def tick(self, now_ms: int) -> None:
        """Advance the core's time if a deadline is due. Raises Superseded or StorageError."""
        deadline_ms = self.core.deadline_ms()
        if deadline_ms is not None and deadline_ms <= now_ms:
            self._apply(self.core.tick(now_ms))

    def answer(self, session: Session) -> None:
        """Acknowledge a member's heartbeat, after any pending messages from the core.

        The answer ends an outage for the member (rule M8), and it must not act under its quorum between the answer
        and a revocation.
        """
        if self.unsettled:
            self._unanswered.append(session)
        else:
            session.put(HEARTBEAT_ANSWER)

    def _answer_all(self) -> None:
        for session in self._unanswered:
            session.put(HEARTBEAT_ANSWER)
        self._unanswered.clear()

    def check_owner(self) -> None:
        """Check that no newer Lighthouse has taken over the store. Raises Superseded or StorageError.

        Otherwise a Lighthouse with nothing to store would never notice. It would keep answering the heartbeats of
        members that the newer Lighthouse has already declared dead (rules L5, M8).
        """
        if self._storage.epoch(self.job_id) != self.core.stored_epoch:
            raise self._superseded()

    # --- effects --------------------------------------------------------------------------------------------

    def _apply(self, effects: Sequence[Effect | Reply]) -> None:
        """Carry out ``effects`` through the sequencer, so that those after a write wait for it (rule L1).

        torchft's calls are answered last, when everything is stored.
        """
        ordered = sorted(effects, key=lambda effect: isinstance(effect, Reply))
        if not any(isinstance(effect, Store) for effect in ordered):
            self.carry_out(ordered)
            return
        for is_write, run in itertools.groupby(ordered, lambda effect: isinstance(effect, Store)):
            part = partial(self.carry_out, list(run))
            if is_write:
                self._sequencer.use_store(part)
            else:
                self._sequencer.then(part)

    def carry_out(self, effects: Sequence[Effect | Reply]) -> None:
        """Execute the core's effects in order. Raises Superseded or StorageError."""
        for effect in effects:
            match effect:
                case Store():
                    self._store(effect)
                case Send() | SendPing() | Close() if (effect.process, effect.session) not in self.sessions:
                    pass  # The stream has ended in the meantime.
                case Send():
                    self.sessions[effect.process, effect.session].put(self._encode(effect.message))
                case SendPing():
                    self.sessions[effect.process, effect.session].put(PING)
                case Close():
                    self.sessions[effect.process, effect.session].end(effect.reason)
                case NewRun():
                    self.history.begin_run()
                case Emit():
                    self.log(effect.kind or "decided", effect.text, effect.fields)
                case _:
                    pass  # TorchftJob sends the replies.

    def _store(self, effect: Store) -> None:
        if not self._storage.store(self.job_id, effect.expected_epoch, effect.record):
            raise self._superseded()

    def _superseded(self) -> Superseded:
        return Superseded(
            f"another Lighthouse has taken over job {self.job_id!r} in the same store: this one stops"
        )

    def _encode(self, message: Down) -> bytes:
        """Serialize a broadcast only once. The core passes the same object for every recipient."""
        if message is not self._last_message:
            self._last_encoded = wire.encode_down(message)
            self._last_message = message
        return self._last_encoded

    def log(self, kind: str, message: str, fields: Mapping[str, object]) -> None:
        """Write a decision to the log, the event log and the history."""
        logger.info("[%s] %s", self.job_id, message)
        event = {"job_id": self.job_id, "sentence": wire.shorten(message), **fields}
        self.history.decided(kind, event)
        self._events.emit(kind, **event)
