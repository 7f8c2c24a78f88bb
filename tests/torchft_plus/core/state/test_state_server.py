"""The state server over real sockets: what any HTTP client gets, and readers that stop."""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
import xxhash
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import load_file
from state_network import big_registry
from state_replicas import Replica, apply, fetch, head_at, make_replica, serve

from lighthouse.common.addresses import join_address, parse_address
from lighthouse.common.security import Security
from torchft_plus.core.state.model.manifest import (
    CHECKSUM_BYTES,
    PIECE_BYTES,
    TORN,
    TRAILER_BYTES,
)
from torchft_plus.core.state.model.manifest_parser import parse_manifest
from torchft_plus.core.state.model.staging import Bytes
from torchft_plus.core.state.transport.http import (
    HttpError,
    ProtocolError,
    Stream,
    parse_range,
    parse_request,
    parse_response,
    request_head,
)
from torchft_plus.state import StateError, StateRegistry, StateServer

HEAD = head_at(3)
OPEN = Security()
"""These tests speak plain HTTP, without the login."""


@pytest.fixture(name="donor")
def _donor() -> Iterator[tuple[Replica, StateServer, str]]:
    replica = make_replica(1)
    replica.train(1, 3)
    server = StateServer(replica.registry, security=OPEN)
    serve(server, HEAD)
    yield replica, server, f"http://{server.address}/v1/state"
    server.close()


def _get(url: str, method: str = "GET", **headers: str) -> tuple[int, dict[str, str], bytes]:
    request = urllib.request.Request(url, headers=headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=10) as response:
            return response.status, dict(response.headers), response.read()
    except urllib.error.HTTPError as error:
        return error.code, dict(error.headers), error.read()


def test_the_file_is_read_by_safetensors(donor: tuple[Replica, StateServer, str], tmp_path: Path) -> None:
    replica, _, url = donor
    path = tmp_path / "state.safetensors"
    if shutil.which("curl"):
        subprocess.run(["curl", "-sS", "-f", "-o", path, f"{url}/3-77"], check=True, timeout=30)
    else:
        path.write_bytes(_get(f"{url}/3-77")[2])
    tensors = load_file(path)
    entries = replica.registry.snapshot().entries
    assert tensors.keys() == {name for name, _ in entries}
    for name, entry in entries:
        assert torch.equal(tensors[name], entry.local), name


def test_range_and_head_requests_are_served(donor: tuple[Replica, StateServer, str]) -> None:
    _, _, url = donor
    status, headers, whole = _get(f"{url}/3-77")
    assert (status, headers["Accept-Ranges"], int(headers["Content-Length"])) == (200, "bytes", len(whole))
    assert headers["Content-Type"] == "application/octet-stream"
    assert _get(f"{url}/3-77", "HEAD")[1]["Content-Length"] == str(len(whole))
    header = 8 + int.from_bytes(whole[:8], "little")
    for start, end in [
        (0, 1),
        (3, header),
        (header - 2, header + 3),
        (header + 1, len(whole)),
        (0, len(whole)),
    ]:
        status, headers, part = _get(f"{url}/3-77", Range=f"bytes={start}-{end - 1}")
        assert status == 206
        assert part == whole[start:end]
        assert headers["Content-Range"] == f"bytes {start}-{end - 1}/{len(whole)}"
    assert _get(f"{url}/3-77", Range="bytes=-5")[2] == whole[-5:]
    assert _get(f"{url}/3-77", Range=f"bytes={header}-")[2] == whole[header:]
    for wrong in (f"bytes={len(whole)}-", "bytes=1-2,4-5", "bytes=-", "lines=1-2", "bytes=5-3"):
        assert _get(f"{url}/3-77", Range=wrong)[0] == 416, wrong


def test_the_manifest_and_the_version_list_are_served(donor: tuple[Replica, StateServer, str]) -> None:
    replica, _, url = donor
    manifest = parse_manifest(_get(f"{url}/3-77/manifest")[2], HEAD)
    assert manifest.signature == replica.registry.signature()
    assert manifest.values["scheduler"] == replica.registry.snapshot().values["scheduler"]
    assert json.loads(_get(url)[2]) == {"published": "3-77", "served": ["3-77"]}


@pytest.mark.parametrize(
    ("path", "method", "status", "sentence"),
    [
        ("/2-77", "GET", 404, "this replica serves 3-77 and published 3-77 last"),
        ("/3-76", "GET", 404, "is not served"),
        ("/9-77?wait_ms=1", "GET", 503, "is not served yet"),
        ("/x", "GET", 404, "not the name of a version"),
        ("/3-77/other", "GET", 404, "unknown path"),
        ("/../secret", "GET", 404, ""),
        ("/3-77", "DELETE", 405, "not allowed for this path"),
        ("/3-77/release?reader=a&start=0&end=1", "GET", 405, ""),
        ("/3-77/release?start=0&end=1", "POST", 400, "add ?reader=NAME"),
        ("/3-77/release?reader=a&start=0", "POST", 400, "end=N"),
        ("/3-77/release?reader=a&start=-1&end=3", "POST", 400, "start=N"),
        ("/3-77/pieces?reader=a&first=0&last=99999999999999999999", "GET", 400, "last=N"),
        ("/3-77/pieces?reader=a&first=0&last=2", "GET", 416, "no pieces 0 <= i < 2"),
        ("/3-77/pieces?reader=a&first=0&last=1&start=8&end=8", "GET", 416, "start must lie in piece 0"),
        ("/3-77/pieces?reader=a&first=0&last=1&end=4000000", "GET", 416, "start must lie in piece 0"),
        ("/3-77/pieces?reader=a&first=1&last=1", "GET", 416, "no pieces 1 <= i < 1"),
        ("/3-77/release?start=0&end=9", "POST", 400, "?reader=NAME"),
        ("/3-77?reader=" + "a" * 100, "GET", 400, "1 to 64 characters"),
        ("/3-77/manifest?wait_ms=abc", "GET", 400, "wait_ms=N"),
    ],
)
def test_refusals_have_a_status_and_an_explanation(
    donor: tuple[Replica, StateServer, str], path: str, method: str, status: int, sentence: str
) -> None:
    got, headers, body = _get(donor[2] + path, method)
    assert got == status
    assert sentence in body.decode()
    assert headers["Content-Type"].startswith("text/plain")
    assert _get(donor[2])[0] == 200


def _raw(address: str) -> Stream:
    connection = socket.create_connection(parse_address(address), 10)
    return Stream(connection, 10)


@pytest.mark.parametrize(
    "head",
    [
        b"nonsense\r\n\r\n",
        b"GET /v1/state\r\n\r\n",
        b"GET /v1/state HTTP/1.1\r\nno colon\r\n\r\n",
        b"POST /v1/state HTTP/1.1\r\nContent-Length: 5\r\n\r\nhello",
        b"GET /v1/state HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"GET /v1/\xff HTTP/1.1\r\n\r\n",
        b"GET http://[ HTTP/1.1\r\n\r\n",
    ],
)
def test_malformed_requests_end_the_connection_only(
    donor: tuple[Replica, StateServer, str], head: bytes
) -> None:
    stream = _raw(donor[1].address)
    stream.write([head])
    answer = stream.read_head()
    assert answer is not None
    assert parse_response(answer).status == 400
    stream.close()
    assert _get(donor[2])[0] == 200


def test_an_endless_header_and_a_silent_client_are_disconnected(
    donor: tuple[Replica, StateServer, str],
) -> None:
    donor[1].stall_ms = 1_000
    endless, silent = _raw(donor[1].address), _raw(donor[1].address)
    endless.write([b"GET /" + b"a" * 40_000])
    for stream in (endless, silent):
        with contextlib.suppress(ConnectionResetError):
            assert stream.read_head() is None
        stream.close()


def test_one_connection_serves_many_requests(donor: tuple[Replica, StateServer, str]) -> None:
    stream = _raw(donor[1].address)
    for _ in range(3):
        stream.write([request_head("GET", "/v1/state", "x"), request_head("HEAD", "/v1/state/3-77", "x")])
        for has_body in (True, False):
            head = stream.read_head()
            assert head is not None
            response = parse_response(head)
            if has_body:
                stream.read(response.content_bytes)
    stream.close()


def test_a_stalled_reader_does_not_slow_the_donor() -> None:
    registry, tensors = big_registry(60, filled=True)
    server = StateServer(registry, transfer_stall_ms=60_000, security=OPEN)
    serve(server, HEAD)
    stream = _raw(server.address)
    stream.write([request_head("GET", "/v1/state/3-77?reader=slow", "x")])
    assert stream.read_head() is not None
    started = time.monotonic()
    for step in range(4, 8):
        assert server.before_update() == (registry.size_bytes() if step == 4 else 0)
        for tensor in tensors.values():
            tensor.add_(1)
        server.publish(head_at(step))
    assert time.monotonic() - started < 20, "the donor waited for its reader"
    stream.close()
    server.close()


@pytest.mark.parametrize("sip_bytes", [0, 20_000], ids=["takes nothing", "trickles"])
def test_a_reader_that_is_too_slow_is_disconnected(sip_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """It must read a megabyte in 300 ms. Otherwise it could hold the donor's copy forever."""
    asked = threading.Event()  # The short deadline must not begin before the request arrives.
    monkeypatch.setattr("torchft_plus.core.state.donor.acceptor.become_helper", lambda _: asked.wait(30))
    registry, _ = big_registry(60, filled=True)
    server = StateServer(registry, transfer_stall_ms=300, security=OPEN)
    serve(server, HEAD)
    snapshot, stream = server.acquire(HEAD, 0, None), _raw(server.address)
    stream.write([request_head("GET", "/v1/state/3-77?reader=slow", "x")])
    asked.set()
    head = stream.read_head()
    assert head is not None
    left_bytes, end_s = parse_response(head).content_bytes, time.monotonic() + 10
    with pytest.raises((ProtocolError, ConnectionResetError)):
        while snapshot.is_held() and time.monotonic() < end_s:
            left_bytes -= len(stream.read(sip_bytes))
            time.sleep(0.05)
        stream.read(left_bytes)
    stream.close()
    server.close()


@pytest.mark.parametrize("reader", ["r", "reader", "a-rather-long-name"])
def test_tensors_keep_their_cache_line_alignment_in_the_stream(reader: str) -> None:
    """This holds whatever precedes them. Some processors copy at half speed otherwise."""
    registry = StateRegistry()
    tensors = {
        f"t{i}": torch.full((n,), i, dtype=torch.uint8) for i, n in enumerate([5, 128, 7, 64, 1000, 192])
    }
    registry.register_tensors("x", lambda: tensors)
    whole = [name for name, tensor in tensors.items() if tensor.numel() % 64 == 0]
    server = StateServer(registry, security=OPEN)
    serve(server, HEAD)
    stream = _raw(server.address)
    passed_bytes = 0
    for path in ("/manifest?", "/pieces?first=0&last=1&", "/manifest?", "/pieces?first=0&last=1&"):
        stream.write([request_head("GET", f"/v1/state/3-77{path}reader={reader}", "x")])
        head = stream.read_head()
        assert head is not None
        body = stream.read(parse_response(head).content_bytes)
        passed_bytes += len(head)
        if "pieces" in path:
            assert passed_bytes % 64 == 0
        else:
            manifest = parse_manifest(body, HEAD)
        passed_bytes += len(body)
    offsets = {spec.name.removeprefix("x/"): spec.offset for spec in manifest.tensors}
    assert all(offsets[name] % 64 == 0 for name in whole)
    assert list(offsets) == [*whole, *(name for name in tensors if name not in whole)]
    stream.close()
    server.close()


def test_a_torn_piece_is_marked_and_is_correct_when_fetched_again() -> None:
    """The donor updates in the middle of sending a piece, so the rest of the piece comes from changed memory."""
    registry, tensors = big_registry(60, filled=True)
    pieces = 8
    original = b"".join(bytes(t.view(torch.uint8).numpy().data) for t in tensors.values())[
        : pieces * PIECE_BYTES
    ]
    server = StateServer(registry, transfer_stall_ms=10_000, security=OPEN)
    serve(server, HEAD)
    stream = _raw(server.address)

    def ask(first: int, last: int) -> None:
        stream.write([request_head("GET", f"/v1/state/3-77/pieces?reader=r&first={first}&last={last}", "x")])
        assert stream.read_head() is not None

    ask(0, pieces)
    got = stream.read(1 << 16)
    _wait_for_full_buffers()
    server.before_update()
    for tensor in tensors.values():
        tensor.add_(1)
    got += stream.read(pieces * (PIECE_BYTES + TRAILER_BYTES) - len(got))
    torn: list[int] = []
    for piece in range(pieces):
        span = slice(piece * PIECE_BYTES, (piece + 1) * PIECE_BYTES)
        start = piece * (PIECE_BYTES + TRAILER_BYTES)
        content = got[start : start + PIECE_BYTES]
        checksum = got[start + PIECE_BYTES : start + PIECE_BYTES + CHECKSUM_BYTES]
        if checksum == TORN:
            torn.append(piece)
            ask(piece, piece + 1)
            content, checksum = stream.read(PIECE_BYTES), stream.read(TRAILER_BYTES)[:CHECKSUM_BYTES]
        assert content == original[span]
        assert checksum == xxhash.xxh3_128_digest(content)
    assert len(torn) == 1, "exactly the piece that was being sent"
    stream.close()
    server.close()


def _body(stream: Stream) -> bytes:
    head = stream.read_head()
    assert head is not None
    return bytes(stream.read(parse_response(head).content_bytes))


def _wait_for_full_buffers() -> None:
    """Let the sender fill the socket's buffers, so that it blocks in the middle of a piece."""
    threading.Event().wait(0.5)


def _ask_pieces(stream: Stream, reader: str, first: int, last: int) -> int:
    """Return the status of the response, without reading its body."""
    path = f"/v1/state/3-77/pieces?reader={reader}&first={first}&last={last}"
    stream.write([request_head("GET", path, "x")])
    head = stream.read_head()
    assert head is not None
    return parse_response(head).status


def test_pieces_before_a_released_piece_are_still_sent() -> None:
    registry, tensors = big_registry(18, filled=True)
    server = StateServer(registry, security=OPEN)
    serve(server, HEAD)
    early, late = _raw(server.address), _raw(server.address)
    for path in ("manifest?reader=a", f"release?reader=a&start={8 << 20}&end={12 << 20}"):
        method = "GET" if "manifest" in path else "POST"
        early.write([request_head(method, f"/v1/state/3-77/{path}", "x")])
        head = early.read_head()
        assert head is not None
        early.read(parse_response(head).content_bytes)
    content = bytes(tensors["000"].view(torch.uint8).numpy().data)
    server.before_update()
    for tensor in tensors.values():
        tensor.add_(1)
    assert _ask_pieces(late, "b", 0, 4) == 200
    assert late.read(len(content)) == content
    assert _ask_pieces(_raw(server.address), "b", 2, 3) == 410
    early.close()
    late.close()
    server.close()


def test_a_withdraw_aborts_a_response_that_is_served_from_copies() -> None:
    registry, _ = big_registry(60, filled=True)
    server = StateServer(registry, security=OPEN)
    serve(server, HEAD)
    server.before_update()
    stream = _raw(server.address)
    stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    assert _ask_pieces(stream, "a", 0, 15) == 200
    _wait_for_full_buffers()
    server.withdraw()
    got_bytes = 0
    while data := stream.socket.recv(1 << 20):
        got_bytes += len(data)
    assert got_bytes < 6 * (PIECE_BYTES + TRAILER_BYTES)
    stream.close()
    server.close()


def test_views_of_many_tensors_are_made_without_the_lock_that_training_needs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    registry, _ = big_registry(12, filled=True)
    server = StateServer(registry)
    make, held = Bytes.between, []

    def between(self: Bytes, first: int, last: int) -> memoryview | torch.Tensor:
        held.append(server.changed._is_owned())  # type: ignore[attr-defined]
        return make(self, first, last)

    monkeypatch.setattr(Bytes, "between", between)
    serve(server, HEAD)
    joiner, _ = big_registry(12, filled=False)
    apply(joiner, fetch(joiner, HEAD, server.address))
    assert held
    assert not any(held)
    server.close()


@pytest.mark.parametrize("path", ["", "/3-77", "/3-77/manifest", "/4-1"])
def test_connection_close_is_honoured(donor: tuple[Replica, StateServer, str], path: str) -> None:
    with socket.create_connection(parse_address(donor[1].address), 10) as connection:
        connection.settimeout(4)  # The server itself would end it after 5 s at the earliest.
        head = f"GET /v1/state{path}{'?wait_ms=1' if path else ''} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
        connection.sendall(head.encode())
        while connection.recv(1 << 16):
            pass


def test_withdraw_stops_serving_and_publish_resumes_it(donor: tuple[Replica, StateServer, str]) -> None:
    replica, server, url = donor
    server.withdraw()
    assert _get(f"{url}/3-77?wait_ms=1")[0] == 503
    serve(server, head_at(4))
    joiner = make_replica(2)
    apply(joiner.registry, fetch(joiner.registry, head_at(4), server.address, security=OPEN))
    assert joiner.registry.digest() == replica.registry.digest()


def test_bind_and_advertised_addresses_are_validated() -> None:
    registry = make_replica(1).registry
    with pytest.raises(StateError, match="is a wildcard: pass advertise"):
        StateServer(registry, bind="0.0.0.0:0")
    server = StateServer(registry, bind="0.0.0.0:0", advertise="127.0.0.1")
    assert parse_address(server.address)[0] == "127.0.0.1"
    with pytest.raises(StateError, match=r"cannot listen on '127.0.0.1'"):
        StateServer(registry, bind=f"127.0.0.1:{parse_address(server.address)[1]}")
    server.close()
    for wrong in ("", "host", "host:", "host:99999", "::1:80", "[::1]"):
        with pytest.raises(ValueError, match="use host:port"):
            parse_address(wrong)
    assert parse_address(join_address("::1", 80)) == ("::1", 80)


@pytest.mark.skipif(not socket.has_ipv6 or not Path("/proc/net/if_inet6").exists(), reason="no IPv6 here")
def test_state_is_served_over_ipv6() -> None:
    donor, joiner = make_replica(1), make_replica(2)
    try:
        server = StateServer(donor.registry, bind="[::1]:0")
    except StateError:
        pytest.skip("no IPv6 loopback here")
    assert server.address.startswith("[::1]:")
    serve(server, HEAD)
    apply(joiner.registry, fetch(joiner.registry, HEAD, server.address))
    assert joiner.registry.digest() == donor.registry.digest()
    server.close()


def test_close_ends_every_thread() -> None:
    before = set(threading.enumerate())
    server = StateServer(make_replica(1).registry, security=OPEN)
    streams = [_raw(server.address) for _ in range(3)]
    for stream in streams:
        stream.write([request_head("GET", "/v1/state", "x")])
        _body(stream)
    server.close()
    assert set(threading.enumerate()) <= before
    for stream in streams:
        stream.close()


@given(
    st.binary(max_size=80)
    | st.text(max_size=60).map(lambda text: f"GET /{text} HTTP/1.1\r\n{text}\r\n\r\n".encode())
)
def test_any_request_head_parses_or_is_refused(head: bytes) -> None:
    try:
        request = parse_request(head)
    except HttpError as error:
        assert error.status == 400
    else:
        assert request.path.startswith("/")


@given(st.binary(max_size=80))
def test_any_response_head_parses_or_is_refused(head: bytes) -> None:
    with contextlib.suppress(ProtocolError):
        assert parse_response(head).content_bytes >= 0


@given(
    st.none() | st.text(max_size=20) | st.from_regex(r"bytes=\d{0,3}-\d{0,3}", fullmatch=True),
    st.integers(0, 500),
)
def test_any_range_is_within_bounds_or_is_refused(text: str | None, size_bytes: int) -> None:
    try:
        wanted = parse_range(text, size_bytes)
    except HttpError as error:
        assert error.status == 416
    else:
        assert wanted is None or 0 <= wanted[0] < wanted[1] <= size_bytes
