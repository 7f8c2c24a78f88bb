"""torchft's LighthouseService over real gRPC, with our own plain client: runs without torchft."""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from fake_member import QUIET_HOST, FakeMember
from google.protobuf.wrappers_pb2 import BytesValue

from lighthouse.calls import fetch_status, report_exit
from lighthouse.common.messages import Process
from lighthouse.pb import torchft_pb2 as pb
from lighthouse.rpc import target_of
from lighthouse.server.status import describe
from lighthouse.server.threaded import LighthouseServer
from lighthouse.torchft.wire import MAX_MEMBER_BYTES

LOOPBACK = "127.0.0.1:0"
DEADLINE_S = 20.0
LONG_LIMIT_MS = 60_000
"""With this heartbeat limit the first heartbeat is held throughout a test. A death between two heartbeats would
go unnoticed."""
CALLER = Path(__file__).parent / "torchft_caller.py"


class Caller:
    """Acts like torchft's manager server: sends heartbeats continuously, and requests a quorum on demand."""

    def __init__(self, address: str, name: str, beat: bool = True) -> None:
        self.name = name
        self._channel = grpc.insecure_channel(
            target_of(address), options=[("grpc.use_local_subchannel_pool", 1)]
        )
        self._quorum = self._channel.unary_unary("/torchft.LighthouseService/Quorum")
        self._heartbeat = self._channel.unary_unary("/torchft.LighthouseService/Heartbeat")
        self._over = threading.Event()
        self._threads = ThreadPoolExecutor(2)
        if beat:
            # The first heartbeat goes out before any quorum request, however late the thread starts.
            request = pb.LighthouseHeartbeatRequest(replica_id=name).SerializeToString()
            self._threads.submit(self._beat, self._heartbeat.future(request))

    def member(self, step: int, unknown: bytes = b"", **more: Any) -> pb.QuorumMember:
        """Describe this replica. ``unknown`` has serialized fields that our schema lacks."""
        member = pb.QuorumMember(replica_id=self.name, address=f"http://{self.name}:9", step=step, **more)
        member.MergeFromString(unknown)
        return member

    def ask(self, step: int = 0, deadline_s: float | None = DEADLINE_S, **more: Any) -> Any:
        """Request a quorum, and return its future."""
        member = self.member(step, **more)
        request = pb.LighthouseQuorumRequest(requester=member).SerializeToString()
        return self._quorum.future(request, timeout=deadline_s)

    def beat_once(self, deadline_s: float | None) -> float:
        """Send one heartbeat, and return the seconds until its answer."""
        started = time.monotonic()
        request = pb.LighthouseHeartbeatRequest(replica_id=self.name).SerializeToString()
        assert self._heartbeat(request, timeout=deadline_s) == b""
        return time.monotonic() - started

    def close(self) -> None:
        self._over.set()
        self._channel.close()
        self._threads.shutdown()

    def _beat(self, first: Any) -> None:
        first.exception()
        while not self._over.wait(0.1):
            with contextlib.suppress(grpc.RpcError, ValueError):  # ValueError: the channel is closed
                self.beat_once(None)


def quorum_of(call: Any) -> pb.Quorum:
    return pb.LighthouseQuorumResponse.FromString(call.result(DEADLINE_S)).quorum


def field(number: int, value: bytes) -> bytes:
    """Serialize a string or bytes field with a number below 16."""
    return bytes([number << 3 | 2]) + BytesValue(value=value).SerializeToString()[1:]


def names(quorum: pb.Quorum) -> list[str]:
    return [member.replica_id for member in quorum.participants]


def wait_for_round(address: str) -> None:
    """Wait until the Lighthouse has opened a round for a joiner."""
    end = time.monotonic() + DEADLINE_S
    while not any(job.round for job in fetch_status(address).jobs):
        assert time.monotonic() < end, "no round was opened"


@pytest.fixture
def callers() -> Iterator[list[Caller]]:
    """A list of callers that are closed at teardown."""
    started: list[Caller] = []
    yield started
    for caller in started:
        caller.close()


def start(callers: list[Caller], address: str, names: str) -> list[Caller]:
    new = [Caller(address, name) for name in names]
    callers.extend(new)
    return new


def test_replicas_step_together_lose_a_member_and_admit_a_new_one(callers: list[Caller]) -> None:
    with LighthouseServer(
        LOOPBACK, min_replicas=2, heartbeat_timeout_ms=LONG_LIMIT_MS, insecure=True
    ) as server:
        a, b = start(callers, server.address(), "ab")
        first = [
            quorum_of(call) for call in [a.ask(), b.ask(data='{"x": 1}', world_size=2, store_address="s:1")]
        ]
        assert first[0] == first[1]
        assert names(first[0]) == ["a", "b"]
        assert abs(first[0].created.ToNanoseconds() / 1e9 - time.time()) < 60
        told = first[0].participants[1]
        assert (told.data, told.world_size, told.store_address) == ('{"x": 1}', 2, "s:1")

        (c,) = start(callers, server.address(), "c")
        joined = c.ask()
        wait_for_round(server.address())
        both = [a.ask(1), b.ask(1)]
        second = [quorum_of(call) for call in [*both, joined]]
        assert names(second[0]) == ["a", "b", "c"]
        assert second[0].quorum_id == second[1].quorum_id == second[2].quorum_id > first[0].quorum_id
        assert [member.step for member in second[2].participants] == [1, 1, 0]

        third = [quorum_of(call) for call in [a.ask(2), b.ask(2), c.ask(2)]]
        assert {q.quorum_id for q in third} == {second[0].quorum_id}
        assert {q.created.ToNanoseconds() for q in third} == {second[0].created.ToNanoseconds()}

        waiting = [a.ask(3), b.ask(3)]
        lost_at = time.monotonic()
        c.close()
        assert names(quorum_of(waiting[0])) == names(quorum_of(waiting[1])) == ["a", "b"]
        assert time.monotonic() - lost_at < 15, "a broken connection is known before the heartbeat limit"


def test_members_of_a_newer_torchft_are_passed_on_whole(callers: list[Caller]) -> None:
    with LighthouseServer(LOOPBACK, min_replicas=2, insecure=True) as server:
        a, b = start(callers, server.address(), "ab")
        for step in (0, 1, -1, 2):
            # torchft 0.3 sends a handle for each rank in field 9. Field 15 is a number that no release has yet.
            handles = b"".join(field(9, b"%149d %d" % (rank, step)) for rank in range(4096))
            sent = {a: (step, handles), b: (max(step, 1), field(9, b"b") + bytes([15 << 3, 7]))}
            calls = [caller.ask(own, unknown=unknown) for caller, (own, unknown) in sent.items()]
            expected = [caller.member(*arguments).SerializeToString() for caller, arguments in sent.items()]
            assert handles in expected[0]
            for quorum in map(quorum_of, calls):
                assert [member.SerializeToString() for member in quorum.participants] == expected
            assert describe(fetch_status(server.address())).count("  member ") == 2


def test_a_quorum_that_is_too_large_to_send_is_refused_with_the_reason(callers: list[Caller]) -> None:
    with LighthouseServer(LOOPBACK, min_replicas=5, insecure=True) as server:
        unknown = field(9, bytes(MAX_MEMBER_BYTES - 100))
        for call in [caller.ask(unknown=unknown) for caller in start(callers, server.address(), "abcde")]:
            assert "use fewer ranks" in call.exception(DEADLINE_S).details()


def test_a_killed_process_is_lost_before_its_heartbeats_are_missed(callers: list[Caller]) -> None:
    with LighthouseServer(
        LOOPBACK, expected_replicas=3, heartbeat_timeout_ms=LONG_LIMIT_MS, insecure=True
    ) as server:
        a, b = start(callers, server.address(), "ab")
        child = subprocess.Popen(
            [sys.executable, str(CALLER), server.address(), "z"],
            stdout=subprocess.PIPE,
            stdin=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": os.pathsep.join([str(CALLER.parent), *sys.path])},
        )
        try:
            assert child.stdout is not None
            assert child.stdout.readline() == b"asked\n"
            calls = [a.ask(), b.ask()]
            assert child.stdout.readline() == b"a b z\n"
            assert [names(quorum_of(call)) for call in calls] == [["a", "b", "z"]] * 2
            calls = [a.ask(1), b.ask(1)]
            killed_at = time.monotonic()
            child.send_signal(signal.SIGKILL)
            assert [names(quorum_of(call)) for call in calls] == [["a", "b"]] * 2
            assert time.monotonic() - killed_at < 15
        finally:
            child.kill()
            child.wait()


@pytest.mark.slow
def test_a_heartbeat_with_a_deadline_is_answered_at_once(callers: list[Caller]) -> None:
    with LighthouseServer(LOOPBACK, heartbeat_timeout_ms=10_000, insecure=True) as server:
        caller = Caller(server.address(), "a", beat=False)
        callers.append(caller)
        held_s = caller.beat_once(None)
        assert 3.5 < held_s < 10, "two fifths of the limit"
        assert caller.beat_once(30) < held_s - 1


def test_a_call_past_its_deadline_is_withdrawn(callers: list[Caller]) -> None:
    with LighthouseServer(LOOPBACK, min_replicas=2, insecure=True) as server:
        a, b, c = start(callers, server.address(), "abc")
        with pytest.raises(grpc.RpcError) as refused:
            quorum_of(a.ask(deadline_s=0.3))
        assert refused.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED  # pyright: ignore
        end = time.monotonic() + DEADLINE_S  # The Lighthouse learns of it a little later than the caller.
        while [peer.asked for job in fetch_status(server.address()).jobs for peer in job.peers] != [
            False
        ] * 3:
            assert time.monotonic() < end, "the question still stands"
        calls = [b.ask(), c.ask()]
        late = a.ask()
        assert {tuple(names(quorum_of(call))) for call in [*calls, late]} == {("a", "b", "c")}


def test_the_quorum_outlives_the_lighthouse(callers: list[Caller], tmp_path: Path) -> None:
    store = tmp_path / "store.sqlite"
    with LighthouseServer(f"{QUIET_HOST}:0", min_replicas=2, store=store, insecure=True) as server:
        port = server.address().rpartition(":")[2]
        a, b = start(callers, server.address(), "ab")
        first = [quorum_of(call) for call in [a.ask(), b.ask()]].pop()
        call = a.ask(1)
        server.shutdown()
        # On a machine that is too busy to answer within the shutdown grace, gRPC cancels the call.
        ends = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
        assert call.exception(DEADLINE_S).code() in ends
    with LighthouseServer(f"{QUIET_HOST}:{port}", min_replicas=2, store=store, insecure=True) as server:
        a, b = start(callers, server.address(), "ab")
        assert [quorum_of(call).quorum_id for call in [a.ask(1), b.ask(1)]] == [first.quorum_id] * 2


def test_the_status_shows_replicas_and_an_operator_can_report_an_exit(callers: list[Caller]) -> None:
    with LighthouseServer(LOOPBACK, min_replicas=1, insecure=True) as server:
        (a,) = start(callers, server.address(), "a")
        assert names(quorum_of(a.ask(7))) == ["a"], "min_replicas is 1"
        (b,) = start(callers, server.address(), "b")
        joins = b.ask(8)
        wait_for_round(server.address())
        assert {tuple(names(quorum_of(call))) for call in [a.ask(8), joins]} == {("a", "b")}
        for call in [a.ask(9), b.ask(9)]:
            quorum_of(call)
        text = describe(fetch_status(server.address()))
        assert "job torchft (torchft's managers: they request a quorum in every step)" in text
        assert "member    b at http://b:9: step 9, train" in text
        call = a.ask(10)
        assert report_exit(server.address(), "torchft", Process("b", ""))
        assert names(quorum_of(call)) == ["a"]
        with pytest.raises(grpc.RpcError) as refused:
            quorum_of(b.ask(10))
        assert refused.value.code() is grpc.StatusCode.FAILED_PRECONDITION  # pyright: ignore


def test_native_jobs_are_isolated_from_the_torchft_job(callers: list[Caller]) -> None:
    with LighthouseServer(LOOPBACK, min_replicas=1, join_timeout_ms=500, insecure=True) as server:
        (a,) = start(callers, server.address(), "a")
        assert names(quorum_of(a.ask())) == ["a"]
        member = FakeMember(server.address(), "ours")
        try:
            member.wait_for(lambda m: m.quorum)
            assert member.members() == ["ours"]
            assert names(quorum_of(a.ask(1))) == ["a"]
        finally:
            member.close()


def test_a_native_member_is_refused_from_the_torchft_job() -> None:
    with LighthouseServer(LOOPBACK, insecure=True) as server:
        member = FakeMember(server.address(), "ours", job_id="torchft")
        try:
            member.wait_for(lambda m: m.retired())
            assert "reserved for torchft's managers" in str(member.retired())
        finally:
            member.close()
        assert not fetch_status(server.address()).jobs


@pytest.mark.parametrize(
    ("request_bytes", "text"),
    [
        (b"", "requester is missing"),
        (b"\xff", "not a valid LighthouseQuorumRequest"),
        (
            pb.LighthouseQuorumRequest(requester=pb.QuorumMember(replica_id="")).SerializeToString(),
            "requester.replica_id",
        ),
        (
            pb.LighthouseQuorumRequest(
                requester=pb.QuorumMember(replica_id="a", step=-2)
            ).SerializeToString(),
            "requester.step is -2",
        ),
        pytest.param(
            field(1, field(1, b"a") + field(9, bytes(MAX_MEMBER_BYTES))),
            f"send at most {MAX_MEMBER_BYTES}",
            id="large unknown field",
        ),
        (
            pb.LighthouseQuorumRequest(
                requester=pb.QuorumMember(replica_id="a", data="x" * 70_000)
            ).SerializeToString(),
            "requester.data has more than",
        ),
    ],
)
def test_an_invalid_request_names_the_field(request_bytes: bytes, text: str) -> None:
    with (
        LighthouseServer(LOOPBACK, insecure=True) as server,
        grpc.insecure_channel(target_of(server.address())) as channel,
    ):
        with pytest.raises(grpc.RpcError) as refused:
            channel.unary_unary("/torchft.LighthouseService/Quorum")(request_bytes, timeout=DEADLINE_S)
        assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT  # pyright: ignore
        assert text in refused.value.details()  # pyright: ignore


def test_by_default_torchfts_managers_are_refused_and_told_why(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING), LighthouseServer(LOOPBACK) as server:
        caller = Caller(server.address(), "a", beat=False)
        try:
            for _ in range(3):
                with pytest.raises(grpc.RpcError) as refused:
                    caller.beat_once(DEADLINE_S)
                assert refused.value.code() is grpc.StatusCode.UNAUTHENTICATED  # pyright: ignore
                assert "torchft's managers cannot send: start it with --insecure" in refused.value.details()  # pyright: ignore
        finally:
            caller.close()
    assert sum("torchft's managers" in record.getMessage() for record in caplog.records) == 1, "one sentence"
