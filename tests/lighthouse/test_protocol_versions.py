"""Which protocols a Lighthouse and a trainer accept from each other. Uses real gRPC."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from fake_member import START
from test_lighthouse_security import session_ends

from lighthouse.calls import fetch_status
from lighthouse.common import wire
from lighthouse.common.messages import Hello, Position, Process, Retired
from lighthouse.common.security import Security
from lighthouse.common.versions import OLDEST_PROTOCOL, PROTOCOL, UNVERSIONED
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import SERVICE, SESSION, target_of
from lighthouse.server.threaded import LighthouseServer

LOOPBACK = "127.0.0.1:0"


def first_answer(address: str, protocol: int) -> object:
    hello = Hello(Position(0, START, in_sync=True), "h:1", 1, protocol=protocol)
    opening = wire.encode_up(wire.Open("job", Process("a", "1"), 1, hello))
    with grpc.insecure_channel(target_of(address)) as channel:
        return wire.decode_down(next(channel.stream_stream(SESSION)(iter([opening]), timeout=30)))


@pytest.mark.parametrize("protocol", [7, PROTOCOL])
def test_a_lighthouse_serves_its_own_release_and_the_one_before(protocol: int) -> None:
    with LighthouseServer(LOOPBACK, insecure=True) as server:
        assert isinstance(first_answer(server.address(), protocol), wire.Limits)


@pytest.mark.parametrize("protocol", [UNVERSIONED, OLDEST_PROTOCOL - 1])
def test_a_trainer_that_is_too_old_is_told_the_fix_and_opens_no_job(protocol: int, caplog) -> None:
    with LighthouseServer(LOOPBACK, insecure=True) as server:
        answer = first_answer(server.address(), protocol)
        assert not fetch_status(server.address()).jobs
    assert isinstance(answer, Retired) and answer.refused
    assert "before torchft-plus 0.7.0" in answer.reason and "start all groups of the job" in answer.reason
    assert answer.reason in caplog.text


@pytest.mark.parametrize(
    "protocol", [None, UNVERSIONED, PROTOCOL - 1], ids=["no challenge", "unversioned", "previous"]
)
def test_a_trainer_asks_for_an_older_lighthouse_to_be_upgraded(protocol: int | None) -> None:
    challenge = pb.ChallengeReply(protocol=protocol).SerializeToString()
    handlers = {"Challenge": grpc.unary_unary_rpc_method_handler(lambda *_: challenge)}
    service = grpc.method_handlers_generic_handler(SERVICE, {} if protocol is None else handlers)
    server = grpc.server(ThreadPoolExecutor(1), [service])
    address = f"127.0.0.1:{server.add_insecure_port(LOOPBACK)}"
    server.start()
    try:
        assert "upgrade the Lighthouse first" in str(session_ends(address, Security()))
    finally:
        server.stop(None).wait(10)
