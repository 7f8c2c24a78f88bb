"""The data loaders in a run whose number of groups changes."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from support.data_world import FakeManager, Numbers, World

from torchft_plus.core.manager.training.outcome import RegistrationError
from torchft_plus.core.process.scaling import STARTING_GROUPS_VARIABLE
from torchft_plus.scripting.loaders.loader import CommittedDataLoader
from torchft_plus.scripting.loaders.stream import CommittedStream


class ScaledWorld(World):
    """Only the groups in ``running`` take steps."""

    steps = 0

    def start(self, group, knows=False):
        super().start(group, knows)
        manager = self.managers[group]
        manager.current_step = lambda: self.steps * manager.knows

    def step_of(self, running, **troubles):
        for group in running - self.data.keys():
            self.start(group)
        self.data = {group: self.data[group] for group in running}
        self.step(**troubles)
        self.steps += 1

    def counts(self):
        return Counter(sample for _, batch in self.trained for sample in batch.tolist())


@pytest.fixture
def make_world(monkeypatch):
    monkeypatch.setenv(STARTING_GROUPS_VARIABLE, "2")
    return lambda samples, epochs: ScaledWorld(
        4, lambda manager, _: CommittedDataLoader(manager, Numbers(samples), 3, epochs=epochs, groups=4)
    )


@pytest.mark.variants(ci=6)
@pytest.mark.parametrize("seed", range(20))
def test_every_sample_is_trained_on_once_per_epoch_whichever_groups_run(make_world, seed):
    draw = random.Random(seed)
    samples, running = draw.randrange(4, 120), {0, 1}
    world = make_world(samples, 3)
    while not world.ended:
        assert world.steps < 500
        if draw.random() < 0.15 and world.steps < 60:
            running = set(draw.sample(range(4), draw.randint(1, 4)))
        some = lambda: {group for group in running if draw.random() < 0.1}  # noqa: B023, E731
        world.step_of(running, refused=some(), late=some())
    assert world.counts() == dict.fromkeys(range(samples), 3)


@pytest.mark.parametrize("running", [{0}, {0, 1}, {0, 1, 2}, {1, 3}, {0, 1, 2, 3}])
def test_with_endless_epochs_no_share_falls_behind_and_no_step_is_idle(make_world, running):
    world = make_world(48, None)
    for _ in range(100):
        world.step_of(running)
        counts = world.counts()
        assert max(counts.values()) - min(counts[sample] for sample in range(48)) <= 2
    assert len(world.trained) == 100 * len(running)


@pytest.mark.parametrize(
    ("make", "starting", "kinds"),
    [
        (lambda manager: CommittedDataLoader(manager, Numbers(8), groups=4), "", ["fixed_split"]),
        (lambda manager: CommittedDataLoader(manager, Numbers(8), groups=4), "4", []),
        (lambda manager: CommittedStream(manager, [1], groups=4), "4", ["fixed_split"]),
        (lambda manager: CommittedStream(manager, [1], groups=4, epochs=None), "2", ["own_share"]),
    ],
)
def test_a_loader_that_does_not_support_scaling_reports_it(monkeypatch, make, starting, kinds):
    monkeypatch.setenv("TORCHFT_PLUS_LAUNCHED", "1")
    monkeypatch.setenv(STARTING_GROUPS_VARIABLE, starting)
    make(manager := FakeManager(0, {}, True))
    assert [kind for kind, _ in manager.events.emitted] == kinds


def test_a_stream_that_would_wait_for_missing_groups_is_rejected_at_the_start(monkeypatch):
    monkeypatch.setenv(STARTING_GROUPS_VARIABLE, "2")
    with pytest.raises(RegistrationError, match=r"launch\.max_replicas"):
        CommittedStream(FakeManager(0, {}, True), [1], groups=4)
