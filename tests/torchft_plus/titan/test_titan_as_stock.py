"""TorchTitan's own rules hold: each run is compared with the stock trainer."""

import gzip
import importlib.util
import re
import shutil

import pytest
import torch

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from in_process import CONSTANT, STOCK, accepting, stopped
from support.forks import TITAN, Forked
from support.ports import free_port
from titan_runs import Runs

pytestmark = [pytest.mark.titan, pytest.mark.long, pytest.mark.timeout(1800)]

CARD = "---\nconfigs:\n- config_name: en\n  data_files:\n  - split: train\n    path: '*.json.gz'\n---\n"
RECIPE = """
run = "family_recipes:recipe"
training.steps = {steps}
[fault_tolerance]
enable = true
group_size = {groups}
"""


@pytest.fixture
def runs(tmp_path):
    started = Runs(tmp_path)
    yield started
    started.close()


def ours(runs, name, steps, *arguments, **more):
    runs.close()
    runs.start_lighthouse(expected=1)
    process = runs.start(name, steps, *arguments, TITAN_SAVE="1", **more)
    assert process.wait(900) == 0, runs.tails()


def stock(runs, name, steps, *arguments, ranks=1, **more):
    arguments = (
        "--fault_tolerance.enable=false",
        f"--parallelism.data_parallel_replicate_degree={ranks}",
        *arguments,
    )
    more |= {"WORLD_SIZE": str(ranks), "MASTER_PORT": str(free_port()), "TITAN_SAVE": "1"}
    started = [runs.start(name + "_" * at, steps, *arguments, RANK=str(at), **more) for at in range(ranks)]
    assert [one.wait(900) for one in started] == [0] * ranks, runs.tails()
    assert not runs.result(name)["plugin"]


def distance(runs, one, other):
    """AdamW moves a parameter by 1e-4 to 1e-3 in a step."""
    first, second = (torch.load(runs.folder / f"{name}.pt") for name in (one, other))
    mean = float(torch.cat([(first[name] - second[name]).abs().flatten() for name in first]).mean())
    print(f"{one} and {other} differ by {mean:.1e}")
    return mean


def reservations(runs):
    assert not runs.events("replica_0", "samples_lost")
    return [event for event in runs.events("replica_0", "warning") if event.get("reservation")]


def saving(runs, name, interval):
    return (
        "--checkpoint.enable",
        f"--checkpoint.folder={runs.folder / name}",
        f"--checkpoint.interval={interval}",
    )


def test_the_stock_job_continues_a_stream_from_an_export_and_we_from_its_states(runs):
    """Both shares derive from one stream, whose single file they have to split by rows."""
    (runs.folder / "c4").mkdir()
    (runs.folder / "c4/README.md").write_text(CARD)
    (runs.folder / "c4/0.json.gz").write_bytes(gzip.compress((runs.folder / "text/data.json").read_bytes()))
    runs.text = (
        runs.text.replace("c4_test", "c4")
        .replace("/text", "/c4")
        .replace("seq_len = 32", "seq_len = 8\nglobal_batch_size = 10")
    )
    shares = ("--fault_tolerance.virtual_groups=2", "--fault_tolerance.reader_state_every=2")
    ours(runs, "whole", 12, *shares, *saving(runs, "whole", 10))
    assert runs.log("whole").count("opening a dataset") == 1
    with (runs.folder / "whole.toml").open("a") as file:
        file.write("\n[launch]\nreplicas = 1\n")  # Every file of the manual has this table.

    def export():
        folders = (str(runs.folder / f"{name}/step-10") for name in ("whole", "stock"))
        command = [
            "-m",
            "torchft_plus.titan.export",
            *folders,
            f"--job.config_file={runs.folder}/whole.toml",
        ]
        return Forked(command, runs._environment(), runs.folder / "export.log", TITAN).wait(600)

    assert export() == 0, runs.log("export")
    stock(runs, "stock", 12, *saving(runs, "stock", 11), ranks=2)
    assert "Training starts at step 11" in runs.log("stock") and runs.result("stock")["tokens"] == 12 * 5 * 8
    assert distance(runs, "stock", "whole") < 1e-7
    shutil.move(runs.folder / "stock/step-11", runs.folder / "step-11")
    start = (
        f"--checkpoint.initial_load_path={runs.folder}/step-11",
        "--checkpoint.initial_load_model_only=false",
    )
    ours(runs, "back", 12, *saving(runs, "back", 100), *start)
    assert "batches, from position" not in runs.log("back")
    assert distance(runs, "back", "whole") < 1e-7 and not reservations(runs)


@pytest.mark.torchtitan("0.2", "0.3")
def test_a_run_resumes_from_a_checkpoint_in_which_a_parameter_has_had_no_gradient(runs):
    """torchtitan 0.2 saves no moments for it, and its own load would ask for them."""
    ours(runs, "whole", 5, *saving(runs, "saves", 3), TITAN_LATE_GRADIENT="4")
    shutil.rmtree(runs.folder / "saves/step-5")
    ours(runs, "resumed", 5, *saving(runs, "saves", 3), TITAN_LATE_GRADIENT="4")
    assert "Training starts at step 4" in runs.log("resumed")
    assert distance(runs, "resumed", "whole") == 0


@pytest.mark.variants(long=1)
@pytest.mark.torchtitan("0.4", "0.5")
@pytest.mark.parametrize(("axis", "seeds_in_a_group"), [("pp", 1), ("dp_shard", 2)])
def test_the_ranks_of_a_group_share_a_seed_only_if_they_do_in_the_stock_job(runs, axis, seeds_in_a_group):
    runs.text = f'debug.distinct_seed_mesh_axes = ["{axis}"]{RECIPE}virtual_groups = 2'
    runs.start_lighthouse(expected=1)
    named = {"FAMILY": "llama3:llama3_debugmodel", "FAMILY_FOLDER": str(runs.folder), "TITAN_SEEDS": "1"}
    named |= {"WORLD_SIZE": "2", "MASTER_PORT": str(free_port())}
    started = [runs.start(rank, 1, RANK=rank, **named) for rank in "01"]
    assert [one.wait(900) for one in started] == [0, 0], runs.tails()
    seeds = [re.findall(r"a forward has the seed (\d+)", runs.log(rank)) for rank in "01"]
    assert [len(set(pair)) for pair in zip(*seeds, strict=True)] == [seeds_in_a_group] * 2


FAMILIES = {
    "qwen3:qwen3_debugmodel": "",
    "qwen3:qwen3_moe_debug": "BatchWiseLoadBalanceLoss",
    "gpt_oss:gpt_oss_debugmodel": "BatchWiseLoadBalanceLoss",
    "deepseek_v3:deepseek_v3_debugmodel": "",
    "deepseek_v3:deepseek_v3_debugmodel_mtp": "",
    "deepseek_v4:deepseek_v4_debugmodel": "",
    "muse_glimmer:muse_glimmer_debugmodel": "",
}
"""The recipes of flux, kimi and qwen3_5 to qwen3_8 need torchvision, and muse_spark does not run in float32."""


@pytest.mark.variants(long=2)
@pytest.mark.torchtitan("0.4", "0.5")
@pytest.mark.parametrize(
    ("family", "doubt"),
    [  # The environment of 0.5 lacks attn_gym.
        pytest.param(
            *case, marks=[pytest.mark.torchtitan("0.4")] if case[0].startswith("deepseek_v4") else []
        )
        for case in FAMILIES.items()
    ],
)
def test_a_model_family_gives_the_stock_weights_or_a_reservation_in_the_first_step(
    job, monkeypatch, family, doubt
):
    monkeypatch.setenv("FAMILY", family)
    monkeypatch.setenv("FAMILY_FOLDER", "assets")
    recipe = "--module family_recipes --config recipe --dump_folder=dump"
    expected = job.train(2, recipe, STOCK).weights
    if doubt:
        assert doubt in stopped(job.build(2, recipe, CONSTANT))
        whole = job.train(2, recipe)  # By default, a single group computes its step in one call.
        assert (whole.weights - expected).abs().mean() < 1e-7 and not whole.reservations()
    group = job.train(2, recipe, CONSTANT, accepting("loss_needs_whole_batch") * bool(doubt))
    assert (group.weights - expected).abs().mean() < (1e-4 if doubt else 1e-7)
    found = [event for event in group.events("warning") if event.get("reservation")]
    assert [(one["code"], doubt in one["reservation"]) for one in found] == [
        ("loss_needs_whole_batch", True)
    ] * bool(doubt)
    assert all(one["time"] <= group.events("commit")[0]["time"] for one in found)
