"""Failures do not change the result under a framework: it equals that of the unmodified framework under torchrun.

To add a framework, write ``same_result_NAME.py`` with ``train(probe)`` (see ``same_result_job.py``), and list it in
``FRAMEWORKS``. With three ranks it should take about 35 steps, 9 in an epoch, and obey the options that are used here.
"""

import json
import subprocess
import sys

import pytest
import torch
from contract_rig import ENVIRONMENT
from releases import launcher_environment
from same_result_rig import HERE, TWO_KILLS, Run, stock_results

__test__ = ENVIRONMENT == "frameworks"  # The folder runs in both environments.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
long = pytest.mark.long

FRAMEWORKS = ("trainer", "accelerate", "lightning")
each_framework = pytest.mark.parametrize("framework", FRAMEWORKS)
OF_THE_RUN = {
    "faults",
    "expected",
    "slow",
    "batch",
    "save_at",
    "resume",
    "resume_at",
    "warm_up",
    "dies_before_save",
}
"""The options that the stock job does not get."""
UNDEALT = {"dispatch_batches": False}


@pytest.fixture(scope="session")
def stock(shared):
    return stock_results(shared, "same_result_job.py", lambda name: name not in OF_THE_RUN)


def launch(folder, framework, **options):
    return Run(folder, script="same_result_job.py", framework=framework, **options)


def assert_equals(run, stock, world_size=None):
    assert run.status == 0 and run.results, run
    expected = stock(world_size or run.world_size, run.options)
    for own in run.results:
        torch.testing.assert_close(own, expected, rtol=0, atol=1e-12 if run.options.get("float64") else 1e-5)
    assert len(list(run.folder.glob("fault-*"))) == len(run.options.get("faults", [])), run


def assert_taken_over(run):
    """Check that the writer has died, and that the other group has written its saves."""
    assert (run.folder / "died").exists() and "replica_1 takes over a save" in run.logs, run
    assert not run.events("not_saved") and "checkpoints_not_written" not in run.codes, run


def virtual_groups(count):
    return f'fault_tolerance.batch = "constant"\nfault_tolerance.virtual_groups = {count}\n'


def case(framework, name, marks=long, **options):
    return pytest.param(framework, options, id=f"{framework}-{name}", marks=marks)


@pytest.mark.feature("Failures do not change the result", *FRAMEWORKS)
@pytest.mark.feature("Streams and batch samplers", *FRAMEWORKS)
@pytest.mark.parametrize(
    ("framework", "options"),
    [
        case("trainer", "map", marks=()),
        case("trainer", "dealt_stream", data="stream"),
        case("trainer", "stream_without_set_epoch", data="running", loading=UNDEALT),
        case("trainer", "sharded_hub_stream", data="hub", loading=UNDEALT),
        case("trainer", "own_batch_sampler", data="buckets"),
        case("trainer", "loss_without_tokens_and_buffers", model="classifier"),
        case("accelerate", "map", marks=()),
        case("accelerate", "dealt_stream", data="running"),
        case("accelerate", "own_batch_sampler", data="buckets"),
        case("lightning", "map_and_buffers", marks=(), model="classifier"),
        case("lightning", "stream_without_set_epoch", data="stream"),
        case("lightning", "hub_stream", data="hub"),
        case("lightning", "weighted", data="weighted"),
        case("lightning", "teacher", teacher=1),
    ],
)
def test_two_kills_change_nothing(tmp_path, stock, framework, options):
    run = launch(tmp_path, framework, faults=TWO_KILLS, **options)
    assert_equals(run, stock)
    run.assert_recovered()
    has_own_stream = "loading" in options or (
        framework == "lightning" and options.get("data") in ("stream", "hub")
    )
    keeps_turns = has_own_stream or "teacher" in options or options.get("model") == "classifier"
    assert {row["shards"] for row in run.steps} == {3 if keeps_turns else 6}


@pytest.mark.parametrize(
    ("framework", "options"),
    [
        case("trainer", "turns_without_labels", marks=(), sampling="sequential", accumulate=1),
        case("trainer", "sampler_that_splits_by_rank", sampling="batch_rebalance"),
        case("trainer", "sampler_without_seed", loading={"use_seedable_sampler": False}),
        case("trainer", "dealt_hub_stream", data="hub"),
        case("trainer", "own_mean_loss", loss="own mean"),
        case("trainer", "own_summed_loss", loss="own sum"),
        case("trainer", "loss_times_world_size", loss="times world size"),
        case("accelerate", "weighted", data="weighted"),
        case("accelerate", "generator", data="generator"),
        case("accelerate", "seedable", loading={"use_seedable_sampler": True}),
        case("accelerate", "dealt_map", loading={"use_seedable_sampler": True, "dispatch_batches": True}),
        case("accelerate", "undealt_stream", data="stream", loading=UNDEALT),
    ],
)
def test_one_group_trains_as_three_ranks(tmp_path, stock, framework, options):
    run = launch(tmp_path, framework, groups=1, keys=virtual_groups(3), **options)
    assert_equals(run, stock, world_size=3)


@pytest.mark.parametrize(
    ("framework", "options"),
    [
        case("trainer", "map", data="fixed"),
        case("accelerate", "map", data="fixed"),
        case("accelerate", "dealt_stream", data="running"),
        case("lightning", "map", data="fixed"),
        case("fabric", "map", batch="constant"),
    ],
)
def test_persistent_workers_end_with_their_virtual_rank(tmp_path, stock, framework, options):
    keys = virtual_groups(2) + "fault_tolerance.balance = false"  # Otherwise load moves virtual ranks too.
    run = launch(
        tmp_path, framework, groups=2, keys=keys, persistent=1, faults=[("kill", 1, 4, 2)], **options
    )
    assert_equals(run, stock)
    run.assert_workers_ended(is_dealt=options.get("data") == "running")


@long
def test_trainer_refuses_groups_that_start_with_different_max_steps(tmp_path):
    run = launch(tmp_path, "trainer", groups=2, misestimate="start")
    assert run.status == 2 and "in another, so their learning rates would differ" in run.console, run


@long
def test_trainer_refuses_a_group_that_restarts_with_other_max_steps(tmp_path):
    run = launch(tmp_path, "trainer", groups=2, misestimate="restart", faults=[("kill", 0, 4, 2)])
    assert "max_steps is 34 in this group and 33 in another" in run.logs, run
    assert all(row["group"] == 1 for row in run.steps if row["step"] > 6 and row["contributed"]), run


@pytest.mark.feature("FSDP2", *FRAMEWORKS)
@long
@each_framework
@pytest.mark.parametrize("options", [{}, {"fsdp": 1}], ids=["plain", "fsdp2"])
@pytest.mark.covering(1)
def test_two_ranks_in_a_group(tmp_path, stock, framework, options):
    run = launch(tmp_path, framework, groups=2, ranks=2, faults=[("kill", 0, 4, 2)], **options)
    assert_equals(run, stock)
    run.assert_recovered()


@long
@pytest.mark.parametrize(
    ("optim", "tolerance"),
    # A sum's last bit can move a moment to its next 8-bit value, which changes a few percent of an update of 0.01.
    [("adamw_bnb_8bit", 1e-3), ("adamw_torch", 1e-5)],
)
def test_a_group_returns_under_qlora_with_bitsandbytes(tmp_path, stock, optim, tolerance, monkeypatch):
    monkeypatch.setenv("TORCHDYNAMO_DISABLE", "1")  # On CPUs, bitsandbytes would compile its kernels.
    run = launch(tmp_path, "trainer", groups=2, faults=TWO_KILLS[:1], qlora=1, optim=optim)
    assert run.status == 0 and len(run.results) == 2 and not run.events("divergence"), run
    run.assert_recovered()
    torch.testing.assert_close(*run.results, rtol=0, atol=0)
    torch.testing.assert_close(run.results[0], stock(2, run.options), rtol=0, atol=tolerance)


@long
def test_the_options_of_fsdp2_that_save_memory(tmp_path, stock):
    keys = ["activation_checkpointing", "cpu_ram_efficient_loading"]
    run = launch(tmp_path, "trainer", groups=2, ranks=2, faults=[("kill", 0, 4, 2)], fsdp=1, fsdp_keys=keys)
    assert_equals(run, stock)
    run.assert_recovered()


@long
@each_framework
def test_elastic_changes_the_result_and_says_so(tmp_path, stock, framework):
    keys = 'fault_tolerance.batch = "elastic"'
    run = launch(tmp_path, framework, keys=keys, batch="elastic", faults=TWO_KILLS[:1])
    weights = {name: one for name, one in stock(3, run.options).items() if "." in name}
    run.results = [{name: own[name] for name in weights} for own in run.results]
    assert run.difference(weights) > 1e-3 and "batches_skipped" in run.codes, run


@long
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
@pytest.mark.covering(1)
def test_a_callback_fetched_in_the_middle_of_a_step_counts_that_step_once(tmp_path, stock, framework, ranks):
    """Under "wait", the donor has always run the step's first hooks when the restarted group asks for the state."""
    options = {"keys": 'fault_tolerance.batch = "wait"', "batch": "wait", "faults": [("kill", 0, 4, 2)]}
    run = launch(tmp_path, framework, groups=2, ranks=ranks, **options)
    assert run.status == 0 and any(run.folder.glob("fault-*")), run
    expected = stock(2 * ranks, run.options)["counts"].tolist()
    assert [own["counts"].tolist() for own in run.results] == [expected] * 2
    weights = {name: one for name, one in stock(2 * ranks, run.options).items() if "." in name}
    run.results = [{name: own[name] for name in weights} for own in run.results]
    assert run.difference(weights) < 1e-5


@long
def test_trainer_counts_the_tokens_and_operations_of_the_job_under_wait(tmp_path, stock):
    options = {"keys": 'fault_tolerance.batch = "wait"', "batch": "wait", "faults": [("kill", 0, 4, 2)]}
    run = launch(tmp_path, "trainer", groups=2, ranks=2, **options)
    expected = stock(4, run.options)
    assert run.status == 0 and run.results and any(run.folder.glob("fault-*")), run
    for own in run.results:
        assert own["counts"][-1] == expected["counts"][-1] > 0
        torch.testing.assert_close(own["gigaflops"], expected["gigaflops"], rtol=1e-6, atol=0)


@long
@each_framework
def test_a_death_in_a_top_up_and_in_the_last_step_of_an_epoch(tmp_path, stock, framework):
    faults = [("kill", 0, 3, 1), ("kill", 1, 3, 3), ("kill", 2, 17, 1)]
    run = launch(tmp_path, framework, faults=faults, data="stream")
    assert_equals(run, stock)
    run.assert_recovered()


@pytest.mark.feature("Spares and audits", *FRAMEWORKS)
@long
@each_framework
def test_a_spare_takes_over_and_audits_pass(tmp_path, stock, framework):
    keys = virtual_groups(2) + "fault_tolerance.audit_every = 5\nfault_tolerance.balance = false"
    run = launch(tmp_path, framework, keys=keys, faults=[("kill", 0, 6, 1)], expected=2)
    assert_equals(run, stock, world_size=2)
    spare = [row["contributed"] for row in run.steps if row["group"] == 2]
    assert not spare[0] and any(spare), run
    assert run.events("audit") and not any(event["distrusted"] for event in run.events("audit"))


@pytest.mark.feature("Scaling without changing the result", *FRAMEWORKS)
@long
@each_framework
def test_three_virtual_groups_on_one_then_three_then_two_groups(tmp_path, stock, framework):
    keys = 'launch.max_replicas = 3\nfault_tolerance.batch = "constant"\nfault_tolerance.balance = false'
    run = launch(
        tmp_path, framework, groups=1, keys=keys, faults=[("scale 3", 0, 2, 1), ("scale 2", 0, 20, 1)]
    )
    assert_equals(run, stock, world_size=3)
    sizes = [row["groups"] for row in run.steps if row["group"] == 0]
    assert (sizes[0], max(sizes), sizes[-1]) == (1, 3, 2), run


@pytest.mark.feature("Work moves away from a slow group", *FRAMEWORKS)
@long
@each_framework
def test_shards_leave_a_slow_group(tmp_path, stock, framework):
    run = launch(tmp_path, framework, keys=virtual_groups(6), slow=1, accumulate=1)
    assert_equals(run, stock, world_size=6)
    assert any("replica_1" in event["source"] for event in run.events("shards_moved")), run


@long
@each_framework
def test_dropout_does_not_depend_on_kills(tmp_path, stock, framework):
    calm = launch(tmp_path / "calm", framework, noise=1)
    killed = launch(tmp_path / "killed", framework, noise=1, faults=TWO_KILLS)
    assert killed.difference(calm.results[0]) < 1e-5
    assert calm.difference(stock(3, {"framework": framework})) > 1e-3


@pytest.mark.feature("Resuming with another number of groups", *FRAMEWORKS)
@long
@each_framework
@pytest.mark.parametrize("data", ["map", "stream"])
@pytest.mark.covering(1)
def test_a_run_resumes_with_another_number_of_groups(tmp_path, stock, framework, data):
    first = launch(tmp_path / "first", framework, save_at=13, data=data)
    checkpoint = {"resume": str(first.folder / "checkpoints"), "resume_at": 13}
    resumed = launch(tmp_path / "resumed", framework, groups=2, data=data, **checkpoint)
    assert_equals(resumed, stock, world_size=3)
    assert resumed.steps[0]["step"] == 14


@long
@each_framework
def test_a_checkpoint_of_the_last_release_keeps_its_order(tmp_path, framework):
    """That release did not call the dataset's ``set_epoch``, on which these samples depend."""
    (old := tmp_path / "old").mkdir()
    options = {"framework": framework, "folder": str(old), "groups": 3, "save_at": 5, "release": 1}
    command = json.dumps(["python", str(HERE / "same_result_job.py"), json.dumps(options)])
    (old / "run.toml").write_text(f'launch.replicas = 3\nlaunch.command = {command}\nlaunch.folder = "run"\n')
    variables = launcher_environment("a05e62d")
    launcher = [sys.executable, "-m", "torchft_plus", "run", "run.toml"]
    subprocess.run(launcher, cwd=old, env=variables, check=True, timeout=400)
    checkpoint = {"resume": str(old / "checkpoints"), "resume_at": 5}
    resumed = launch(tmp_path / "resumed", framework, faults=[("kill", 0, 8, 2)], **checkpoint)
    weights = {name: one for name, one in torch.load(old / "result-0.pt").items() if "." in name}
    resumed.results = [{name: own[name] for name in weights} for own in resumed.results]
    assert resumed.difference(weights) < 1e-5 and resumed.steps[0]["step"] == 6
    resumed.assert_recovered()


@long
@pytest.mark.feature("`warm_up` before a group joins", *FRAMEWORKS)
@pytest.mark.parametrize(
    "options", [{"ranks": 1}, {"ranks": 2}, {"ranks": 2, "fsdp": 1}], ids=["1", "2", "fsdp"]
)
@each_framework
@pytest.mark.covering(1)
def test_a_warm_up_does_not_change_the_result(tmp_path, stock, framework, options):
    run = launch(tmp_path, framework, groups=2, faults=TWO_KILLS[:1], warm_up=1, **options)
    assert_equals(run, stock)
    run.assert_recovered()
