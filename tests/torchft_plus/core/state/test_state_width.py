"""How many connections a download uses, and that its requests do not multiply with them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from state_replicas import apply, fetch, head_at, serve

from torchft_plus.core.process import cores
from torchft_plus.core.state.donor import session
from torchft_plus.core.state.donor.served_snapshot import ServedSnapshot
from torchft_plus.core.state.joiner import fetch as fetch_module
from torchft_plus.core.state.joiner.donor_connection import DonorConnection, DonorRefusal
from torchft_plus.core.state.joiner.fetch_worker import FetchWorker
from torchft_plus.core.state.joiner.releases import Releases
from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.core.state.transport import width
from torchft_plus.core.state.transport.http import parse_response, response_head
from torchft_plus.core.state.transport.stripes import Stripes
from torchft_plus.state import StateError, StateRegistry, StateServer

HEAD = head_at(3)
PIECES = 16


@pytest.mark.parametrize(
    ("host", "allowed", "ranks", "files", "expected"),
    [
        (16, 16, None, {}, 16),
        (128, 128, 8, {"cpu.max": "max 100000\n"}, 16),
        (128, 12, 8, {}, 12),
        (128, 128, 8, {"cpu.max": "3200000 100000\n"}, 4),
        (128, 128, 2, {"cpu/cpu.cfs_quota_us": "650000\n", "cpu/cpu.cfs_period_us": "100000\n"}, 3),
        (16, 16, 1, {"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 16),
        (2, 2, 8, {}, 1),
        (None, 4, 1, {}, 1),
    ],
)
def test_a_rank_gets_its_share_of_the_cores(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    host: int | None,
    allowed: int,
    ranks: int | None,
    files: dict[str, str],
    expected: int,
) -> None:
    (tmp_path / "cpu").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    with monkeypatch.context() as patch:
        patch.setattr(cores, "_CGROUP", tmp_path)
        patch.setattr(os, "cpu_count", lambda: host)
        patch.setattr(os, "sched_getaffinity", lambda _: set(range(allowed)), raising=False)
        patch.setenv("LOCAL_WORLD_SIZE", str(ranks or ""))
        assert cores.cores_of_rank() == expected


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 8),
        ({"cores": 200}, 8),
        ({"cores": 8}, 4),
        ({"cores": 3}, 2),
        ({"cores": 2}, 1),
        ({"donors": 3}, 2),
        ({"donors": 20}, 1),
        ({"pieces": 48}, 3),
        ({"pieces": 64, "donors": 2}, 2),
        ({"pieces": 0}, 1),
        ({"offered": 5}, 5),
        ({"offered": 0}, 1),
        ({"has_transport": True}, 2),
    ],
)
def test_the_strictest_limit_decides(changes: dict[str, int], expected: int) -> None:
    plenty = {"cores": 16, "donors": 1, "pieces": 1500, "offered": 99, "has_transport": False}
    assert width.connections_to_donor(**plenty | changes) == expected


@pytest.mark.parametrize(("text", "expected"), [("6", 6), (None, 1), ("many", 1), ("9" * 5000, 1)])
def test_a_missing_or_malformed_offer_means_one_connection(text: str | None, expected: int) -> None:
    head = response_head(200, 0, {"Offered-Connections": text} if text else {})
    assert parse_response(head).offered_connections == expected


def _state(filled: bool) -> tuple[StateRegistry, torch.Tensor]:
    tensor = torch.arange(PIECES * PIECE_BYTES // 8) * filled
    registry = StateRegistry()
    registry.register_tensors("x", lambda: {"a": tensor})
    return registry, tensor


@pytest.fixture(name="donor")
def _donor(monkeypatch: pytest.MonkeyPatch) -> Iterator[StateServer]:
    """Both ends have 16 cores, a single piece is worth a connection, and none counts as too slow."""
    monkeypatch.setattr(width, "_LEAST_PIECES", 1)
    monkeypatch.setattr("torchft_plus.core.state.joiner.fetch_worker._GRACE_SECONDS", 600)
    for module in (session, fetch_module):
        monkeypatch.setattr(module, "cores_of_rank", lambda: 16)
    server = StateServer(_state(filled=True)[0])
    yield server
    server.close()


def _record_calls(patch: pytest.MonkeyPatch, owner: object, name: str) -> list[tuple[object, ...]]:
    calls, real = [], getattr(owner, name)
    patch.setattr(owner, name, lambda *arguments: (calls.append(arguments), real(*arguments))[1])
    return calls


@pytest.mark.parametrize(("donor_cores", "joiners", "expected"), [(16, 1, 8), (16, 4, 2), (2, 1, 1)])
def test_a_donor_divides_its_cores_among_its_joiners(
    monkeypatch: pytest.MonkeyPatch, donor: StateServer, donor_cores: int, joiners: int, expected: int
) -> None:
    monkeypatch.setattr(session, "cores_of_rank", lambda: donor_cores)
    workers = _record_calls(monkeypatch, FetchWorker, "run")
    releases = _record_calls(monkeypatch, ServedSnapshot, "release")
    serve(donor, HEAD, joiners)
    joiner, received = _state(filled=False)
    apply(joiner, fetch(joiner, HEAD, donor.address))
    assert torch.equal(received, _state(filled=True)[1])
    assert len(workers) == expected
    parts_bytes = [end - start for _, _, start, end in releases if end - start < received.nbytes]
    assert sum(parts_bytes) <= received.nbytes, "no range is released on several connections"


def test_a_failure_of_all_connections_is_reported_once(
    monkeypatch: pytest.MonkeyPatch, donor: StateServer
) -> None:
    def refuse(*_: object) -> None:
        raise DonorRefusal(410, "let go")

    monkeypatch.setattr(DonorConnection, "receive", refuse)
    serve(donor, HEAD)
    with pytest.raises(StateError) as failure:
        fetch(_state(filled=False)[0], HEAD, donor.address)
    assert str(failure.value).count("let go") == 1


def test_a_range_is_released_once_and_again_after_a_broken_connection() -> None:
    stripes = Stripes(8 * PIECE_BYTES)
    releases = Releases(stripes, share=((0, 4),))

    def take() -> list[tuple[int, int]]:
        return [(start // PIECE_BYTES, end // PIECE_BYTES) for start, end in releases.take()]

    assert take() == [(4, 8)]
    for piece in (1, 6, 0):
        stripes.settle(*stripes.take(1, within=[(piece, piece + 1)]), [], PIECE_BYTES)
    assert take() == [(0, 2)]
    assert take() == []
    releases.repeat()
    assert take() == [(0, 2), (4, 8)]
