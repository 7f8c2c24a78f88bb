"""With --patch-trainers, a script that never mentions torchft_plus gets the result of the stock framework's DDP."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

HERE = Path(__file__).parent
ENVIRONMENT = os.environ | {"PYTHONPATH": str(HERE.parents[1]), "OMP_NUM_THREADS": "1"}
LIGHTNINGS = ["lightning.pytorch", "pytorch_lightning"]
WRAPPER = "import subprocess, sys\nsubprocess.run([sys.executable, *sys.argv[1:]], check=True)\n"
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def python(folder, *words):
    command = [sys.executable, *map(str, words)]
    return subprocess.run(command, cwd=folder, env=ENVIRONMENT, capture_output=True, text=True, timeout=800)


def launch(folder, *words):
    return python(folder, "-m", "torchft_plus", "run", "--patch-trainers", "--launch.folder=run", *words)


def check_classes(folder, *packages):
    ended = launch(folder, "--launch.zygote=false", HERE / "patched_classes.py", *packages)
    log = (folder / "run/logs/replica_0.0.log").read_text()
    assert "\nchecked\n" in log, log
    return ended, log


@pytest.mark.feature("No changed line (`--patch-trainers`)", "trainer")
def test_every_trainer_gets_the_mixin_first(tmp_path):
    ended, log = check_classes(tmp_path, "transformers")
    assert "SFTTrainer is made fault tolerant" in log
    assert ended.returncode == 1 and "without a committed step" in ended.stdout


@pytest.mark.feature("No changed line (`--patch-trainers`)", "lightning")
def test_every_strategy_is_replaced_or_refused(tmp_path):
    ended, _ = check_classes(tmp_path, *LIGHTNINGS)
    assert ended.returncode == 2 and "num_nodes=1 and devices=2" in ended.stdout


@pytest.mark.long
@pytest.mark.parametrize(
    ("package", "ranks", "through_torchrun"),
    [("transformers", 2, True), ("lightning.pytorch", 2, False), ("pytorch_lightning", 1, False)],
)
def test_a_kill_does_not_change_the_result(package, ranks, through_torchrun, tmp_path):
    script, ours, stock = HERE / "unmodified_script.py", tmp_path / "ours", tmp_path / "stock"
    ours.mkdir(), stock.mkdir()
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node"]
    (tmp_path / "cli.py").write_text(WRAPPER)
    wrapper = ["cli.py", *torchrun, ranks] if through_torchrun else []
    flags = ["--replicas=2", f"--ranks-per-replica={ranks}", "--fault_tolerance.timeout_ms=300000"]
    ended = launch(tmp_path, *flags, *wrapper, script, package, ours)
    assert ended.returncode == 0 and (ours / "back").exists(), ended.stdout
    ended = python(tmp_path, *torchrun, 2 * ranks, script, package, stock)
    assert ended.returncode == 0, ended.stderr
    if package == "transformers":
        assert (ours / "steps").read_text() == (stock / "steps").read_text()
    weights = [torch.load(folder / "weights.pt", weights_only=True) for folder in (ours, stock)]
    torch.testing.assert_close(*weights, atol=1e-5, rtol=0)
