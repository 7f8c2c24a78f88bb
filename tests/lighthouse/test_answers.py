"""How members and the Lighthouse treat heartbeat answers, and streams that end before the first one. Uses real gRPC."""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from fake_member import START, FakeMember, start, until_status

from lighthouse.calls import fetch_status, report_exit
from lighthouse.client import ANSWER_EVERY
from lighthouse.common import wire
from lighthouse.common.messages import (
    Heartbeat,
    Hello,
    Position,
    Process,
    Progress,
    Quorum,
    QuorumFormed,
    QuorumRequest,
    Retired,
)
from lighthouse.common.security import Security
from lighthouse.common.timeouts import Timeouts
from lighthouse.common.versions import PROTOCOL
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import SERVICE, SESSION, target_of
from lighthouse.server.threaded import LighthouseServer

LOOPBACK = "127.0.0.1:0"
POSITION = Position(0, START, in_sync=True)


class RawStream:
    """A stream of replica ``name`` that sends and reads only when the test tells it to."""

    def __init__(self, channel: grpc.Channel, name: str, session: int, quorum: Quorum | None = None) -> None:
        self._messages: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._call = channel.stream_stream(SESSION)(iter(self._messages.get, None), timeout=30)
        self.send(wire.Open("job", Process(name, "1"), session, Hello(POSITION, "h:1", 1, quorum)))
        assert isinstance(self.read(), wire.Limits), "the first message of every stream"

    def send(self, message: wire.SessionUp) -> None:
        self._messages.put(wire.encode_up(message))

    def read(self) -> object:
        return wire.decode_down(next(self._call))

    def read_quorum(self) -> Quorum:
        while not isinstance(message := self.read(), QuorumFormed):
            continue
        return message.quorum

    def close(self) -> None:
        self._call.cancel()
        self._messages.put(None)


def test_a_stream_that_ends_before_its_first_read_does_not_evict_the_member() -> None:
    """After an outage, a connection may be established just after its process has stopped waiting for it."""
    with (
        LighthouseServer(LOOPBACK, expected_replicas=2, insecure=True) as server,
        grpc.insecure_channel(target_of(server.address())) as channel,
    ):
        streams = [RawStream(channel, name, session=1) for name in "ab"]
        for stream in streams:
            stream.read()
            stream.send(Heartbeat(Progress()))
            stream.send(QuorumRequest(POSITION))
        quorum, _ = [stream.read_quorum() for stream in streams]
        late = RawStream(channel, "b", session=2, quorum=quorum)
        late.read()
        late.close()
        # longer than reconnect_grace
        until_status(server.address(), "b", lambda peer: not peer.connected and peer.silent_ms >= 500)
        back = RawStream(channel, "b", session=3, quorum=quorum)
        assert back.read() == wire.HeartbeatAnswer()
        [status] = fetch_status(server.address(), "job").jobs
        assert status.quorum.id == quorum.id
        assert not status.round
        for stream in (*streams, back):
            stream.close()


class SilentLighthouse:
    """Accepts streams and records their messages, but answers only when the test allows it."""

    def __init__(self) -> None:
        self.heard: queue.SimpleQueue[wire.SessionUp] = queue.SimpleQueue()
        self.may_answer = threading.Event()
        self._server = grpc.server(ThreadPoolExecutor(4))
        session = grpc.stream_stream_rpc_method_handler(self._session)
        challenge = grpc.unary_unary_rpc_method_handler(
            lambda *_: pb.ChallengeReply(protocol=PROTOCOL).SerializeToString()
        )
        self._server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(SERVICE, {"Session": session, "Challenge": challenge}),)
        )
        self.address = f"127.0.0.1:{self._server.add_insecure_port(LOOPBACK)}"
        self._server.start()

    def close(self) -> None:
        self.may_answer.set()
        self._server.stop(None).wait(10)

    def _session(self, requests: Iterator[bytes], _context: grpc.ServicerContext) -> Iterator[bytes]:
        self.heard.put(wire.decode_up(next(requests)))
        reader = threading.Thread(target=self._read, args=(requests,))
        reader.start()
        self.may_answer.wait(30)
        yield wire.encode_down(wire.HeartbeatAnswer())
        reader.join(30)

    def _read(self, requests: Iterator[bytes]) -> None:
        with contextlib.suppress(grpc.RpcError):
            for data in requests:
                self.heard.put(wire.decode_up(data))


def test_a_member_sends_its_first_heartbeat_only_after_the_first_answer(
    members: list[FakeMember], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lighthouse.client.MIN_SILENCE_MS", 60_000)  # The member must not reconnect.
    lighthouse = SilentLighthouse()
    try:
        members.append(FakeMember(lighthouse.address, "a", security=Security()))
        assert isinstance(lighthouse.heard.get(timeout=20), wire.Open)
        assert isinstance(lighthouse.heard.get(timeout=20), QuorumRequest)
        beats_s = 2 * Timeouts().heartbeat_interval_ms / 1000
        with pytest.raises(queue.Empty):
            lighthouse.heard.get(timeout=beats_s)
        lighthouse.may_answer.set()
        assert lighthouse.heard.get(timeout=20) == Heartbeat(Progress(counter=1), quiet=True)
    finally:
        for member in members:
            member.close()
        lighthouse.close()


def test_only_the_hello_and_heartbeats_that_are_not_quiet_are_answered() -> None:
    with (
        LighthouseServer(LOOPBACK, insecure=True) as server,
        grpc.insecure_channel(target_of(server.address())) as channel,
    ):
        stream = RawStream(channel, "a", session=1)
        for counter, quiet in enumerate((True, False, True, False)):
            stream.send(Heartbeat(Progress(counter=counter), quiet))
        answers = [stream.read() for _ in range(3)]  # for the hello and two of the four heartbeats
        report_exit(server.address(), "job", Process("a", "1"))
        after = stream.read()
        stream.close()
    assert answers == [wire.HeartbeatAnswer()] * 3
    assert isinstance(after, Retired)


def test_last_answered_is_the_send_time_of_the_newest_answered_heartbeat(members: list[FakeMember]) -> None:
    with LighthouseServer(LOOPBACK, expected_replicas=1) as server:
        started_at = time.monotonic()
        [a] = start(members, server.address(), "a")
        answered = a.client.last_answered
        assert started_at <= answered <= time.monotonic()
        interval_s = Timeouts().heartbeat_interval_ms / 1000
        end = time.monotonic() + 10
        while a.client.last_answered < answered + ANSWER_EVERY * interval_s / 2 and time.monotonic() < end:
            time.sleep(0.05)
        now = time.monotonic()
        assert answered + ANSWER_EVERY * interval_s / 2 < a.client.last_answered <= now
        assert now - a.client.last_answered < 3, "the newest word that was answered, not an older one"
