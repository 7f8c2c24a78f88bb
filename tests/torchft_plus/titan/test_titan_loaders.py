"""With a constant batch, each virtual rank gets the same batches as in the stock job, whichever group loads them."""

import itertools
import os
import random
from types import SimpleNamespace

import pytest
import torch

from torchft_plus.titan.training.constant_batch import VirtualGroupReaders
from torchft_plus.titan.training.data import GroupPlace, VirtualGroup
from torchft_plus.titan.training.loaders import VirtualGroupLoaders
from torchft_plus.titan.training.reader import VirtualGroupReader


class Loader:
    """Finds its own rank, and fills one tensor for every batch."""

    noise = 0.0

    def __init__(self):
        self.rank = int(os.environ["RANK"])
        self.buffer = torch.zeros(4)
        self.position = 0
        self.stage = 0
        self.offset = 0

    def set_level(self, level):
        self.offset = 10 * level + self.rank

    def __iter__(self):
        while True:
            self.position += 1
            index = self.position * int(os.environ["WORLD_SIZE"]) + self.rank
            yield self.buffer.copy_(
                torch.tensor([index, self.stage, self.offset, self.noise * random.random()])
            )

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def curriculum(loader, step):
    loader.stage = step // 2
    if step in (1, 5):
        loader.set_level(step)


class Group:
    """One of two groups. ``states`` are the reader states of the run."""

    def __init__(self, index, states):
        virtual_group = VirtualGroup(index, 2)
        loaders = VirtualGroupLoaders(lambda _: Loader(), virtual_group, GroupPlace(0, 1, 1), stands_in=True)
        table = SimpleNamespace(reader_state_every=16, skip_data="")
        self.events = []
        events = SimpleNamespace(emit=lambda kind, **fields: self.events.append(fields))
        differences = SimpleNamespace(
            accepted=(), report=lambda reservation, *_, **__: self.events.append(reservation)
        )
        job = SimpleNamespace(differences=differences)
        self.context = SimpleNamespace(
            manager=SimpleNamespace(reader_states=states, positions={}, events=events, __job__=lambda: job),
            has_other_loader=False,
            batches_per_step=2,
            joined=None,
            plugin=SimpleNamespace(fault_tolerance=table),
            port=SimpleNamespace(
                loader=loaders.own,
                loader_state=lambda loader: loader,
                timed=iter,
                close_loader=lambda loader: None,
                may_reuse_memory=lambda loader: True,
                pipeline_batches=1,
            ),
            virtual_group=virtual_group,
            loaders=loaders,
        )
        self.readers = VirtualGroupReaders(
            self.context, lambda: 2, VirtualGroupReader(self.context, loaders.own, virtual_group)
        )

    def step(self, step, virtual_groups):
        self.context.all_positions = {"0": 2 * step, "1": 2 * step}
        self.readers.step_begins(virtual_groups)
        curriculum(self.context.port.loader, step)
        self.readers.note_changes()
        batches = [
            batch
            for virtual_group in virtual_groups
            for [batch] in self.readers.load(virtual_group, 2 * step, 2)
        ]
        self.context.manager.reader_states.update(self.readers.states())
        self.readers.reservations.contributed()
        return [batch.tolist() for batch in batches]


def run_with_a_death():
    states = {}
    survivor, victim = Group(0, states), Group(1, states)
    steps = [survivor.step(step, [0]) + victim.step(step, [1]) for step in range(4)]
    return survivor, steps + [survivor.step(step, [0, 1]) for step in range(4, 8)]


def test_a_further_loader_follows_the_trainers_own(monkeypatch):
    survivor, steps = run_with_a_death()
    expected = [[] for _ in steps]
    monkeypatch.setenv("WORLD_SIZE", "2")
    for rank in "01":
        monkeypatch.setenv("RANK", rank)
        loader = Loader()
        for step, batches in enumerate(expected):
            curriculum(loader, step)
            batches += [batch.tolist() for batch in itertools.islice(loader, 2)]
    assert steps == expected
    assert survivor.context.port.loader.position == 16
    assert not survivor.events


def test_a_loader_that_does_not_repeat_its_batches_is_named_in_a_reservation(monkeypatch):
    monkeypatch.setattr(Loader, "noise", 1.0)
    survivor, _ = run_with_a_death()
    [reservation] = survivor.events
    assert "(Loader)" in reservation.text
    assert not survivor.readers.reservations.is_repeatable


@pytest.mark.parametrize("virtual_group", [0, 1], ids=["own", "further"])
def test_a_loader_that_has_failed_to_open_is_replaced(virtual_group, monkeypatch):
    group = Group(0, {})
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(Loader, "__iter__", lambda self: (1 / at for at in (1, 0)))
        group.readers.prepare(virtual_group, 4)
    group.readers.prepare(virtual_group, 4)
    assert [batch[0] for batch in group.step(2, [virtual_group])] == [10 + virtual_group, 12 + virtual_group]


def test_the_helper_thread_leaves_the_trainers_loader_alone():
    group = Group(0, {})
    group.readers.open_ahead(0, 4)
    assert [batch[0] for batch in group.step(2, [0])] == [10, 12]
    assert group.context.port.loader.position == 0


def test_a_second_failure_of_a_group_builds_no_further_loader(monkeypatch):
    survivor, steps = run_with_a_death()
    monkeypatch.delattr(VirtualGroupLoaders, "further")
    survivor.step(8, [0])
    assert survivor.step(9, [0, 1])[-1][0] == steps[-1][-1][0] + 8


@pytest.mark.parametrize("stages", [1, 2])
def test_a_loader_sees_the_rank_that_torchtitans_mesh_gives_it(stages):
    mesh = torch.arange(3 * 4).reshape(stages, 3, -1)
    for group in range(3):
        places = [GroupPlace(rank, 4, stages).in_stock_job(VirtualGroup(group, 3)) for rank in range(4)]
        assert places == [(rank, 12) for rank in mesh[:, group].flatten().tolist()]
