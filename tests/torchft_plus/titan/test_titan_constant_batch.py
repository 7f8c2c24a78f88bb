"""torchtitan with a constant batch, or a budget of tokens, compared with a run without faults."""

from __future__ import annotations

import importlib.util
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import Runs

from torchft_plus.config.batch import BatchOptions
from torchft_plus.config.strict_table import ConfigError
from torchft_plus.titan.training.constant_batch import virtual_groups_of_new_run

pytestmark = [pytest.mark.titan, pytest.mark.timeout(900)]

CONSTANT = (
    "--fault_tolerance.batch=constant",
    "--training.global_batch_size=3",
    "--fault_tolerance.virtual_groups=3",
)


@pytest.fixture
def runs(tmp_path: Path) -> Iterator[Runs]:
    started = Runs(tmp_path)
    yield started
    started.close()


def train(
    runs: Runs, name: str, steps: int, *arguments: str, groups: int = 1, dies_in_step: int = 0, **more: str
) -> None:
    """Run a separate job. The first group's result is stored under ``name``, and the last group may die permanently."""
    runs.close()
    runs.start_lighthouse(expected=groups)
    lives = [{"REPLICA_ID": f"replica_{index}", "TITAN_SAVE": "1", **more} for index in range(groups)]
    lives[-1]["TITAN_DIE_IN_STEP"] = str(dies_in_step or "")
    # It dies only when the others have committed the previous step, and have begun this one with their own shards.
    marks = [str(runs.folder / f"{name}{'_' * at}.mark") for at in range(groups - 1)]
    lives[-1]["TITAN_DIE_AFTER"] = json.dumps(marks)
    for life in lives[:-1]:
        life["TITAN_MARK_STEP"] = str(dies_in_step or "")
    started = [
        runs.start(name + "_" * at, steps, *arguments, groups=groups, **life) for at, life in enumerate(lives)
    ]
    assert [one.wait(300) for one in started] == [0] * (groups - 1) + [-9 if dies_in_step else 0], (
        runs.tails()
    )


def assert_same_training(runs: Runs, one: str, other: str) -> None:
    """AdamW moves a parameter by about 1e-3 in a step, so one other batch would show."""
    ours, theirs = (torch.load(runs.folder / f"{name}.pt") for name in (one, other))
    differences = torch.cat([(ours[name] - theirs[name]).abs().flatten() for name in ours])
    print(f"{one} and {other} differ by {differences.mean():.1e}, at most {differences.max():.1e}")
    assert differences.mean() < 1e-7
    assert runs.result(one) | {"parameters": ""} == runs.result(other) | {"parameters": ""}


@pytest.mark.parametrize(
    ("options", "groups", "shares"),
    [
        ({}, 3, 3),
        ({}, 5, 12),
        ({"active_groups": 2}, 3, 2),
        ({"virtual_groups": 6}, 3, 6),
        ({"max_micro_batches": 2}, 3, 12),
    ],
)
def test_the_data_of_a_new_run_is_split_as_in_the_stock_job_if_there_is_one(options, groups, shares) -> None:
    assert virtual_groups_of_new_run(BatchOptions(**options), 12, groups) == shares


def test_virtual_groups_must_divide_the_batch() -> None:
    with pytest.raises(ConfigError, match="virtual_groups is 5, but the global batch has 12"):
        virtual_groups_of_new_run(BatchOptions(virtual_groups=5), 12, 3)


@pytest.mark.feature("Failures do not change the result", "titan")
@pytest.mark.e2e
def test_neither_a_death_nor_audits_change_the_result(runs: Runs) -> None:
    train(runs, "calm", 6, *CONSTANT, TITAN_DROPOUT="1")
    more = ("--fault_tolerance.audit_every=2", "--fault_tolerance.reader_state_every=2")
    train(runs, "struck", 6, *CONSTANT, *more, groups=2, dies_in_step=4, TITAN_DROPOUT="1")
    assert {one["step"] for one in runs.events("replica_0", "top_up")} == {4}
    assert runs.events("replica_0", "audit")[0]["distrusted"] == []
    assert runs.result("struck")["tokens"] == 6 * 3 * 32
    assert runs.log("struck").count("opening a dataset") == 1
    assert_same_training(runs, "struck", "calm")


@pytest.mark.feature("Work moves away from a slow group", "titan")
@pytest.mark.long
def test_moving_a_slow_groups_shards_does_not_change_the_result(runs: Runs) -> None:
    """By then the readers have shared a state to open from. The slow group's trials follow within the run."""
    slow_from, steps = 50, 75
    options = (*CONSTANT, "--fault_tolerance.reader_state_every=2", "--optimizer.lr=1e-4")
    train(runs, "calm", steps, *options)
    train(runs, "slow", steps, *options, groups=2, TITAN_SLOW_FROM=str(slow_from))
    moved = runs.events("replica_1", "shards_moved")[0]
    assert (moved["shards"], moved["source"]) == ([0, 1], ["replica_0"])
    assert not runs.events("replica_1", "top_up")
    assert not any(one.get("reservation") for one in runs.events("replica_1", "warning"))
    assert_same_training(runs, "slow", "calm")


@pytest.mark.feature("Resuming with another number of groups", "titan")
@pytest.mark.feature("Spares and audits", "titan")
@pytest.mark.long
def test_a_checkpoint_resumes_with_any_number_of_groups_and_spares(runs: Runs) -> None:
    disk = ("--checkpoint.enable", "--checkpoint.interval=3", "--fault_tolerance.reader_state_every=2")
    train(runs, "calm", 8, *CONSTANT)
    train(runs, "first", 8, *CONSTANT, *disk, dies_in_step=5)
    # Without the checkpoint, this run would have one virtual group.
    train(runs, "resumed", 8, *CONSTANT[:2], *disk, "--fault_tolerance.active_groups=1", groups=3)
    assert "Training starts at step 4" in runs.log("resumed")
    assert runs.events("replica_2", "commit")[0]["spare"]
    assert_same_training(runs, "resumed", "calm")


@pytest.mark.long
def test_one_shard_matches_the_stock_trainer_and_one_per_group_matches_the_elastic_run(runs: Runs) -> None:
    train(runs, "stock", 3, "--fault_tolerance.enable=false")
    train(runs, "alone", 3, CONSTANT[0])
    assert runs.result("alone")["parameters"] == runs.result("stock")["parameters"]
    train(runs, "elastic", 4, groups=2)
    train(runs, "constant", 4, CONSTANT[0], groups=2, dies_in_step=2)
    assert_same_training(runs, "constant", "elastic")


@pytest.mark.long
def test_half_batches_take_twice_the_steps_at_half_the_rate(runs: Runs) -> None:
    half = (CONSTANT[0], "--training.global_batch_size=2", "--fault_tolerance.max_micro_batches=1")
    budget = ("--fault_tolerance.budget=tokens", "--lr_scheduler.min_lr_factor=0.25")
    train(runs, "scaled", 4, *half, *budget, "--optimizer.lr=2e-3", "--fault_tolerance.lr_scale=linear")
    train(runs, "by_hand", 4, *half, *budget, "--optimizer.lr=1e-3")
    train(runs, "elastic", 4, *budget, "--optimizer.lr=1e-3", groups=2, dies_in_step=3)
    scaled, by_hand, elastic = map(runs.result, ("scaled", "by_hand", "elastic"))
    assert scaled["parameters"] == by_hand["parameters"]
    assert [(one["step"], one["tokens"]) for one in (by_hand, elastic)] == [(8, 256), (6, 256)]
    assert by_hand["rates"] == elastic["rates"] == [0.25e-3]


@pytest.mark.feature("Bit for bit (`exact_sums`)", "titan")
@pytest.mark.long
def test_with_exact_sums_a_death_changes_no_bit(runs: Runs) -> None:
    """The three micro-batches come from one dataloader."""
    accumulated = (*CONSTANT[:2], "--fault_tolerance.virtual_groups=1")
    exact = (*accumulated, "--fault_tolerance.exact_sums=true")
    train(runs, "rounded", 6, *accumulated)
    train(runs, "calm", 6, *exact)
    train(runs, "struck", 6, *exact, groups=2, dies_in_step=4)
    assert runs.events("replica_0", "top_up") and runs.result("struck") == runs.result("calm")
    assert_same_training(runs, "calm", "rounded")
