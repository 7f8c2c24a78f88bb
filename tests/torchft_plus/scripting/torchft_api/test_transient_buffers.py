"""Non-persistent buffers start from one group's values, as under DDP, and those that differ later are made equal."""

import json

import pytest
import torch
from support.small_loops import backward, both, net, sgd
from torch import nn

from torchft_plus import DistributedDataParallel, Head

STEPS = 6


class Features(nn.Module):
    def __init__(self, seed, in_forward=lambda *_: None):
        super().__init__()
        self.inner, self.in_forward = net(), in_forward
        drawn = torch.randn(4, 4, generator=torch.Generator().manual_seed(seed))
        self.register_buffer("frequencies", drawn.T, persistent=False)
        self.register_buffer("positions", torch.arange(4).expand(2, -1), persistent=False)
        self.register_buffer("cache", torch.zeros(1), persistent=False)
        self.register_buffer("unused", None, persistent=False)

    def forward(self, inputs):
        self.in_forward(self, inputs)
        return self.inner((inputs @ self.frequencies).sin())


def train(manager, model, rank, **options):
    """Take steps until both groups have contributed to ``STEPS`` of them."""
    wrapped, optimizer, together = DistributedDataParallel(manager, model, **options), sgd(manager, model), 0
    while together < STEPS:
        optimizer.zero_grad()
        backward(wrapped, 1.0 + rank)
        optimizer.step()
        together += manager.last_outcome.contributors == 2
    return model


@pytest.fixture
def reported(tmp_path, monkeypatch):
    """Returns a function that lists the texts of the first group's reservations about buffers."""
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))

    def reported():
        events = map(json.loads, (tmp_path / "replica_0.0.jsonl").read_text().splitlines())
        return [event["text"] for event in events if event.get("code") == "buffers_differ"]

    return reported


def test_all_groups_get_the_first_groups_buffer(reported):
    found = both(lambda manager, rank: train(manager, Features(rank), rank).frequencies)
    torch.testing.assert_close(found, [Features(0).frequencies] * 2, rtol=0, atol=0)
    assert not reported()


@pytest.mark.parametrize("options", [{"buffers": "local"}, {"broadcast_buffers": False}], ids=str)
def test_buffers_can_stay_local(reported, options):
    def write(model, inputs):
        model.cache.fill_(inputs.mean())

    models = both(lambda manager, rank: train(manager, Features(rank, write), rank, **options))
    found = [model.frequencies for model in models]
    torch.testing.assert_close(found, [Features(rank).frequencies for rank in range(2)], rtol=0, atol=0)
    assert [model.cache.item() for model in models] == [1.0, 2.0]
    assert not reported()


def test_a_cache_keeps_its_own_shape(reported):
    def grow(model, inputs):
        model.cache = torch.ones(1 + int(inputs[0, 0]))

    assert both(lambda manager, rank: len(train(manager, Features(rank, grow), rank).cache)) == [2, 3]
    assert not reported()


def write_late(model, inputs):
    model.forwards = getattr(model, "forwards", 0) + 1
    if model.forwards > 4:
        model.cache.data.add_(inputs.mean())


@pytest.mark.policy("buffers_differ")
@pytest.mark.parametrize(
    ("seeds", "first_step", "in_forward", "name"),
    [
        ((0, 0), 28, write_late, "cache"),
        ((0, 1), 20, lambda *_: None, "frequencies"),
    ],
    ids=["written late and without a trace", "drawn after a resume"],
)
def test_a_buffer_that_differs_is_reported_once_and_made_equal(reported, seeds, first_step, in_forward, name):
    def run(manager, rank):
        manager.restore_commit(Head(first_step))
        model = train(manager, Features(seeds[rank], in_forward), rank)
        assert manager.events.unaccepted == ["buffers_differ"]
        return getattr(model, name)

    torch.testing.assert_close(*both(run), rtol=0, atol=0)
    [text] = reported()
    assert f"buffer {name!r} has differed" in text and "persistent=True" in text


def test_constants_are_neither_saved_nor_sent_with_each_step(manager, monkeypatch):
    model, notes = Features(0), []
    wrapped, optimizer = DistributedDataParallel(manager, model), sgd(manager, model)
    encode = manager._job.step.notes.encode
    monkeypatch.setattr(
        manager._job.step.notes, "encode", lambda observed: notes.append(observed) or encode(observed)
    )
    for _ in range(20):
        optimizer.zero_grad()
        backward(wrapped)
        optimizer.step()
    with_buffers = [step for step, names in enumerate(notes) if any("buffer" in name for name in names)]
    assert with_buffers == [0, 1, 2, 4, 8, 16] and not wrapped.reducer.kept_buffers()
    manager.ensure_step()
    assert {name.partition("/")[0] for name, _ in manager.state.snapshot_of_boundary().entries} == {"model"}
