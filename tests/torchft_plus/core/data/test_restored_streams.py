"""A stream that is restored in a new process gives the batches of an uninterrupted loop, or reports that it cannot."""

import itertools
import random

import datasets
import numpy as np
import pytest
import torch
from support.data_world import FakeManager
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from torchft_plus.core.data.checks.batch_digest import contents_of
from torchft_plus.core.data.streams.checked_reader import CheckedReader
from torchft_plus.data import CommittedStream


def hugging_face(count=120):
    return datasets.Dataset.from_dict({"id": list(range(count))}).to_iterable_dataset(num_shards=3)


def shuffled():
    return hugging_face().shuffle(seed=1, buffer_size=10)


class Looping(IterableDataset):
    """Loops over a Hugging Face stream by itself."""

    def __init__(self):
        self.stream = hugging_face()

    def __iter__(self):
        while True:
            yield from self.stream

    def state_dict(self):
        return self.stream.state_dict()

    def load_state_dict(self, state):
        self.stream.load_state_dict(state)


class Blocks:
    """Its state holds the rest of the current block but not the generator, so the loss shows up to 40 batches later."""

    def __init__(self):
        self.rest, self.generator, self.reads = [], random.Random(0), 0

    def __iter__(self):
        while True:
            self.rest = self.rest or [self.generator.random() for _ in range(40)]
            self.reads += 1
            yield {"id": self.rest.pop()}

    def state_dict(self):
        return {"rest": self.rest}

    def load_state_dict(self, state):
        self.rest, self.generator = state["rest"], random.Random(0)


def ids(batch):
    return np.asarray(batch["id"]).tolist()


def run(make, lives, **options):
    """Train for each number of steps in ``lives`` with a new loader. Return the batches and the events."""
    positions, kept, trained, events = {}, {}, [], []
    for steps in lives:
        manager, loader = FakeManager(0, positions, knows=False), make()
        data = CommittedStream(manager, loader, groups=1, reader_state_every=5, **{"epochs": None, **options})
        data.plan_seek()()  # A new process starts reading before it learns its position.
        manager.knows, manager.reader_states = True, kept
        for batch in itertools.islice(data, steps):
            trained.append(ids(batch))
            kept.update({name: list(state) for name, state in data.states().items()})
            positions.update(data.positions())
            data.step_ended()
        events += manager.events.emitted
        data.close()
        if isinstance(loader, StatefulDataLoader):
            loader.load_state_dict({})  # End its workers now: the garbage collector would wait 5 s for each.
    return trained, events


def uninterrupted(loader, count):
    def epoch(number):
        if hasattr(loader, "set_epoch"):
            loader.set_epoch(number)
        return loader

    batches = itertools.chain.from_iterable(map(epoch, itertools.count()))
    return [ids(batch) for batch in itertools.islice(batches, count)]


LOADERS = {
    "in order": lambda: StatefulDataLoader(hugging_face(), batch_size=2),
    "shuffle buffer": lambda: StatefulDataLoader(shuffled(), batch_size=2),
    "no loader": shuffled,
    "looping dataset": lambda: StatefulDataLoader(Looping(), batch_size=2),
    "late loss": Blocks,
    "no state": lambda: DataLoader(
        [{"id": n} for n in range(50)], shuffle=True, generator=torch.Generator().manual_seed(0)
    ),
    "generator": lambda: ({"id": n} for n in range(1000)),
}


@pytest.mark.each_row_once
@pytest.mark.parametrize("lives", [(3, 52, 62, 60), (60, 1, 57, 60)])
@pytest.mark.parametrize("kind", LOADERS)
def test_restarts_do_not_change_the_batches(kind, lives):
    trained, events = run(LOADERS[kind], lives)
    assert trained == uninterrupted(LOADERS[kind](), sum(lives))
    assert events == []


@pytest.mark.variants(ci=1)
@pytest.mark.e2e
@pytest.mark.parametrize("dataset", [hugging_face, Looping])
def test_workers_read_whole_epochs_after_a_restart(dataset):
    def make():
        return StatefulDataLoader(
            dataset(), batch_size=2, num_workers=1, persistent_workers=True, multiprocessing_context="fork"
        )

    assert run(make, (55, 80)) == (uninterrupted(make(), 135), [])


def test_a_finite_run_keeps_its_number_of_epochs():
    trained, events = run(LOADERS["shuffle buffer"], (65, 50, 1000), epochs=3)
    assert (trained, events) == (uninterrupted(LOADERS["shuffle buffer"](), 180), [])


@pytest.mark.parametrize("is_supported", [False, True])
def test_a_lossy_state_rereads_only_the_current_epoch(monkeypatch, is_supported):
    """The state is lossy with a version of datasets whose shuffle buffer cannot be restored."""
    monkeypatch.setattr("torchft_plus.core.data.streams.exact_shuffle.is_exact", lambda: is_supported)
    read = []

    def make():
        read.clear()
        return StatefulDataLoader(shuffled().map(lambda row: read.append(row) or row), batch_size=2)

    run(make, (5 * 60 + 55, 1))
    assert len(read) < 2 * 55 if is_supported else 2 * 55 < len(read) < 2 * 2 * 60


def test_an_unseeded_shuffle_is_restored_from_the_state():
    torch.manual_seed(0)
    rows = [{"id": n} for n in range(70)]
    trained, events = run(lambda: StatefulDataLoader(rows, shuffle=True), (10, 50, 20, 50, 80))
    assert [sorted(trained[at : at + 70]) for at in (0, 70, 140)] == [[[n] for n in range(70)]] * 3
    assert events == []


@pytest.mark.each_row_once
@pytest.mark.parametrize("kind", [StatefulDataLoader, DataLoader])
@pytest.mark.parametrize("dataset", [hugging_face, shuffled])
@pytest.mark.parametrize("dtype", [torch.float32, torch.uint8])
def test_random_augmentation_loses_no_sample(kind, dataset, dtype):
    noise, read = torch.Generator().manual_seed(0), []

    def augment(rows):
        read.append(rows)
        image = torch.randint(255, (2, 3, 3), generator=noise).to(dtype)
        return {"id": torch.tensor([row["id"] for row in rows]), "image": image}

    def make():
        read.clear()
        return kind(dataset(), batch_size=2, collate_fn=augment)

    expected = uninterrupted(make(), 177)
    assert run(make, (3, 52, 62, 60)) == (expected, [])


def test_random_augmentation_does_not_cause_the_epoch_to_be_read_again():
    noise, read = random.Random(0), []

    def make():
        read.clear()
        return StatefulDataLoader(
            range(1000), collate_fn=lambda rows: read.append(rows) or {"id": rows, "noise": noise.random()}
        )

    assert run(make, (600, 1)) == ([[n] for n in range(601)], [])
    assert len(read) < 150


def test_constant_labels_do_not_hide_changed_samples():
    noise = random.Random(0)
    _, events = run(
        lambda: StatefulDataLoader(range(200), collate_fn=lambda _: {"id": noise.random(), "mask": [1]}),
        (70, 1),
    )
    assert [kind for kind, _ in events] == ["samples_lost"]


def test_only_a_stream_that_cannot_be_reproduced_is_reported():
    noise = random.Random(0)

    def make():
        return StatefulDataLoader(
            range(200), collate_fn=lambda rows: {"id": rows, "masked": noise.randrange(99)}
        )

    trained, events = run(make, (70, 10))
    assert trained == [[n] for n in range(80)]
    assert [(kind, fields["start"], fields["end"]) for kind, fields in events] == [("samples_lost", 0, 70)]
    assert run(make, (70, 10), identify=lambda batch: batch["id"]) == (trained, [])


@pytest.mark.parametrize(
    "make",
    [
        lambda n: torch.full((300, 300), n).t(),
        lambda n: torch.tensor(n, dtype=torch.bfloat16),
        lambda n: torch.eye(3).mul(n).to_sparse(),
        lambda n: np.array([n, "a"], dtype=object),
        lambda n: {"text": [f"sample {n}"], "opaque": object()},
        lambda n: ([1, n], b"x"),
    ],
)
def test_fingerprints_follow_the_contents(make):
    assert (
        contents_of(make(1)).digest(5, 0)
        == contents_of(make(1)).digest(5, 0)
        != contents_of(make(2)).digest(5, 0)
    )


def test_seeking_forward_continues_reading_and_stops_at_the_end_of_the_data():
    read = []
    loader = StatefulDataLoader(range(10), collate_fn=lambda rows: read.extend(rows) or rows)
    reader = CheckedReader(loader, "data", print, saver=loader, epochs=1, note_every=1, state_every=1)
    for position in (5, 8, 2):
        reader.seek(position)
        assert next(reader) == ([position], 0)
    assert read == [*range(9), *range(3)]
    reader.seek(12)
    assert reader.position == 10
