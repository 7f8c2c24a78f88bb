"""A run with ``skip_data`` equals the stock job that drops the same batches, in every later launch and every group."""

import itertools
import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from in_process import DILOCO, ELASTIC, STOCK, WAIT, micro_batches, saved_steps, saving

from lighthouse.common import exit_status
from torchft_plus import SettingsError
from torchft_plus.core.manager.end.process_end import status_after
from torchft_plus.core.process.patching import replaced

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]
TWO = micro_batches(2)


def skipping(steps):
    return f"--fault_tolerance.skip_data={steps}"


def stock_without(job, steps, skipped, *flags, per_step=2, **named):
    """Train the stock job with a loader that drops the batches of the ``skipped`` steps."""
    from torchtitan.components.data import GrainDataLoader

    read = GrainDataLoader.__iter__

    def dropping(loader):
        return (one for index, one in enumerate(read(loader)) if index // per_step + 1 not in skipped)

    with replaced(GrainDataLoader, __iter__=dropping):
        return job.train(steps, STOCK, *flags, **named)


@pytest.mark.parametrize("mode", ["", WAIT], ids=["constant", "wait"])
def test_skips_accumulate_over_launches_with_and_without_the_key(job, mode):
    stock = stock_without(job, 8, {1, 3, 4, 7, 10}, TWO)
    flags = (TWO, mode, saving(2))
    first = job.train(2, *flags, skipping("1,3-4,7"))
    assert [event["reservation"] for event in first.events("warning")][-1] == (
        "the run skips the data of steps 1,3-4,7"
    )
    assert job.train(4, *flags).batches == stock.batches[4:8]
    with pytest.raises(
        SettingsError, match=r'names step 6, .* step 4, which records "1,3-4,7", .* before step 3'
    ):
        job.train(8, *flags, skipping("3-4,6"))
    last = job.train(8, *flags, skipping("7,10"))
    assert (last.batches, last.state) == (stock.batches[8:], stock.state)
    assert set(last.reservations()) == {"data_skipped"}


def test_a_subclass_skips_steps_of_the_size_that_they_have_by_then(job):
    from test_titan_default_batch import stock_class, subclass

    def train_step(trainer, batches):
        stock_class().train_step(trainer, batches)
        trainer.gradient_accumulation_steps = 2

    with subclass(train_step=train_step):
        whole = job.train(5, STOCK).batches
        skipped = job.train(4, skipping(3)).batches
    assert skipped == whole[:3] + whole[5:]


@pytest.mark.parametrize("mode", [ELASTIC, DILOCO, "--fault_tolerance.on_death=skip"])
def test_a_run_whose_groups_drift_apart_refuses_the_key(job, mode):
    with pytest.raises(
        SettingsError, match='skip_data asks to skip "2", but no data can be skipped, because'
    ):
        job.train(4, mode, skipping(2))


# --- a row that raises -------------------------------------------------------------------------------------------------

BAD_ROW = 11


def with_bad_row(kind):
    """Return a change of the recipe. Each batch has about three rows, in their order."""
    from torchtitan.components import data
    from torchtitan.components.data.text_datasets import TextProcessor

    rows = [None if index == BAD_ROW else f"the {index} value" for index in range(400)]
    Path("rows.json").write_text("".join(json.dumps({"text": text}) + "\n" for text in rows))
    source = data.IndexedJsonlSource.Config(patterns=("rows.json",))
    if kind == "stream":
        arguments = {"data_files": "rows.json", "cache_dir": "cache"}
        source = data.HuggingFaceStreamingSource.Config(
            path="json", split="train", load_dataset_kwargs=arguments
        )

    def change(config):
        rows = data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
        config.dataloader.dataset = data.ConcatThenSplitPackingConfig(dataset=rows)
        config.dataloader.shuffle = False
        if kind == "threads":
            options = config.dataloader.read_options
            config.dataloader.read_options = type(options)(num_threads=2, prefetch_buffer_size=4)

    return change


def fail(group):
    with pytest.raises(TypeError) as caught:
        group.train()
    return status_after(caught.value)


@pytest.mark.parametrize("kind", ["indexed", "threads", "stream"])
def test_a_lone_group_names_the_row_at_its_second_failure_and_the_named_setting_gets_past_it(job, kind):
    named = {"change": with_bad_row(kind)}
    assert fail(job.build(40, saving(20), **named)) == 1
    again = job.build(40, saving(20), joins=True, **named)
    assert fail(again) == exit_status.BAD_DATA
    (bad,) = again.events("bad_data")
    step = bad["step"]
    assert (bad["virtual_rank"], bad["position"], saved_steps()) == (0, step - 1, [step - 1])
    assert bad["setting"] == str(step) and "TypeError" in bad["error"]

    past = job.train(step + 2, saving(20), skipping(bad["setting"]), **named)
    resumed = job.train(step + 4, saving(20), **named)
    shutil.rmtree("dump")
    whole = job.train(step + 4, skipping(step), **named)
    assert past.batches + resumed.batches == whole.batches[step - 1 :] and resumed.state == whole.state
    assert len(set(whole.batches)) == step + 4 and set(resumed.reservations()) == {"data_skipped"}


def test_the_batches_after_the_row_are_those_of_a_stock_loader_that_catches_its_error(job):
    """With threads, Grain itself continues after an error, although its state is then wrong."""
    from torchtitan.components.data import GrainDataLoader

    read = GrainDataLoader.__iter__
    failed = []

    def catching(loader):
        for index in itertools.count(1):
            try:
                yield next(read(loader))
            except TypeError:
                failed.append(index)

    with replaced(GrainDataLoader, __iter__=catching):
        stock = job.train(12, STOCK, change=with_bad_row("threads"))
    assert job.train(12, skipping(*failed), change=with_bad_row("indexed")).state == stock.state


@pytest.mark.slow
def test_two_groups_drop_the_batches_of_both_virtual_ranks(job):
    flags = ("--fault_tolerance.min_replica_size=2", micro_batches(4), saving(2))

    def together(steps, *more):
        groups = [job.build(steps, *flags, *more, groups=2, replica=index, joins=index) for index in range(2)]
        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(lambda group: group.train(), groups))

    whole = together(6)
    shutil.rmtree("dump")
    together(2, skipping("2,5"))
    alone = job.train(4, *flags[1:])
    by_step = [{one for group in whole for one in group.attempts[step].batches} for step in (3, 5)]
    assert [set(attempt.batches) for attempt in alone.attempts] == by_step
