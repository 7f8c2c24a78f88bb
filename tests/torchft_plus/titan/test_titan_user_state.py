"""What torchtitan's checkpoint would restore of the user's objects reaches a returning group, and a halted run's save."""

import json
import signal
import threading
from contextlib import closing
from pathlib import Path

import pytest
import titan_runs
import torch
from in_process import CONSTANT, accepting, saved_steps, saving

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.config import ConfigError
from torchft_plus.titan.stock.user_state import NAME

pytestmark = [pytest.mark.titan, pytest.mark.timeout(900)]
in_one_process = pytest.mark.torchtitan("0.4", "0.5")


class Counter:
    def __init__(self):
        self.count = 0

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state_dict):
        self.count = state_dict["count"]


def adding_count(stock):
    class Counting(stock):
        count = 0

        def state_dict(self):
            return super().state_dict() | {"count": self.count}

        def load_state_dict(self, state_dict):
            super().load_state_dict(state_dict)
            self.count = state_dict["count"]

    return Counting


@pytest.fixture
def customized(job, monkeypatch):
    """``customized(engine=..., optimizers=...)`` gives the next trainer the subclasses that these functions derive."""
    from torchtitan.components.optim import Optim, OptimizersContainer
    from torchtitan.trainer import Trainer

    def customize(engine=None, trainer=None, optimizers=None, optim=None):
        if engine:
            monkeypatch.setattr(Trainer, "engine_cls", engine(Trainer.engine_cls))
        for kind, derive in ((Trainer, trainer), (OptimizersContainer, optimizers), (Optim, optim)):
            if derive:
                monkeypatch.setattr(kind.Config, "_owner", derive(kind))

    return customize


def joined(job, *flags):
    group = job.build(4, *flags)
    group.engine.load_checkpoint()
    return group


@in_one_process
def test_a_stock_trainer_has_no_such_state(job):
    assert NAME not in joined(job, saving(2)).manager.state.sources


@in_one_process
@pytest.mark.parametrize("flags", [[], [saving(2)]], ids=["without checkpoints", "with checkpoints"])
def test_each_owner_gets_its_state_back_and_the_data_stays_where_it_is(job, customized, flags):
    counter, plain = Counter(), {"tensor": torch.zeros(2), "names": []}

    def engine(stock):
        class Engine(adding_count(stock)):
            def initialize(self, extra_states, **named):
                super().initialize(extra_states=extra_states | {"counter": counter, "plain": plain}, **named)

        return Engine

    def trainer(stock):
        class Trainer(stock):
            count = 0

            def state_dict(self):
                return {
                    "count": self.count,
                    "engine": self.engine.state_dict(),
                    "data": self.dataloader.state_dict(),
                }

            def load_state_dict(self, state_dict):
                self.count = state_dict["count"]
                self.engine.load_state_dict(state_dict["engine"])
                self.dataloader.load_state_dict(state_dict["data"])

        return Trainer

    def optim(stock):
        methods = {"count": 0, "state_dict": Counter.state_dict, "load_state_dict": Counter.load_state_dict}
        return type("Optim", (stock,), methods | {"__module__": __name__})

    customized(engine, trainer, adding_count, optim)
    group = joined(job, *flags)
    owners = [counter, group.trainer, group.engine, group.engine.optim, group.engine.optim.optimizers]
    source = group.manager.state.sources[NAME]
    for count, owner in enumerate(owners, 1):
        owner.count = count
    plain["tensor"] += 1
    plain["names"].append("first")
    sent = source.capture_boundary()
    assert not sent.entries and "dp_rank" not in json.dumps(sent.values)

    for owner in owners:
        owner.count = 0
    plain["tensor"].zero_()
    plain["names"].clear()
    source.apply_values(sent.values)
    assert not source.lost and [owner.count for owner in owners] == [1, 2, 3, 4, 5]
    assert (plain["tensor"].tolist(), plain["names"]) == ([1, 1], ["first"])
    assert not any(optimizer.state for optimizer in group.engine.optim.optimizers)


@in_one_process
@pytest.mark.policy("state_not_restored")
def test_a_value_that_cannot_be_sent_is_refused_before_the_first_step_unless_accepted(job, customized):
    def engine(stock):
        class Engine(stock):
            def state_dict(self):
                return super().state_dict() | {"lock": threading.Lock()}

        return Engine

    customized(engine)
    group = job.build(2)
    with pytest.raises(ConfigError, match=r"could not receive the state of the engine: .*/lock is a _thread"):
        group.train()
    assert not group.attempts
    assert job.train(2, accepting("state_not_restored")).state.step == 2


@in_one_process
@pytest.mark.policy("trainer_not_followed")
def test_a_run_that_stops_within_a_step_saves_the_state_of_its_last_commit(job, customized):
    def trainer(stock):
        class Trainer(stock):
            def train_step(self, batches):
                self.engine.count += 1
                super().train_step(batches)

        return Trainer

    def halt(group):
        group.trainer.ft_session.context.report(Reservation(Code.TRAINER_NOT_FOLLOWED, "a test"), "a test")

    customized(adding_count, trainer)
    job.train(5, CONSTANT, saving(10), faults={3: halt})
    assert saved_steps() == [2]
    assert joined(job, CONSTANT, saving(10)).engine.count == 2


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.parametrize("kind", ["plain", "sharded", "diloco"])
def test_a_killed_group_returns_with_the_state_of_its_trainer(tmp_path, monkeypatch, kind):
    """The state has a counter, a timer and a sum that follows the weights, and in one case a DTensor."""
    monkeypatch.setattr(titan_runs, "PROCESS", Path(__file__).with_name("user_trainer.py"))
    steps, flags, variables = 40, [], {}
    if kind == "diloco":
        flags = ["--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=4"]
    with closing(titan_runs.Runs(tmp_path)) as runs:
        if kind == "sharded":
            runs.text += "[checkpoint]\nenable = true\n"
            variables["TITAN_SHARDED"] = "1"

        def start(name, group, **more):
            return runs.start(
                name, steps, *flags, groups=2, REPLICA_ID=f"replica_{group}", **variables, **more
            )

        runs.start_lighthouse(expected=2)
        survivor = start("survivor", 0)
        assert start("victim", 1, TITAN_DIE_IN_STEP="3").wait(400) == -signal.SIGKILL, runs.tails()
        again = start("again", 1)
        assert [survivor.wait(400), again.wait(100)] == [0, 0], runs.tails()
        assert (tmp_path / "back").exists() and runs.result("again") == runs.result("survivor")
        assert not runs.events("replica_0", "divergence")
    expected, returned = (
        json.loads((tmp_path / f"{name}.state").read_text()) for name in ("survivor", "again")
    )
    assert (returned["updates"], returned["recent"]) == (steps, [steps - 2, steps - 1, steps])
    if kind != "diloco":  # There each group has its own weights between two syncs.
        assert returned == expected
