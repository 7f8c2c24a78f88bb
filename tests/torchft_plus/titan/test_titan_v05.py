"""What torchtitan 0.5 has changed, against its real classes and its stock job."""

import importlib
import json
from contextlib import closing

import pytest
import torch
from support.ports import free_port
from titan_runs import LOSS, ROOT, TENSORBOARD, Runs, shown
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from torchft_plus.core.config import ConfigError
from torchft_plus.titan import cpu
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.config import read

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.5"), pytest.mark.timeout(900)]
LLAMA = "--module torchtitan_recipes.tests.models.llama3 --config llama3_debugmodel --fault_tolerance.enable"
TABLES = f"--job.config_file {ROOT}/configs/llama3_debug_cpu.toml"


def configured(line):
    return complete(read(line.split(), {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1", "REPLICA_ID": "0"}), (0, 5))


def settings(line):
    return load_adapter((0, 5)).settings(configured(line))


@pytest.mark.parametrize(
    ("start", "table"), [(LLAMA, "profiler"), (TABLES, "profiling")], ids=["recipe", "tables"]
)
def test_older_keys_reach_the_fields_that_have_replaced_them(start, table):
    made = settings(
        f"{start} --training.dtype bfloat16 --training.mixed_precision_param bfloat16 {TENSORBOARD} --training.seq_len 48"
        f" --{table}.enable_profiling --{table}.enable_memory_snapshot --{table}.profile_freq 7 --{table}.profiler_warmup 2"
    )
    assert (made.precision.dtype, made.model.max_context_length) == ("bfloat16", 48)
    assert [type(one).__qualname__ for one in made.metrics.loggers] == ["TensorBoardLogger.Config"]
    assert (made.profiler.trace.freq, made.profiler.trace.warmup, made.profiler.memory_snapshot.freq) == (
        7,
        2,
        7,
    )
    assert made.training.disable_accelerator_graphs


def test_older_switches_turn_off_what_the_recipe_has_turned_on():
    made = settings(
        "--module torchtitan_recipes.models.llama3 --config llama3_8b --profiler.no_enable_profiling"
        " --profiler.profile_freq 7 --metrics.no_enable_tensorboard"
    )
    assert (made.profiler.trace, made.metrics.loggers) == (None, [])


def test_the_models_context_length_is_passed_to_the_recipe():
    made = settings(f"{LLAMA} --model.max_context_length 48")
    assert made.model.layers[0].attention.rope.max_context_length == 48


def test_a_recipe_that_sets_a_field_of_0_4_is_told_how_to_get_that_version(tmp_path, monkeypatch):
    (tmp_path / "recipe_for_0_4.py").write_text(
        "from torchtitan.config import TrainingConfig\ndef recipe():\n    TrainingConfig(dtype='bfloat16')"
    )
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match=r"'dtype'.*\[titan04\]"):
        configured("--module recipe_for_0_4 --config recipe")


def test_offloaded_moments_and_the_global_balancer_are_refused():
    key = "optim.optimizer.optimizers.0.moment_cpu_offload_fraction"
    with pytest.raises(ConfigError, match=f"{key} is set"):
        settings(f"{LLAMA} --{key} 0.5")
    config = configured(LLAMA)
    config.made.dataloader.balancer = importlib.import_module(
        "torchtitan.components.data"
    ).GlobalBalancer.Config()
    with pytest.raises(ConfigError, match="use LocalBalancer"):
        load_adapter((0, 5)).settings(config)


def test_a_gpu_without_its_flash_attention_falls_back_to_torchs(monkeypatch):
    load_adapter((0, 5))
    utilities = importlib.import_module("torchtitan.tools.utils")
    monkeypatch.setattr(utilities, "has_cuda_capability", lambda major, minor: major == 9)
    monkeypatch.setattr(utilities, "get_cuda_flash_attention_impl", utilities.get_cuda_flash_attention_impl)
    with pytest.raises(ValueError, match="FA3 is required"):
        utilities.activate_cuda_flash_attention_impl()
    cpu._fall_back_to_builtin_flash_attention.__wrapped__()
    assert utilities.get_cuda_flash_attention_impl() is None


# --- against the stock job ---------------------------------------------------------------------------------------------

STEPS = 6
RUN = """
run = "family_recipes:with_features_of_0_5"
training.steps = {steps}
checkpointer.interval = 3
metrics.enable_tensorboard = true
[fault_tolerance]
enable = true
group_size = {groups}
timeout_ms = 120000
"""


@pytest.fixture
def runs(tmp_path):
    with closing(Runs(tmp_path)) as started:
        started.text = RUN
        yield started


def start(runs, name, ranks, *arguments, **more):
    more |= {"FAMILY": "llama3:llama3_debugmodel", "FAMILY_FOLDER": str(runs.folder)}
    more |= {"WORLD_SIZE": str(ranks), "MASTER_PORT": str(free_port())}
    return [runs.start(f"{name}_{at}", STEPS, *arguments, RANK=str(at), **more) for at in range(ranks)]


def assert_end(runs, processes, status=0):
    assert {one.wait(600) for one in processes} == {status}, runs.tails()


def train_stock(runs, groups, ranks):
    arguments = ("--fault_tolerance.enable=false", f"--parallelism.data_parallel_replicate_degree={groups}")
    assert_end(runs, start(runs, "stock", groups * ranks, *arguments, f"--dump_folder={runs.folder}/stock"))
    (events,) = runs.folder.glob("stock/**/events.out*")
    return shown(events.parent)


def assert_same_export(runs):
    """AdamW moves a parameter by 1e-4 to 1e-3 in a step."""
    models = []
    for name in ("stock", "dump"):
        dcp_to_torch_save(runs.folder / name / f"checkpoint/exports/step-{STEPS}", runs.folder / "model.pt")
        models.append(torch.load(runs.folder / "model.pt"))
    stock, ours = models
    assert stock.keys() == ours.keys()
    distance = torch.cat([(stock[key] - ours[key]).abs().flatten() for key in stock]).mean()
    print(f"the exports differ by {distance:.1e}")
    assert distance < 1e-7


@pytest.mark.long
def test_a_kill_and_a_resume_give_the_stock_jobs_export_and_metrics(runs):
    """One group dies in step 2, and the other in step 5. Then one resumes from step 3."""
    ranks = 2
    expected = train_stock(runs, 2, ranks)
    group = (ranks, "--fault_tolerance.batch=constant")
    runs.start_lighthouse(expected=2)
    survivor = start(runs, "survivor", *group, groups=2, TITAN_MARK_STEP="2", TITAN_DIE_IN_STEP="5")
    deadly = {"TITAN_DIE_IN_STEP": "2", "TITAN_DIE_AFTER": json.dumps([str(runs.folder / "survivor_0.mark")])}
    victim = start(runs, "victim", *group, groups=2, REPLICA_ID="replica_1", **deadly)
    assert all(one.wait(600) for one in victim + survivor) and runs.events("replica_0", "top_up"), (
        runs.tails()
    )
    runs.close()
    runs.start_lighthouse(expected=1)
    assert_end(runs, start(runs, "resumed", *group, groups=2))
    assert "Training starts at step 4" in runs.log("resumed_0")
    assert_same_export(runs)
    assert not runs.events("replica_0", "samples_lost")
    logged = runs.metrics()
    for tag in (LOSS, "grad_norm", "z_loss/mean", "ce_loss/mean"):
        assert logged[tag][STEPS] == pytest.approx(expected[tag][STEPS], rel=1e-4), tag
    ours, stock = (tags["tflops"][STEPS] / tags["throughput(tps)"][STEPS] for tags in (logged, expected))
    assert ours == pytest.approx(stock, rel=1e-4)
