"""What a rank builds and reads at its start, and how far it reads ahead. The oracle is torchtitan's own dataloader."""

import importlib.util
import itertools
import json
import re
import threading
import tomllib
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from in_process import CONSTANT, ELASTIC, STOCK, micro_batches, refuse, saved_steps, saving
from titan_runs import ROOT

from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.setup_errors import SetupError
from torchft_plus.titan.training import sources
from torchft_plus.titan.training.context import Context

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]

C4_FILES = 1024
RECIPE_MICRO_BATCH_TOKENS = 8192
STEPS_BEFORE_RESTART = 15
MOST_ROWS_TO_CHECK_A_STATE = 80
"""A restored loader reads 32 to 64 batches again, in whole files, to show that it repeats them."""


@pytest.fixture
def built(job, monkeypatch):
    """Lists each dataloader that is built, with its place, its config and its further arguments."""
    from torchtitan.components.data import GrainDataLoader

    loaders, stock = [], GrainDataLoader.__init__

    def build(loader, config, *, dp_rank, dp_world_size, **named):
        loaders.append(SimpleNamespace(place=(dp_rank, dp_world_size), config=config, named=named))
        stock(loader, config, dp_rank=dp_rank, dp_world_size=dp_world_size, **named)

    monkeypatch.setattr(GrainDataLoader, "__init__", build)
    return loaders


def places(built):
    return [loader.place for loader in built]


@pytest.fixture
def rows_read(job, monkeypatch):
    """Counts the rows that ``datasets`` parses, by the number of their file."""
    from datasets.packaged_modules.json.json import Json

    rows, stock = Counter(), Json._generate_tables

    def tables(*given, **named):
        for key, table in stock(*given, **named):
            rows.update(table["file"].to_pylist())
            yield key, table

    monkeypatch.setattr(Json, "_generate_tables", tables)
    return rows


def stream_like_c4(made):
    """A shuffled stream of C4's number of files. Each row is one micro-batch, and each file has 20."""
    from torchtitan.components import data
    from torchtitan.components.data.text_datasets import TextProcessor

    Path("c4").mkdir(exist_ok=True)
    for file in range(C4_FILES):
        rows = (json.dumps({"file": file, "text": f"{file:04} and {row:05}"}) for row in range(20))
        Path(f"c4/{file:04}.json").write_text("\n".join(rows))
    source = data.HuggingFaceStreamingSource.Config(
        path="json", split="train", load_dataset_kwargs={"data_files": "c4/*.json"}
    )
    dataset = data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    made.dataloader.dataset = data.ConcatThenSplitPackingConfig(dataset=dataset)
    made.dataloader.shuffle = True
    made.dataloader.streaming_shuffle_buffer_size = 10


def readme_job():
    """Return the data-parallel ranks of the README's run, and the micro-batches that each accumulates."""
    run = tomllib.loads(re.search(r"```toml\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[1])
    ranks = run["launch"]["replicas"] * run["launch"]["ranks_per_replica"]
    return ranks, run["training"]["num_tokens_per_train_step"] // (ranks * RECIPE_MICRO_BATCH_TOKENS)


@pytest.mark.long
def test_a_rank_of_the_readmes_job_builds_and_reads_what_the_stock_rank_does(job, built, rows_read):
    """Each rank is a group here. Only one runs, and it may not stand in for the others."""
    from torchtitan.components.data import GrainDataLoader

    ranks, accumulation = readme_job()
    assert C4_FILES % ranks == 0 and C4_FILES % (ranks * accumulation) != 0
    alone = f"--fault_tolerance.virtual_groups={ranks} --fault_tolerance.max_micro_batches={accumulation}"
    flags = (CONSTANT, micro_batches(ranks * accumulation), alone, saving(STEPS_BEFORE_RESTART))
    flags += ("--fault_tolerance.reader_state_every=16",)  # The default is for files that are not tiny.

    def read_by_our_rank(steps, *more):
        built.clear()
        rows_read.clear()
        job.train(steps, *flags, *more, groups=ranks, change=stream_like_c4)
        assert places(built) == [(0, ranks)]
        return rows_read.copy()

    def read_by_stock_rank(batches, state):
        rows_read.clear()
        loader = GrainDataLoader(built[0].config, dp_rank=0, dp_world_size=ranks, **built[0].named)
        loader.load_state_dict(state)
        list(itertools.islice(loader, batches))
        state = loader.state_dict()
        loader.close()
        sources.forget()
        return rows_read.copy(), state

    assert read_by_our_rank(1, "--checkpointer.folder=other") == read_by_stock_rank(accumulation, {})[0]

    read_by_our_rank(STEPS_BEFORE_RESTART)
    from_start, state = read_by_stock_rank(STEPS_BEFORE_RESTART * accumulation, {})
    ours = read_by_our_rank(STEPS_BEFORE_RESTART + 1)
    stock, _ = read_by_stock_rank(accumulation, state)
    assert ours.total() <= stock.total() + MOST_ROWS_TO_CHECK_A_STATE
    assert ours[0] == stock[0] < from_start[0], "the first file is read only for its schema"


@pytest.mark.slow
def test_with_accumulation_only_the_stock_jobs_loader_is_built(job, built):
    stock = job.train(2, STOCK, micro_batches(4))
    assert job.train(2, CONSTANT, micro_batches(4)).batches == stock.batches
    assert places(built) == [(0, 1), (0, 1)]


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("replica", [1, 2], ids=["one that starts", "a spare"])
def test_room_for_further_groups_changes_no_loaders_arguments(job, built, replica):
    job.train(1, CONSTANT, micro_batches(4), "--fault_tolerance.active_groups=2", groups=3, replica=replica)
    assert sorted(places(built)) == [(0, 2), (1, 2)]


@pytest.mark.slow
def test_an_audit_takes_the_first_batch_of_the_stock_job(job, built):
    first, second, third, fourth = job.train(2, STOCK, micro_batches(2)).batches
    group = job.train(2, CONSTANT, micro_batches(2), "--fault_tolerance.audit_every=1")
    assert group.batches == [first, first, second, first, third, fourth]
    assert places(built) == [(0, 1)] * 3


@pytest.mark.long
def test_an_audit_follows_the_split_of_the_checkpoint(job, built):
    job.train(1, CONSTANT, micro_batches(2), saving(1), "--fault_tolerance.virtual_groups=2")
    first = job.train(1, CONSTANT, micro_batches(2), "--fault_tolerance.virtual_groups=2").batches[0]
    group = job.train(3, CONSTANT, micro_batches(2), saving(1), "--fault_tolerance.audit_every=1")
    assert [attempt.batches[0] for attempt in group.attempts] == [first, first]
    assert places(built)[-3:].count((0, 2)) == 2, "one for training, and one for both audits"


@pytest.mark.parametrize(("resumes", "kind"), [(False, SetupError), (True, KeyError)])
def test_data_that_cannot_be_read_is_blamed_on_the_configuration_only_in_a_new_run(
    job, monkeypatch, resumes, kind
):
    from torchtitan.components.data.collators import TextCollator

    if resumes:
        job.train(1, CONSTANT, saving(1))
    monkeypatch.setattr(TextCollator, "__call__", lambda *_: {}["text"])
    with pytest.raises(kind):
        job.train(2, CONSTANT, saving(1))


@pytest.mark.long
@pytest.mark.parametrize(("exact_sums", "loaders"), [("false", 1), ("true", 2)])
def test_a_placeholder_that_was_read_without_work_is_trained_on_only_if_it_needs_no_seed(
    job, built, exact_sums, loaders
):
    stock = job.train(2, STOCK, micro_batches(2))
    built.clear()
    group = job.build(2, CONSTANT, micro_batches(2), f"--fault_tolerance.exact_sums={exact_sums}")
    mode = group.trainer.ft_session._mode
    find_placeholder = mode._get_placeholder

    def find_like_a_spare():
        with replaced(mode, _plan=SimpleNamespace(shards=())):
            return find_placeholder()

    mode._get_placeholder = find_like_a_spare
    assert group.train().batches == stock.batches
    assert places(built) == [(0, 1)] * loaders


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("mode", [CONSTANT, ELASTIC], ids=["constant", "elastic"])
def test_the_next_steps_batches_are_read_while_this_one_computes(job, monkeypatch, mode):
    from torchtitan.components.data.collators import TextCollator

    collated, stock = threading.Semaphore(0), TextCollator.__call__

    def collate(*given):
        collated.release()
        return stock(*given)

    def await_two_steps(group):
        group.faults.clear()
        assert all(collated.acquire(timeout=60) for _ in range(12))

    monkeypatch.setattr(TextCollator, "__call__", collate)
    group = job.train(1, mode, micro_batches(6), faults={1: await_two_steps})
    assert not group.faults
    assert group.trainer.config.dataloader.num_prefetch_microbatches == 2, "the user's config is unchanged"


@pytest.fixture
def on_a_gpu(monkeypatch):
    """Returns a function after which the steps read ahead, as they do on a GPU."""
    stock = Context.reads_ahead.fget

    def reads_ahead(context):
        with replaced(context.port, device=torch.device("cuda")):
            return stock(context)

    return lambda: monkeypatch.setattr(Context, "reads_ahead", property(reads_ahead))


@pytest.fixture
def collated(monkeypatch):
    """Lists the batches that are collated. Each draws from the global generator, and those in ``bad`` raise an error."""
    from torchtitan.components.data.collators import TextCollator

    stock, found = TextCollator.__call__, SimpleNamespace(draws=[], bad=())

    def collate(*given):
        found.draws.append(torch.rand(()).item())
        if len(found.draws) in found.bad:
            raise KeyError("text")
        return stock(*given)

    monkeypatch.setattr(TextCollator, "__call__", collate)
    return found


UNTHREADED = "--dataloader.num_prefetch_microbatches=0"
MODES = {
    "constant": CONSTANT,
    "standing in": f"{CONSTANT} --fault_tolerance.virtual_groups=2",
    "elastic": ELASTIC,
}


@pytest.mark.slow
@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("mode", MODES.values(), ids=MODES)
def test_reading_ahead_changes_no_batch_random_number_or_metric(job, on_a_gpu, collated, mode):
    def train():
        collated.draws.clear()
        read = []
        group = job.build(3, mode, UNTHREADED, micro_batches(4), "--metrics.log_freq=1")
        group.after_attempt = lambda: read.append(len(collated.draws))
        group.train({2: refuse})
        curves = [group.curve(name) for name in ("loss", "computed", "n_tokens_seen")]
        return read, (group.batches, group.state, curves, sorted(collated.draws))

    read_late, late = train()
    on_a_gpu()
    read_early, early = train()
    assert early == late
    assert (read_late, read_early) == ([4, 8, 8, 12], [8, 12, 12, 12])


@pytest.mark.slow
@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("mode", [CONSTANT, ELASTIC], ids=["constant", "elastic"])
def test_a_batch_that_cannot_be_read_ahead_fails_the_step_that_needs_it(job, on_a_gpu, collated, mode):
    flags = (UNTHREADED, micro_batches(2))
    stock = job.train(4, STOCK, *flags)
    on_a_gpu()
    collated.bad = [len(collated.draws) + 6]
    group = job.build(4, mode, *flags, saving(1))
    with pytest.raises(KeyError):
        group.train()
    assert saved_steps() == [1, 2]
    assert job.train(4, mode, *flags, saving(1)).batches == stock.batches[4:]


def test_the_loader_of_a_trainers_subclass_is_read_when_the_stock_job_reads_it(job, on_a_gpu, collated):
    """It may change its loader at any time."""
    from torchtitan.trainer import Trainer

    read = []

    class Own(Trainer):
        def train_step(self, batches):
            read.append(len(collated.draws))
            taken = [next(batches) for _ in range(self.gradient_accumulation_steps)]
            read.append(len(collated.draws))
            super().train_step(iter(taken))

    on_a_gpu()
    with replaced(Trainer.Config, _owner=Own):
        job.train(3, CONSTANT, UNTHREADED, micro_batches(2))
    assert read == [0, 2, 2, 4, 4, 6]


def test_a_loader_whose_prefetching_is_off_stays_so(job, built):
    job.train(1, CONSTANT, micro_batches(6), "--dataloader.num_prefetch_microbatches=0")
    assert [loader.config.num_prefetch_microbatches for loader in built] == [0]


@pytest.mark.slow
def test_the_garbage_collector_runs_as_often_as_in_the_stock_job(job, monkeypatch):
    def collections(*flags):
        group = job.build(2, *flags, micro_batches(4), "--garbage_collector.gc_freq=2")
        calls = []
        with monkeypatch.context() as patch:
            patch.setattr(group.engine.garbage_collector, "collect", calls.append)
            group.train()
        return len(calls)

    assert collections(CONSTANT) == collections(STOCK) == 1


@pytest.mark.long
@pytest.mark.parametrize("exact_sums", ["true", "false"])
def test_a_deferred_reduction_that_has_no_effect_gives_a_warning(job, exact_sums):
    flags = f"--parallelism.fsdp_defer_gradient_reduction=true --fault_tolerance.exact_sums={exact_sums}"
    group = job.train(2, CONSTANT, micro_batches(3), flags)
    warnings = [event for event in group.events("warning") if "fsdp_defer" in event["text"]]
    assert len(warnings) == (exact_sums == "true")
    stock = job.train(2, STOCK, micro_batches(3))
    assert (group.weights - stock.weights).abs().max() < 1e-5
