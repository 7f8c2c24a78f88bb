"""Slow batches and compilations in virtual time, with the default timeouts."""

from __future__ import annotations

from typing import Any

import pytest
from scripted import Scripted
from simulator.threads import sleep
from simulator.trainer import Trainer

from torchft_plus.core.manager.control.compiler import Compiler
from torchft_plus.pb import peer_pb2 as pb

pytestmark = pytest.mark.slow

THREE = pb.BatchPolicy(shards=3, top_up=True)
FOR_EVER_S = 10**6


def long(*values: object) -> Any:
    return pytest.param(*values, marks=pytest.mark.long)


def three_groups(**changes: Any) -> Scripted:
    return Scripted(3, **{"ranks": 2, "batch": THREE, "compute_ms": (350, 350)} | changes)


def play_to(run: Scripted, step: int) -> None:
    run.play(400_000, lambda: run.cluster.quorums.lineage.last_step >= step)
    assert run.cluster.quorums.lineage.last_step == step


def evicted(run: Scripted) -> list[str]:
    return [one.name for one in run.events("lighthouse lost") if one.fields.get("stalled")]


def slow_batch(monkeypatch: pytest.MonkeyPatch, seconds: int, position: int = 8) -> None:
    """Make one batch of micro-batch 1 take that long, on rank 1 of whichever group computes it."""
    compute = Trainer._compute_microbatches

    def slowly(self: Trainer, microbatches: tuple[int, ...]) -> None:
        if (
            1 in microbatches
            and self._replica.positions.get("1", 0) == position
            and self.runtime.settings.group_rank
        ):
            self.runtime.touch("compute")
            self.view.group.hung |= seconds == FOR_EVER_S
            sleep(self._life, 1000 * seconds)
        compute(self, microbatches)

    monkeypatch.setattr(Trainer, "_compute_microbatches", slowly)


@pytest.mark.parametrize(
    ("seconds", "position", "changes", "limit_s"),
    [
        (150, 8, {}, 10),
        long(150, 1, {}, 60),
        long(150, 8, {"early_eviction": "never"}, 60),
        (70, 8, {"batch": pb.BatchPolicy(shards=3)}, 60),
        long(150, 8, {"compute_ms": (4_000, 4_000)}, 32),
    ],
    ids=["150 s", "in the warm-up", "no early eviction", "postponed", "long steps"],
)
def test_a_slow_batch_evicts_only_the_first_group(
    monkeypatch: pytest.MonkeyPatch, seconds: int, position: int, changes: dict[str, Any], limit_s: int
) -> None:
    slow_batch(monkeypatch, seconds, position)
    run = three_groups(watchdog=True, **changes)
    run.world.calm = True  # Otherwise a batch may be computed again, because its gradient is not finite.
    play_to(run, position + 3)
    assert evicted(run) == ["replica_1"]
    assert {one.name for one in run.events("lighthouse lost")} == {"replica_1"}
    assert seconds <= sum(run.stalls_ms(2, 9_000)) / 1000 <= seconds + limit_s + 5


def test_a_batch_that_never_ends_is_reported_at_once_and_waited_for_until_the_busy_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    slow_batch(monkeypatch, FOR_EVER_S)
    run = three_groups(busy_timeout_ms=90_000)
    run.world.calm = True
    run.play(115_000)
    top_up, lost = run.events("top_up", 0)[0], run.events("lighthouse lost", 0)[0]
    overdue = next(one for one in run.events("overdue", 0) if one.fields["ranks"])
    assert overdue.at_ms - top_up.at_ms <= 15_000 and "busy_timeout_ms" in overdue.fields["reason"]
    assert 90_000 <= lost.at_ms - top_up.at_ms <= 95_000


@pytest.mark.parametrize("after_step", [8, 9], ids=["same step", "next step"])
def test_a_second_hang_is_evicted_within_15_s(after_step: int) -> None:
    run = three_groups()
    run.hang(1, 0, "forward", after_step=8)
    run.hang(0, 1, "forward", after_step=after_step)
    play_to(run, 11)
    assert sorted(evicted(run)) == ["replica_0", "replica_1"] and not run.stalls_ms(2, 15_000)


def test_a_hang_in_the_top_up_for_a_dead_group_is_evicted_within_15_s() -> None:
    run = three_groups()
    run.launcher.restarts_groups = False
    run.once(1, "commit", lambda: run.at(100, lambda: run.group(1).end("killed")), step=8)
    run.once(0, "commit", lambda: run.at(200, lambda: setattr(run.trainer(0), "hangs_in", "forward")), step=8)
    play_to(run, 11)
    assert run.events("top_up", 0) and evicted(run) == ["replica_0"] and not run.stalls_ms(2, 15_000)


def compile_in_step_9(run: Scripted, rank: int, seconds: int, only_tunes: bool = False) -> None:
    """Make a rank of group 1 compile before its forward, or tune a kernel every four seconds."""

    def install() -> None:
        trainer = run.trainer(1, rank)
        compiler: Compiler = trainer.runtime._progress.__self__._compiler

        def forward(stall_ms: int = 0) -> None:
            del trainer._forward
            trainer.view.group.hung |= seconds == FOR_EVER_S
            if only_tunes:
                compiler.finished_tasks = lambda: run.world.now_ms // 4_000
            else:
                compiler.is_running = lambda: True
            sleep(trainer._life, 1000 * seconds)
            vars(compiler).clear()
            trainer._forward(stall_ms)

        trainer._forward = forward

    run.once(1, "commit", lambda: run.at(100, install), step=7)


@pytest.mark.parametrize(
    ("rank", "batch", "only_tunes"),
    [
        (1, THREE, False),
        long(0, pb.BatchPolicy(), False),
        (1, THREE, True),
    ],
    ids=["other rank", "leader, elastic", "other rank tunes"],
)
def test_the_others_wait_for_a_group_that_compiles(
    rank: int, batch: pb.BatchPolicy, only_tunes: bool
) -> None:
    run = three_groups(batch=batch)
    compile_in_step_9(run, rank, 150, only_tunes)
    play_to(run, 18)
    assert run.stalls_ms(0, 150_000) and len(run.cluster.quorums.by_id) == 1 and not run.events("overdue")
    assert [one.fields["name"] for one in run.events("phase", 1)][-2:] == ["compiling", ""]


def test_a_hang_right_after_a_compilation_is_evicted_within_15_s() -> None:
    run = three_groups()
    compile_in_step_9(run, 1, 45)
    run.once(1, "phase", lambda: setattr(run.trainer(1, 1), "hangs_in", "forward"))
    play_to(run, 11)
    (stall_ms,) = run.stalls_ms(0, 2_000)
    assert evicted(run) == ["replica_1"] and 45_000 < stall_ms <= 60_000


@pytest.mark.parametrize("only_tunes", [False, long(True)])
def test_a_compilation_that_never_ends_is_given_up_after_the_busy_timeout(only_tunes: bool) -> None:
    run = three_groups(busy_timeout_ms=90_000)
    compile_in_step_9(run, 1, FOR_EVER_S, only_tunes)
    play_to(run, 11)
    (stall_ms,) = run.stalls_ms(0, 2_000)
    assert 90_000 <= stall_ms <= 110_000
