"""Token and TLS at the real gRPC server: who is admitted, and the errors on both sides."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import socketserver
import ssl
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

import grpc
import pytest
from fake_member import QUIET_HOST, START, FakeMember
from grpc_health.v1 import health_pb2, health_pb2_grpc
from run_security import OTHER_TOKEN, TOKEN, make_security, make_tls, mixed

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, fetch_status, report_exit
from lighthouse.client import LighthouseClient
from lighthouse.common.messages import Hello, Position, Process, Progress
from lighthouse.common.security import Security, server_context, without_security
from lighthouse.common.timeouts import Timeouts
from lighthouse.rpc import target_of
from lighthouse.server.threaded import LighthouseServer
from lighthouse.tls_probe import tls_mismatch

LOOPBACK = "127.0.0.1:0"
MEND = "TORCHFT_PLUS_TOKEN_FILE"


def session_ends(address: str, security: Security) -> Exception | None:
    """Return the error that ends a refused member's client, or None if the client keeps retrying."""
    client = LighthouseClient(
        address,
        job_id="job",
        process=Process("x", "1"),
        greet=lambda: [Hello(Position(0, START, in_sync=True), "127.0.0.1:9", 1, None)],
        on_message=lambda _: None,
        on_connected=lambda _: None,
        progress=Progress,
        timeouts=Timeouts(),
        security=security,
    )

    async def run() -> None:
        async with asyncio.timeout(8):
            await client.run()

    try:
        asyncio.run(run())
    except (LighthouseRefused, TimeoutError) as error:
        return error if isinstance(error, LighthouseRefused) else None
    return None


# --- token --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("token", ["", OTHER_TOKEN])
def test_a_wrong_token_is_fatal_and_reported_on_both_sides(
    token: str, caplog: pytest.LogCaptureFixture
) -> None:
    with LighthouseServer(LOOPBACK, security=Security(TOKEN)) as server, caplog.at_level(logging.INFO):
        started = time.monotonic()
        for ask in (
            lambda: fetch_status(server.address(), security=Security(token)),
            lambda: report_exit(server.address(), "job", Process("a", "1"), security=Security(token)),
        ):
            with pytest.raises(LighthouseRefused, match=MEND):
                ask()
        error = session_ends(server.address(), Security(token))
        assert error is not None
        assert MEND in str(error)
        assert time.monotonic() - started < 4, "nobody waited for a deadline"
        assert fetch_status(server.address(), security=Security(TOKEN)).jobs == []
    told = [record.getMessage() for record in caplog.records if "was refused" in record.getMessage()]
    assert len(told) == 1, "the tenth would be the next"
    assert MEND in told[0]
    assert not any(
        TOKEN in record.getMessage() or OTHER_TOKEN in record.getMessage() for record in caplog.records
    )


def test_a_member_with_the_token_is_admitted(caplog: pytest.LogCaptureFixture) -> None:
    with LighthouseServer(LOOPBACK, expected_replicas=1, security=Security(TOKEN)) as server:
        member = FakeMember(server.address(), "a", security=Security(TOKEN))
        try:
            member.wait_for(lambda m: m.quorum)
        finally:
            member.close()


def test_health_needs_no_token() -> None:
    with (
        LighthouseServer(LOOPBACK, security=Security(TOKEN)) as server,
        grpc.insecure_channel(target_of(server.address())) as channel,
    ):
        reply = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=5)
        assert reply.status == health_pb2.HealthCheckResponse.SERVING


def test_another_lighthouse_at_the_address_does_not_end_training(tmp_path: Path) -> None:
    first = LighthouseServer(f"{QUIET_HOST}:0", expected_replicas=1, security=Security(TOKEN))
    address = target_of(first.address())
    member = FakeMember(address, "a", security=Security(TOKEN))
    try:
        member.wait_for(lambda m: m.quorum)
        first.shutdown()
        with LighthouseServer(address, security=Security(OTHER_TOKEN)):
            member.wait_for(lambda m: False in m.connections)
            time.sleep(0.5)  # The member is refused repeatedly meanwhile.
        with LighthouseServer(address, expected_replicas=1, security=Security(TOKEN)):
            member.wait_for(lambda m: m.connections[-1])
    finally:
        first.shutdown()
        member.close()


# --- TLS ----------------------------------------------------------------------------------------------------------


def test_members_with_tls_and_the_token_are_admitted(tmp_path: Path) -> None:
    security = make_security(tmp_path)
    with LighthouseServer(LOOPBACK, expected_replicas=2, security=security) as server:
        members = [FakeMember(server.address(), name, security=security) for name in "ab"]
        try:
            for member in members:
                member.wait_for(lambda m: m.members() == ["a", "b"])
            assert fetch_status(server.address(), security=security).jobs[0].job_id == "job"
        finally:
            for member in members:
                member.close()


@pytest.mark.slow
def test_every_tls_mismatch_is_fatal_and_names_the_setting(tmp_path: Path) -> None:
    ours, theirs = make_tls(tmp_path / "ours"), make_tls(tmp_path / "theirs")
    odd = make_tls(tmp_path / "odd", name="something-else")
    cases = [
        (Security(tls=ours), Security(), "requires TLS"),
        (Security(tls=ours), Security(tls=theirs), "is not accepted"),
        (Security(tls=ours), Security(tls=mixed(theirs, ours)), "does not accept this process's certificate"),
        (Security(tls=odd), Security(tls=odd), "carry the name"),
        (Security(), Security(tls=ours), "does not use TLS"),
    ]
    for server_side, client_side, words in cases:
        with LighthouseServer(LOOPBACK, security=server_side) as server:
            with pytest.raises(LighthouseRefused, match=words) as caught:
                fetch_status(server.address(), timeout_s=1, security=client_side)
            assert "TORCHFT_PLUS_TLS_" in str(caught.value), "it names the setting"
            error = session_ends(server.address(), client_side)
            assert error is not None, words
            assert words in str(error)


def test_a_server_that_resets_each_connection_after_the_handshake_refuses_the_certificate(
    tmp_path, monkeypatch
):
    tls, closed, send = make_tls(tmp_path), threading.Semaphore(0), ssl.SSLSocket.sendall
    monkeypatch.setattr(ssl.SSLSocket, "sendall", lambda *args: closed.acquire(timeout=30) and send(*args))

    class Reset(socketserver.BaseRequestHandler):
        def handle(self):
            with server_context(tls).wrap_socket(self.request, server_side=True) as connection:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            closed.release()

    with socketserver.TCPServer(("127.0.0.1", 0), Reset) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        reason = tls_mismatch(f"127.0.0.1:{server.server_address[1]}", Security(tls=tls), timeout_s=30)
        server.shutdown()
    assert "does not accept this process's certificate" in str(reason)


def test_a_lighthouse_that_has_come_up_since_a_failed_call_is_no_tls_mismatch(tmp_path: Path) -> None:
    security = make_security(tmp_path)
    with LighthouseServer(LOOPBACK, security=security) as server:
        assert tls_mismatch(server.address(), security, timeout_s=30) is None


def test_an_absent_lighthouse_is_reported_as_unreachable_not_as_a_tls_mismatch(tmp_path: Path) -> None:
    with pytest.raises(LighthouseUnreachable):
        fetch_status("127.0.0.1:1", timeout_s=0.3, security=make_security(tmp_path))


@pytest.mark.slow
def test_silent_connections_are_closed_and_do_not_block_other_callers(tmp_path: Path) -> None:
    security = make_security(tmp_path)
    with LighthouseServer(LOOPBACK, security=security) as server:
        host, port = target_of(server.address()).split(":")
        silent = [socket.create_connection((host, int(port)), 10) for _ in range(20)]
        assert fetch_status(server.address(), security=security) is not None
        for connection in silent:
            with connection:
                assert connection.recv(1) == b"", "it is cut off"


# --- command line -------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_daemon_and_its_tools_take_settings_from_the_environment(tmp_path: Path) -> None:
    security = make_security(tmp_path)
    base = without_security(os.environ)

    def cli(*words: str, **environment: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "lighthouse", *words]
        env = base | environment
        return subprocess.run(command, env=env, capture_output=True, text=True, timeout=30, check=False)

    command = [sys.executable, "-m", "lighthouse", "--bind", "0.0.0.0:0", "--store", "memory"]
    daemon = subprocess.Popen(
        command, env=base | security.environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    try:
        assert daemon.stdout is not None
        address = daemon.stdout.readline().split()[-1]
        assert TOKEN.encode() not in Path(f"/proc/{daemon.pid}/cmdline").read_bytes()
        assert cli("status", "--address", address, **security.environment()).returncode == 0
        refused = cli("status", "--address", address, **Security("", security.tls).environment())
        assert refused.returncode == 2
        assert MEND in refused.stderr
        assert refused.stderr.count("\n") == 1
        assert cli("mark-dead", "b", "--job-id", "job", "--address", address).returncode == 2
        bad = cli("--bind", LOOPBACK, TORCHFT_PLUS_TOKEN="short")
        assert (bad.returncode, bad.stderr.count("\n")) == (2, 1)
        daemon.terminate()
        _, said = daemon.communicate(timeout=10)
        assert "(token, TLS)" in said
        assert "anyone who can reach" not in said
        assert TOKEN not in said
    finally:
        daemon.kill()
        daemon.communicate()


def test_only_an_insecure_lighthouse_warns_and_also_on_loopback(caplog: pytest.LogCaptureFixture) -> None:
    for insecure in (False, True):
        with LighthouseServer(LOOPBACK, insecure=insecure):
            assert caplog.text.count("anyone who can reach") == insecure
