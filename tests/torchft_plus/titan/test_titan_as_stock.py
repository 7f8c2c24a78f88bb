"""TorchTitan's own rules hold: each run is compared with the stock trainer."""

import gzip
import importlib.util
import re
import shutil

import pytest
import torch

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from forks import TITAN, Forked
from ports import free_port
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


def ours(runs, name, steps, *arguments, groups=1, status=0, **more):
    runs.close()
    runs.start_lighthouse(expected=groups)
    arguments = ("--fault_tolerance.batch=constant", *arguments)
    started = [
        runs.start(
            name + "_" * at,
            steps,
            *arguments,
            groups=groups,
            REPLICA_ID=f"replica_{at}",
            TITAN_SAVE="1",
            **more,
        )
        for at in range(groups)
    ]
    assert [one.wait(900) for one in started] == [status] * groups, runs.tails()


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


@pytest.mark.parametrize(
    "excluded", ['["dataloader", "optimizer", "lr_scheduler"]', '["train_state", "lr_scheduler"]']
)
def test_exclude_from_loading_applies_once(runs, excluded):
    """The second phase loses all groups after a checkpoint of its own."""
    for train, name in ((stock, "stock"), (ours, "ours")):
        train(runs, "first", 3, *saving(runs, name, 3), "--checkpoint.last_save_model_only=false")
    runs.text += f"[checkpoint]\nexclude_from_loading = {excluded}\n"
    saved_step = 2 if "train_state" in excluded else 4
    steps = saved_step + 2
    stock(runs, "stock", steps, *saving(runs, "stock", 100))
    second = ("ours", steps, *saving(runs, "ours", 2))
    ours(runs, *second, status=-9, TITAN_DIE_IN_STEP=str(steps), TORCHFT_PLUS_CHAIN="1")
    ours(runs, *second, TORCHFT_PLUS_CHAIN="1")
    assert f"Training starts at step {saved_step + 1}" in runs.log("ours")
    assert runs.result("ours") == runs.result("stock") | {"plugin": True}
    assert not reservations(runs)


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

    def export(*flags):
        folders = (str(runs.folder / f"{name}/step-10") for name in ("whole", "stock"))
        command = [
            "-m",
            "torchft_plus.titan.export",
            *folders,
            f"--job.config_file={runs.folder}/whole.toml",
            *flags,
        ]
        return Forked(command, runs._environment(), runs.folder / "export.log", TITAN).wait(600)

    assert export("--training.seq_len=16") == 2 and "does not give the batches" in runs.log("export"), (
        runs.log("export")
    )
    assert [export(), export()] == [0, 2], runs.log("export")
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


@pytest.mark.torchtitan("0.4", "0.5")
@pytest.mark.parametrize(("axis", "seeds_in_a_group"), [("pp", 1), ("dp_shard", 2)])
def test_the_ranks_of_a_group_share_a_seed_only_if_they_do_in_the_stock_job(runs, axis, seeds_in_a_group):
    runs.text = f'debug.distinct_seed_mesh_axes = ["{axis}"]{RECIPE}batch = "constant"\nvirtual_groups = 2'
    runs.start_lighthouse(expected=1)
    named = {"FAMILY": "llama3:llama3_debugmodel", "FAMILY_FOLDER": str(runs.folder), "TITAN_SEEDS": "1"}
    named |= {"WORLD_SIZE": "2", "MASTER_PORT": str(free_port())}
    started = [runs.start(rank, 1, RANK=rank, **named) for rank in "01"]
    assert [one.wait(900) for one in started] == [0, 0], runs.tails()
    seeds = [re.findall(r"a forward has the seed (\d+)", runs.log(rank)) for rank in "01"]
    assert [len(set(pair)) for pair in zip(*seeds, strict=True)] == [seeds_in_a_group] * 2


FAMILIES = {
    "llama3:llama3_debugmodel": "",
    "qwen3:qwen3_debugmodel": "",
    "qwen3:qwen3_moe_debug": "BatchWiseLoadBalanceLoss",
    "gpt_oss:gpt_oss_debugmodel": "BatchWiseLoadBalanceLoss",
    "deepseek_v3:deepseek_v3_debugmodel": "",
    "deepseek_v3:deepseek_v3_debugmodel_mtp": "multi-token",
    "deepseek_v4:deepseek_v4_debugmodel": "",
    "muse_glimmer:muse_glimmer_debugmodel": "",
}
"""The recipes of flux, kimi and qwen3_5 to qwen3_8 need torchvision, and muse_spark does not run in float32."""


@pytest.mark.torchtitan("0.4", "0.5")
@pytest.mark.parametrize(("family", "doubt"), FAMILIES.items())
def test_a_model_family_gives_the_stock_weights_or_a_reservation_in_the_first_step(runs, family, doubt):
    if family.startswith("deepseek_v4"):
        pytest.importorskip("attn_gym")  # The environment of 0.5 lacks it.
    runs.text = RECIPE
    named = {"FAMILY": family, "FAMILY_FOLDER": str(runs.folder)}
    stock(runs, "stock", 3, ranks=2, **named)
    ours(runs, "ours", 3, groups=2, **named)
    if doubt:
        [event] = reservations(runs)
        assert event["code"] == "loss_needs_whole_batch" and doubt in event["reservation"]
        assert event["time"] <= runs.events("replica_0", "commit")[0]["time"]
        assert distance(runs, "ours", "stock") < 1e-4
    else:
        assert distance(runs, "ours", "stock") < 1e-7 and not reservations(runs)
