"""One fetch at a time: two would write into the same tensors."""

from __future__ import annotations

import socket
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from lighthouse.common.events import EventLog
from lighthouse.common.messages import Head
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.core.manager.training import fetcher
from torchft_plus.core.state.errors import StalledError
from torchft_plus.core.state.joiner.fetch import FetchReport
from torchft_plus.core.state.transport.pieces import HttpChannel
from torchft_plus.state import StateError, StateRegistry, StateServer


class _Fetches:
    """Replaces ``fetch_state``. Each call blocks until the test releases it."""

    def __init__(self) -> None:
        self.begun: list[tuple[Head, tuple[str, ...]]] = []
        self.changed = threading.Condition()
        self.may_end = threading.Event()
        self.heeds_cancel = True

    def __call__(self, _registry: Any, head: Head, donors: list[str], **options: Any) -> Any:
        with self.changed:
            self.begun.append((head, tuple(donors)))
            self.changed.notify_all()
        while not self.may_end.wait(0.005):
            if self.heeds_cancel and options["cancel"].is_set():
                break
        raise StateError(f"step {head.step} is not to be had")

    def wait_for(self, count: int) -> None:
        with self.changed:
            assert self.changed.wait_for(lambda: len(self.begun) >= count, 10)


@pytest.fixture(name="fetches")
def _fetches(monkeypatch: pytest.MonkeyPatch) -> _Fetches:
    fetches = _Fetches()
    monkeypatch.setattr(fetcher.SYSTEM, "fetch_state", fetches)
    return fetches


class _Rank:
    def __init__(self, folder: Path, stall_ms: int = 30_000) -> None:
        self.reasons: list[str] = []
        self.woken = threading.Semaphore(0)
        self.fetcher = fetcher.Fetcher(
            StateRegistry(),
            SharedTimeouts(Timeouts(4 * stall_ms)),
            EventLog(folder / "events", "a"),
            self.reasons.append,
            self.woken.release,
        )


def test_a_newer_head_is_fetched_after_the_previous_fetch_ends(fetches: _Fetches, tmp_path: Path) -> None:
    rank = _Rank(tmp_path)
    rank.fetcher.start(Head(1, 1), ["a"])
    fetches.wait_for(1)
    rank.fetcher.start(Head(2, 2), ["b"])
    fetches.wait_for(2)
    fetches.may_end.set()
    assert rank.woken.acquire(timeout=10)
    assert rank.reasons == ["step 2 is not to be had"]
    assert [head.step for head, _ in fetches.begun] == [1, 2]
    rank.fetcher.close(1_000)


def test_a_fetch_that_does_not_stop_is_reported_and_no_second_fetch_starts(
    fetches: _Fetches, tmp_path: Path
) -> None:
    fetches.heeds_cancel = False
    rank = _Rank(tmp_path, stall_ms=250)
    rank.fetcher.start(Head(1, 1), ["a"])
    fetches.wait_for(1)
    rank.fetcher.start(Head(2, 2), ["b"])
    assert rank.woken.acquire(timeout=10)
    assert rank.reasons == ["the previous fetch did not stop"]
    assert rank.fetcher.failed
    rank.fetcher.start(Head(3, 2), ["b"])  # The second thread has ended, but the first one still writes.
    assert rank.woken.acquire(timeout=10)
    assert len(fetches.begun) == 1
    fetches.may_end.set()
    rank.fetcher.start(Head(4, 2), ["b"])
    fetches.wait_for(2)
    rank.fetcher.close(1_000)


def test_a_fetch_switches_to_new_donors_when_the_old_ones_fail(fetches: _Fetches, tmp_path: Path) -> None:
    rank = _Rank(tmp_path)
    rank.fetcher.start(Head(1, 1), ["a"])
    fetches.wait_for(1)
    rank.fetcher.start(Head(1, 1), ["b"])
    fetches.may_end.set()
    assert rank.woken.acquire(timeout=10)
    assert fetches.begun == [(Head(1, 1), ("a",)), (Head(1, 1), ("b",))]
    assert rank.reasons == ["step 1 is not to be had"]
    rank.fetcher.close(1_000)


@pytest.mark.parametrize("answers", [True, False])
def test_both_addresses_of_a_donor_are_tried_with_the_reachable_one_first(
    fetches: _Fetches, tmp_path: Path, answers: bool
) -> None:
    rank = _Rank(tmp_path)
    fetches.may_end.set()
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, socket.socket() as other:
        if not answers:
            other.connect(server.getsockname())  # With its queue full, the listener drops every further SYN.
        near = f"127.0.0.1:{server.getsockname()[1]}"
        rank.fetcher.start(Head(1, 1), ["only", f"{near},far"])
        assert rank.woken.acquire(timeout=10)
    assert [donors for _, donors in fetches.begun] == [("only", near), ("only", "far")][
        :: 1 if answers else -1
    ]


def test_the_stall_limit_doubles_after_each_stall_until_a_fetch_succeeds(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    stall, report = StalledError("silent"), FetchReport(Head(1, 1), 0, 0.0, (), 0, (), Mock())
    results = [StateError("dead"), *[stall] * 5, report, stall]
    monkeypatch.setattr(fetcher.SYSTEM, "fetch_state", fetch := Mock(side_effect=results))
    rank = _Rank(tmp_path, stall_ms=15_000)
    for step in range(len(results)):
        rank.fetcher.reset()
        rank.fetcher.start(Head(step, 1), ["a"])
        assert rank.woken.acquire(timeout=10)
    assert [call.kwargs["_patience"] for call in fetch.call_args_list] == [1, 1, 2, 4, 8, 8, 8, 1]
    assert rank.reasons[0] == "dead"
    assert "the stall limit was 30 s: raise timeout_ms" in rank.reasons[2]


def test_a_donor_that_is_always_slower_than_the_first_limit_is_read_in_the_end(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    send, donor, received = HttpChannel.send, StateRegistry(), torch.zeros(4)
    monkeypatch.setattr(HttpChannel, "send", lambda *arguments: time.sleep(0.45) or send(*arguments))
    weights = torch.ones(4)
    donor.register_tensors("x", lambda: {"a": weights})
    rank = _Rank(tmp_path, stall_ms=250)
    rank.fetcher._registry.register_tensors("x", lambda: {"a": received})
    with closing(StateServer(donor)) as server:
        server.pin(Head(1, 1))
        server.publish(Head(1, 1))
        while rank.fetcher.report is None and len(rank.reasons) < 4:
            rank.fetcher.start(Head(1, 1), [server.address])
            assert rank.woken.acquire(timeout=30)
    assert rank.fetcher.report is not None and received.tolist() == [1] * 4
    assert all("raise timeout_ms" in reason for reason in rank.reasons)


def test_any_exception_in_a_fetch_is_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Otherwise all groups would wait for this one."""
    monkeypatch.setattr(fetcher.SYSTEM, "fetch_state", lambda *_, **__: {}["missing"])
    rank = _Rank(tmp_path)
    rank.fetcher.start(Head(1, 1), ["a"])
    assert rank.woken.acquire(timeout=10) and rank.reasons == ["KeyError('missing')"]
