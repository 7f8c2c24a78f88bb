"""``gpu_check``, and unchanged scripts of Trainer and Lightning under ``--patch-trainers``."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from benchmarks.gpu.jobs import layout_keys, write_run_file
from benchmarks.gpu.launched import Launched
from judged_jobs import LIMIT_S, MARKS, TOLERANCE, distance, job_environment, run_stock

pytestmark = MARKS
SCRIPT = str(Path(__file__).with_name("stock_script.py"))


def test_gpu_check_passes_and_says_what_it_has_not_tried(gpus: int) -> None:
    if not gpus:
        pytest.skip("needs an NVIDIA or AMD GPU")
    command = [sys.executable, "-m", "torchft_plus.gpu_check", "--size-mb", "256"]
    ended = subprocess.run(
        command, env=job_environment(), capture_output=True, text=True, timeout=2 * LIMIT_S
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr[-3000:]
    table, _, gaps = ended.stdout.partition("gpu-check passed, but it has not tried:")
    assert "peer dies in a collective" in table and "FSDP2 step, reduced after the backward" in table
    assert ("a GPU for each rank" in gaps) == (gpus < 4)


@pytest.mark.parametrize(("framework", "package"), [("trainer", "transformers"), ("lightning", "lightning")])
def test_a_patched_script_survives_a_kill(
    framework: str, package: str, gpus: int, tmp_path: Path, record_property
) -> None:
    pytest.importorskip(package)
    # The survivor waits for the restart, because the few steps would be over before it.
    keys = layout_keys(2, 1, gpus) | {"lighthouse.min_replicas": 2}
    file = write_run_file(tmp_path, keys, [{"at_step": 5, "kill": "replica_1"}])
    arguments = ["--patch-trainers", "--", "python", SCRIPT, framework, str(tmp_path / "ours.pt")]
    with Launched(file, job_environment(), arguments) as run:
        run_stock([SCRIPT, framework, str(tmp_path / "stock.pt")], 2, gpus, tmp_path, job_environment())
        run.child.wait_or_kill(LIMIT_S)
    assert run.child.process.returncode == 0, run.logs()
    summary = json.loads((run.folder / "summary.json").read_text())
    assert [failure["healed"] for failure in summary["failures"]] == [True], run.logs()
    gap = distance(*(torch.load(tmp_path / name, "cpu").values() for name in ("ours.pt", "stock.pt")))
    record_property("distance", f"{gap:.1e}")
    assert gap < TOLERANCE
