"""A group that returns to DiLoCo trains at the rates of the others. The oracle is the same scheduler in plain torch."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as lrs

from lighthouse.common.messages import Head
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import DiLoCo, Manager, ProcessGroupGloo
from torchft_plus.core.manager.control.system import System
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.scripting.watch.schedulers import schedulers_of
from torchft_plus.scripting.windows.rate_schedule import RateSchedule
from torchft_plus.state import StateRegistry

WINDOW, LATER = 4, 6


class Decay(lrs.LRScheduler):
    """Its state holds a function, so it cannot be sent."""

    def __init__(self, optimizer):
        self.rule = lambda rate, step: rate * step / (step + 1) if step else rate
        super().__init__(optimizer)

    def get_lr(self):
        return [self.rule(group["lr"], self.last_epoch) for group in self.optimizer.param_groups]


SCHEDULERS = {
    "not plain": Decay,
    "lambda": lambda o: lrs.LambdaLR(o, lambda n: min((n + 1) / 10, 10 / (n + 1))),
    "cosine": lambda o: lrs.CosineAnnealingLR(o, 50),
    "one cycle": lambda o: lrs.OneCycleLR(o, 0.2, total_steps=100),
    "sequential": lambda o: lrs.SequentialLR(
        o, [lrs.LinearLR(o, total_iters=14), lrs.MultiStepLR(o, [3, 9])], [14]
    ),
    "chained": lambda o: lrs.ChainedScheduler([lrs.ConstantLR(o, 0.5, 18), lrs.ExponentialLR(o, 0.97)]),
}


class Wrapper(torch.optim.Optimizer):
    """Another library's optimizer wrapper: it forwards the groups, and we know nothing else of it."""

    def __init__(self, inner):
        self._inner = inner

    @property
    def param_groups(self):
        return self._inner.param_groups

    @property
    def defaults(self):
        return self._inner.defaults

    def step(self):
        self._inner.step()


def adam(model=None):
    return torch.optim.Adam((model or nn.Linear(2, 1)).parameters(), lr=0.1)


def rates(optimizer):
    return optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["betas"]


def plain_rates(kind, steps):
    optimizer = adam()
    scheduler, found = SCHEDULERS[kind](optimizer), []
    for _ in range(steps):
        found.append(rates(optimizer))
        optimizer.step()
        scheduler.step()
    return found


class Group:
    def __init__(self, kind):
        self.optimizer, self.state = adam(), StateRegistry()
        self.scheduler = SCHEDULERS[kind](self.optimizer)
        self.schedule = RateSchedule("inner", [self.optimizer], self.state)
        self.schedule.follow([self.scheduler])
        self.rates = []

    def window(self, steps=WINDOW, outcome=None):
        """Train until a sync. Return its outcome, as if this group were the only contributor and had two ranks."""
        for step in range(steps):
            self.rates.append(rates(self.optimizer))
            self.optimizer.step()
            self.schedule.step_done()
            if step == steps - 1:
                scalars = {name: 2 * value for name, value in self.schedule.scalars().items()}
                outcome = outcome or StepOutcome(Head(), applied=True, scalars=scalars)
                self.schedule.committed(outcome)
            self.scheduler.step()
        return outcome


@pytest.mark.parametrize("kind", SCHEDULERS)
@pytest.mark.parametrize(("syncs_missed", "first_window"), [(0, 1), (2, 2), (1, WINDOW), (1, WINDOW + 2)])
def test_a_joiner_has_the_rates_of_plain_torch(kind, syncs_missed, first_window):
    donor, joiner = Group(kind), Group(kind)
    for _ in range(3):
        donor.window()
    joiner.state.apply_values(donor.state.snapshot().values)
    for _ in range(syncs_missed):
        scalars = donor.window().scalars
        joiner.schedule.committed(StepOutcome(Head(), applied=True, catching_up=True, scalars=scalars))
    joiner.schedule.take_over(in_step=False)
    joiner.window(first_window, donor.window())
    joiner.window()
    expected = plain_rates(kind, 40)[(3 + syncs_missed) * WINDOW :]
    assert joiner.rates == expected[:first_window] + expected[WINDOW : 2 * WINDOW]
    assert donor.rates == plain_rates(kind, len(donor.rates))


def test_a_group_refused_in_mid_run_continues_at_the_rates_of_the_others():
    donor, late = Group("cosine"), Group("cosine")
    late.window()
    for _ in range(5):
        donor.window()
    late.optimizer.step()
    late.schedule.step_done()
    late.state.apply_values(donor.state.snapshot().values)
    late.schedule.take_over(in_step=True)
    late.scheduler.step()
    late.window(outcome=donor.window())
    assert late.rates[-WINDOW:] == plain_rates("cosine", 6 * WINDOW)[-WINDOW:]


def test_a_schedule_that_follows_a_metric_is_transferred_unchanged():
    schedules = []
    for _ in range(2):
        optimizer, state = adam(), StateRegistry()
        schedule = RateSchedule("inner", [optimizer], state)
        schedule.follow([lrs.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)])
        schedules.append((optimizer, state, schedule))
    (_, served, donor), (optimizer, received, joiner) = schedules
    for loss in (1.0, 2.0, 3.0):
        donor.schedulers[0].step(loss)
    donor.committed(StepOutcome(Head(), applied=True))
    received.apply_values(served.snapshot().values)
    joiner.take_over(in_step=False)
    assert (rates(optimizer)[0], joiner.schedulers[0].best) == (0.025, 1.0)


def test_a_scheduler_behind_any_wrappers_is_found():
    optimizer, other = adam(), adam()
    scheduler, _stranger = lrs.StepLR(Wrapper(Wrapper(optimizer)), 3), lrs.StepLR(Wrapper(other), 3)
    assert schedulers_of([optimizer]) == [scheduler]
    assert schedulers_of([Wrapper(optimizer)]) == [scheduler]


class Trainer:
    """One group's script. It notes its inner rates by window, and the rate of each outer step."""

    def __init__(self, address, name, variant):
        self.manager = Manager(
            ProcessGroupGloo(),
            lighthouse_addr=address,
            replica_id=name,
            rank=0,
            world_size=1,
            timeout=timedelta(seconds=20),
        )
        self.variant, self.windows, self.outer_rates, self.contributed = variant, {}, {}, {}

    def train(self, progress, done, pause_s=0.005, started=None):
        """``progress`` is set after seven syncs. The barrier ``started`` is awaited after the first inner step."""
        manager, variant, model = self.manager, self.variant, nn.Linear(2, 1)
        optimizer, outer, schedulers = adam(model), adam(model), []
        if variant in ("wrapped", "callables", "not plain"):
            schedulers = [SCHEDULERS["not plain" if variant == "not plain" else "lambda"](Wrapper(optimizer))]
        outer_scheduler = SCHEDULERS["cosine"](outer) if variant in ("outer", "outer hook") else None
        if variant == "callables":
            manager.set_state_dict_fns(lambda state: None, lambda: {"windows": local.state_dict()})
        outer.register_step_pre_hook(
            lambda *_: self.outer_rates.update({manager.current_step(): rates(outer)})
        )
        if variant == "outer hook":
            outer.register_step_post_hook(lambda *_: outer_scheduler.step())
        try:
            with DiLoCo(manager, [model], optimizer, outer, WINDOW) as local:
                if variant == "outer made late":
                    outer_scheduler = SCHEDULERS["cosine"](outer)
                optimizer.register_step_pre_hook(
                    lambda *_: self.windows.setdefault(manager.current_step(), []).append(rates(optimizer))
                )
                deadline, last_sync = time.monotonic() + 60, 0
                for step in itertools.count():
                    if done.is_set() or time.monotonic() > deadline:
                        break
                    if (variant, step) in (("made late", 0), ("made later", LATER)):
                        schedulers = [SCHEDULERS["lambda"](optimizer)]
                    if variant == "by hand":
                        optimizer.param_groups[0]["lr"] = 0.1 / (1 + step)
                    optimizer.zero_grad()
                    model(torch.ones(2)).sum().backward()
                    optimizer.step()
                    for scheduler in schedulers:
                        scheduler.step()
                    if manager.current_step() != last_sync:
                        last_sync = manager.current_step()
                        if manager.last_outcome is not None:
                            self.contributed[last_sync] = manager.last_outcome.contributed
                        if variant in ("outer", "outer made late"):
                            outer_scheduler.step()
                    if len(self.windows) > 7:
                        progress.set()
                    if started is not None and step == 0:
                        started.wait(60)
                    time.sleep(pause_s)
        finally:
            manager.shutdown()
        return self


def join(variant):
    """Return a group that has joined a running job."""
    started, done = threading.Event(), threading.Event()
    with LighthouseServer("127.0.0.1:0", 1, expected_replicas=1) as lighthouse, ThreadPoolExecutor() as pool:
        first = pool.submit(Trainer(lighthouse.address(), "first", variant).train, started, done)
        try:
            assert started.wait(60)
            second = Trainer(lighthouse.address(), "second", variant).train(done, done)
        finally:
            done.set()
        first.result(60)
    assert min(second.windows) >= 7 and len(second.windows) > 7
    return second


def warnings_in(caplog):
    return [record for record in caplog.records if record.name == DiLoCo.__module__]


@pytest.mark.filterwarnings("ignore:Detected call")  # The loop steps the optimizer without its wrapper.
@pytest.mark.parametrize("variant", ["wrapped", "made late", "callables", "not plain"])
def test_a_group_that_joins_a_running_job_trains_at_its_rates(variant, caplog):
    windows = join(variant).windows
    expected = plain_rates(variant if variant in SCHEDULERS else "lambda", (max(windows) + 1) * WINDOW)
    for sync, found in windows.items():
        assert found == expected[sync * WINDOW :][: len(found)], sync
    assert not warnings_in(caplog)


def test_a_scheduler_that_is_made_during_training_is_followed_from_its_first_sync():
    windows = join("made later").windows
    expected = [None] * LATER + plain_rates("lambda", (max(windows) + 1) * WINDOW)
    for sync in sorted(windows)[-3:]:
        assert windows[sync] == expected[sync * WINDOW :][: len(windows[sync])], sync


def test_a_rate_that_cannot_be_followed_is_reported_once(caplog):
    join("by hand")
    assert len(warnings_in(caplog)) == 1


@pytest.mark.filterwarnings("ignore:Detected call")
@pytest.mark.parametrize("variant", ["outer", "outer hook", "outer made late"])
def test_a_joiner_steps_the_outer_optimizer_at_the_rates_of_plain_torch(variant, monkeypatch):
    def slow_fetch(*arguments, fetch=System.fetch_state, **keywords):
        report = fetch(*arguments, **keywords)
        time.sleep(0.15)  # The joiner records the syncs of this time.
        return report

    monkeypatch.setattr(System, "fetch_state", staticmethod(slow_fetch))
    second = join(variant)
    expected = plain_rates("cosine", max(second.outer_rates))
    counted = [sync for sync, contributed in second.contributed.items() if contributed]
    assert len(counted) >= 3 and counted == list(range(counted[0], max(second.contributed) + 1))
    # The other variants cannot be replayed. The check of the recovery finds that before the group counts.
    for sync in second.outer_rates if variant == "outer" else counted:
        assert second.outer_rates[sync] == expected[sync - 1], sync


def test_groups_that_start_together_all_count_in_the_first_sync():
    """Their initial weights differ, so one fetches the other's within the first window. Each takes a turn as the slow one."""
    for slow in ("a", "b"):
        done, started = threading.Event(), threading.Barrier(2)
        with LighthouseServer("127.0.0.1:0", 2) as lighthouse, ThreadPoolExecutor() as pool:
            trainers = {name: Trainer(lighthouse.address(), name, "") for name in "ab"}
            runs = [
                pool.submit(one.train, done, done, 0.02 * (name == slow), started)
                for name, one in trainers.items()
            ]
            assert [run.result(90).contributed[1] for run in runs] == [True, True]
