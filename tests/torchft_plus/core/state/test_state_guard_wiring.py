"""The guards of a connection to a state server are called where they must be. All servers are the tests' own."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Iterator

import pytest
import xxhash
from run_security import TOKEN
from state_replicas import head_at

from lighthouse.common.addresses import parse_address
from lighthouse.common.security import Security
from torchft_plus.core.state.donor import acceptor
from torchft_plus.core.state.joiner.donor_connection import DonorConnection, DonorRefusal
from torchft_plus.core.state.transport.http import CHECKSUM_HEADER, ProtocolError, response_head
from torchft_plus.state import StateRegistry, StateServer

SECURITY = Security(TOKEN)


def connection_to(address: str, security: Security | None = None) -> contextlib.closing[DonorConnection]:
    return contextlib.closing(DonorConnection(address, head_at(3), "reader", 60_000, security))


def response(body: bytes, checksum_of: bytes | None = None) -> bytes:
    checksum = xxhash.xxh3_128_hexdigest(body if checksum_of is None else checksum_of)
    return response_head(200, len(body), {CHECKSUM_HEADER: checksum}) + body


@contextlib.contextmanager
def answering(*responses: bytes) -> Iterator[str]:
    """Serve one connection, and answer its requests with ``responses``."""

    def serve() -> None:
        with contextlib.suppress(OSError), listener.accept()[0] as connection:
            for one in responses:
                connection.recv(4096)
                connection.sendall(one)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        thread = threading.Thread(target=serve)
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        thread.join()


def test_a_joiner_refuses_a_donor_that_does_not_prove_the_token() -> None:
    with (
        answering(response(b"challenge"), response(b"0" * 64)) as address,
        connection_to(address, SECURITY) as connection,
        pytest.raises(DonorRefusal, match="token"),
    ):
        connection.open()


def test_a_damaged_manifest_is_refused() -> None:
    with (
        answering(response(b'{"lr": 2}', b'{"lr": 1}')) as address,
        connection_to(address, Security()) as connection,
    ):
        connection.open()
        with pytest.raises(ProtocolError, match="checksum"):
            connection.manifest(0)


def test_an_oversized_response_is_refused_before_it_is_read() -> None:
    with (
        answering(response(bytes(5_000))) as address,
        connection_to(address, SECURITY) as connection,
        pytest.raises(ProtocolError, match="above the limit"),
    ):
        connection.open()


def test_a_range_of_another_length_is_refused() -> None:
    with answering(response(bytes(8))) as address, connection_to(address, Security()) as connection:
        connection.open()
        connection.ask(0, 64, [])
        with pytest.raises(ProtocolError, match="were requested"):
            next(connection.receive(None, print))


def test_the_read_only_token_does_not_read_the_training_state() -> None:
    with (
        contextlib.closing(StateServer(StateRegistry(), security=SECURITY)) as server,
        connection_to(server.address, SECURITY.read_only()) as connection,
        pytest.raises(DonorRefusal, match="token"),
    ):
        connection.open()


def test_the_number_of_readers_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptor, "_MAX_READERS", 1)
    with (
        contextlib.closing(StateServer(StateRegistry(), security=SECURITY)) as server,
        connection_to(server.address, SECURITY) as first,
        connection_to(server.address, SECURITY) as second,
    ):
        first.open()
        with pytest.raises(OSError):
            second.open()


def test_the_oldest_unauthenticated_connection_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acceptor, "max_unauthenticated", lambda: 1)
    monkeypatch.setattr(acceptor, "HANDSHAKE_DEADLINE_S", 600)
    with (
        contextlib.closing(
            StateServer(StateRegistry(), security=SECURITY, transfer_stall_ms=600_000)
        ) as server,
        socket.create_connection(parse_address(server.address), 30) as silent,
        connection_to(server.address, SECURITY) as reader,
    ):
        reader.open()
        with contextlib.suppress(ConnectionResetError):
            assert silent.recv(1) == b""
