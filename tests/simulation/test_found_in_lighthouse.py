"""Lighthouse defects that the simulator found, each reduced to the shortest schedule that reproduces it."""

from __future__ import annotations

import asyncio

import pytest

from lighthouse.common import wire
from lighthouse.common.events import EventLog
from lighthouse.common.messages import (
    Head,
    Heartbeat,
    Hello,
    Position,
    Process,
    Progress,
    Quorum,
    QuorumFormed,
    QuorumRequest,
    Retired,
    Revoke,
)
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.clock import RunningClock, tick_and_gap_ms
from lighthouse.core.interface import (
    Connected,
    CoreConfig,
    Disconnected,
    Effect,
    Event,
    ExitSeen,
    Ponged,
    Received,
    Resumed,
    Send,
    SendPing,
)
from lighthouse.core.quorum_core import QuorumCore
from lighthouse.server.job import Job, Session, Superseded
from lighthouse.server.storage import MemoryStorage

START = Head(0, 0, "digest")
A, B, C = Process("a", "1"), Process("b", "1"), Process("c", "1")
A2, B2 = Process("a", "2"), Process("b", "2")
TIMEOUTS = Timeouts(12_000, 60_000)
"""With these, the heartbeat limit is 1,000 ms."""


class Lighthouse:
    """A quorum core and its recorded effects."""

    def __init__(self, **config: int) -> None:
        self.core = QuorumCore(CoreConfig(timeouts=TIMEOUTS, **config), None, 1_000, 0)  # type: ignore[arg-type]
        self.sent: list[tuple[Process, object]] = []
        self.pings: list[tuple[Process, int]] = []
        self._take(self.core.start())

    def connect(
        self, process: Process, session: int, position: Position, now_ms: int, quorum: Quorum | None = None
    ) -> None:
        """Open a stream, and send a heartbeat after the first answer."""
        self._take(self.core.handle(Connected(process, session, Hello(position, "x:1", 1, quorum)), now_ms))
        self._take(
            self.core.handle(Received(process, session, Heartbeat(position.progress, quiet=True)), now_ms)
        )

    def ask(self, process: Process, session: int, position: Position, now_ms: int) -> None:
        self._take(self.core.handle(Received(process, session, QuorumRequest(position)), now_ms))

    def event(self, event: Event, now_ms: int) -> None:
        self._take(self.core.handle(event, now_ms))

    def tick(self, now_ms: int) -> None:
        self._take(self.core.tick(now_ms))

    def quorums(self) -> list[Quorum]:
        found: dict[int, Quorum] = {}
        for _, message in self.sent:
            if isinstance(message, QuorumFormed):
                found[message.quorum.id] = message.quorum
        return list(found.values())

    def retired(self) -> list[Process]:
        return [process for process, message in self.sent if isinstance(message, Retired)]

    def _take(self, effects: list[Effect]) -> None:
        self.core.validate()
        for effect in effects:
            if isinstance(effect, Send):
                self.sent.append((effect.process, effect.message))
            elif isinstance(effect, SendPing):
                self.pings.append((effect.process, effect.session))


def fresh() -> Position:
    return Position(0, START, in_sync=True)


def two_members(**config: int) -> tuple[Lighthouse, Quorum]:
    lighthouse = Lighthouse(**{"min_replicas": 1, "expected_replicas": 2, **config})
    for process in (A, B):
        lighthouse.connect(process, 1, fresh(), 0)
        lighthouse.ask(process, 1, fresh(), 0)
    (quorum,) = lighthouse.quorums()
    return lighthouse, quorum


def test_a_repeated_old_request_does_not_start_the_timer_of_the_next_round() -> None:
    """Seed 331, crash: a member was evicted because its peer's request from the previous round started the timer."""
    lighthouse, quorum = two_members(join_timeout_ms=500)
    lighthouse.ask(A, 1, fresh(), 10)  # sent twice, read after the quorum was formed
    lighthouse.connect(C, 1, fresh(), 900)
    lighthouse.ask(C, 1, fresh(), 900)
    at_boundary = Position(quorum.id, Head(1, quorum.id), in_sync=True)
    lighthouse.ask(A, 1, at_boundary, 950)
    assert lighthouse.quorums() == [quorum], "b has 500 ms to ask too"
    lighthouse.ask(B, 1, at_boundary, 952)
    assert len(lighthouse.quorums()[-1].members) == 3


def test_a_total_loss_waits_for_a_connected_process_with_newer_state() -> None:
    """Seeds 29, outage, and 182, names: that process's request was still in flight."""
    lighthouse, quorum = two_members(restart_timeout_ms=100, join_timeout_ms=500, reconnect_grace_ms=0)
    lighthouse.event(Disconnected(A, 1), 10)
    lighthouse.event(Disconnected(B, 1), 10)
    lighthouse.connect(C, 1, fresh(), 20)
    lighthouse.ask(C, 1, fresh(), 20)
    lighthouse.connect(Process("d", "1"), 1, Position(0, Head(7, 5), in_sync=True), 20)
    lighthouse.tick(70_000)  # a and b are silent for longer than the outage limit...
    assert lighthouse.quorums() == [quorum]
    # ...and so were c and d. Both reconnect, and d reports its state before it sends a request.
    lighthouse.connect(C, 2, fresh(), 70_010)
    lighthouse.connect(Process("d", "1"), 2, Position(0, Head(7, 5), in_sync=True), 70_010)
    lighthouse.ask(C, 2, fresh(), 70_020)
    lighthouse.tick(70_500)
    assert lighthouse.quorums() == [quorum], "d brings step 7"
    lighthouse.ask(Process("d", "1"), 2, Position(0, Head(7, 5), in_sync=True), 70_510)
    assert lighthouse.quorums()[-1].base == Head(7, 5)


def test_a_start_after_an_ended_run_waits_for_a_connected_process_with_newer_state() -> None:
    """Seed 401312: the join timeout ended while that process's request was in flight."""
    lighthouse, quorum = two_members(join_timeout_ms=500)
    at_the_end = Position(quorum.id, Head(5, quorum.id), in_sync=True)
    for process in (A, B):
        lighthouse.event(Received(process, 1, QuorumRequest(at_the_end, leaving=True)), 10)
    lighthouse.connect(A2, 1, fresh(), 20)
    lighthouse.ask(A2, 1, fresh(), 20)
    earlier = Position(quorum.id, Head(3, quorum.id), in_sync=True)
    lighthouse.connect(C, 1, earlier, 500)
    lighthouse.tick(600)
    assert lighthouse.quorums() == [quorum], "c brings step 3"
    lighthouse.ask(C, 1, earlier, 610)
    assert lighthouse.quorums()[-1].base == earlier.head


def test_an_abandoned_session_does_not_displace_the_newer_one_of_a_newcomer() -> None:
    """Seed 927: the newcomer's second stream was read first; it was never answered again."""
    lighthouse, _ = two_members()
    lighthouse.connect(A2, 2, fresh(), 10)
    lighthouse.connect(A2, 1, fresh(), 11)
    lighthouse.event(Disconnected(A2, 1), 12)
    lighthouse.ask(A2, 2, fresh(), 13)
    lighthouse.event(Disconnected(A, 1), 20)
    lighthouse.tick(200)
    assert [view.state for view in lighthouse.core.view(200).peers if view.process == A2] == ["joiner"]


def test_a_process_that_reconnects_is_pinged_again() -> None:
    """Seed 297, names: the ping was lost with the old stream, and the healthy process was replaced."""
    lighthouse, _ = two_members()
    lighthouse.event(Resumed(), 5)
    lighthouse.connect(A2, 1, fresh(), 10)
    assert lighthouse.pings == [(A, 1)]
    lighthouse.event(Disconnected(A, 1), 20)
    lighthouse.connect(A, 2, fresh(), 40)
    assert lighthouse.pings[-1] == (A, 2)
    lighthouse.event(Ponged(A, 2), 60)
    assert lighthouse.retired() == [A2]


def test_a_lighthouse_pause_restarts_the_silence_and_ping_timers() -> None:
    """Seeds 108 and 20082, names: the silence and ping timers kept running during the pause."""
    lighthouse, _ = two_members()
    lighthouse.connect(A2, 1, fresh(), 10)
    lighthouse.event(Resumed(), 1_005)
    lighthouse.tick(1_500)
    assert lighthouse.retired() == []
    lighthouse.event(Ponged(A, 1), 1_600)
    assert lighthouse.retired() == [A2]


def test_a_superseded_lighthouse_detects_it_without_writing_to_the_store(tmp_path: object) -> None:
    """Seeds 226 and 275: it kept answering heartbeats of members that the newer one counted as gone."""
    del tmp_path
    storage, events, config = MemoryStorage(), EventLog(None, "lighthouse"), CoreConfig(timeouts=TIMEOUTS)
    old = Job("job", QuorumCore(config, storage.load("job"), 1_000, 0), storage, events)
    old.start(storage.load("job"), lambda has_claimed: None)
    old.check_owner()
    new = Job("job", QuorumCore(config, storage.load("job"), 1_000, 0), storage, events)
    new.start(storage.load("job"), lambda has_claimed: None)
    new.check_owner()
    with pytest.raises(Superseded):
        old.check_owner()


def test_each_total_loss_announces_only_its_own_lost_steps() -> None:
    """Seed 4, crash: each announcement also counted the steps of earlier total losses."""
    lighthouse = Lighthouse(expected_replicas=1, restart_timeout_ms=0)
    said: list[str] = []
    for life, steps in enumerate((10, 3, 5)):
        process = Process("a", str(life))
        lighthouse.connect(process, 1, fresh(), 10 * life)
        lighthouse.ask(process, 1, fresh(), 10 * life)
        quorum = lighthouse.quorums()[-1]
        said.append(quorum.reason)
        lighthouse.event(Received(process, 1, Heartbeat(Progress(steps))), 10 * life + 5)
        lighthouse.event(ExitSeen(process), 10 * life + 6)
    assert "10 steps are lost" in said[1]
    assert " 3 steps are lost" in said[2]


def test_a_request_with_older_progress_does_not_count_as_progress() -> None:
    """Seed 26, pause: a request repeats the progress of the hello, so a hung group was admitted to each new quorum."""
    lighthouse, quorum = two_members(join_timeout_ms=0)
    for counter in (3, 4):
        lighthouse.event(Received(A, 1, Heartbeat(Progress(1, "reduce", counter))), 10 * counter)
        lighthouse.event(Received(B, 1, Heartbeat(Progress(1, "compute", counter))), 10 * counter)
    for now_ms in range(500, 13_000, 500):
        lighthouse.event(Received(A, 1, Heartbeat(Progress(1, "reduce", 4))), now_ms)
        lighthouse.event(Received(B, 1, Heartbeat(Progress(1, "compute", 4))), now_ms)
        lighthouse.tick(now_ms)
    fenced = Position(quorum.id, START, in_sync=True)  # with the initial progress
    lighthouse.ask(B, 1, fenced, 13_010)
    lighthouse.event(Received(B, 1, Heartbeat(Progress(1, "compute", 4))), 13_020)
    lighthouse.ask(A, 1, fenced, 13_030)
    assert [m.process for m in lighthouse.quorums()[-1].members] == [A]


def test_no_total_loss_is_declared_while_a_stalled_group_holds_newer_state() -> None:
    """Seed 463, pause: the overdue group was not in the last quorum. When that quorum died, 16 steps were discarded."""
    lighthouse, quorum = two_members(join_timeout_ms=0, restart_timeout_ms=0)
    for now_ms in range(500, 13_500, 500):
        lighthouse.event(Received(A, 1, Heartbeat(Progress(1, "reduce", 4))), now_ms)
        lighthouse.event(Received(B, 1, Heartbeat(Progress(1, "compute", 4))), now_ms)
        lighthouse.tick(now_ms)
    at_16 = Position(quorum.id, Head(16, quorum.id), in_sync=True)
    lighthouse.ask(B, 1, at_16, 13_510)
    lighthouse.ask(A, 1, at_16, 13_520)
    alone = lighthouse.quorums()[-1]
    assert [m.process for m in alone.members] == [A]
    lighthouse.event(ExitSeen(A), 13_530)
    lighthouse.connect(A2, 1, fresh(), 13_540)
    lighthouse.ask(A2, 1, fresh(), 13_540)
    assert lighthouse.quorums()[-1] == alone, "b holds step 16"
    lighthouse.event(Received(B, 1, Heartbeat(Progress(1, "compute", 5))), 13_550)
    lighthouse.tick(13_560)
    lighthouse.ask(B, 1, Position(alone.id, Head(16, quorum.id), in_sync=True), 13_570)
    assert lighthouse.quorums()[-1].base == Head(16, quorum.id)


def test_no_restart_is_ordered_while_a_holders_request_is_in_flight() -> None:
    """Seed 116, link: all groups were told to restart, although a connected one held the shared initial state."""
    lighthouse = Lighthouse(expected_replicas=1, restart_timeout_ms=0)
    lighthouse.connect(A, 1, fresh(), 0)
    lighthouse.ask(A, 1, fresh(), 0)
    first = lighthouse.quorums()[-1]
    catching_up = Position(0, START, in_sync=False)
    lighthouse.connect(C, 1, catching_up, 10)
    lighthouse.ask(C, 1, catching_up, 10)
    lighthouse.ask(A, 1, Position(first.id, START, in_sync=True), 11)
    last = lighthouse.quorums()[-1]
    lighthouse.connect(B, 1, Position(first.id, START, in_sync=True), 20)
    lighthouse.event(ExitSeen(A), 30)
    lighthouse.ask(C, 1, Position(last.id, START, in_sync=False), 31)
    lighthouse.tick(40)
    assert C not in lighthouse.retired()
    lighthouse.ask(B, 1, Position(last.id, START, in_sync=True), 50)
    assert {m.process for m in lighthouse.quorums()[-1].members} == {B, C}


def test_no_total_loss_is_declared_while_a_waiting_incarnation_has_newer_state() -> None:
    """Seed 83, outage: the run resumed from a state one step older than the new process's checkpoint."""
    lighthouse = Lighthouse(expected_replicas=1, restart_timeout_ms=0, restart_grace_ms=1_000)
    lighthouse.connect(A, 1, fresh(), 0)
    lighthouse.ask(A, 1, fresh(), 0)
    quorum = lighthouse.quorums()[-1]
    at_4 = Position(0, Head(4, quorum.id), in_sync=True, disk_head=Head(4, quorum.id))
    lighthouse.connect(B, 1, fresh(), 10)
    lighthouse.event(Resumed(), 20)
    lighthouse.event(Disconnected(B, 1), 21)
    lighthouse.connect(B2, 1, at_4, 30)  # b/1 may reconnect
    lighthouse.ask(B2, 1, at_4, 30)
    lighthouse.event(ExitSeen(A), 40)
    lighthouse.connect(A2, 1, fresh(), 50)
    lighthouse.ask(A2, 1, fresh(), 50)
    assert lighthouse.quorums()[-1] == quorum
    lighthouse.event(ExitSeen(B), 60)
    assert lighthouse.quorums()[-1].base == at_4.head


@pytest.mark.parametrize("heartbeat_ms", [50, 83, 150, 400, 5_000, 60_000])
def test_a_pause_as_long_as_the_heartbeat_limit_is_detected(heartbeat_ms: int) -> None:
    """Seed 10244, pause: with a limit below 200 ms, a pause was mistaken for the silence of all members."""
    tick_ms, gap_ms = tick_and_gap_ms(heartbeat_ms, 100)
    clock = RunningClock(gap_ms)
    clock.read(0)
    assert clock.read(tick_ms * 1.5) == (int(tick_ms * 1.5), False)
    running_ms, paused = clock.read(tick_ms * 1.5 + heartbeat_ms)
    assert paused and running_ms - tick_ms * 1.5 <= heartbeat_ms / 2 + 1


def test_a_member_can_leave_while_the_restart_of_others_is_awaited() -> None:
    """Seed 10344, all: the leaver held no state, and the next quorum waited forever for its next incarnation."""
    lighthouse = Lighthouse(expected_replicas=2, min_replicas=2, restart_timeout_ms=1_000)
    for process in (A, B):
        lighthouse.connect(process, 1, fresh(), 0)
        lighthouse.ask(process, 1, fresh(), 0)
    quorum = lighthouse.quorums()[-1]
    lighthouse.event(ExitSeen(A), 10)
    other = Position(0, Head(0, 0, "of another seed"), in_sync=True)
    lighthouse.connect(A2, 1, other, 20)
    lighthouse.ask(A2, 1, other, 20)
    catching_up = Position(quorum.id, START, in_sync=False)
    lighthouse.event(Received(B, 1, QuorumRequest(catching_up, leaving=True)), 30)
    assert B in lighthouse.retired()


def test_a_heartbeat_is_answered_after_the_revocation() -> None:
    """Profile outage, 20 of 300 seeds: the answer came first and ended the outage, and the member committed."""
    storage, events = MemoryStorage(), EventLog(None, "lighthouse")
    config = CoreConfig(expected_replicas=2, reconnect_grace_ms=0, timeouts=TIMEOUTS)
    job = Job("job", QuorumCore(config, None, 1_000, 0), storage, events)
    job.start(storage.load("job"), lambda has_claimed: None)
    session = job.sessions[A, 1] = Session(A, 1)
    for process in (A, B):
        job.handle(Connected(process, 1, Hello(fresh(), "x:1", 1, None)), 0)
        job.handle(Received(process, 1, QuorumRequest(fresh())), 0)
        job.handle(Received(process, 1, Heartbeat(Progress(), quiet=True)), 0)
    job.note(Disconnected(B, 1), 10)  # the next decision revokes the quorum
    job.note(Received(A, 1, Heartbeat(Progress())), 10)
    job.answer(session)
    job.settle(11)
    written = [wire.decode_down(data) for data in drained(session)]
    assert [type(word) for word in written] == [QuorumFormed, Revoke, wire.HeartbeatAnswer]


def drained(session: Session) -> list[bytes]:
    """Return the messages queued for a stream."""

    async def read() -> list[bytes]:
        session.end("the test has seen enough")
        data: list[bytes] = []
        while (item := await session.next()) is not None:
            data.append(item)
        return data

    return asyncio.run(read())
