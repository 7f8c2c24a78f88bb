"""A standby with a Lease store forwards to the active Lighthouse. All connections are real, and stay on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from fake_member import QUIET_HOST, FakeMember, start
from grpc_health.v1 import health_pb2, health_pb2_grpc
from memory_registers import MemoryKeyValueStore
from run_security import OTHER_TOKEN, make_security
from support.file_calls import until

from lighthouse import client
from lighthouse.calls import LighthouseRefused, fetch_status
from lighthouse.common.addresses import open_listener, parse_address
from lighthouse.common.events import EventLog
from lighthouse.common.security import Security
from lighthouse.core.interface import CoreConfig, Record
from lighthouse.rpc import Login, open_channel
from lighthouse.server import daemon, forwarder
from lighthouse.server.daemon import LighthouseDaemon
from lighthouse.server.election import Claim, Offer
from lighthouse.server.forwarder import Forwarder
from lighthouse.server.relay import Relay, routes_to
from lighthouse.server.shared_storage import SharedStorage
from lighthouse.server.storage import Superseded


def free_address() -> str:
    with open_listener(f"{QUIET_HOST}:0") as listener:
        return f"{QUIET_HOST}:{listener.getsockname()[1]}"


def connect(address: str) -> socket.socket:
    return socket.create_connection(parse_address(address), 30)


def is_closed(connection: socket.socket) -> bool:
    with contextlib.suppress(ConnectionResetError):
        while connection.recv(1 << 16):
            continue
    return True


def listens(address: str) -> bool:
    with contextlib.suppress(ConnectionRefusedError), connect(address):
        return True
    return False


class Pair:
    """An active Lighthouse on a thread, and a standby's relay that follows it whenever the test says so."""

    def __init__(self, security: Security) -> None:
        self.security = security
        self.standby = free_address()
        self.relay = Relay(self.standby, "", security)
        self.is_superseded = False
        self._started = threading.Event()
        self.thread = threading.Thread(target=asyncio.run, args=(self._serve(),))
        self.thread.start()
        assert self._started.wait(30)

    async def _serve(self) -> None:
        storage = SharedStorage(MemoryKeyValueStore(), "test")
        self.loop = asyncio.get_running_loop()
        config = CoreConfig(expected_replicas=2)
        self.daemon = LighthouseDaemon(config, storage, EventLog(None, ""), security=self.security)
        server = await self.daemon.start("127.0.0.1:0")
        self.claim = Claim(storage.candidate_name, Offer(self.daemon.address))
        self._started.set()
        try:
            await self.daemon.serve(server)
        except Superseded:
            self.is_superseded = True

    def forward(self) -> None:
        until(lambda: self.relay.follow(self.claim), 30)

    def close(self) -> None:
        self.relay.close()
        if not self.is_superseded:
            self.loop.call_soon_threadsafe(self.daemon.stop)
        self.thread.join(30)


@pytest.fixture
def pair() -> Iterator[Pair]:
    with contextlib.closing(Pair(Security.resolve())) as made:
        yield made


def test_the_kubelets_probe_passes_only_while_the_active_lighthouse_serves(pair: Pair) -> None:
    assert not listens(pair.standby)
    pair.forward()
    with grpc.insecure_channel(pair.standby) as channel:
        check = health_pb2_grpc.HealthStub(channel).Check
        states = health_pb2.HealthCheckResponse
        assert check(health_pb2.HealthCheckRequest(), timeout=30).status == states.SERVING
        asyncio.run_coroutine_threadsafe(pair.daemon._health.set_serving(is_serving=False), pair.loop).result(
            30
        )
        until(lambda: not (pair.relay.follow(pair.claim) or listens(pair.standby)), 30)
        assert check(health_pb2.HealthCheckRequest(), timeout=30).status == states.NOT_SERVING
    asyncio.run_coroutine_threadsafe(pair.daemon._health.set_serving(is_serving=True), pair.loop).result(30)
    pair.forward()
    assert listens(pair.standby)


def test_the_token_and_tls_are_checked_through_a_standby(tmp_path: Path) -> None:
    security = make_security(tmp_path)
    with contextlib.closing(Pair(security)) as pair:
        pair.forward()
        instance = fetch_status(pair.daemon.address, security=security).instance
        assert fetch_status(pair.standby, security=security).instance == instance
        for wrong in (Security(OTHER_TOKEN, security.tls), Security(security.token)):
            with pytest.raises(LighthouseRefused):
                fetch_status(pair.standby, security=wrong, wait=False)


def test_nothing_is_forwarded_to_a_lighthouse_that_has_inherited_the_address(pair: Pair) -> None:
    claim = Claim("another/1", pair.claim.offer)
    for _ in range(3):
        assert not pair.relay.follow(claim)
        assert pair.relay._probe._call.code() is grpc.StatusCode.NOT_FOUND
    assert not listens(pair.standby)


def test_the_end_of_a_standby_costs_no_group_its_stream(
    pair: Pair, members: list[FakeMember], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "DIRECT_CALL_S", 5.0)  # The machine may be busy.
    with open_channel(pair.daemon.address, pair.security) as channel:
        assert not Login(channel, pair.security, 30, protocol=1).direct_address, "there is no standby yet"
    pair.forward()
    a, b = start(members, pair.standby, "ab")
    pair.relay.close()
    start(members, pair.daemon.address, "c")
    a.wait_for(lambda member: member.members() == ["a", "b", "c"])
    assert a.connections == b.connections == [True]


def test_a_group_that_cannot_reach_the_active_lighthouse_stays_with_the_standby(
    pair: Pair, members: list[FakeMember]
) -> None:
    pair.forward()
    pair.daemon.address = free_address()
    a, _ = start(members, pair.standby, "ab")
    assert a.members() == ["a", "b"]


def test_a_replaced_idle_lighthouse_answers_no_group(
    pair: Pair, members: list[FakeMember], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An answer would let the group train on, although the successor may have declared it gone (rule L5)."""
    monkeypatch.setattr(daemon, "FIRST_GROUP_MS", 10)
    for member in start(members, pair.daemon.address, "ab"):
        member.close()
    until(lambda: pair.daemon.is_idle, 30)
    storage = pair.daemon._storage
    until(lambda: storage.store("job", storage.epoch("job"), Record(storage.epoch("job") + 1, None)), 30)
    members.append(late := FakeMember(pair.daemon.address, "c"))
    pair.thread.join(30)
    assert pair.is_superseded and not late.connections


def test_a_new_holder_ends_the_connections_to_the_old_one(pair: Pair) -> None:
    pair.forward()
    with connect(pair.standby) as connection:
        assert connection.recv(1), "the server's HTTP/2 settings"
        pair.relay.follow(Claim("another/1", Offer()))
        connection.settimeout(1)
        assert is_closed(connection) and not listens(pair.standby)


def test_a_standby_whose_port_is_taken_keeps_watching(pair: Pair, caplog: pytest.LogCaptureFixture) -> None:
    with open_listener(pair.standby):
        pair.forward()
        pair.forward()
    assert caplog.text.count("cannot forward") == 1


def test_a_lighthouse_on_loopback_is_not_exposed() -> None:
    binds = ("[::]:1", "127.0.0.1:2")
    assert routes_to(Offer("10.0.0.1:3", 4), *binds) == {"[::]:1": "10.0.0.1:3", "127.0.0.1:2": "10.0.0.1:4"}
    assert routes_to(Offer("127.0.0.1:3", 4), *binds) == {"127.0.0.1:2": "127.0.0.1:4"}
    assert routes_to(Offer("10.0.0.1:3", 0), *binds) == {"[::]:1": "10.0.0.1:3"}


def test_all_data_arrives_after_a_half_close() -> None:
    own, target, data = free_address(), free_address(), bytes(range(256)) * 20_000

    def echo() -> None:
        with listener.accept()[0] as connection, connection.makefile("rb") as stream:
            connection.sendall(stream.read())

    with open_listener(target) as listener, contextlib.closing(Forwarder()) as forwarding:
        forwarding.listen({own: target})
        threading.Thread(target=echo, daemon=True).start()
        with connect(own) as connection, connection.makefile("rb") as stream:
            connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
            assert stream.read() == data


@pytest.mark.parametrize("is_loop", [True, False])
def test_a_connection_that_leads_nowhere_is_closed(is_loop: bool) -> None:
    own = free_address()
    with contextlib.closing(Forwarder()) as forwarding:
        forwarding.listen({own: own if is_loop else free_address()})
        with connect(own) as connection:
            assert is_closed(connection)


def test_connections_are_limited_and_a_silent_target_does_not_delay_the_takeover(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(forwarder, "descriptor_limit", lambda: 16)
    own, target = free_address(), free_address()
    with open_listener(target), contextlib.ExitStack() as stack:
        with contextlib.closing(Forwarder()) as forwarding:
            forwarding.listen({own: target})
            connections = [stack.enter_context(connect(own)) for _ in range(3)]
            assert is_closed(connections[2]) and len(forwarding._connections) == 2
        assert all(map(is_closed, connections))
        open_listener(own).close()
