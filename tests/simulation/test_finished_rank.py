"""A rank that ends by itself: its group ends promptly if the others still need it, and gracefully if not (rule M7)."""

from __future__ import annotations

import pytest
from simulator.group import Processes
from simulator.simulation import Simulation
from simulator.threads import sleep
from simulator.trainer import Trainer
from simulator.world import Settings

from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.control.group_link import LeaderHub
from torchft_plus.core.manager.training.outcome import Left, ManagerError
from torchft_plus.core.manager.training.step_loop import StepLoop

TIMEOUTS = Timeouts(1_000, 4_000, 1_000)


def two_groups(**changes) -> Simulation:
    """With an odd seed, scripts call ``shutdown()`` in a ``finally``."""
    usual = {"groups": 2, "expected_replicas": 2, "ranks": 2, "faults": 0, "slow_message_chance": 0}
    usual |= {"timeouts": TIMEOUTS, "chaos_ms": 2_000, "compute_ms": (20, 20), "transfer_ms": (100, 100)}
    return Simulation(Settings(1).but(**usual | changes))


def trainer_of(run: Simulation, loop: StepLoop) -> Trainer:
    groups = run.launcher.all
    return next(one for group in groups for one in group.trainers if one.runtime.loop is loop)


@pytest.fixture
def exits(monkeypatch) -> dict[str, tuple[int, int, str]]:
    """The time, status and reason of each process's exit."""
    found, exit_ = {}, Processes.exit

    def record(self, life, reason, status, silently=False):
        found.setdefault(life.name, (self.world.now_ms, status, reason))
        exit_(self, life, reason, status, silently)

    monkeypatch.setattr(Processes, "exit", record)
    return found


@pytest.mark.parametrize(
    ("wait", "changes", "ranks", "failing"),
    [
        ("wait_first_quorum", {}, 2, 1),
        ("finish", {}, 3, 2),
        ("finish", {"operations": 2}, 2, 0),
        ("wait_for_release", {"equal_start": False}, 2, 1),
        ("poll", {"equal_start": False, "window": 5}, 2, 1),
    ],
)
def test_the_other_ranks_end_soon_after_one_has_raised(wait, changes, ranks, failing, exits, monkeypatch):
    run, original, failed = two_groups(ranks=ranks, **changes), getattr(StepLoop, wait), []

    def fail_once(loop, *arguments, **options):
        life = trainer_of(run, loop)._life
        if not failed and life.name.startswith("replica_1") and life.name.endswith(f".{failing}"):
            failed.append((run.world.now_ms, life.name.rpartition(".")[0]))
            raise ManagerError("a collective of the group has lost a rank")
        return original(loop, *arguments, **options)

    monkeypatch.setattr(StepLoop, wait, fail_once)
    assert run.run().incarnations == 3
    ((failed_ms, group),) = failed
    assert max(exits[f"{group}.{rank}"][0] for rank in range(ranks)) < failed_ms + TIMEOUTS.timeout_ms


@pytest.mark.parametrize("late", [0, 1, 2])
@pytest.mark.parametrize("window", [0, 3])
def test_ranks_that_finish_at_different_times_end_gracefully(late, window, exits, monkeypatch):
    """One rank is slow to take the last commit, and then saves for longer than every timeout."""
    run, step, take = two_groups(ranks=3, window=window), Trainer._step, StepLoop._take

    def take_slowly(loop, command):
        life = trainer_of(run, loop)._life
        if command is not None and command.commit.head.step == 5 and life.name.endswith(f".{late}"):
            sleep(life, 500)
        return take(loop, command)

    def five_steps(trainer):
        if trainer.view.core.head.step < 5:
            return step(trainer)
        sleep(trainer._life, 3_000 if trainer._life.name.endswith(f".{late}") else 0)
        raise Left

    def record(hub, rank, command):
        sent.setdefault((hub, rank), []).append(command.WhichOneof("body"))
        send(hub, rank, command)

    sent, send = {}, LeaderHub.send
    monkeypatch.setattr(LeaderHub, "send", record)
    monkeypatch.setattr(StepLoop, "_take", take_slowly)
    monkeypatch.setattr(Trainer, "_step", five_steps)
    monkeypatch.setattr(run.launcher, "report_exit", lambda process: None)
    with run.running():
        assert run.world.scheduler.run(10_000, lambda: len(exits) == 6)
        assert [status for _, status, _ in exits.values()] == [0] * 6
    # A rank closes its connection after "left". Over TCP, further writes would break it before its goodbye is read.
    assert len(sent) == 4 and all(bodies.count("rank_finished") <= 1 for bodies in sent.values())
    assert not any("rank_finished" in bodies[bodies.index("left") :] for bodies in sent.values())


@pytest.mark.parametrize("slow", [0, 1])
def test_a_rank_that_is_slow_in_an_inner_step_does_not_end_its_group(slow, monkeypatch):
    """The other rank waits in a poll for three times ``timeout_ms``. The group is evicted, and then returns."""
    run, poll, stalled = two_groups(equal_start=False, window=5), StepLoop.poll, []

    def stall_once(loop, *arguments):
        life = trainer_of(run, loop)._life
        if not stalled and life.name.endswith(f".{slow}"):
            stalled.append(life)
            sleep(life, 3 * TIMEOUTS.timeout_ms)
        return poll(loop, *arguments)

    monkeypatch.setattr(StepLoop, "poll", stall_once)
    assert run.run().incarnations == 2 and stalled
