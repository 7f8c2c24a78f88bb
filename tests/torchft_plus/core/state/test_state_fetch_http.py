"""Fetching over HTTP connections that break, damage or trickle. test_state_nixl.py has the same tests for NIXL."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest
import xxhash
from state_network import Proxy, big_registry, donor_processes
from state_replicas import InBackground, apply, fetch, head_at, serve

from lighthouse.common.events import EventLog
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.core.manager.training.fetcher import Fetcher
from torchft_plus.core.state.donor.session import ReaderSession
from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.core.state.transport.http import HttpError
from torchft_plus.state import StateError, StateRegistry, StateServer

HEAD = head_at(3)


@pytest.fixture(name="big_donor")
def _big_donor() -> Iterator[tuple[StateServer, StateRegistry]]:
    registry, _ = big_registry(48, filled=True)
    server = StateServer(registry)
    serve(server, HEAD, readers=10)
    yield server, registry
    server.close()


def test_a_flipped_bit_is_detected_refetched_and_reported(
    big_donor: tuple[StateServer, StateRegistry],
) -> None:
    server, registry = big_donor
    flips = count()

    def flip_once(data: bytes, offset: int) -> bytes:
        # Well past the headers and the manifest, which are short here.
        if offset > 1_000_000 and next(flips) == 0:
            middle = len(data) // 2
            return data[:middle] + bytes([data[middle] ^ 4]) + data[middle + 1 :]
        return data

    proxy = Proxy(server.address, flip_once)
    joiner, _ = big_registry(48, filled=False)
    report = fetch(joiner, HEAD, proxy.address)
    apply(joiner, report)
    assert joiner.digest() == registry.digest()
    assert report.refetched_bytes == 4 << 20
    assert len(report.notes) == 1
    assert "arrived corrupted and will be fetched again" in report.notes[0]
    proxy.close()


def test_a_broken_connection_refetches_only_the_piece_in_flight(
    big_donor: tuple[StateServer, StateRegistry],
) -> None:
    server, registry = big_donor
    broken = threading.Event()

    def break_once(data: bytes, offset: int) -> bytes:
        if (
            offset > PIECE_BYTES + (1 << 20) and not broken.is_set()
        ):  # in the second piece of the first stripe
            broken.set()
            raise ConnectionError
        return data

    proxy = Proxy(server.address, break_once)
    joiner, _ = big_registry(48, filled=False)
    report = fetch(joiner, HEAD, proxy.address)
    apply(joiner, report)
    assert broken.is_set()
    assert joiner.digest() == registry.digest()
    assert 0 < report.refetched_bytes < PIECE_BYTES
    proxy.close()


@pytest.mark.slow
def test_a_donor_whose_bytes_are_always_corrupted_is_dropped(
    big_donor: tuple[StateServer, StateRegistry],
) -> None:
    server, registry = big_donor

    def flip_always(data: bytes, offset: int) -> bytes:
        return bytes([data[0] ^ 1]) + data[1:] if len(data) > 30_000 and offset > 100_000 else data

    proxy = Proxy(server.address, flip_always)
    joiner, _ = big_registry(48, filled=False)
    with pytest.raises(StateError, match=r"could not be fetched .*arrived corrupted"):
        fetch(joiner, HEAD, proxy.address)
    assert not joiner.holds_state
    apply(joiner, fetch(joiner, HEAD, proxy.address, server.address))
    assert joiner.digest() == registry.digest()
    proxy.close()


@pytest.mark.slow
def test_a_joiner_resumes_after_being_briefly_cut_off_from_all_donors() -> None:
    """All connections, including new ones, break for a second. Verified pieces are not fetched again."""
    with donor_processes(2, 96, HEAD) as (_, addresses):
        cut_off = threading.Event()
        until: list[float] = []

        def change(data: bytes, offset: int) -> bytes:
            if not cut_off.is_set() and offset > 20 << 20:
                until.append(time.monotonic() + 1.0)
                cut_off.set()
            if until and time.monotonic() < until[0]:
                raise ConnectionError
            return data

        proxies = [Proxy(address, change) for address in addresses]
        joiner, _ = big_registry(96, filled=False)
        report = fetch(joiner, HEAD, *[proxy.address for proxy in proxies])
        apply(joiner, report)
        assert cut_off.is_set()
        assert joiner.digest() == big_registry(96, filled=True)[0].digest()
        assert report.refetched_bytes < 32 << 20
        assert len(report.notes) < 8, "one sentence, not one for each try"
        for proxy in proxies:
            proxy.close()


def test_a_fetch_whose_connections_always_break_fails_in_time(
    big_donor: tuple[StateServer, StateRegistry],
) -> None:
    server, _ = big_donor

    def change(data: bytes, offset: int) -> bytes:
        if offset > 1_000_000:
            raise ConnectionError
        return data

    proxy = Proxy(server.address, change)
    joiner, _ = big_registry(48, filled=False)
    started = time.monotonic()
    with pytest.raises(StateError, match="closed in the middle"):
        fetch(joiner, HEAD, proxy.address, transfer_stall_ms=1_000)
    assert time.monotonic() - started < 10
    proxy.close()


def test_a_donor_that_is_not_ready_once_is_asked_again(
    big_donor: tuple[StateServer, StateRegistry], monkeypatch: pytest.MonkeyPatch
) -> None:
    server, registry = big_donor
    send, asked = ReaderSession._send_pieces, count()

    def refuse_second(self: ReaderSession, *args: Any) -> bool:
        if next(asked) == 1:
            raise HttpError(503, "not now")
        return send(self, *args)

    monkeypatch.setattr(ReaderSession, "_send_pieces", refuse_second)
    joiner, _ = big_registry(48, filled=False)
    report = fetch(joiner, HEAD, server.address, connections_per_donor=1)
    apply(joiner, report)
    assert joiner.digest() == registry.digest()
    assert "not now" in report.notes[0]


def test_a_lost_connection_is_reopened(big_donor: tuple[StateServer, StateRegistry]) -> None:
    server, registry = big_donor
    breaks = count()

    def break_once(data: bytes, offset: int) -> bytes:
        if offset > 6_000_000 and next(breaks) == 0:
            raise ConnectionError
        return data

    proxy = Proxy(server.address, break_once)
    joiner, _ = big_registry(48, filled=False)
    report = fetch(joiner, HEAD, proxy.address, connections_per_donor=1)
    apply(joiner, report)
    assert joiner.digest() == registry.digest()
    assert "closed in the middle" in report.notes[0]
    proxy.close()


def test_cancel_ends_a_transfer_at_once(big_donor: tuple[StateServer, StateRegistry]) -> None:
    server, _ = big_donor
    blocked, cancel, ended = threading.Event(), threading.Event(), threading.Event()

    def block(data: bytes, offset: int) -> bytes:
        if offset > 1_000_000:
            blocked.set()
            ended.wait(60)
        return data

    proxy = Proxy(server.address, block)
    joiner, _ = big_registry(48, filled=False)
    transfer = InBackground(
        lambda: fetch(joiner, HEAD, proxy.address, cancel=cancel, transfer_stall_ms=60_000)
    )
    assert blocked.wait(10)
    cancel.set()
    with pytest.raises(StateError, match="it was cancelled"):
        transfer.result(10)
    ended.set()
    assert not joiner.holds_state
    proxy.close()


def _trickle(data: bytes, offset: int) -> bytes:
    """Pass the headers and the manifest at full speed, then trickle, so that no single wait is long."""
    if offset > 100_000:
        time.sleep(0.05)
        return data[:1]
    return data


@pytest.mark.usefixtures("slow_donors_are_replaced")
def test_a_donor_that_trickles_is_replaced_as_too_slow(big_donor: tuple[StateServer, StateRegistry]) -> None:
    """It keeps sending, so no read times out. The other donor provides the reference speed."""
    server, registry = big_donor
    has_work = threading.Event()

    def trickle(data: bytes, offset: int) -> bytes:
        if offset > 100_000:
            has_work.set()
        return _trickle(data, offset)

    proxy = Proxy(server.address, trickle)
    joiner, _ = big_registry(48, filled=False)
    started = time.monotonic()
    report = fetch(
        joiner,
        HEAD,
        proxy.address,
        server.address,
        transfer_stall_ms=60_000,
        on_progress=lambda *_: has_work.wait(20),
    )
    apply(joiner, report)
    assert joiner.digest() == registry.digest()
    assert time.monotonic() - started < 20
    assert any("too slow at" in note for note in report.notes)
    assert report.refetched_bytes < 1 << 20
    proxy.close()


def test_a_single_donor_that_trickles_counts_as_stalled(big_donor: tuple[StateServer, StateRegistry]) -> None:
    server, _ = big_donor
    proxy = Proxy(server.address, _trickle)
    joiner, _ = big_registry(48, filled=False)
    with pytest.raises(StateError, match=r"only \d+ bytes were transferred within transfer_stall_ms"):
        fetch(joiner, HEAD, proxy.address, transfer_stall_ms=500)
    proxy.close()


def test_a_slow_donor_gets_less_of_the_work(big_donor: tuple[StateServer, StateRegistry]) -> None:
    server, registry = big_donor
    in_vain = threading.Event()
    passed, has_work, mostly_done = [0], threading.Event(), threading.Event()

    def note(done: int, total: int) -> None:
        assert has_work.wait(20)
        if done > total * 0.6:
            mostly_done.set()

    def slow(data: bytes, offset: int) -> bytes:
        if offset > 100_000:
            has_work.set()
            if not mostly_done.wait(20):
                in_vain.set()
                mostly_done.set()
        passed[0] += len(data)
        return data

    proxy = Proxy(server.address, slow)
    joiner, _ = big_registry(48, filled=False)
    report = fetch(joiner, HEAD, proxy.address, server.address, transfer_stall_ms=60_000, on_progress=note)
    apply(joiner, report)
    assert joiner.digest() == registry.digest()
    assert not in_vain.is_set(), "the other donor was not given most of the work"
    assert passed[0] < report.size_bytes / 2
    proxy.close()


@pytest.mark.parametrize(("hashes_once", "times"), [(True, 2), (False, 4)])
def test_the_bytes_that_both_sides_hash(big_donor, monkeypatch, hashes_once, times):
    hashed, whole, running = [], xxhash.xxh3_128_digest, xxhash.xxh3_128

    class Counted:
        def __init__(self):
            self._state = running()
            self.digest = self._state.digest

        def update(self, data):
            hashed.append(len(data))
            self._state.update(data)

    monkeypatch.setattr(xxhash, "xxh3_128_digest", lambda data: hashed.append(len(data)) or whole(data))
    monkeypatch.setattr(xxhash, "xxh3_128", Counted)
    joiner, _ = big_registry(48, filled=False)
    report = fetch(joiner, HEAD, big_donor[0].address, _hashes_once=hashes_once)
    assert sum(hashed) / report.size_bytes == pytest.approx(times, rel=0.03)


def test_a_manager_finds_damage_at_the_end_and_then_checks_each_piece(big_donor):
    server, registry = big_donor
    flips, failures, ended = [], [], threading.Semaphore(0)

    def flip(data, offset):
        if flips and len(data) > 30_000 and offset > 100_000:
            return bytes([data[0] ^ flips.pop()]) + data[1:]
        return data

    proxy, (joiner, _) = Proxy(server.address, flip), big_registry(48, filled=False)
    fetcher = Fetcher(
        joiner, SharedTimeouts(Timeouts(60_000)), EventLog(None, "joiner"), failures.append, ended.release
    )
    for attempt in range(2):
        flips.append(1)
        serve(server, head := head_at(HEAD.step + 1 + attempt))
        fetcher.start(head, [proxy.address])
        assert ended.acquire(timeout=60)
    assert len(failures) == 1 and "corrupted on its way" in failures[0]
    assert fetcher.report.refetched_bytes and not flips
    apply(joiner, fetcher.report)
    assert joiner.digest() == registry.digest()
    proxy.close()
