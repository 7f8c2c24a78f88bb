"""Token and TLS in the leaders' mesh and between the ranks of a group, over real sockets."""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
import time
from pathlib import Path

import pytest
from run_security import OTHER_TOKEN, TOKEN, make_security, make_tls, mixed
from test_manager_group_link import Group
from test_manager_mesh import Leader, connected, quorum_of, run

from lighthouse.common.addresses import parse_address
from lighthouse.common.security import HANDSHAKE_DEADLINE_S, Security
from torchft_plus.core.manager.control.frame_connection import MAX_HANDSHAKE_BYTES, PeerRefused
from torchft_plus.core.manager.control.mesh import MeshError
from torchft_plus.pb import peer_pb2 as pb

Cases = list[tuple[str, Security, Security, str]]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("tls")


@pytest.fixture(scope="module")
def cases(folder: Path) -> Cases:
    """Return (name, callee's security, caller's security, caller's expected error) for each case."""
    ours, theirs = make_tls(folder / "ours"), make_tls(folder / "theirs")
    odd = make_tls(folder / "odd", name="something-else")
    return [
        ("wrong token", Security(TOKEN), Security(OTHER_TOKEN), "TORCHFT_PLUS_TOKEN_FILE"),
        ("no token", Security(TOKEN), Security(), "TORCHFT_PLUS_TOKEN_FILE"),
        ("no TLS", Security(tls=ours), Security(), "requires TLS"),
        ("TLS to one without", Security(), Security(tls=ours), "does not use TLS"),
        ("another authority", Security(tls=ours), Security(tls=theirs), "is not accepted"),
        (
            "certificate of another authority",
            Security(tls=ours),
            Security(tls=mixed(theirs, ours)),
            "accepted",
        ),
        ("another name", Security(tls=odd), Security(tls=odd), "carry the name"),
    ]


async def pair(one: Security, two: Security) -> list[Leader]:
    members = [Leader("r0", one), Leader("r1", two)]
    for member in members:
        await member.listen()
    return members


@pytest.mark.parametrize("count", [2, 4])
def test_a_mesh_works_with_token_and_tls(count: int, folder: Path) -> None:
    security = make_security(folder / f"mesh-{count}")

    async def test() -> None:
        members = [Leader(f"r{rank}", security) for rank in range(count)]
        for member in members:
            await member.listen()
        meshes = await connected(members, quorum_of(members))
        for mesh in meshes:
            mesh.send(pb.PeerFrame(vote=pb.PeerVote(quorum_id=7, step=1)))
        for member in members:
            await member.until(lambda member=member: len(member.frames) == count - 1)
        meshes[0].close()
        await members[1].until(lambda: bool(members[1].lost))
        assert members[1].lost[0][0] == 0, "a broken connection is news"

    run(test)


def test_every_security_mismatch_between_leaders_is_reported_to_both(
    cases: Cases, caplog: pytest.LogCaptureFixture
) -> None:
    async def one(called: Security, caller: Security, words: str) -> None:
        members = await pair(called, caller)
        quorum = quorum_of(members)
        answering = asyncio.create_task(
            members[0].mesh(quorum).connect(members[0].service, members[0].hello(7), 10_000)
        )
        started = time.monotonic()
        with pytest.raises(MeshError, match=words) as caught:
            await members[1].mesh(quorum).connect(members[1].service, members[1].hello(7), 10_000)
        assert caught.value.refused, "trying again cannot help"
        assert caught.value.peer_rank == 0
        assert "TORCHFT_PLUS_" in str(caught.value)
        assert time.monotonic() - started < HANDSHAKE_DEADLINE_S, "nobody waited for a deadline"
        await asyncio.wait([answering], timeout=0.2)
        assert answering.cancel(), "whoever has not proved himself decides nothing: the leader waits on"

    for name, called, caller, words in cases:
        caplog.clear()
        with caplog.at_level(logging.WARNING):
            run(lambda: one(called, caller, words))  # noqa: B023
        told = [record.getMessage() for record in caplog.records if "refused" in record.getMessage()]
        caller_found_it = name in (
            "another authority",
            "another name",
        )  # The caller hangs up, so the callee has nothing to refuse.
        assert len(told) == 1 or caller_found_it, (name, told)
        assert all("TORCHFT_PLUS_" in sentence for sentence in told)
        assert not any(OTHER_TOKEN in sentence or TOKEN in sentence for sentence in told)


def test_a_called_leader_without_the_token_is_refused_by_the_caller() -> None:
    async def test() -> None:
        members = await pair(Security(), Security(TOKEN))
        quorum = quorum_of(members)
        answering = asyncio.create_task(
            members[0].mesh(quorum).connect(members[0].service, members[0].hello(7), 5_000)
        )
        with pytest.raises(MeshError, match="TORCHFT_PLUS_TOKEN_FILE") as caught:
            await members[1].mesh(quorum).connect(members[1].service, members[1].hello(7), 5_000)
        assert caught.value.refused
        answering.cancel()

    run(test)


@pytest.mark.slow
def test_unauthenticated_connections_do_not_block_leaders(folder: Path) -> None:
    security = make_security(folder / "strangers")

    async def test() -> None:
        members = await pair(security, security)
        target = parse_address(members[0].address)
        silent = [socket.create_connection(target) for _ in range(10)]
        for connection, data in zip(
            silent, (b"GET / HTTP/1.0\r\n\r\n", b"\x16\x03\x01", b"\xff" * 500), strict=False
        ):
            connection.sendall(data)
        await connected(members, quorum_of(members))
        for connection in silent:
            connection.setblocking(False)
            async with asyncio.timeout(HANDSHAKE_DEADLINE_S + 5):
                while data := await asyncio.get_running_loop().sock_recv(connection, 100):
                    assert data[0] == 21, "at most an alert"
            connection.close()

    run(test)


def test_an_oversized_handshake_closes_the_connection() -> None:
    async def test() -> None:
        member = Leader("r0", Security(TOKEN))
        await member.listen()
        reader, writer = await asyncio.open_connection(*parse_address(member.address))
        writer.write(struct.pack(">I", MAX_HANDSHAKE_BYTES + 1))
        assert await reader.read() == b""
        writer.close()

    run(test)


# --- ranks of a group ---------------------------------------------------------------------------------------------


async def link_as(group: Group, security: Security) -> str:
    """Return the error that the rank gets."""
    group.security = security
    try:
        await group.link(1, "r0")
    except PeerRefused as error:
        return str(error)
    return ""


def test_a_group_works_with_token_and_tls(folder: Path) -> None:
    async def test() -> None:
        group = Group(3, security=make_security(folder / "group"))
        await group.open([1, 2])
        assert await group.hub.wait_complete(5_000) == []
        group.hub.send(1, pb.Command(left=pb.LeftCommand()))
        await group.until(lambda: bool(group.commands[1]))

    run(test)


def test_every_security_mismatch_is_reported_to_the_rank(cases: Cases) -> None:
    async def one(called: Security, caller: Security, words: str) -> None:
        group = Group(2, security=called)
        await group.open([])
        told = await link_as(group, caller)
        assert words in told, (words, told)
        assert await group.hub.wait_complete(50) == [1]

    for _, called, caller, words in cases:
        run(lambda: one(called, caller, words))  # noqa: B023


def test_an_impostor_leader_cannot_see_the_token_or_relay_a_rank_to_the_real_leader() -> None:
    async def test() -> None:
        group, seen = Group(2, security=Security(TOKEN)), bytearray()
        await group.open([])
        real = parse_address(group.address)

        async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            while data := await source.read(4096):
                seen.extend(data)
                target.write(data)
            target.close()

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            from_leader, to_leader = await asyncio.open_connection(*real)
            await asyncio.gather(copy(reader, to_leader), copy(from_leader, writer))

        async with await asyncio.start_server(relay, "127.0.0.1") as false:
            group.address = f"127.0.0.1:{false.sockets[0].getsockname()[1]}"
            assert "token is missing or wrong" in await link_as(group, Security(TOKEN))
        assert seen and TOKEN.encode() not in seen
        assert await group.hub.wait_complete(50) == [1]

    run(test)
