"""Streams over real sockets: waiting for large data, and handling small data."""

from __future__ import annotations

import os
import socket
import threading
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from torchft_plus.core.state.transport.http import ProtocolError, Stream, Views
from torchft_plus.core.state.transport.listener import Listener

MB = 1 << 20


def _streams(timeout_s: float) -> tuple[Stream, Stream]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        reader = socket.create_connection(listener.getsockname(), timeout_s)
        sender, _ = listener.accept()
    return Stream(reader, timeout_s), Stream(sender, timeout_s)


def _sender(stream: Stream, *parts: bytes) -> threading.Thread:
    thread = threading.Thread(target=lambda: stream.write(list(parts)))
    thread.start()
    return thread


def test_small_reads_after_large_ones_return_as_soon_as_the_data_arrives() -> None:
    """A reader that waits for a megabyte at a time must not wait for one that will not come."""
    reader, sender = _streams(10.0)
    sizes = [8 * MB, 8 * MB, 1, MB - 1, MB, MB + 1, 8 * MB + 7, 3]
    for size_bytes in sizes:
        content = os.urandom(size_bytes)
        thread = _sender(sender, content)
        reader.expect(size_bytes)
        assert reader.read(size_bytes) == content
        assert reader.socket.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1
        thread.join()
    thread = _sender(sender, bytes(8 * MB), b"HTTP/1.1 200 OK\r\n\r\n")
    reader.expect(8 * MB)
    reader.read(8 * MB)
    assert reader.read_head() == b"HTTP/1.1 200 OK\r\n\r\n"
    thread.join()
    reader.close()
    sender.close()


@pytest.mark.parametrize("arrived_bytes", [0, 1, MB - 1, MB + 1])
def test_after_large_reads_eof_is_detected_immediately_and_silence_times_out(arrived_bytes: int) -> None:
    for ends in (True, False):
        reader, sender = _streams(10.0)
        for _ in range(2):
            thread = _sender(sender, bytes(8 * MB))
            reader.expect(8 * MB)
            reader.read(8 * MB)
            thread.join()
        reader.expect(8 * MB)
        sender.write([bytes(arrived_bytes)])
        if ends:
            sender.close()
        else:
            reader.limit(0.3)
        with pytest.raises(ProtocolError if ends else TimeoutError):
            reader.read(8 * MB)
        reader.close()
        sender.close()


def test_the_low_water_mark_is_a_megabyte_only_while_large_responses_are_expected() -> None:
    reader, sender = _streams(10.0)

    def low_water_bytes() -> int:
        return reader.socket.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT)

    for _ in range(3):
        reader.expect(4 * MB)
    thread = _sender(sender, bytes(12 * MB))
    seen: list[int] = []
    for _ in range(3):
        seen.append(low_water_bytes())
        reader.read(4 * MB)
    thread.join()
    assert seen == [MB, MB, MB]
    assert low_water_bytes() == 1
    reader.close()
    sender.close()


def test_a_short_refusal_instead_of_a_large_response_is_read_promptly() -> None:
    refusal = b"HTTP/1.1 410 Gone\r\nContent-Length: 0\r\n\r\n"

    def delay_s() -> float:
        reader, sender = _streams(10.0)
        reader.expect(64 * MB)
        sender.write([refusal])
        start = time.monotonic()
        assert reader.read_head() == refusal
        seconds = time.monotonic() - start
        reader.close()
        sender.close()
        return seconds

    assert min(delay_s() for _ in range(5)) < 1.0


def _delay_s(first_bytes: int, then_bytes: int) -> float:
    """Return the delay from the last send to the end of a read that has usually consumed the first bytes already."""
    reader, sender = _streams(10.0)
    ended: list[float] = []
    reader.expect(first_bytes + then_bytes)

    def read() -> None:
        reader.read(first_bytes + then_bytes)
        ended.append(time.monotonic())

    thread = threading.Thread(target=read)
    thread.start()
    sender.write([bytes(first_bytes)])
    threading.Event().wait(0.01)
    sent = time.monotonic()
    sender.write([bytes(then_bytes)])
    thread.join(10)
    reader.close()
    sender.close()
    return ended[0] - sent


@pytest.mark.parametrize(
    ("first_kb", "then_kb"), [(600, 900), (900, 500), (500, 500), (1100, 1000), (1900, 500)]
)
def test_the_end_of_a_response_wakes_the_reader_promptly(first_kb: int, then_kb: int) -> None:
    """A read that has already consumed part of a response must not wait for another full megabyte."""
    assert min(_delay_s(1024 * first_kb, 1024 * then_kb) for _ in range(10)) < 0.05


def test_a_slow_connection_reports_every_byte() -> None:
    reader, sender = _streams(10.0)
    told: list[int] = []
    failed: list[BaseException] = []
    reader.expect(8 * MB)

    def read() -> None:
        try:
            reader.read_into([memoryview(bytearray(8 * MB))], lambda part: told.append(len(part)))
        except OSError as error:
            failed.append(error)

    late = threading.Thread(target=read)
    late.start()
    sender.write([bytes(100)])
    end = time.monotonic() + 10
    while sum(told) < 100 and time.monotonic() < end:
        threading.Event().wait(0.01)
    assert sum(told) == 100
    reader.abort()
    late.join()
    assert failed
    reader.close()
    sender.close()


@given(st.lists(st.binary(max_size=20)), st.integers(1, 7))
def test_views_advance_in_order_and_in_full_parts(memory: list[bytes], most_bytes: int) -> None:
    views = Views([memoryview(one) for one in memory])
    parts = [[bytes(view) for view in part] for part in iter(lambda: views.advance(most_bytes), [])]
    assert views.done
    assert b"".join(b"".join(part) for part in parts) == b"".join(memory)
    assert all(view for part in parts for view in part)
    sizes = [sum(map(len, part)) for part in parts]
    assert all(size == most_bytes for size in sizes[:-1])
    assert all(0 < size <= most_bytes for size in sizes[-1:])


class _Elsewhere:
    """Accepts connections of ``listener`` whose peers seem to be on another host."""

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener

    def accept(self) -> tuple[socket.socket, tuple[str, int]]:
        return self._listener.accept()[0], ("192.0.2.1", 1)


def test_tcp_pacing_is_disabled_only_for_local_peers() -> None:
    def algorithm(of: socket.socket) -> bytes:
        return of.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")

    with socket.socket() as untouched:
        default = algorithm(untouched)
    listener = Listener("127.0.0.1", 0, 8)
    with socket.create_connection(("127.0.0.1", listener.port), 10), listener.accept() as here:
        assert algorithm(here) == b"reno"
    listening = listener._socket
    listener._socket = _Elsewhere(listening)  # type: ignore[assignment]
    with socket.create_connection(("127.0.0.1", listener.port), 10), listener.accept() as there:
        assert algorithm(there) == default
    listening.close()
