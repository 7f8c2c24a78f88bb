"""A Lighthouse with a month of uptime, a far-future clock, or no home directory."""

from __future__ import annotations

import gc
import json
import pickle
import pwd
import time
import tracemalloc
from pathlib import Path

import pytest

from lighthouse import cli
from lighthouse.common import wire
from lighthouse.common.messages import Fault, Head, Hello, Position, Process, QuorumRequest
from lighthouse.common.wire import MAX_NUMBER
from lighthouse.core.ids import COUNTER_BITS, epoch_of
from lighthouse.core.interface import Connected, CoreConfig, ExitSeen, Received
from lighthouse.core.quorum_core import QuorumCore
from lighthouse.server import histories

YEAR_S = 31_557_600


def test_epochs_follow_the_clock_for_a_century_and_ids_never_overflow() -> None:
    for year in range(2020, 2130):
        seconds = (year - 1970) * YEAR_S
        assert epoch_of(seconds + 1) >= epoch_of(seconds) + 64
    assert (epoch_of(10_000 * YEAR_S) + 10**9) << COUNTER_BITS < MAX_NUMBER


def test_without_a_home_directory_the_error_asks_for_the_store_option(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # For the token.
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    assert cli.main(["--bind", "127.0.0.1:29510"]) == 1
    assert "give --store FILE" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.slow
def test_core_memory_does_not_grow_over_a_month_of_failures() -> None:
    core, sizes = QuorumCore(CoreConfig(min_replicas=2), None, 1.8e9, 0), []
    survivor, new = Process("a", "1"), Position(0, Head(0, 0, "00"), in_sync=True)
    core.handle(Connected(survivor, 1, Hello(new, "host:1", 1)), 0)
    position = new
    for death in range(1, 14_401):
        other = Process("b", f"{death:06}")
        core.handle(Connected(other, 1, Hello(new, "host:2", 1)), death)
        core.handle(Received(other, 1, QuorumRequest(new)), death)
        core.handle(Received(survivor, 1, QuorumRequest(position)), death)
        assert core.q_last is not None and core.q_last.rank_of(other) is not None
        position = Position(core.q_last.id, Head(death, core.q_last.id), in_sync=True)
        core.handle(Received(survivor, 1, Fault(core.q_last.id, "b", "dead")), death)
        core.handle(ExitSeen(other), death)
        sizes += [len(pickle.dumps(core))] if death % 7_200 == 0 else []
    assert sizes[1] < 1.02 * sizes[0]


def test_a_history_keeps_nothing_for_the_ranks_of_dead_incarnations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(histories, "HOLD_S", -60)
    history, sizes = histories.JobHistory(), []
    monkeypatch.setattr(history.run, "add", lambda event: None)
    start = json.dumps({"time": time.time(), "kind": "start"}).encode()
    ranks = tuple((rank, start) for rank in range(256))
    tracemalloc.start()
    try:
        for life in range(20):
            history.received(Process("a", str(life)), wire.Events(0, ranks, time.time()))
            while history.fold():
                pass
            gc.collect()
            sizes.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert (sizes[19] - sizes[9]) / 10 < 1_000

    late = json.dumps({"time": time.time(), "kind": "end"}).encode()
    history.received(Process("a", "3"), wire.Events(len(ranks), ((0, late),), time.time()))
    assert history.run.record.unseen_events == 0
