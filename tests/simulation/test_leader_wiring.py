"""The leader feeds its core's guards. The guards' own decisions are tested with the core."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from scripted import SHORT, Scripted
from simulator.group import Group

from lighthouse.common.events import EventLog
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.protocol.step_core import StepCore
from torchft_plus.pb import peer_pb2 as pb


def _give_settings(monkeypatch: pytest.MonkeyPatch, **changes: Any) -> None:
    settings = Group._settings
    monkeypatch.setattr(Group, "_settings", lambda self, rank: replace(settings(self, rank), **changes))


def test_the_limits_in_the_settings_reach_the_core(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = {
        "min_replica_size": 2,
        "busy_timeout_ms": 7_001,
        "build_timeout_ms": 7_002,
        "max_nonfinite_steps": 73,
        "early_eviction": "never",
        "exact_sums": True,
        "on_spike": "skip",
        "spike_factor": 7.5,
    }
    _give_settings(monkeypatch, **limits)
    run = Scripted(timeouts=SHORT)
    run.play(500)
    assert {name: getattr(run.group(0).view.core.group, name) for name in limits} == limits


def test_the_timeouts_of_the_lighthouse_reach_the_core_and_every_rank(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    _give_settings(monkeypatch, timeouts=Timeouts(2_000, 9_000))
    run = Scripted(timeouts=SHORT, ranks=2)
    run.play(500)
    held = [run.group(0).view.core.timeouts, *(one.runtime.timeouts.current for one in run.group(0).trainers)]
    assert [(one.timeout_ms, one.outage_limit_ms) for one in held] == [(1_000, 60_000)] * 3


@pytest.mark.parametrize("rank", [0, 1])
def test_a_different_layout_on_any_rank_ends_its_group(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    original = LeaderControlThread._on_report

    def on_report(self: LeaderControlThread, sender: int, frame: pb.RankFrame) -> None:
        if frame.HasField("ready") and (self.process.replica_id, sender) == ("replica_1", rank):
            frame.ready.layout_digest = "other"
        original(self, sender, frame)

    monkeypatch.setattr(LeaderControlThread, "_on_report", on_report)
    run = Scripted(timeouts=SHORT, ranks=2)
    run.play(1_000)
    assert "same configuration" in run.events("fatal", 1)[0].fields["reason"] and not run.events("commit", 1)


@pytest.mark.parametrize("flag", ["exact_recovery", "awaits_trial"])
def test_the_cores_recovery_flags_reach_the_other_leaders(flag: str, monkeypatch: pytest.MonkeyPatch) -> None:
    original = StepCore.peer_hello

    def peer_hello(core: StepCore):
        hello = original(core)
        setattr(hello, flag, core.group.process.replica_id == "replica_1")
        return hello

    monkeypatch.setattr(StepCore, "peer_hello", peer_hello)
    run = Scripted(timeouts=SHORT)
    run.play(500)
    hellos = run.group(0).view.core._member.hellos
    assert [getattr(hellos[rank], flag) for rank in range(2)] == [False, True]


@pytest.mark.parametrize("frozen", [True, False], ids=["frozen", "killed"])
@pytest.mark.parametrize("rank", [0, 1])
def test_only_a_silent_rank_is_named_as_silent(
    rank: int, frozen: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    fatal: list[dict[str, object]] = []
    monkeypatch.setattr(
        EventLog, "emit", lambda self, kind, **fields: kind == "fatal" and fatal.append(fields)
    )
    run = Scripted(1, timeouts=SHORT, ranks=2, busy_timeout_ms=2_000)

    def strike() -> None:
        life = run.group(0).lives[rank]
        run.group(0).view.hung = frozen
        life.pause() if frozen else run.group(0).exit(life, "killed", -9)

    run.once(0, "commit", strike, step=3)
    run.play(6_000, lambda: fatal)
    assert fatal[0].get("silent_rank") == (rank if frozen else None)
