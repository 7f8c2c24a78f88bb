"""Failures do not change the result of a plain loop: it equals that of the stock script under torchrun."""

import json
import subprocess
import sys

import pytest
import same_result_gan
import torch
from contract_rig import ENVIRONMENT
from releases import launcher_environment
from same_result_rig import HERE, TWO_KILLS, Run, stock_results

__test__ = ENVIRONMENT == "own"  # The folder runs in both environments.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
long = pytest.mark.long

RECIPE_OPTIONS = {
    "data",
    "epochs",
    "accumulate",
    "float64",
    "norm",
    "tokens",
    "scaler",
    "ema",
    "fsdp",
    "persistent",
}
CONSTANT = {"batch": "constant"}


@pytest.fixture(scope="session")
def stock(shared):
    return stock_results(shared, "same_result_stock.py", lambda name: name in RECIPE_OPTIONS)


@pytest.mark.feature("Failures do not change the result", "plain")
@pytest.mark.feature("Streams and batch samplers", "plain")
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"norm": 1, "float64": 1, "ema": 1}, id="map"),
        pytest.param({"data": "stream", "tokens": 1}, id="stream_with_token_weights"),
        pytest.param({"data": "running"}, id="stream_without_set_epoch", marks=long),
        pytest.param({"data": "buckets", "scaler": 1}, id="batch_sampler_with_overflows", marks=long),
        pytest.param({"accumulate": 1, "epochs": 3}, id="no_accumulation", marks=long),
    ],
)
def test_two_kills_change_nothing(tmp_path, stock, options):
    faults = [(*one[:3], min(one[3], options.get("accumulate", 2))) for one in TWO_KILLS]
    run = Run(tmp_path, prepare=CONSTANT | {"split_turns": True}, faults=faults, **options)
    run.assert_equals(stock)
    run.assert_recovered()
    # Without buffers, the two batches of a map-style turn are dealt one by one.
    assert {row["shards"] for row in run.steps} == {6 if options.get("data") == "buckets" else 3}


def test_persistent_workers_end_with_their_virtual_rank(tmp_path, stock):
    options = {"persistent": 1, "accumulate": 1, "epochs": 1, "prepare": CONSTANT | {"balance": False}}
    run = Run(tmp_path, groups=2, faults=[("kill", 1, 3, 1)], **options)
    run.assert_equals(stock)
    run.assert_workers_ended()


@pytest.mark.feature("FSDP2", "plain")
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"fsdp": 1}, id="fsdp2"),
        pytest.param({"norm": 1, "tokens": 1, "float64": 1}, id="plain", marks=long),
    ],
)
def test_two_ranks_in_a_group(tmp_path, stock, options):
    keys = 'fault_tolerance.batch = "constant"'
    run = Run(tmp_path, groups=2, ranks=2, keys=keys, faults=[("kill", 0, 4, 2)], **options)
    run.assert_equals(stock)
    run.assert_recovered()


@long
def test_the_survivors_split_the_turn_of_a_group_that_is_down(tmp_path, stock):
    """The last step of an epoch has one batch in place of two, so some parts are empty."""
    run = Run(
        tmp_path,
        prepare=CONSTANT | {"balance": False, "split_turns": True},
        faults=TWO_KILLS[:1],
        tokens=1,
        float64=1,
    )
    run.assert_equals(stock)
    run.assert_recovered()
    absent = [row["batches"] for row in run.steps if row["groups"] == 2 and row["contributed"]]
    assert max(absent) == 3, run


def test_elastic_fails_the_comparison_and_says_so(tmp_path, stock):
    run = Run(tmp_path, flat=1, faults=TWO_KILLS[:1], norm=1, float64=1, ema=1)
    assert run.difference(stock(3, run.options)["state"]) > 1e-3
    assert 'batch="constant" or batch="wait"' in run.logs, run
    # Each of the 9 steps of an epoch has 16 samples of each group, but the last has 6.
    absent = {row["step"]: 3 - row["groups"] for row in run.steps}
    samples = sum(count * (16 if step % 9 else 6) for step, count in absent.items())
    assert "[batches_skipped]" in run.console.splitlines()[-1], run
    assert f"with {samples} samples were skipped" in run.console.splitlines()[-1], run


@pytest.mark.feature('`batch = "wait"`', "plain")
def test_wait_commits_no_short_step_after_a_failed_fetch(tmp_path, stock):
    options = {"flat": 1, "norm": 1, "float64": 1, "ema": 1}
    run = Run(tmp_path, prepare={"batch": "wait"}, faults=TWO_KILLS, fail_fetch=1, **options)
    run.assert_equals(stock)
    run.assert_recovered(top_up=False)
    assert (tmp_path / "failed-fetch").exists() and run.events("refused"), run
    assert {row["groups"] for row in run.steps} == {3}


@long
def test_wait_ends_the_run_when_a_group_is_given_up(tmp_path):
    keys = 'launch.max_restarts = 0\nfault_tolerance.batch = "wait"'
    run = Run(tmp_path, keys=keys, faults=TWO_KILLS[:1], flat=1)
    assert run.status != 0 and "it needs 3 groups, and has 2" in run.console, run


def test_a_death_in_a_top_up_and_in_the_last_step_of_an_epoch(tmp_path, stock):
    faults = [("kill", 0, 3, 1), ("kill", 1, 3, 3), ("kill", 2, 26, 1)]
    # The last group has only ten steps in which to return, so the pauses start longer.
    run = Run(tmp_path, prepare=CONSTANT, faults=faults, data="running", pause_s=0.3)
    run.assert_equals(stock)
    run.assert_recovered()


@long
def test_an_evicted_group_returns(tmp_path, stock):
    keys = "fault_tolerance.timeout_ms = 4000"
    run = Run(tmp_path, keys=keys, prepare=CONSTANT, faults=[("sleep 9", 1, 5, 2)], data="stream")
    run.assert_equals(stock)
    assert run.events("top_up") and [row for row in run.steps if row["group"] == 1][-1]["contributed"], run


@pytest.mark.feature("Spares and audits", "plain")
@long
def test_a_spare_takes_over_and_audits_pass(tmp_path, stock):
    prepare = CONSTANT | {"virtual_groups": 2, "audit_every": 5, "balance": False}
    run = Run(tmp_path, prepare=prepare, faults=[("kill", 0, 6, 1)], expected=2, float64=1)
    run.assert_equals(stock, world_size=2)
    spare = [row["contributed"] for row in run.steps if row["group"] == 2]
    assert not spare[0] and spare[-1], run
    assert not run.events("samples_skipped")
    assert run.events("audit") and not any(event["distrusted"] for event in run.events("audit"))


@pytest.mark.feature("Scaling without changing the result", "plain")
def test_six_virtual_groups_on_one_then_three_then_two_groups(tmp_path, stock):
    keys = 'launch.max_replicas = 3\nfault_tolerance.batch = "constant"\nfault_tolerance.virtual_groups = 6'
    faults = [("scale 3", 0, 2, 1), ("scale 2", 0, 20, 1)]
    run = Run(tmp_path, groups=1, keys=keys, faults=faults, accumulate=1, prepare={"balance": False})
    run.assert_equals(stock, world_size=6)
    sizes = [row["groups"] for row in run.steps if row["group"] == 0]
    assert (sizes[0], max(sizes), sizes[-1]) == (1, 3, 2), run


@pytest.mark.feature("Work moves away from a slow group", "plain")
@long
def test_shards_leave_a_slow_group(tmp_path, stock):
    run = Run(tmp_path, prepare=CONSTANT | {"virtual_groups": 6}, slow=1, accumulate=1)
    run.assert_equals(stock, world_size=6)
    assert any("replica_1" in event["source"] for event in run.events("shards_moved")), run


@long
@pytest.mark.parametrize(
    "loop", [{"prepare": CONSTANT}, {"prepare": {"batch": "wait"}, "flat": 1}], ids=["constant", "wait"]
)
def test_dropout_and_augmentation_in_workers_do_not_depend_on_kills(tmp_path, stock, loop):
    calm = Run(tmp_path / "calm", noise=1, workers=0, **loop)
    killed = Run(tmp_path / "killed", noise=1, workers=1, faults=TWO_KILLS, **loop)
    assert killed.difference(calm.results[0]) < 1e-5
    assert not torch.allclose(calm.results[0]["0.weight"], stock(3, {})["state"]["0.weight"], atol=1e-3)


@long
def test_a_shuffled_stream_in_a_stateful_loader_is_exact(tmp_path, stock):
    faults = [("kill", 0, 28, 2), ("kill", 2, 60, 1)]
    run = Run(tmp_path, prepare=CONSTANT, faults=faults, data="stateful", epochs=3)
    run.assert_equals(stock)
    assert run.events("top_up") and not run.events("samples_lost"), run


@pytest.mark.feature("Resuming with another number of groups", "plain")
def test_a_run_resumes_with_another_number_of_groups_or_is_refused(tmp_path, stock):
    options = {"prepare": CONSTANT, "norm": 1, "float64": 1, "ema": 1}
    first = Run(tmp_path / "first", save_at=13, **options)
    options["resume"] = str(first.folder / "checkpoints")
    resumed = Run(tmp_path / "resumed", groups=2, **options)
    resumed.assert_equals(stock, world_size=3)
    assert resumed.steps[0]["step"] == 14
    # A schedule that was built from the length belongs to two groups.
    refused = Run(tmp_path / "refused", groups=2, asks_length=1, **options)
    assert (
        refused.status == 2
        and "saved with 3 ranks in all (virtual_groups=3)" in refused.logs
        and not refused.steps
    ), refused


@long
def test_a_checkpoint_of_the_last_release_continues_at_the_same_sample(tmp_path):
    """That release did not call the dataset's ``set_epoch``, on which these samples depend."""
    (old := tmp_path / "old").mkdir()
    options = json.dumps({"folder": str(old), "groups": 3, "flat": 1, "save_at": 5})
    command = json.dumps(["python", str(HERE / "same_result_port.py"), options])
    (old / "run.toml").write_text(f'launch.replicas = 3\nlaunch.command = {command}\nlaunch.folder = "run"\n')
    variables = launcher_environment("a05e62d")
    launcher = [sys.executable, "-m", "torchft_plus", "run", "run.toml"]
    subprocess.run(launcher, cwd=old, env=variables, check=True, timeout=300)
    for name, data in (("loader", {}), ("function", {"data": "map"})):
        resumed = Run(tmp_path / name, prepare=CONSTANT, resume=str(old / "checkpoints"), **data)
        assert resumed.difference(torch.load(old / "result-0.pt")) < 1e-5
        assert resumed.steps[0]["step"] == 6


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"loop": "loader"}, id="loader"),
        pytest.param({"loop": "loader", "no_replay": 1}, id="no_replay", marks=long),
        pytest.param({"loop": "manager.steps"}, id="manager.steps", marks=long),
    ],
)
def test_a_group_that_arrives_between_the_two_updates_of_a_gan_joins_at_the_next_batch(tmp_path, options):
    run = Run(tmp_path, groups=2, script="same_result_gan.py", faults=["kill"], **options)
    assert run.difference(same_result_gan.plain_torch()) < 1e-5 and len(run.results) == 2, run
    bases = [event["base_step"] for event in run.events("catching_up")]
    assert bases[0] % 2 == 1 and bases[-1] % 2 == 0, bases
    assert [event["contributors"] for event in run.events("commit") if event["step"] == 72] == [2, 2]
