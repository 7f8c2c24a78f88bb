"""A group that returns to DiLoCo trains at the rates of the others. The oracle is the same scheduler in plain torch."""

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
from torchft_plus import LocalSGD, Manager, ProcessGroupGloo
from torchft_plus.manager.training.outcome import StepOutcome
from torchft_plus.semi_sync.inner_schedule import InnerSchedule
from torchft_plus.state import StateRegistry
from torchft_plus.state.model.schedulers import schedulers_of

WINDOW = 4
SCHEDULERS = {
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
        self.schedule = InnerSchedule(self.optimizer, self.state)
        self.schedule.follow([self.scheduler])
        self.rates = []

    def window(self, steps=WINDOW, outcome=None):
        """Train until a sync. Return its outcome, as if this group were the only contributor and had two ranks."""
        for step in range(steps):
            self.rates.append(rates(self.optimizer))
            self.optimizer.step()
            self.schedule.inner_step_done()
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


def test_a_group_that_was_refused_in_mid_run_goes_on_at_the_rates_of_the_others():
    donor, late = Group("cosine"), Group("cosine")
    late.window()
    for _ in range(5):
        donor.window()
    late.optimizer.step()
    late.schedule.inner_step_done()
    late.state.apply_values(donor.state.snapshot().values)
    late.schedule.take_over(in_step=True)
    late.scheduler.step()
    late.window(outcome=donor.window())
    assert late.rates[-WINDOW:] == plain_rates("cosine", 6 * WINDOW)[-WINDOW:]


def test_a_schedule_that_follows_a_metric_arrives_as_it_is():
    schedules = []
    for _ in range(2):
        optimizer, state = adam(), StateRegistry()
        schedule = InnerSchedule(optimizer, state)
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


def train(address, name, variant, progress, done):
    """Return the rates of this group's inner steps by window. ``progress`` is set after five syncs."""
    manager = Manager(
        ProcessGroupGloo(),
        lighthouse_addr=address,
        replica_id=name,
        rank=0,
        world_size=1,
        timeout=timedelta(seconds=20),
    )
    model = nn.Linear(2, 1)
    optimizer, windows = adam(model), {}
    scheduler = None if variant == "made late" else SCHEDULERS["lambda"](Wrapper(optimizer))
    if variant == "callables":
        manager.set_state_dict_fns(lambda state: None, lambda: {"windows": local.state_dict()})
    try:
        with LocalSGD(manager, model, optimizer, WINDOW) as local:
            scheduler = scheduler or SCHEDULERS["lambda"](optimizer)
            optimizer.register_step_pre_hook(
                lambda *_: windows.setdefault(manager.current_step(), []).append(rates(optimizer))
            )
            deadline = time.monotonic() + 60
            while not done.is_set() and time.monotonic() < deadline:
                optimizer.zero_grad()
                model(torch.ones(2)).sum().backward()
                optimizer.step()
                scheduler.step()
                if len(windows) > 5:
                    progress.set()
                time.sleep(0.005)
    finally:
        manager.shutdown()
    return windows


@pytest.mark.filterwarnings("ignore:Detected call")  # The loop steps the optimizer without its wrapper.
@pytest.mark.parametrize("variant", ["wrapped", "made late", "callables"])
def test_a_group_that_joins_a_running_job_trains_at_its_rates(variant):
    started, done = threading.Event(), threading.Event()
    with LighthouseServer("127.0.0.1:0", 1, expected_replicas=1) as lighthouse, ThreadPoolExecutor() as pool:
        first = pool.submit(train, lighthouse.address(), "first", variant, started, done)
        try:
            assert started.wait(60)
            second = train(lighthouse.address(), "second", variant, done, done)
        finally:
            done.set()
        first.result(60)
    expected = plain_rates("lambda", (max(second) + 1) * WINDOW)
    assert min(second) >= 5
    assert len(second) > 5
    for sync, found in second.items():
        assert found == expected[sync * WINDOW :][: len(found)], sync
