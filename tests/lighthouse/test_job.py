"""A job applies its core's decisions, and stops doing so once another Lighthouse owns its store."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from core_driver import START, process

from lighthouse.common import wire
from lighthouse.common.events import EventLog
from lighthouse.common.messages import Announce, Hello, Position, QuorumFormed, QuorumRequest
from lighthouse.core.interface import Close, Connected, CoreConfig, Emit, Received, Send, SendPing
from lighthouse.core.quorum_core import QuorumCore
from lighthouse.server.job import PING, Job, Session, Superseded
from lighthouse.server.storage import MemoryStorage

A, B = process("a"), process("b")
POSITION = Position(0, START, in_sync=True)
REQUEST = Received(A, 1, QuorumRequest(POSITION))


def start(storage: MemoryStorage, events: EventLog | None = None) -> tuple[Job, Session]:
    core = QuorumCore(CoreConfig(expected_replicas=1), storage.load("job"), 1_000, 0)
    job = Job("job", core, storage, events or EventLog(None, ""))
    job.start(storage.load("job"), lambda has_claimed: None)
    job.tick(0)
    assert job.settle_cpu_s == 0, "the daemon delays no first decision"
    session = job.sessions[A, 1] = Session(A, 1)
    job.handle(Connected(A, 1, Hello(POSITION, "host:1", 1)), 0)
    return job, session


def written(session: Session) -> list[wire.SessionDown]:
    async def read() -> list[wire.SessionDown]:
        messages = []
        while data := await asyncio.wait_for(session.next(), 5):
            messages.append(wire.decode_down(data))
        return messages

    session.end("the test is over")
    return asyncio.run(read())


def test_a_superseded_job_raises_and_does_not_send_its_quorum() -> None:
    storage = MemoryStorage()
    job, session = start(storage)
    job.check_owner()
    start(storage)
    with pytest.raises(Superseded):
        job.check_owner()
    with pytest.raises(Superseded):
        job.handle(REQUEST, 0)
    assert written(session) == []


def test_each_heartbeat_is_answered_once_after_pending_decisions() -> None:
    job, session = start(MemoryStorage())
    job.note(Received(B, 1, REQUEST.message), 0)
    job.answer(session)
    job.note(REQUEST, 0)
    job.answer(session)
    job.settle(0)
    job.settle(0)
    job.answer(session)
    answer = wire.HeartbeatAnswer()
    assert written(session) == [answer, QuorumFormed(job.core.q_last), answer, answer]


def test_a_tick_decides_only_when_something_is_due() -> None:
    job, session = start(MemoryStorage())
    job.note(REQUEST, 0)
    job.tick(5_000)
    assert job.core.q_last is None
    job.tick(5_001)
    assert "silent" in session.end_reason


def test_effects_reach_open_sessions_and_the_event_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events, encoded, encode = EventLog(tmp_path / "events", "lighthouse"), [], wire.encode_down
    monkeypatch.setattr(wire, "encode_down", lambda message: encoded.append(message) or encode(message))
    job, session = start(MemoryStorage(), events)
    one, two = Announce("one"), Announce("two")
    for who in (B, A):
        job.carry_out(
            [*(Send(who, 1, text) for text in (one, one, two)), SendPing(who, 1), Close(who, 1, "bye")]
        )
    job.carry_out([SendPing(B, 1), Close(B, 1, "bye"), Emit("only for the log")])
    events.close()
    assert (written(session), session.end_reason) == ([one, one, two, wire.Ping()], "bye")
    assert encoded == [one, two], "what goes to many is serialised once"
    logged = [json.loads(line) for line in (tmp_path / "events").read_text().splitlines()]
    assert [event["kind"] for event in logged] == ["connected", "decided"]


def test_a_member_that_does_not_read_is_disconnected() -> None:
    session = Session(A, 1)
    for _ in range(4_097):
        assert not session.end_reason
        session.put(PING)
    assert "does not read" in session.end_reason
