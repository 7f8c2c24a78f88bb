"""``torchft-plus stop`` with the real TorchTitan: the last committed step is on disk, if the run has checkpoints."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest
from cluster import ROOT

from torchft_plus.titan import assets

pytestmark = [pytest.mark.e2e, pytest.mark.titan, pytest.mark.long, pytest.mark.timeout(600)]
PROGRAM = [sys.executable, "-m", "torchft_plus"]


@pytest.mark.parametrize("saves", [True, False])
def test_stop_makes_all_groups_leave_after_the_same_saved_step(tmp_path: Path, saves: bool) -> None:
    assets.make(tmp_path, count=400)
    file, folder = tmp_path / "run.toml", tmp_path / "run"
    file.write_text((ROOT / "configs/llama3_debug_cpu.toml").read_text().partition("[[chaos]]")[0])
    settings = {
        "job.dump_folder": tmp_path / "dump",
        "model.hf_assets_path": tmp_path / "tokenizer",
        "training.dataset_path": tmp_path / "text",
        "checkpoint.enable": json.dumps(saves),
        "checkpoint.interval": 1_000,
        "launch.replicas": 2,
        "launch.folder": folder,
    }
    launcher = subprocess.Popen(
        [*PROGRAM, "run", file, *(f"--{key}={value}" for key, value in settings.items())]
    )
    try:
        log, end_s = folder / "events/replica_1.0.jsonl", time.monotonic() + 400
        while not log.exists() or log.read_text().count('"kind": "commit"') < 3:
            assert launcher.poll() is None and time.monotonic() < end_s
            time.sleep(0.2)
        subprocess.run([*PROGRAM, "stop", "--address", folder, "--yes"], check=True, timeout=60)
        assert launcher.wait(120) == 1
    finally:
        launcher.kill()
    summary = json.loads((folder / "summary.json").read_text())
    assert "operator" in summary["reason"] and not summary["failures"] and not summary["digests"]["unequal"]
    saved = {path.parent.name for path in (tmp_path / "dump").rglob(".metadata")}
    assert saved == ({f"step-{summary['steps']}"} if saves else set())
