"""A subclass of the trainer reads the stock job's values in each step, and its assignments have the stock job's effect."""

import importlib.util
import json

import pytest
import torch

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from support.ports import free_port
from titan_runs import Runs

pytestmark = [pytest.mark.titan, pytest.mark.e2e, pytest.mark.timeout(900)]

STEPS = 14
BATCH = "--training.global_batch_size=4"
CONSTANT = "--fault_tolerance.batch=constant"
NEW = pytest.mark.torchtitan("0.4", "0.5")


@pytest.fixture
def runs(tmp_path):
    started = Runs(tmp_path)
    yield started
    started.close()


def records(runs, name):
    return [json.loads(line) for line in (runs.folder / f"{name}.steps").read_text().splitlines()]


def stock_job(runs, parts):
    """Return the records of each of its two ranks."""
    flags = (BATCH, "--fault_tolerance.enable=false", "--parallelism.data_parallel_replicate_degree=2")
    named = {"WORLD_SIZE": "2", "MASTER_PORT": str(free_port()), "TITAN_SAVE": "1", "TITAN_RECORD": parts}
    started = [runs.start(f"stock{rank}", STEPS, *flags, RANK=rank, **named) for rank in "01"]
    assert [one.wait(300) for one in started] == [0, 0], runs.tails()
    return [records(runs, f"stock{rank}") for rank in "01"]


def start_group(runs, index, parts, *flags, groups=2, **more):
    named = {"REPLICA_ID": f"replica_{index}", "TITAN_SAVE": "1", "TITAN_RECORD": parts, **more}
    return runs.start(f"ours{index}", STEPS, BATCH, *flags, groups=groups, **named)


def assert_as_stock(runs, index, expected):
    for row in records(runs, f"ours{index}"):
        wanted = expected[index][row["step"] - 1]
        assert row.keys() == wanted.keys()
        for name, values in wanted.items():
            is_rounded = isinstance(values, list) and isinstance(values[0], float)
            assert row[name] == (pytest.approx(values, rel=1e-4) if is_rounded else values), (
                row["step"],
                name,
            )
    ours, theirs = (torch.load(runs.folder / f"{name}.pt") for name in (f"ours{index}", "stock0"))
    assert torch.cat([(ours[name] - theirs[name]).abs().flatten() for name in ours]).mean() < 1e-7
    assert not [event for event in runs.events(f"replica_{index}", "warning") if event.get("reservation")]


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(
    ("parts", "flags", "waits"),
    [
        pytest.param("batches engine", [CONSTANT], False, marks=NEW, id="engine, constant"),
        pytest.param("batches engine", [], True, marks=[NEW, pytest.mark.long], id="engine"),
        pytest.param("batches", [], False, marks=pytest.mark.long, id="batches"),
        pytest.param("size", [], False, marks=[NEW, pytest.mark.long], id="size"),
        pytest.param("size", ["--fault_tolerance.batch=wait"], True, marks=pytest.mark.long, id="wait"),
    ],
)
def test_the_records_are_the_stock_jobs_before_during_and_after_a_failure(runs, parts, flags, waits):
    expected = stock_job(runs, parts)
    runs.start_lighthouse(expected=2)
    survivor = start_group(runs, 0, parts, *flags, TITAN_MARK_STEP="3")
    awaited = json.dumps([str(runs.folder / "ours0.mark")])
    victim = start_group(runs, 1, parts, *flags, TITAN_DIE_IN_STEP="3", TITAN_DIE_AFTER=awaited)
    assert victim.wait(300) == -9, runs.tails()
    (runs.folder / "returning").touch()
    assert [start_group(runs, 1, parts, *flags).wait(300), survivor.wait(300)] == [0, 0], runs.tails()
    all_steps = list(range(1, STEPS + 1))
    taken = [[row["step"] for row in records(runs, f"ours{index}")] for index in (0, 1)]
    assert taken[0] == all_steps and taken[1][:2] == [1, 2] and taken[1][-3:] == all_steps[-3:]
    assert (taken[1] == all_steps) == waits and taken[1] == sorted(set(taken[1]))
    assert runs.events("replica_1", "commit")[-1]["contributed"]
    for index in (0, 1):
        assert_as_stock(runs, index, expected)


@pytest.mark.long
@pytest.mark.parametrize("flags", [[], ["--fault_tolerance.exact_sums=true"]], ids=["default", "exact sums"])
def test_a_batch_that_changes_is_resumed_with_another_number_of_groups(runs, flags):
    expected = stock_job(runs, "batches")
    saving = (
        "--checkpoint.enable",
        f"--checkpoint.folder={runs.folder / 'saves'}",
        "--checkpoint.interval=4",
    )
    runs.start_lighthouse(expected=2)
    first = [start_group(runs, index, "batches", *saving, *flags, TITAN_DIE_IN_STEP="6") for index in (0, 1)]
    assert [one.wait(300) for one in first] == [-9, -9], runs.tails()
    runs.close()
    runs.start_lighthouse(expected=1)
    assert start_group(runs, 0, "batches resumed", *saving, *flags, groups=1).wait(300) == 0, runs.tails()
    assert [row["step"] for row in records(runs, "ours0")][-11:] == [5, *range(5, STEPS + 1)]
    assert_as_stock(runs, 0, expected)
