"""A process reads the script's own objects, and a copy for an absent rank gives that rank's batches or says that it cannot.

The oracle is a loop over torch's own loaders. The processes take turns in this one, each with its own global generators.
"""

import itertools
import multiprocessing
import os
import random
import threading
import types
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.data_world import Differences, Events, FakeManager
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, Sampler

from torchft_plus import prepare
from torchft_plus.core.data.checks.reservations import DataReservations
from torchft_plus.core.data.copies.changes import ScriptChanges
from torchft_plus.core.data.copies.identity import Identity, attribute
from torchft_plus.core.data.randomness.seeding import (
    generator_states,
    generators_kept,
    restore_generators,
    seed_all,
    seed_of,
)
from torchft_plus.core.data.sources.closing import one_pass
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.scripting.loaders.copies.rank_loaders import EPOCH, Builder, RankLoaders
from torchft_plus.scripting.loaders.sources.epoch_source import Reading
from torchft_plus.scripting.loaders.sources.function_source import FunctionSource
from torchft_plus.scripting.loaders.sources.source import Cursors

RANKS, EPOCHS, BATCHES = 2, 3, 50
ROWS = range(RANKS * BATCHES)
NEVER = range(0)
ABSENCES = [range(45, 58), range(5, 9), range(50, 53), range(47, 50), range(65, 97), range(97, 99)]


class Script:
    """The data of one process, and what its loop does to that."""

    def seed(self, rank):
        seed_all(0)

    def build(self, rank, ranks):
        self.data = self.Data(rank)
        return DataLoader(self.data)

    def before_epoch(self, epoch): ...

    def after_step(self, step): ...

    class Data(IterableDataset):
        def __init__(self, rank):
            self.rank, self.offset, self.weights, self.options = rank, 0, torch.zeros(1), {"shift": [0]}

        def __iter__(self):
            for row in ROWS[self.rank :: RANKS]:
                yield row + self.offset + int(self.weights) + self.options["shift"][0]


class Curriculum(Script):
    def after_step(self, step):
        if step in (20, 70):
            self.data.offset += 1000


class StatefulCurriculum(Curriculum):
    class Data(Script.Data):
        done = 0

        def set_epoch(self, epoch): ...

        def __iter__(self):
            while self.done < BATCHES:
                self.done += 1
                yield self.done * RANKS + self.rank + self.offset
            self.done = 0

        def state_dict(self):
            return {"done": self.done}

        def load_state_dict(self, state):
            self.done = state["done"]

    def before_epoch(self, epoch):
        self.data.set_epoch(epoch)


class InPlace(Script):
    def before_epoch(self, epoch):
        self.data.weights.fill_(1000 * epoch)
        self.data.options["shift"][0] = 10_000 * epoch


class Setter(Script):
    class Data(Script.Data):
        def set_offset(self, offset):
            self.offset = offset

    def after_step(self, step):
        if step in (20, 70):
            self.data.set_offset(self.data.offset + 1000)


class LongList(Script):
    class Data(Script.Data):
        def __iter__(self):
            return iter(self.rows[self.rank :: RANKS])

    def __init__(self):
        self.parts = {}

    def build(self, rank, ranks):
        self.parts["data"] = data = self.Data(rank)
        data.rows = list(ROWS)
        return DataLoader(data)

    def before_epoch(self, epoch):
        self.parts["data"].rows[:] = random.Random(epoch).sample(ROWS, len(ROWS))


class OneObject(Script):
    class Data(IterableDataset):
        def __iter__(self):
            self.rest = list(ROWS[int(os.environ["RANK"]) :: RANKS])
            while self.rest:
                yield self.rest.pop()

    def __init__(self):
        self.data = self.Data()

    def build(self, rank, ranks):
        return DataLoader(self.data)


class OwnEpochs(Script):
    class Data(Script.Data):
        def set_epoch(self, epoch):
            self.order = random.Random(epoch).sample(ROWS, len(ROWS))[self.rank :: RANKS]

        def __iter__(self):
            return iter(self.order)

    def before_epoch(self, epoch):
        self.data.set_epoch(7 * epoch + 1)


class GlobalShuffle(Script):
    class Data(Script.Data):
        def __iter__(self):
            return iter(torch.randperm(len(ROWS))[self.rank :: RANKS])


class Reseeded(GlobalShuffle):
    def before_epoch(self, epoch):
        torch.manual_seed(epoch)


class GlobalDraws(Script):
    def seed(self, rank):
        seed_all(rank)

    class Data(Script.Data):
        def __iter__(self):
            return (random.randrange(999) + np.random.randint(999) for _ in range(BATCHES))


class PrivateDraws(Script):
    class Data(Script.Data):
        def __init__(self, rank):
            self.generator = random.Random(rank)

        def __iter__(self):
            return (self.generator.randrange(999) for _ in range(BATCHES))


class OneBuffer(Script):
    def build(self, rank, ranks):
        buffer = torch.zeros(1)
        return DataLoader(self.Data(rank), collate_fn=lambda rows: buffer.fill_(rows[0]))


class ChangedSampler(Script):
    class Data(Sampler):
        def __init__(self, rank):
            self.rank, self.offset = rank, 0

        def __len__(self):
            return BATCHES

        def __iter__(self):
            return (row + self.offset for row in ROWS[self.rank :: RANKS])

    def build(self, rank, ranks):
        self.data = self.Data(rank)
        return DataLoader(range(9999), sampler=self.data)

    def before_epoch(self, epoch):
        self.data.offset = 1000 * epoch


class InHelper(ChangedSampler):
    def __init__(self):
        self.helpers = helpers = types.ModuleType("helpers")
        exec("def keep(sampler):\n    global data\n    data = sampler\n    return data", vars(helpers))
        data = self.Data
        self.build = lambda rank, _: DataLoader(range(9999), sampler=helpers.keep(data(rank)))

    def before_epoch(self, epoch):
        self.helpers.data.offset = 1000 * epoch


class KeptInClass(ChangedSampler):
    def __init__(self):
        self.holder = type("Holder", (), {})

    def build(self, rank, ranks):
        self.holder.data = self.Data(rank)
        return DataLoader(range(9999), sampler=self.holder.data)

    def before_epoch(self, epoch): ...


class ChangedInClass(KeptInClass):
    def before_epoch(self, epoch):
        self.holder.data.offset = 1000 * epoch


class InWorkers(GlobalDraws):
    def build(self, rank, ranks):
        return DataLoader(self.Data(rank), num_workers=1)


class Unseeded(Script):
    class Data(Script.Data):
        def __iter__(self):
            return (random.SystemRandom().randrange(10**6) for _ in range(BATCHES))


class SeedOfRank(Script):
    def build(self, rank, ranks):
        loader = super().build(rank, ranks)
        self.data.offset = rank
        return loader

    def before_epoch(self, epoch):
        self.data.offset = 1000 * epoch + self.data.rank


class SamplerOfRank(ChangedSampler):
    def before_epoch(self, epoch):
        self.data.offset = 1000 * epoch + self.data.rank


class PrivateAugmentation(Script):
    class Data(list):
        def __getitem__(self, index):
            return index + self.generator.random()

    def build(self, rank, ranks):
        data = self.Data(ROWS)
        data.generator = random.Random(0)
        return DataLoader(data, sampler=DistributedSampler(data, ranks, rank, shuffle=False))


class ChangedAtStart(Script):
    def before_epoch(self, epoch):
        self.data.offset = 1000 * (epoch + 1)


class ToldAtStart(OwnEpochs):
    class Data(OwnEpochs.Data):
        order = ROWS[:BATCHES]


def stock(kind, rank, begins_early=False):
    """Return a rank's batches in a loop that reads one ahead, as those of Accelerate and Lightning do."""
    script, seen = kind(), []
    with generators_kept(), mock.patch.dict(os.environ, RANK=str(rank)):
        script.seed(rank)
        loader = script.build(rank, RANKS)
        for epoch in range(EPOCHS):
            if begins_early and not epoch:
                batches = iter(loader)
                batches = itertools.chain([next(batches)], batches)
            else:
                batches = loader
            script.before_epoch(epoch)
            for batch, _ in itertools.pairwise(itertools.chain(map(float, batches), [None])):
                seen.append(batch)
                script.after_step(len(seen))
    return seen


class AsFramework(Builder):
    def epoch_takers(self, loader, is_older_run):
        return []

    def reads_ahead(self, loader):
        return True


class AsLightning(AsFramework):
    begins_early = True


class Process:
    def __init__(self, kind, rank, manager, builder):
        self.script, self.epoch = kind(), None
        with generators_kept():
            self.script.seed(rank)
            self._generators = generator_states()
        function = builder(self.script.build)
        with self.running():
            self.source = FunctionSource(manager, function, RANKS, "data", 0, lambda: 0, Reading(home=rank))
            if not manager.positions:
                self.source.begin_early()
        self._cursors = Cursors(self.source)

    @contextmanager
    def running(self):
        with generators_kept():
            restore_generators(self._generators)
            yield
            self._generators = generator_states()

    def read(self, shares, position):
        self._cursors.keep(shares)
        self.source.keep(shares)
        with self.running():
            if self.epoch != position // EPOCH:
                self.epoch = position // EPOCH
                self.script.before_epoch(self.epoch)
            return {share: self._cursors.take(share, position, 1)[0] for share in shares}


def ours(kind, absence, builder=AsFramework):
    """Return each rank's batches and the reservations, if rank 1 misses the steps ``absence`` and then is a new process."""
    positions, seen = {}, [[], []]
    manager = FakeManager(0, positions, knows=True)
    processes = {rank: Process(kind, rank, manager, builder) for rank in range(RANKS)}
    for step in range(EPOCHS * BATCHES):
        if step in absence and 1 in processes:
            processes.pop(1).source.close()
        elif step not in absence and 1 not in processes:
            processes[1] = Process(kind, 1, manager, builder)
        position, reads = processes[0].source.committed(positions), {}
        for rank, process in processes.items():
            reads |= process.read([0, 1] if step in absence else [rank], position)
        evidence = [one for process in processes.values() for one in process.source.repeated.unsent.values()]
        for process in processes.values():
            manager.reader_states.update(process.source.states())
        positions.update(processes[0].source.positions_after(position, 1, reads[0].ends_epoch))
        for rank, read in reads.items():
            seen[rank].append(float(read.batch))
        for process in processes.values():
            process.source.repeated.received(evidence)
            process.source.step_committed(True)
            with process.running():
                process.script.after_step(step + 1)
    for process in processes.values():
        process.source.close()
    return seen, {(fields["code"], fields["reservation"]) for _, fields in manager.events.emitted}


EXACT = [
    Curriculum,
    StatefulCurriculum,
    InPlace,
    OwnEpochs,
    GlobalShuffle,
    Reseeded,
    GlobalDraws,
    PrivateDraws,
]
EXACT += [
    Setter,
    LongList,
    OneObject,
    OneBuffer,
    ChangedSampler,
    InHelper,
    KeptInClass,
    pytest.param(InWorkers, marks=pytest.mark.long),
]


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize("kind", [Curriculum, GlobalDraws, OneObject, SeedOfRank, PrivateAugmentation])
def test_without_a_failure_each_rank_has_the_batches_of_the_stock_loop(kind):
    assert ours(kind, NEVER) == ([stock(kind, 0), stock(kind, 1)], set())


@pytest.mark.covering(1)
@pytest.mark.parametrize(
    "absence", [ABSENCES[0], *(pytest.param(one, marks=pytest.mark.long) for one in ABSENCES[1:])], ids=str
)
@pytest.mark.parametrize("kind", EXACT)
def test_an_absence_changes_no_batch(kind, absence):
    assert ours(kind, absence) == ([stock(kind, 0), stock(kind, 1)], set())


@pytest.mark.each_row_once
@pytest.mark.parametrize("absence", [range(45, 58), range(50, 53)], ids=str)
@pytest.mark.parametrize("kind", [Unseeded, SamplerOfRank, SeedOfRank, PrivateAugmentation])
def test_a_copy_that_differs_is_a_reservation_that_names_the_data(kind, absence):
    name = type(kind().build(0, RANKS).dataset).__name__
    effects = ["did not repeat its batches after a failure"]
    if kind is SeedOfRank:  # Its change is noticed before a batch is compared.
        effects.append("may have given other batches than without a failure")
    expected = {("data_not_repeatable", f"the training data ({name}) {effect}") for effect in effects}
    assert ours(kind, absence)[1] == expected


@pytest.mark.parametrize("has_contributed", [False, True])
@pytest.mark.parametrize("was_compared", [False, True])
def test_only_a_batch_that_was_read_again_makes_the_difference_known(was_compared, has_contributed):
    events = Events()
    reservations = DataReservations(lambda: Differences(events), [])
    if has_contributed:
        reservations.contributed()
    if was_compared:
        reservations.differs(1)
    reservations.cannot_follow("length")
    reservations.generators_are_unknown(1)
    reservations.is_shared()
    reservations.contributed()
    [(_, warning)] = events.emitted
    assert (warning["code"], warning.get("known", False)) == ("data_not_repeatable", was_compared)


@pytest.mark.parametrize("absence", [NEVER, range(45, 58)], ids=str)
def test_a_change_through_a_variable_that_was_not_restored_is_a_reservation(absence):
    assert "(range)" in dict(ours(ChangedInClass, absence)[1])["data_change_missed"]


@pytest.mark.each_row_once
@pytest.mark.parametrize("absence", [NEVER, range(1, 3), range(5, 9), range(45, 58)], ids=str)
@pytest.mark.parametrize("kind", [ChangedAtStart, ToldAtStart, GlobalDraws])
def test_a_pass_that_begins_before_the_hooks_misses_their_changes(kind, absence):
    expected = [stock(kind, rank, begins_early=True) for rank in range(RANKS)]
    assert ours(kind, absence, AsLightning) == (expected, set())


def test_a_run_of_0_5_still_begins_its_pass_after_the_hooks():
    positions = {"data: batches of each virtual rank, seed 0": 1}
    process = Process(ToldAtStart, 0, manager := FakeManager(0, positions, knows=True), AsLightning)
    positions["#data: reads the script's objects"] = 1
    assert float(process.read([0], 1)[0].batch) == stock(ToldAtStart, 0)[1]
    assert not manager.events.emitted


def test_a_plain_loop_does_not_overrule_the_epoch_that_the_script_sets():
    assert ours(OwnEpochs, range(45, 58), Builder) == ([stock(OwnEpochs, 0), stock(OwnEpochs, 1)], set())


class InClosure(Script):
    """A collator adds an offset from an enclosing object."""

    def __init__(self):
        super().__init__()
        self.settings = types.SimpleNamespace(offset=0)

    def build(self, rank, world_size):
        loader = super().build(rank, world_size)
        loader.collate_fn = self.collator(loader.collate_fn)
        return loader

    def collator(self, collate):
        settings = self.settings
        return lambda rows: collate(rows) + settings.offset

    def after_step(self, step):
        if step == 20:
            self.settings.offset += 1000


class InGlobal(InClosure):
    def collator(self, collate):
        return lambda rows: collate(rows) + sum(_offset for _ in range(1))

    def after_step(self, step):
        global _offset
        _offset = 1000 * (step >= 20)


class BetweenEpochs(InClosure):
    def before_epoch(self, epoch):
        self.settings.offset += 1000

    def after_step(self, step):
        self.steps = step


_offset = 0


class SameValue(Setter):
    def after_step(self, step):
        self.data.set_offset(0)


@pytest.mark.policy("data_change_late")
@pytest.mark.parametrize("kind", [Curriculum, Setter, InClosure, InGlobal, SameValue])
def test_a_plain_loop_that_changes_a_value_after_the_stream_was_read_ahead_has_a_known_difference(kind):
    [(code, text)] = ours(kind, NEVER, Builder)[1]
    assert code == "data_change_late"
    assert ("may have" in text) == (kind is SameValue)


def test_a_variable_that_changes_between_epochs_is_no_reservation():
    assert ours(BetweenEpochs, NEVER, Builder) == ([stock(BetweenEpochs, 0), stock(BetweenEpochs, 1)], set())


class Told(PrivateDraws):
    class Data(PrivateDraws.Data):
        def set_epoch(self, epoch): ...


def test_a_stream_that_is_told_the_epoch_may_still_remember_the_earlier_ones():
    assert ours(Told, range(65, 97), Builder) == ([stock(Told, 0), stock(Told, 1)], set())


def test_the_earlier_epochs_are_read_although_the_data_is_in_doubt_for_another_reason(monkeypatch):
    monkeypatch.setattr(
        DataReservations, "is_repeatable", mock.PropertyMock(return_value=False), raising=False
    )
    assert ours(Told, range(65, 97), Builder)[0] == [stock(Told, 0), stock(Told, 1)]


def test_a_change_is_carried_although_the_loader_also_holds_its_dataset_under_another_name():
    class WithAlias(DataLoader):
        def __init__(self, dataset):
            self.given = dataset
            super().__init__(dataset)

    donor, joiner = (ScriptChanges(WithAlias(Script.Data(0)), ()) for _ in range(2))
    donor.training_begins()
    donor.loader.dataset.offset = 7
    assert joiner.restore(donor.during_training())
    assert joiner.loader.dataset.offset == 7


def test_a_peek_leaves_the_loop_with_the_stream_of_the_script(manager, monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    build = mock.Mock(wraps=Script().build)
    _, loader = prepare(manager, torch.nn.Linear(1, 1), lambda *place: build(*place), batch="wait")
    next(iter(loader)).add_(1)
    assert next(iter(loader)).item() == 0 and build.call_count == 1


@pytest.mark.parametrize("as_function", [False, True])
def test_another_number_for_set_epoch_chooses_the_order_and_skips_no_epoch(manager, monkeypatch, as_function):
    def build(*_):
        return DataLoader(ROWS, len(ROWS), sampler=DistributedSampler(ROWS, 1, 0))

    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    model, loader = prepare(
        manager, torch.nn.Linear(1, 1), build if as_function else build(), batch="constant"
    )
    sampler = build().sampler
    for epoch in loader.epochs(3):
        loader.sampler.set_epoch(7 * epoch + 1)
        sampler.set_epoch(7 * epoch + 1)
        for batch in itertools.chain.from_iterable(loader.steps()):
            assert batch.tolist() == list(sampler)
            model(torch.ones(1)).sum().backward()
    assert manager.current_step() == 3


class FrameworkState:
    def __init__(self):
        self.process_index = 0


class Asking(IterableDataset):
    def __init__(self):
        self.state = FrameworkState()

    def __setstate__(self, state):
        assert os.environ["RANK"] == "3"
        vars(self).update(state)

    def __iter__(self):
        yield int(os.environ["RANK"]), int(os.getenv("WORLD_SIZE"))
        yield self.state.process_index, 5
        yield (dist.get_rank(), dist.get_world_size(dist.group.WORLD)) if dist.is_initialized() else (3, 5)


@pytest.mark.parametrize("start", [None, "fork", pytest.param("spawn", marks=pytest.mark.long)])
def test_a_loader_and_its_workers_see_the_virtual_rank(start, monkeypatch):
    def build(*_):
        return DataLoader(Asking(), None, num_workers=int(bool(start)), multiprocessing_context=start)

    monkeypatch.setenv("RANK", "0")
    builder = Builder(build, [attribute(FrameworkState, "process_index", Identity.rank)])
    source = FunctionSource(FakeManager(0, {}, knows=True), builder, 5, "data", 0, lambda: 0, Reading())
    assert [read.batch for read in source.read(3, 0)] == [[3, 5]] * 3
    assert builder.identity(3, 5).rank_is_read
    assert os.environ["RANK"] == "0"


class Wrapper:
    """Starts the workers at the first batch, as the loaders of Accelerate, litdata and WebDataset do."""

    def __init__(self, *args, **kwargs):
        self.inner = DataLoader(*args, **kwargs)

    def __iter__(self):
        yield from self.inner


def stateful(*args, **kwargs):
    """Return a loader whose workers ``state_dict`` has started."""
    loader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader(*args, **kwargs)
    loader.state_dict()
    return loader


@pytest.mark.parametrize("make", [DataLoader, Wrapper, stateful])
def test_workers_with_pythons_default_start_see_the_virtual_rank_in_each_epoch(make):
    with Identity(3, 5, [attribute(FrameworkState, "process_index", Identity.rank)]) as identity:
        loader = make(Asking(), batch_size=None, num_workers=1)
        for _ in range(2):
            assert list(loader) == [[3, 5]] * 3
        assert getattr(loader, "inner", loader).multiprocessing_context is None
    assert identity.rank_is_read


class Started(IterableDataset):
    """Tells whether its worker has unpickled it."""

    is_unpickled = False

    def __getstate__(self):
        return {"is_unpickled": True}

    def __iter__(self):
        yield self.is_unpickled


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_workers_start_by_the_scripts_method_and_are_refused_if_they_never_ask_for_their_rank(
    method, monkeypatch
):
    monkeypatch.setattr(
        multiprocessing.context._default_context, "_actual_context", multiprocessing.get_context(method)
    )
    builder = Builder(lambda *_: DataLoader(Started(), None, num_workers=1))
    builder.if_rank_is_unread = "not split"
    loaders = RankLoaders(builder, Reading(), 2, 0, lambda: False, FakeManager(0, {}, knows=True))
    with loaders.using(0), one_pass(loaders.own) as batches:
        assert next(batches) == (method != "fork")
    with pytest.raises(SettingsError, match="not split"):
        loaders.check_split(0)


def test_code_that_restores_the_environment_leaves_the_rank_of_the_group(monkeypatch):
    """datasets does so when it prepares a split, and a Manager may read these variables afterwards."""
    monkeypatch.setenv("RANK", "0")
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    with Identity(3, 5), mock.patch.dict(os.environ, OTHER="1"):
        assert os.environ.copy()["RANK"] == "3"
    assert os.environ["RANK"] == "0" and "WORLD_SIZE" not in os.environ


@pytest.mark.parametrize("copy", [dict, lambda given: given.copy(), lambda given: dict(given.items())])
def test_copying_the_environment_does_not_count_as_a_split_by_rank(copy, monkeypatch):
    monkeypatch.setenv("RANK", "0")
    with Identity(3, 5) as identity:
        assert copy(os.environ)["RANK"] == "3"
        assert not identity.is_read
        assert os.getenv("RANK") == "3"
        assert identity.rank_is_read


@pytest.mark.parametrize("by_reader", [False, True])
def test_only_a_thread_that_the_reader_starts_belongs_to_the_loader(by_reader):
    changes = ScriptChanges(DataLoader(ROWS), ())
    done = threading.Event()
    lasting = threading.Thread(target=done.wait)
    with ThreadPoolExecutor(1) as other:
        other.submit(int).result()
        with changes:
            lasting.start() if by_reader else other.submit(lasting.start).result()
    done.set()
    assert changes.has_threads == by_reader


def test_a_run_of_0_4_keeps_the_seeds_of_its_stream():
    positions = {"data: batches of each virtual rank, seed 0": 10}
    manager = FakeManager(0, positions, knows=True)
    source = FunctionSource(manager, GlobalShuffle().build, RANKS, "data", 0, lambda: 5, Reading())
    positions.update(source.positions_after(10, 1, False))
    with generators_kept():
        seed_all(seed_of(5, "order", 0))
        expected = list(map(int, GlobalShuffle().build(0, RANKS)))
    assert [int(read.batch) for read in source.read(0, 11)] == expected[11:]
