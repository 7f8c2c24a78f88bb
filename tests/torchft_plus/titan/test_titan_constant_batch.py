"""torchtitan with a constant batch, compared with a run without faults."""

from __future__ import annotations

import importlib.util
import json
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from support.ports import free_port
from titan_runs import Runs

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
    # It dies only when the others have committed the previous step, and have begun this one with their own micro-batches.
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


@pytest.mark.feature("Failures do not change the result", "titan")
@pytest.mark.feature("Bit for bit (`exact_sums`)", "titan")
@pytest.mark.e2e
def test_with_exact_sums_neither_a_death_nor_audits_change_a_bit(runs: Runs) -> None:
    """The three micro-batches come from one dataloader."""
    exact = (*CONSTANT[:2], "--fault_tolerance.virtual_groups=1", "--fault_tolerance.exact_sums=true")
    train(runs, "calm", 6, *exact, TITAN_DROPOUT="1")
    more = ("--fault_tolerance.audit_every=2", "--fault_tolerance.reader_state_every=2")
    train(runs, "struck", 6, *exact, *more, groups=2, dies_in_step=4, TITAN_DROPOUT="1")
    assert {one["step"] for one in runs.events("replica_0", "top_up")} == {4}
    assert runs.events("replica_0", "audit")[0]["distrusted"] == []
    assert runs.log("struck").count("opening a dataset") == 1
    assert runs.result("struck") == runs.result("calm") and runs.result("calm")["tokens"] == 6 * 3 * 32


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
def test_one_group_matches_the_stock_trainer_bit_for_bit(runs: Runs) -> None:
    """This runs on every version of torchtitan."""
    train(runs, "stock", 3, "--fault_tolerance.enable=false")
    for batch in ("elastic", "wait", "constant"):
        train(runs, batch, 3, f"--fault_tolerance.batch={batch}")
        assert runs.result(batch) == runs.result("stock") | {"plugin": True}
    assert not runs.result("stock")["plugin"]


@pytest.mark.long
def test_groups_that_wait_for_one_that_returns_end_as_without_its_death(runs: Runs) -> None:
    wait = "--fault_tolerance.batch=wait"
    train(runs, "calm", 5, wait, groups=2)
    runs.close()
    runs.start_lighthouse(expected=2)
    survivor = runs.start("survivor", 5, wait, groups=2)
    victim = runs.start("victim", 5, wait, groups=2, REPLICA_ID="replica_1", TITAN_DIE_IN_STEP="3")
    assert victim.wait(300) == -9, runs.tails()
    back = runs.start("back", 5, wait, groups=2, REPLICA_ID="replica_1")
    assert [survivor.wait(300), back.wait(60)] == [0, 0], runs.tails()
    assert runs.result("survivor") == runs.result("back") == runs.result("calm")


@pytest.mark.long
@pytest.mark.torchtitan("0.2", "0.3")
def test_a_group_of_two_ranks_whose_labels_are_all_masked_takes_its_steps(runs: Runs) -> None:
    runs.start_lighthouse(expected=1)
    flags = ("--fault_tolerance.batch=elastic", "--training.global_batch_size=4")
    group = {"WORLD_SIZE": "2", "MASTER_PORT": str(free_port()), "TITAN_MASKED": "1"}
    ranks = [runs.start(f"rank{rank}", 2, *flags, groups=2, RANK=str(rank), **group) for rank in range(2)]
    assert [one.wait(300) for one in ranks] == [0, 0], runs.tails()
    assert [one["contributed"] for one in runs.events("replica_0", "commit")] == [True, True]


@pytest.mark.long
@pytest.mark.torchtitan("0.2", "0.3")
@pytest.mark.parametrize(("factor", "status"), [("1", 0), ("2", 2)])
def test_a_train_step_with_its_own_divisor_stops_a_constant_batch(
    runs: Runs, factor: str, status: int
) -> None:
    runs.start_lighthouse(expected=1)
    assert runs.start("own", 2, *CONSTANT, TITAN_DIVISOR=factor).wait(300) == status, runs.tails()
    assert ("has changed the divisor" in runs.log("own")) == bool(status)


@pytest.mark.variants(ci=1)
@pytest.mark.e2e
@pytest.mark.torchtitan("0.4", "0.5")
@pytest.mark.parametrize(
    ("layout", "defers", "reduction"),
    [("shard", "1", "reduce_scatter"), ("replicate", "0", "all_reduce")],
    ids=["deferred FSDP", "HSDP"],
)
def test_a_group_reduces_its_gradients_as_rarely_as_the_stock_job(
    runs: Runs, layout, defers, reduction
) -> None:
    runs.start_lighthouse(expected=1)
    flags = (f"--parallelism.data_parallel_{layout}_degree=2", "--training.global_batch_size=8")
    jobs = {"stock": "--fault_tolerance.enable=false", "ours": "--fault_tolerance.batch=constant"}
    started = []
    for name, flag in jobs.items():
        group = {"WORLD_SIZE": "2", "MASTER_PORT": str(free_port()), "TITAN_SAVE": "1", "TITAN_DEFER": defers}
        started += [runs.start(name + "_" * at, 3, flag, *flags, RANK=str(at), **group) for at in range(2)]
    assert [one.wait(300) for one in started] == [0] * 4, runs.tails()
    stock, ours = (Counter(re.findall(r"FSDP2 calls (\w+)", runs.log(name))) for name in jobs)
    assert ours == stock and stock[reduction]
    expected, found = (torch.load(runs.folder / f"{name}.pt") for name in jobs)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
