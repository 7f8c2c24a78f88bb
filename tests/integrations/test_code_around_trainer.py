"""Under --patch-trainers, the code around a trainer sees one job. The oracle is the same script under torchrun."""

import json
import re
import subprocess
import sys
import types
from pathlib import Path

import pytest
import torch
from support import forks
from support.ports import free_port
from support.summaries import codes_of

from torchft_plus.tools.autopatch import job_size

SCRIPT = Path(__file__).with_name("code_around_trainer.py")


def finished(words, preload, folder):
    options = {"cwd": folder, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with forks.Popen([sys.executable, *map(str, words)], preload=preload, **options) as process:
        try:
            output = process.communicate(timeout=800)[0]
        finally:
            process.kill()
    assert process.returncode == 0, output
    return output


def files_in(root):
    names = (str(path.relative_to(root)) for path in root.rglob("*"))
    return sorted(
        re.sub(r"[0-9a-f]{32}", "run", name)
        for name in names
        if not re.search("rng_state|torchft_plus", name)
    )


@pytest.mark.e2e
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("framework", "ranks"),
    [
        ("trainer", 1),
        pytest.param("lightning", 2, marks=pytest.mark.long),
    ],
)
def test_a_tool_with_a_generated_folder_leaves_the_stock_jobs_files(framework, ranks, tmp_path):
    ours, stock = tmp_path / "ours", tmp_path / "stock"
    address = ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    torchrun = [forks.TORCHRUN, f"--nproc-per-node={2 * ranks}", *address]
    finished([*torchrun, SCRIPT, framework, stock], forks.STOCK_FRAMEWORKS, tmp_path)
    flags = ["--patch-trainers", "--replicas=2", f"--ranks-per-replica={ranks}", "--launch.folder=run"]
    console = finished([forks.LAUNCHER, "run", *flags, SCRIPT, framework, ours], forks.FRAMEWORKS, tmp_path)

    assert console.count("is restarted") == 2, console
    assert set(codes_of(json.loads((tmp_path / "run/summary.json").read_text()))) <= {"stall"}
    assert console.count(f"training for 24 steps with a global batch of {4 * ranks} samples") == 1
    assert files_in(ours) == files_in(stock)
    torch.testing.assert_close(*(torch.load(root / "predictions.pt") for root in (ours, stock)))
    if framework == "trainer":
        assert (ours / "steps").read_text() == (stock / "steps").read_text()
        assert next(ours.glob("*/newest")).resolve().name == "checkpoint-24"


@pytest.mark.parametrize(
    ("variables", "groups"),
    [
        ({"NUM_REPLICA_GROUPS": "3"}, 3),
        ({"NUM_REPLICA_GROUPS": "8", "TORCHFT_PLUS_STARTING_GROUPS": "2"}, 8),
        ({"NUM_REPLICA_GROUPS": "3", "TORCHFT_PLUS_VIRTUAL_GROUPS": "4"}, 4),
    ],
)
def test_the_defaults_of_tools_follow_from_the_size_of_the_whole_job(variables, groups, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    swift, axolotl = types.ModuleType("swift.trainers.arguments"), types.ModuleType("axolotl.utils.trainer")
    swift.get_dist_setting = lambda: (1, 1, 2, 2)
    axolotl.calculate_total_num_steps = lambda cfg, rows: len(rows) // cfg.batch_size
    for module in (swift, axolotl):
        job_size.patch(module)
    settings = types.SimpleNamespace(batch_size=4)
    assert swift.get_dist_setting() == (1, 1, 2 * groups, 2)
    assert axolotl.calculate_total_num_steps(settings, range(480)) == 120 // groups
    assert settings.batch_size == 4
