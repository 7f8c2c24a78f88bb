"""An update of three groups saves the same bits as a run without one. ``-s`` shows the gaps that it causes."""

import json
import os
import statistics
import sys
from itertools import pairwise

import pytest
import safetensors.torch
import torch
from contract_rig import HERE, preload_for
from support.forks import LAUNCHER, Forked
from support.summaries import codes_of
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

sys.path += [str(HERE.parent / name) for name in ("clusters", "e2e")]

import test_slurm
from cluster_run import PROGRAM, ClusterRun

slurm = test_slurm.slurm

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

STEPS = 60
PAUSE = """\
import os, time

def pause(began=time.monotonic()):  # On a slow machine, the steps must last until the update has ended.
    time.sleep(0 if os.path.exists("hurry") else max(3, (time.monotonic() - began) / 20))
"""
TITAN = f"""{PAUSE}
import contract_titan, torchtitan.trainer

def config():
    stock = torchtitan.trainer.Trainer.should_continue_training
    torchtitan.trainer.Trainer.should_continue_training = lambda trainer: pause() or stock(trainer)
    config = contract_titan.small_llama()
    config.training.steps, config.dump_folder, config.hf_assets_path = {STEPS}, "output", "../assets/tokenizer"
    return config
"""
PLAIN = f"""{PAUSE}
import torch, torchft_plus as ft
from torch.utils.data import DataLoader, DistributedSampler

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
manager, model, data = ft.Manager(), torch.nn.Linear(4, 1), torch.randn(2400, 4)
sampler = DistributedSampler(data, manager.data_world_size(), manager.data_rank())
optimizer, loader = torch.optim.Adam(model.parameters()), DataLoader(data, 2, sampler=sampler)
model, optimizer, loader = ft.prepare(manager, model, optimizer, loader)
for step in loader.steps(stop={STEPS}):
    optimizer.zero_grad()
    for rows in step:
        (model(rows) - rows.sin().sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    pause()
manager.save_checkpoint("output")
manager.shutdown()
"""
PROGRAMS = {"plain": PLAIN, "titan": TITAN}
RUN_FILE = """\
launch.replicas = 3
launch.folder = "run"
launch.copy_code = true
launch.deadline_s = 600
fault_tolerance.enable = true
fault_tolerance.batch = "constant"
fault_tolerance.balance = false
fault_tolerance.exact_sums = true
fault_tolerance.on_program_change = "refuse"
fault_tolerance.timeout_ms = 240_000
"""
TITAN_KEYS = f'run = "program:config"\ncheckpointer.folder = "checkpoints"\ncheckpointer.interval = {STEPS}'
WAYS = {
    "successors": 'launch.spare_hosts = 1\nlaunch.gpus_per_rank = 1\nlaunch.env.CUDA_VISIBLE_DEVICES = "0,1,2,3,4,5,6,7"',
    "slurm": 'launch.spare_hosts = 1\nlaunch.env.GLOO_SOCKET_IFNAME = "eth0"',
}
VARIABLES = {
    "PYTHONPATH": os.pathsep.join([str(HERE), str(HERE.parents[1]), str(HERE.parent)]),
    "HF_HUB_OFFLINE": "1",
}


def prepare(folder, name, keys=""):
    folder.mkdir()
    if name == "titan":
        from torchft_plus.titan import assets

        assets.make(folder.parent / "assets", count=4)
    run = ClusterRun(folder, 3)
    run.environment |= VARIABLES
    command = TITAN_KEYS if name == "titan" else 'launch.command = ["python", "program.py"]'
    (folder / "run.toml").write_text(f"{RUN_FILE}{command}\n{keys}\n")
    (folder / "program.py").write_text(PROGRAMS[name])
    return run


def start(run, name, *words):
    environment = run.environment | {"GLOO_SOCKET_IFNAME": "lo"}
    log = run.directory / f"{words[0]}.out"
    return Forked([LAUNCHER, *words], environment, log, preload_for(name), cwd=run.directory)


def saved_weights(folder, name):
    if name != "titan":
        (file,) = folder.glob("output/*/rank-0.safetensors")
        saved = safetensors.torch.load_file(file)
    else:
        dcp_to_torch_save(folder / f"output/checkpoints/step-{STEPS}", folder / "saved.pt")
        saved = torch.load(folder / "saved.pt", weights_only=False)
    return {key: one.tolist() for key, one in saved.items() if key.endswith("weight")}


def weights_without_an_update(folder, name):
    run = prepare(folder, name)
    (folder / "hurry").touch()
    launcher = start(run, name, "run", "run.toml")
    try:
        assert launcher.wait(600) == 0
    finally:
        launcher.kill()
        run.close()
    return saved_weights(folder, name)


def commits(run):
    return [one for name in run.names for one in run.events(f"{name}.0", "commit", contributed=True)]


def print_gaps(run):
    times = sorted({one["step"]: one["time"] for one in commits(run) if one["step"] > 2}.values())
    end = run.events("launcher", "update", state="completed")[0]["time"]
    gaps = [later - earlier for earlier, later in pairwise(times) if earlier < end]
    short = len({one["step"] for one in commits(run) if one["contributors"] < 3})
    print(
        f"GAPS: median {statistics.median(gaps):.2f} s, longest {max(gaps):.2f} s; {short} steps lack a group"
    )


@pytest.mark.parametrize(
    ("name", "way"),
    [("titan", "successors"), pytest.param("plain", "slurm", marks=pytest.mark.xdist_group("slurm"))],
)
@pytest.mark.variants(long=1)
def test_an_update_leaves_the_saved_weights_unchanged(tmp_path, request, name, way):
    run = prepare(tmp_path / "updated", name, WAYS[way])
    launcher = None
    try:
        if way == "slurm":
            cluster = request.getfixturevalue("slurm")
            test_slurm.submit(cluster, run)
        else:
            launcher = start(run, name, "run", "run.toml")
        run.until(lambda: commits(run) or (launcher and launcher.poll() is not None), "a step", 300)
        (run.directory / "program.py").write_text(f"{PROGRAMS[name]}# The new version.\n")
        if way == "slurm":  # The launcher must be able to write in the folder that the command creates.
            words = [*PROGRAM, "update", str(run.folder)]
            cluster.ask_as_user(*words, cwd=run.directory, env=run.environment, timeout=400)
        else:
            assert start(run, name, "update", str(run.folder)).wait(400) == 0
        (run.directory / "hurry").touch()
        run.until((run.folder / "summary.json").exists, "the summary", 400)
        assert launcher is None or launcher.wait(60) == 0
    finally:
        if launcher:
            launcher.kill()
        run.close()
    print_gaps(run)
    summary = json.loads((run.folder / "summary.json").read_text())
    assert summary["exit_code"] == 0 and "other_program" not in codes_of(summary)
    assert [one["version"] for one in commits(run) if one["step"] == STEPS] == [2] * 3
    assert min(one["contributors"] for one in commits(run)) == 3
    weights = saved_weights(run.directory, name)
    expected = weights_without_an_update(tmp_path / "unchanged", name)
    assert weights and weights == expected
