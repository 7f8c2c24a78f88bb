"""Opening a virtual rank takes work that does not grow with the run, and gives the batches of an uninterrupted loop."""

import itertools
import random
from collections import Counter

import datasets
import pytest
import torch
from datasets.distributed import split_dataset_by_node
from support.data_world import FakeManager, Numbers
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, RandomSampler, get_worker_info

from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.scripting.loaders.sources.dealt import Dealt
from torchft_plus.scripting.loaders.sources.epoch_source import Reading, Split, SplitSource
from torchft_plus.scripting.loaders.sources.function_source import FunctionSource

RANKS = 2
WORK = Counter()


@pytest.fixture(autouse=True)
def no_work_yet():
    WORK.clear()
    with generators_kept():
        yield


class Counting(IterableDataset):
    """Has no state. Each worker has its own numbers, and worker 1 runs out early."""

    def __init__(self, rank=0, stop=10**9):
        self.next, self._rank, self._stop = 0, rank, stop

    def __iter__(self):
        worker = getattr(get_worker_info(), "id", 0)
        while self.next < (70 if worker == 1 else self._stop):
            self.next += 1
            WORK["rows"] += 1
            yield self.row(10**6 * (10 * self._rank + worker) + self.next)
        self.next = 0

    def row(self, number):
        return number


class WithState(Counting):
    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]


class Lossy(WithState):
    """Not even its first state makes it new again."""

    sum = 0

    def row(self, number):
        self.sum += number
        return self.sum


class Failing(WithState):
    def state_dict(self):
        raise RuntimeError("this stream cannot be saved")


class NeedsArguments(WithState):
    def state_dict(self, samples):
        raise AssertionError("this must not be called")


class Augmented(WithState):
    def row(self, number):
        return number + random.random()


def tokenize(row):
    WORK["rows"] += 1
    return row


def numbered(shards):
    return ({"n": 10**6 * shard + n} for shard in shards for n in range(2000))


def hugging_face(rank):
    rows = datasets.IterableDataset.from_generator(numbered, gen_kwargs={"shards": list(range(4))})
    return split_dataset_by_node(rows.shuffle(seed=1, buffer_size=16), rank, RANKS).map(tokenize)


class Halves(Dealt):
    def __init__(self, loader):
        self.base_dataloader, self.dataset = loader, loader.dataset

    def rounds(self, batches):
        return batches

    def part(self, round, rank, padding):
        return (round if padding is None else torch.cat([round, padding()]))[rank::RANKS].clone()


class Run:
    """The positions and reader states that the groups share. ``process`` returns the source of a new process."""

    def __init__(self, function):
        self._function, self._positions = function, {}
        self.manager = FakeManager(0, self._positions, knows=True)

    def process(self):
        return FunctionSource(self.manager, self._function, RANKS, "data", 0, lambda: 0, Reading())

    def train(self, source, steps, shares=(0,)):
        """Return the batches of each step. The steps must stay within an epoch."""
        positions, seen = self._positions, []
        readers = [source.read(share, source.committed(positions)) for share in shares]
        for reads in itertools.islice(zip(*readers, strict=True), steps):
            seen.append([plain(read.batch) for read in reads])
            self.manager.reader_states.update(source.states())
            positions.update(source.positions_after(source.committed(positions), 1, reads[0].ends_epoch))
        return seen

    def lives(self, *lengths, shares=(0,)):
        seen = []
        for steps in lengths:
            WORK.clear()
            source = self.process()
            seen += self.train(source, steps, shares)
            source.keep()
        return seen


def plain(batch):
    return (batch["n"] if isinstance(batch, dict) else batch).tolist()


def stock(loader, steps):
    return [[plain(batch)] for batch in itertools.islice(loader, steps)]


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(("make", "age"), [(WithState, 1003), (hugging_face, 303)])
def test_a_stream_with_a_state_repeats_few_batches_at_any_age(make, age):
    run = Run(lambda rank, _: DataLoader(make(rank), 2))
    expected = stock(DataLoader(make(0), 2), age + 1)
    assert run.lives(age, 1) == expected
    assert WORK["rows"] <= 2 * 45 and not run.manager.events.emitted


@pytest.mark.variants(ci=1, long=1)
@pytest.mark.parametrize(("make", "persistent"), [(WithState, True), (hugging_face, False)])
@pytest.mark.slow
def test_the_states_of_workers_are_restored(make, persistent, caplog):
    run = Run(lambda rank, _: DataLoader(make(rank), 2, num_workers=2, persistent_workers=persistent))
    with caplog.at_level("INFO", "torchft_plus"):
        assert run.lives(51, 70, 10) == stock(DataLoader(make(0), 2, num_workers=2), 131)
    skipped = [record.args[0] for record in caplog.records if record.msg.startswith("skipping")]
    assert len(skipped) == 2 and max(skipped) <= 45


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize("make", [Counting, Lossy, Failing, NeedsArguments])
def test_a_state_that_does_not_work_costs_only_time(make):
    run = Run(lambda rank, _: DataLoader(make(rank), 2))
    assert run.lives(90, 60, 5) == stock(DataLoader(make(0), 2), 155)
    assert not run.manager.events.emitted


def test_only_a_stream_without_a_state_is_announced_as_costly():
    costs = [
        Run(lambda rank, _, make=make: DataLoader(make(rank))).process() for make in (Counting, WithState)
    ]
    assert "all groups wait while one reads all batches of the run" in costs[0].cost_of_failures()
    assert not costs[1].cost_of_failures()


def test_taking_over_a_dealt_rank_reads_nothing_even_without_a_state():
    run = Run(lambda *_: Halves(DataLoader(Counting(), 4)))
    source = run.process()
    run.train(source, 200)
    WORK.clear()
    source.keep([1])
    assert run.train(source, 1, shares=(1,)) == [[[802, 804]]]
    assert WORK["rows"] == 4


def test_a_dealt_rank_that_asks_again_does_not_rewind_the_stream():
    run = Run(lambda *_: Halves(DataLoader(WithState(), 4)))
    source = run.process()
    run.train(source, 100)
    first, before = next(source.read(0, 100)).batch, WORK["rows"]
    assert torch.equal(next(source.read(0, 100)).batch, first) and WORK["rows"] == before


def test_a_restored_dealt_stream_is_padded_with_its_first_round():
    run = Run(lambda *_: Halves(DataLoader(WithState(stop=402), 4)))
    assert run.lives(95, 6, shares=(0, 1))[-1] == [[401, 1, 3], [402, 2, 4]]
    assert WORK["rows"] < 4 * 55


def test_a_spare_stays_level_with_a_dealt_stream():
    run = Run(lambda *_: Halves(DataLoader(Counting(), 4)))
    spare = run.process()
    for position in range(101):
        spare.follow(position, near=2)
    assert WORK["rows"] == 400
    assert next(spare.read(1, 100)).batch.tolist() == [402, 404] and WORK["rows"] == 408


@pytest.mark.parametrize("make", [Counting, WithState])
def test_another_thread_opens_a_stream_without_touching_the_generators(make):
    run = Run(lambda rank, _: DataLoader(make(rank), 2))
    run.lives(100)
    joiner = run.process()
    next(joiner.read(0, 0))
    joiner.keep()
    seek = joiner.plan_seek(0, 100, near=4)
    generators = random.getstate()
    seek()
    assert random.getstate() == generators and joiner.plan_seek(0, 104, near=4) is None
    WORK.clear()
    assert run.train(joiner, 1) == [[[201, 202]]] and WORK["rows"] == 4


@pytest.mark.parametrize("make", [Augmented, Lossy])
def test_a_stream_that_another_thread_would_change_is_left_to_the_training_thread(make):
    def function(rank, _):
        return DataLoader(make(rank), 2)

    random.seed(0)
    expected = stock(function(0, RANKS), 103)[100:]
    random.seed(0)
    run = Run(function)
    run.lives(100)
    joiner = run.process()
    next(joiner.read(0, 0))
    joiner.keep()
    if make is Lossy:
        joiner.plan_seek(0, 100, near=4)()
    assert joiner.plan_seek(0, 100, near=4) is None
    assert run.train(joiner, 3) == expected


class CountedSampler(RandomSampler):
    def __iter__(self):
        for index in super().__iter__():
            WORK["indices"] += 1
            yield index


def endless(generator=None):
    return CountedSampler(Numbers(5000), replacement=True, num_samples=10**10, generator=generator)


def test_an_endless_sampler_of_a_function_is_drawn_lazily_in_its_own_order():
    run = Run(lambda *_: DataLoader(Numbers(5000), 2, sampler=endless()))
    source = run.process()
    reads = source.read(0, 4090)
    seen = [(torch.rand(1), next(reads).batch.tolist())[1] for _ in range(12)]
    assert WORK["indices"] < 20_000
    seed_all(seed_of(0, "order", 0))
    assert [index for batch in seen for index in batch] == list(itertools.islice(endless(), 8180, 8204))


def test_an_endless_sampler_that_is_split_is_drawn_lazily_in_its_own_order():
    generator = torch.Generator()
    split = Split(Numbers(5000), 2, seed=7, sampler=endless(generator))
    reads = SplitSource(split, RANKS, "data", lambda: 0, True, lambda: True, Reading(), print).read(1, 3000)
    seen = [(torch.rand(1, generator=generator), next(reads).batch.tolist())[1] for _ in range(1500)]
    assert WORK["indices"] < 20_000
    expected = itertools.islice(endless(torch.Generator().manual_seed(7)), 3001, 9000, RANKS)
    assert [index for batch in seen for index in batch] == list(expected)


def test_earlier_epochs_are_drawn_only_if_the_order_may_depend_on_them(monkeypatch):
    draw, data = DistributedSampler.__iter__, Numbers(40)
    monkeypatch.setattr(DistributedSampler, "__iter__", lambda self: WORK.update(["epochs"]) or draw(self))
    source = Run(
        lambda rank, ranks: DataLoader(data, 4, sampler=DistributedSampler(data, ranks, rank))
    ).process()
    batch, sampler = next(source.read(1, 50 * source.period)).batch, DistributedSampler(data, RANKS, 1)
    assert WORK["epochs"] == 1
    sampler.set_epoch(50)
    assert batch.tolist() == list(sampler)[:4]

    def with_generator(*_):
        return DataLoader(Numbers(5000), sampler=RandomSampler(range(5000), True, None, torch.Generator()))

    source, loader = Run(with_generator).process(), with_generator()
    for epoch in (0, 2):
        batch = next(source.read(0, epoch * source.period)).batch
    assert batch.tolist() == [list(loader.sampler) for _ in range(3)][2][:1]
