"""Each framework trains what its own DDP and plain torch train, also when groups fail."""

import csv
import json

import pytest
import torch
from framework_recipe import STEPS_PER_EPOCH, plain_torch
from framework_runs import run
from framework_worker import Module
from lightning.fabric.utilities.load import _load_distributed_checkpoint
from transformers import AutoModelForCausalLM

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.parametrize("framework", ["trainer", "accelerate", "lightning"]),
]
CONSTANT = ("trainer", "lightning")
"""The frameworks whose default is a constant batch."""
TOLERANCE = 1e-5
"""For each weight. The gradients are summed in another order than in the reference."""


def assert_weights(job, reference, processes=2, tolerance=TOLERANCE):
    first, *others = job.weights()
    assert len(others) == processes - 1
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)
    torch.testing.assert_close(first, reference, rtol=0, atol=tolerance)


def assert_like_plain_torch(job, framework, steps, world=2):
    """Check the step counters and weights, and return the reference's losses."""
    ranks = job.ranks_by_step()
    assert [row["step"] for row in job.rows("ends")][-world:] == [steps] * world
    assert len(ranks) == steps
    assert [row for row in job.rows("steps") if row["counter"] != row["step"]] == []
    computed = [range(world)] * steps if framework in CONSTANT else ranks
    weights, losses = plain_torch(computed, world, framework == "trainer", in_batches=framework == "trainer")
    assert_weights(job, weights, world)
    return losses


def saved_weights(job, framework):
    if (job.folder / "model.ckpt").is_dir():
        module = Module({})
        module.load_state_dict(_load_distributed_checkpoint(job.folder / "model.ckpt")["state_dict"])
        model = module.model
    elif framework == "lightning":
        model = Module.load_from_checkpoint(job.folder / "model.ckpt", options={}).model
    else:
        model = AutoModelForCausalLM.from_pretrained(job.folder / "model")
    return dict(model.named_parameters())


@pytest.mark.e2e
@pytest.mark.usefixtures("full_shutdown")
def test_without_a_failure_the_result_is_that_of_the_frameworks_ddp(framework, tmp_path):
    stock = run(tmp_path / "stock", framework, groups=1, ranks=2, stock=True, epochs=2)
    job = run(tmp_path / "ours", framework, epochs=2)
    assert [row["step"] for row in stock.rows("ends") + job.rows("ends")] == [2 * STEPS_PER_EPOCH] * 4
    assert_weights(job, stock.weights()[0])


@pytest.mark.e2e
def test_the_writer_is_killed_and_returns_and_all_groups_stop_early_together(framework, tmp_path):
    faults = {"replica_0": [[9, "SIGKILL"]]}
    job = run(tmp_path, framework, epochs=10, faults=faults, best_at=12, patience=6, scaler=True)
    # The sixth evaluation without an improvement follows step 48, and the stop is agreed in the next step.
    losses = assert_like_plain_torch(job, framework, 49)
    ranks = job.ranks_by_step()
    assert (ranks[8], ranks[9], ranks[-1]) == ([0, 1], [1], [0, 1])
    assert_weights(job, saved_weights(job, framework), tolerance=0)
    curve = job.rows("curve")
    assert [row["step"] for row in curve if row["step"] != 9] == [step for step in range(1, 50) if step != 9]
    if framework != "accelerate":
        assert [row["best"] for row in job.rows("ends")] == [12, 12]
    if framework == "trainer":
        assert [row["loss"] for row in curve] == pytest.approx(
            [losses[row["step"] - 1] for row in curve], abs=1e-4
        )
        history = json.loads((tmp_path / "out/checkpoint-48/trainer_state.json").read_text())["log_history"]
        assert [row["step"] for row in history if "loss" in row] == list(range(1, 49))
    if framework == "lightning":
        (file,) = tmp_path.glob("logs/*/*/metrics.csv")
        rows = csv.DictReader(file.read_text().splitlines())
        assert [int(row["step"]) + 1 for row in rows if row["loss"]] == [row["step"] for row in curve]


@pytest.mark.long
def test_a_group_that_falls_behind_by_more_than_an_epoch_continues_at_the_runs_position(framework, tmp_path):
    faults = {"replica_1": [[5, "away"]]}
    job = run(tmp_path, framework, epochs=8, faults=faults, absence=9, scaler=True)
    assert_like_plain_torch(job, framework, 48)
    assert job.ranks_by_step()[5:14] == [[0]] * 9


@pytest.mark.long
def test_groups_of_two_ranks_survive_a_kill_and_a_sigterm(framework, tmp_path):
    faults = {"replica_0": [[4, "SIGKILL"]], "replica_1": [[40, "SIGTERM"]]}
    job = run(tmp_path, framework, ranks=2, epochs=25, faults=faults, resume=True)
    assert_like_plain_torch(job, framework, 75, world=4)
    assert {tuple(one) for one in job.ranks_by_step()} == {(0, 1, 2, 3), (0, 1), (2, 3)}
    assert all(row["shards"] for row in job.rows("steps")), "each rank sends one shard to the other group"


@pytest.mark.long
@pytest.mark.parametrize("saved_at", [8, 12], ids=["within an epoch", "between epochs"])
def test_the_whole_job_resumes_from_the_frameworks_checkpoint(framework, saved_at, tmp_path):
    run(tmp_path, framework, epochs=3, max_steps=saved_at, resume=True)
    job = run(tmp_path, framework, epochs=3, resume=True)
    assert_like_plain_torch(job, framework, 18)
    assert sorted(row["step"] for row in job.rows("steps")) == sorted(2 * list(range(1, 19)))


@pytest.mark.long
def test_bfloat16_matches_the_frameworks_ddp(framework, tmp_path):
    stock = run(tmp_path / "stock", framework, groups=1, ranks=2, stock=True, epochs=1, bf16=True)
    assert_weights(run(tmp_path / "ours", framework, epochs=1, bf16=True), stock.weights()[0], tolerance=2e-3)
