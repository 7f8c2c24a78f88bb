"""Correct runs that the simulator's oracles once rejected."""

from __future__ import annotations

from typing import Any

import pytest
from scripted import SHORT, Scripted
from simulator.doubles.donors import Directory
from simulator.doubles.replica import Replica


def test_a_joiner_that_gets_the_state_after_its_eviction_may_lose_a_gradient(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def download(self: Directory, reader: Any, donor: str, total_ms: int, cancel: Any, on_bytes: Any) -> bool:
        while len(run.cluster.quorums.by_id) < 3:  # The third quorum is the one without the joiner.
            cancel.wait(0.005)
        return True

    monkeypatch.setattr(Directory, "_download", download)
    monkeypatch.setattr(Replica, "obstacles_to_catch_up", lambda self: ("it cannot replay",))
    run = Scripted(timeouts=SHORT, equal_start=False, only_deaths=True, compute_ms=(100, 100), chaos_ms=4_000)
    assert run.run().lost_gradients == 1 and len(run.events("catching_up", 1)) == 2


def test_a_diverged_group_may_die_before_the_verdict() -> None:
    run = Scripted(3, timeouts=SHORT, slices=1, delay_ms=(2, 2), chaos_ms=3_000)
    run.cluster.network.slow_down([("host_replica_2", "host_replica_0")], (30, 30))
    run.once(2, "commit", lambda: setattr(run.trainer(2).view.replica, "flips", frozenset({1})), step=3)
    run.once(2, "divergence", lambda: run.group(2).end("killed"))
    run.run()
    (verdict,), (last_word,) = run.events("divergence", 1), run.events("divergence", 2)
    assert verdict.fields["condemned"] == ["replica_2"] and verdict.at_ms >= last_word.at_ms


def test_a_group_whose_rank_dies_before_the_ranks_have_met_is_restarted() -> None:
    run = Scripted(ranks=2, timeouts=SHORT, chaos_ms=1_000)
    start = run.launcher.start

    def start_and_kill(name: str) -> None:
        is_first = name not in run.launcher.groups
        start(name)
        if is_first and name == "replica_1":
            group = run.launcher.groups[name]
            group.exit(group.lives[0], "killed", -9)

    run.launcher.start = start_and_kill
    run.run()
    assert [one.process.replica_id for one in run.launcher.all].count("replica_1") == 2


def test_another_initial_state_does_not_replace_that_of_a_stalled_group() -> None:
    """Only the first group may have loaded the pretrained weights, as under DDP."""
    run = Scripted(timeouts=SHORT, equal_start=False, expected_replicas=1)
    start = run.launcher.start
    run.launcher.start = lambda name: name == "replica_0" and start(name)
    run.once(0, "quorum", lambda: setattr(run.trainer(0), "hangs_in", "forward"))
    run.once(0, "quorum", lambda: start("replica_1"))
    liveness = run.cluster.liveness
    with run.running():
        run.advance(2_000)
        run.world.calm = True
        run.advance(liveness.bound_ms + 5_000)
        assert [one.fields.get("stalled") for one in run.events("lighthouse lost", 0)] == [True]
        assert not run.events("commit")
        run.launcher.start = start
        run.group(0).end("killed")
        assert run.advance(2 * liveness.bound_ms, lambda: len(run.events("commit")) > 2)
