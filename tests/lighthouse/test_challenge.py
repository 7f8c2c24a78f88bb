"""The handshake alone, and between real gRPC peers of which one is an impostor."""

from __future__ import annotations

import os
import select
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from run_security import OTHER_TOKEN, TOKEN
from test_lighthouse_security import session_ends

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, fetch_status
from lighthouse.common import wire
from lighthouse.common.challenge import LIFETIME_S, Challenger, respond
from lighthouse.common.forks import drop_in_children
from lighthouse.common.messages import Retired
from lighthouse.common.security import Security
from lighthouse.rpc import SERVICE


def test_a_response_is_single_use_expires_and_is_bound_to_one_server_and_service() -> None:
    now = [0.0]
    server = Challenger(TOKEN, "a", lambda: now[0])
    response, late = (respond(TOKEN, "a", server.challenge()) for _ in range(2))
    assert Challenger(TOKEN, "a", lambda: now[0]).verify(response.text) is None
    assert server.verify(respond(TOKEN, "b", server.challenge()).text) is None
    assert response.is_proved_by(server.verify(response.text) or "")
    assert not response.is_proved_by(response.text.rpartition(".")[2]), "an echo proves nothing"
    assert server.verify(response.text) is None
    now[0] = LIFETIME_S + 1
    assert server.verify(late.text) is None


@pytest.mark.parametrize("token", ["", OTHER_TOKEN, TOKEN[:-1], TOKEN + "x"])
def test_a_response_made_with_another_token_is_rejected(token: str) -> None:
    server = Challenger(TOKEN, "a")
    assert server.verify(respond(token, "a", server.challenge()).text) is None


@settings(deadline=None)
@given(st.text(), st.binary())
def test_garbage_is_refused_without_an_exception(text: str, challenge: bytes) -> None:
    server = Challenger(TOKEN, "a")
    assert server.verify(text) is None
    assert server.verify(respond(TOKEN, "a", challenge).text) is None


def test_an_impostor_lighthouse_is_refused_and_never_sees_the_token() -> None:
    seen: list[object] = []

    def answer(request: object, context: Any) -> bytes:
        seen.append((request, context.invocation_metadata()))
        return b""

    handlers = {
        "Challenge": grpc.unary_unary_rpc_method_handler(answer),
        "Status": grpc.unary_unary_rpc_method_handler(answer),
        "Session": grpc.stream_stream_rpc_method_handler(lambda *_: iter([wire.encode_down(Retired("go"))])),
    }
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, [grpc.method_handlers_generic_handler(SERVICE, handlers)])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        try:
            with pytest.raises(LighthouseRefused):
                fetch_status(address, security=Security(TOKEN))
            assert isinstance(session_ends(address, Security(TOKEN)), LighthouseRefused)
        finally:
            server.stop(0).wait(10)
    assert "authorization" in str(seen) and TOKEN not in str(seen)


@pytest.mark.parametrize(
    ("address", "words"),
    [("127.0.0.1:9", "nothing listens on port 9"), ("nobody.invalid:9", "cannot be resolved")],
)
def test_an_unreachable_lighthouse_is_reported_with_the_cause(address: str, words: str) -> None:
    with pytest.raises(LighthouseUnreachable, match=words):
        fetch_status(address, timeout_s=0.5)


def test_a_forked_child_does_not_keep_the_connection_to_the_lighthouse() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        drop_in_children(listener.getsockname()[1])
        client = socket.create_connection(listener.getsockname())
        child = os.fork()
        if child == 0:
            select.select([], [], [], 60)
            os._exit(0)
        try:
            client.close()
            with listener.accept()[0] as served:
                served.settimeout(20)
                assert served.recv(1) == b""
        finally:
            os.kill(child, 9)
            os.waitpid(child, 0)
