"""Validations and profiles of several groups. The stock trainer is the oracle, once for each of its ranks."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from in_process import CONSTANT, DILOCO, ELASTIC, STOCK, digest, refuse, sigterm, stopped

from torchft_plus.core.manager.job.peers import shared_work
from torchft_plus.titan.metrics.combining import Part, combined
from torchft_plus.titan.stock import outputs

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]
BATCHES = 2
FROZEN = "--optim.optimizer.optimizers.0.lr=0"
PROFILE = "--profiler.enable_profiling=true --profiler.profile_freq=3 --profiler.profiler_warmup=1"


def validating(kind=None, steps=BATCHES):
    from torchtitan.components.validator import Validator

    def change(made):
        config = type("Config", (Validator.Config,), {"_owner": kind or Validator})
        made.validator = config(freq=1, steps=steps, dataloader=made.dataloader)

    return change


def watch(group):
    """Return the lists of the logged validation losses, and of each validated batch's digest, summed loss and tokens."""
    validator, losses, batches = group.trainer.validator, [], []
    loss_fn = validator.loss_fn

    def watched_loss(predictions, labels):
        result = loss_fn(predictions, labels)
        batches.append((digest([labels]), float(result[0]), int((labels >= 0).sum())))
        return result

    validator.loss_fn = watched_loss
    group.trainer.metrics_processor.log_validation = lambda loss, step, **_: losses.append(loss)
    return losses, batches


def stock_batches(job, ranks, of):
    stock = job.build(1, STOCK, change=validating())
    _, batches = watch(stock)
    for rank in ranks:
        vars(stock.trainer.validator).update(dp_rank=rank, dp_world_size=of)
        stock.trainer.validator.validate(stock.engine.model_parts, 1)
    return batches


def loss_of(batches):
    return pytest.approx(sum(one[1] for one in batches) / sum(one[2] for one in batches), rel=1e-6)


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize(
    ("mode", "ranks"), [(ELASTIC, 3), (CONSTANT, 3), (DILOCO, 1)], ids=["elastic", "constant", "diloco"]
)
def test_a_lone_group_validates_with_the_batches_of_the_absent_ones(job, mode, ranks):
    expected = stock_batches(job, range(ranks), of=ranks)
    group = job.build(2, mode, FROZEN, groups=3, change=validating())
    losses, batches = watch(group)
    group.train()
    assert batches == 2 * expected and len(set(expected)) == ranks * BATCHES
    assert losses == [loss_of(expected)] * 2 and "validation_differs" not in group.reservations()


def test_the_ranks_count_by_their_valid_tokens_even_if_one_has_none(job, monkeypatch):
    from torchtitan.components.data import GrainDataLoader

    build, read = GrainDataLoader.__init__, GrainDataLoader.__iter__

    def building(loader, config, **named):
        build(loader, config, **named)
        loader.kept_labels = (16, 3, 0)[named["dp_rank"]]

    def masking(loader):
        for batch in read(loader):
            labels = batch.labels.masked_fill(torch.arange(16) >= loader.kept_labels, -100)
            yield replace(batch, labels=labels, loss_token_counts=(labels >= 0).sum())

    monkeypatch.setattr(GrainDataLoader, "__init__", building)
    monkeypatch.setattr(GrainDataLoader, "__iter__", masking)
    expected = stock_batches(job, [0, 1], of=3)
    group = job.build(1, FROZEN, groups=3, change=validating())
    losses, _ = watch(group)
    group.train()
    assert losses == [loss_of(expected)] and expected[0][2] > 3 * expected[-1][2]


@pytest.mark.slow
def test_two_groups_compute_each_batch_of_the_stock_job_once(job, monkeypatch):
    monkeypatch.setattr(shared_work, "OTHER_PARTS_S", 60)
    expected = stock_batches(job, range(2), of=2)
    flags = (CONSTANT, FROZEN, "--fault_tolerance.min_replica_size=2")
    groups = [
        job.build(1, *flags, groups=2, replica=index, joins=index, change=validating()) for index in range(2)
    ]
    (losses, batches), (other_losses, other_batches) = map(watch, groups)
    # On a busy machine, one group would otherwise take the part of the other.
    both_have_a_part, computed = threading.Barrier(2), shared_work.Parts.computed
    monkeypatch.setattr(
        shared_work.Parts, "computed", lambda *given: (both_have_a_part.wait(60), computed(*given))
    )
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda group: group.train(), groups))
    assert len(batches) == BATCHES and sorted(batches + other_batches) == sorted(expected)
    assert losses == other_losses == [loss_of(expected)]


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("calls_stock", [True, False])
def test_a_subclass_runs_once_and_a_validation_that_logs_no_loss_is_only_doubted(job, calls_stock):
    from torchtitan.components.validator import Validator

    steps = []

    class Own(Validator):
        def validate(self, model_parts, step):
            steps.append(step)
            if calls_stock:
                super().validate(model_parts, step)

    group = job.build(2, CONSTANT, groups=2, change=validating(Own))
    _, batches = watch(group)
    group.train()
    assert steps == [1, 2] and len(batches) == calls_stock * 4 * BATCHES
    assert group.reservations() == ["validation_differs"] * (not calls_stock)


@pytest.mark.policy("validation_differs")
def test_a_validator_that_logs_a_loss_over_the_ranks_of_one_group_stops_the_run(job):
    from torchtitan.components.validator import Validator

    class Own(Validator):
        def validate(self, model_parts, step):
            self.metrics_processor.log_validation(loss=1.0, step=step)

    group = job.build(3, groups=2, change=validating(Own))
    watch(group)
    assert "Own has a validation of its own" in stopped(group) and group.state.step == 1
    assert group.reservations() == ["validation_differs"]


def test_metrics_are_combined_by_their_names():
    names = ("z/mean", "z/max", "z/min")
    parts = [Part(1, dict.fromkeys(names, 8.0)), Part(3, dict.fromkeys(names, 4.0))]
    assert combined(parts) == {"z/mean": 5.0, "z/max": 8.0, "z/min": 4.0}


@pytest.mark.long
def test_a_trace_has_its_step_and_the_stock_jobs_rank_although_steps_are_refused(job):
    def traces(folder="dump"):
        return sorted(f"{one.parent.name}/{one.name}" for one in Path(folder).glob("profiling/traces/*/*"))

    group = job.build(1000, CONSTANT, PROFILE, groups=2, replica=1)
    counts = {}
    group.after_attempt = lambda: counts.setdefault(group.state.step, len(traces()))
    group.train({1: refuse, 4: refuse, 7: sigterm})
    assert counts == {step: max(0, step - 1) // 3 for step in counts}
    expected = sorted(f"iteration_{step}/rank1_trace.json.gz" for step in range(3, group.state.step + 1, 3))
    assert traces() == traces("dump/replica_1") == expected != []


@pytest.mark.long
def test_a_memory_snapshot_has_its_step_and_the_stock_jobs_rank(job, monkeypatch):
    monkeypatch.setattr("torchtitan.observability.profiler.device_module", Mock(**{"memory._snapshot": dict}))
    flags = "--profiler.enable_memory_snapshot=true --profiler.memory_snapshot_freq=2"
    job.train(3, CONSTANT, flags, groups=2, replica=1, faults={1: refuse})
    assert [one.name for one in Path("dump/profiling").rglob("*.pickle")] == ["000001_step_2.pickle"]


@pytest.mark.parametrize("is_taken", [True, False])
def test_a_groups_folder_leads_to_its_structured_log_unless_the_name_is_taken(
    tmp_path, monkeypatch, is_taken
):
    def init_structured_logger(source, output_dir, rank):
        Path(output_dir, "structured_logs").mkdir()
        Path(output_dir, "structured_logs", f"rank_{rank}").write_text("new")

    monkeypatch.setattr(
        "torchtitan.observability.structured_logger.init_structured_logger", init_structured_logger
    )
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "1")
    own = tmp_path / "replica_1/structured_logs"
    if is_taken:
        own.mkdir(parents=True)
        (own / "kept").touch()
    settings = Mock(dump_folder=str(own.parent), parallelism=Mock(pipeline_parallel_degree=1))
    outputs.start_structured_log(Mock(replica_index=1, group_size=2, replica_name="replica_1"), settings)
    assert (tmp_path / "structured_logs/rank_1").read_text() == "new"
    assert [one.name for one in own.iterdir()] == ["kept" if is_taken else "rank_1"]
