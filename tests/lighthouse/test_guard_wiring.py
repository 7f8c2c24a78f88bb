"""Each guard of the Lighthouse is called where it must be. Other tests cover what the guards decide.

All servers here are the tests' own, on loopback.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from fake_member import start
from run_security import OTHER_TOKEN, TOKEN, make_security, make_tls, mixed
from test_lighthouse_security import session_ends

from lighthouse.calls import LighthouseRefused, exchange_weights, fetch_status, give_order, scale
from lighthouse.common import wire
from lighthouse.common.security import Security, SecurityError, client_context, with_token, without_security
from lighthouse.common.versions import PROTOCOL
from lighthouse.page.access import page_token
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.pb import torchft_pb2
from lighthouse.rpc import SERVICE, Login, open_channel, target_of
from lighthouse.server.threaded import LighthouseServer

LOOPBACK = "127.0.0.1:0"
SECURITY = Security(TOKEN)
METHODS = [
    f"/{service.full_name}/{method.name}"
    for module in (pb, torchft_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if method.name != "Challenge"
]
"""Taken from the protos, so that a new method is covered at once."""


@pytest.fixture(scope="module")
def guarded() -> Iterator[str]:
    with LighthouseServer(LOOPBACK, min_replicas=2, security=SECURITY) as server:
        yield server.address()


# --- secrets -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("secret", ["token", "key"])
@pytest.mark.parametrize(("mode", "refused"), [(0o602, True), (0o604, True), (0o660, False), (0o400, False)])
def test_a_world_readable_or_writable_secret_is_refused(
    secret: str, mode: int, refused: bool, tmp_path: Path
) -> None:
    tls, token = make_tls(tmp_path), tmp_path / "token"
    token.touch(0o600)
    token.write_text(TOKEN)
    (path := token if secret == "token" else tls.key).chmod(mode)
    environment = Security(tls=tls).environment() | {"TORCHFT_PLUS_TOKEN_FILE": str(token)}
    if refused:
        with pytest.raises(SecurityError, match=f"{path} can be read or written"):
            Security.resolve(environment)
    else:
        assert Security.resolve(environment) == Security(TOKEN, tls)


def test_a_server_in_a_thread_takes_its_token_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCHFT_PLUS_TOKEN", TOKEN)
    with LighthouseServer(LOOPBACK) as server, pytest.raises(LighthouseRefused):
        fetch_status(server.address(), security=Security())


# --- gRPC --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("caller", ["no token", "another token", "read-only token"])
def test_every_method_needs_the_token(method: str, caller: str, guarded: str) -> None:
    security = {"no token": Security(), "another token": Security(OTHER_TOKEN)}.get(
        caller, SECURITY.read_only()
    )
    with open_channel(target_of(guarded), security) as channel:
        login = Login(channel, security, 60)
        call = channel.stream_stream(method)(iter([b""]), metadata=login.metadata, timeout=60)
        with contextlib.suppress(grpc.RpcError):
            list(call)
        is_for_readers = caller == "read-only token" and method.endswith("/Weights")
        assert (call.code() is grpc.StatusCode.UNAUTHENTICATED) != is_for_readers


def test_only_the_runs_token_publishes_weights(guarded: str) -> None:
    learner = pb.WeightsLearner(replica_id="a", group_world_size=1)
    request = pb.WeightsRequest(job_id="job", name="policy", address="127.0.0.1:9", learner=learner)
    exchange_weights(guarded, request, timeout_s=60, security=SECURITY)
    with pytest.raises(LighthouseRefused, match="cannot publish"):
        exchange_weights(guarded, request, timeout_s=60, security=SECURITY.read_only())


@pytest.mark.parametrize(
    ("address", "learner", "message"),
    [
        ("nowhere", {}, "give host:port"),
        ("127.0.0.1:9", {"group_rank": 1}, "give a rank of the group"),
        ("127.0.0.1:9", {"parts": [pb.WeightsHeld(digest="d")] * 3}, "more than 2"),
    ],
)
def test_a_learners_report_is_validated(address: str, learner: dict, message: str, guarded: str) -> None:
    sent = pb.WeightsLearner(replica_id="a", group_world_size=1, **learner)
    request = pb.WeightsRequest(job_id="job", name="policy", address=address, learner=sent)
    with pytest.raises(ValueError, match=message):
        exchange_weights(guarded, request, timeout_s=60, security=SECURITY)


def test_clients_refuse_a_server_that_does_not_prove_the_token() -> None:
    challenge = pb.ChallengeReply(challenge=b"x", protocol=PROTOCOL).SerializeToString()
    answer = wire.encode_down(wire.HeartbeatAnswer())
    handlers = {
        "Challenge": grpc.unary_unary_rpc_method_handler(lambda *_: challenge),
        "Status": grpc.unary_unary_rpc_method_handler(lambda *_: b""),
        "Session": grpc.stream_stream_rpc_method_handler(lambda requests, _: (answer for _ in requests)),
    }
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler(SERVICE, handlers)])
    address = f"127.0.0.1:{server.add_insecure_port(LOOPBACK)}"
    server.start()
    try:
        assert fetch_status(address, security=Security()).jobs == []
        with pytest.raises(LighthouseRefused, match="token"):
            fetch_status(address, security=SECURITY)
        assert "token" in str(session_ends(address, SECURITY))
    finally:
        server.stop(0).wait()


def test_orders_that_cannot_be_carried_out_are_refused(members: list) -> None:
    with LighthouseServer(LOOPBACK, min_replicas=2, expected_replicas=2) as server:
        address = server.address()
        start(members, address, "ab")
        with pytest.raises(ValueError, match=r"min_replicas \(2\)"):
            give_order(address, "job", "drain", "a")
        with pytest.raises(ValueError, match=r"min_replicas \(2\)"):
            scale(address, "job", 1)
        with pytest.raises(ValueError, match="not in the last quorum"):
            give_order(address, "job", "gone", "c")


# --- the dashboard -----------------------------------------------------------------------------------------------------

ROUTES = ["GET /api/report", "GET /api/events", "GET /metrics", "POST /api/action"]


@contextlib.contextmanager
def dashboard(security: Security, *flags: str) -> Iterator[int]:
    """Start the Lighthouse's command, and return the port of its dashboard."""
    command = [sys.executable, "-m", "lighthouse", "--bind", LOOPBACK, "--log-level", "ERROR", *flags]
    environment = without_security(os.environ) | security.environment()
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            address = process.stdout.readline().split()[-1]
            yield fetch_status(address, security=with_token(security), timeout_s=60).http_port
        finally:
            process.terminate()


def status_of(port: int, route: str, token: str = "", body: str = "{}", tls=None, **headers: str) -> int:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {token}"} | headers
    with contextlib.closing(connection):
        connection.connect()
        if tls is not None:
            connection.sock = client_context(tls).wrap_socket(connection.sock, server_hostname=tls.name)
        method, path = route.split()
        connection.request(method, path, body if method == "POST" else None, headers)
        return connection.getresponse().status


@pytest.mark.slow
@pytest.mark.parametrize("given", [SECURITY, Security()], ids=["given", "the user's"])
def test_every_route_needs_its_token(given: Security) -> None:
    security = with_token(given)
    read, write = (page_token(security, write=write) for write in (False, True))
    with dashboard(given) as port:
        for token in ("", security.token, page_token(Security(OTHER_TOKEN), write=True)):
            assert [status_of(port, route, token) for route in ROUTES] == [401] * 4
        # There is no job, so a request that is admitted finds no report and no target for its action.
        assert [status_of(port, route, read) for route in ROUTES] == [404, 200, 200, 403]
        assert [status_of(port, route, write) for route in ROUTES] == [404, 200, 200, 400]
        assert status_of(port, ROUTES[-1], write, json.dumps({"job": "x" * 5_000})) == 413


@pytest.mark.slow
def test_another_site_cannot_use_an_insecure_dashboard() -> None:
    with dashboard(Security(), "--insecure") as port:
        assert [status_of(port, route) for route in ROUTES] == [404, 200, 200, 400]
        assert [status_of(port, route, Host="site.example") for route in ROUTES] == [403] * 4
        assert status_of(port, ROUTES[-1], **{"Content-Type": "text/plain"}) == 415


@pytest.mark.slow
def test_the_dashboard_needs_the_runs_certificate(tmp_path: Path) -> None:
    security = make_security(tmp_path, token="")
    token = page_token(with_token(security), write=False)
    with dashboard(security) as port:
        assert status_of(port, "GET /metrics", token, tls=security.tls) == 200
        assert status_of(port, "GET /metrics", tls=security.tls) == 401
        for tls in (None, mixed(make_tls(tmp_path / "other"), security.tls)):
            with pytest.raises((OSError, http.client.HTTPException)):
                status_of(port, "GET /metrics", token, tls=tls)
