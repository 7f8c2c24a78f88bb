"""The shipped CPU run files: a group is killed and returns, and then an operator stops the run."""

from __future__ import annotations

import json
import os
from pathlib import Path

import forks
import pytest
from cluster import ROOT, Event, until
from event_logs import events_in

from torchft_plus.titan import assets

pytestmark = [pytest.mark.e2e, pytest.mark.titan, pytest.mark.timeout(900)]


def run_through_the_kill(file: Path, tmp_path: Path, more: str = "") -> tuple[Event, list[str], str]:
    """Run two groups until the killed one contributes again.

    Returns:
        The summary, how each restart began, and the launcher's output.
    """
    assets.make(tmp_path, count=400)
    folder, output = tmp_path / "run", tmp_path / "output"
    settings = {
        "job.dump_folder": tmp_path / "dump",
        "model.hf_assets_path": tmp_path / "tokenizer",
        "training.dataset_path": tmp_path / "text",
        "training.seq_len": 16,
        "training.steps": 1_000,
        "launch.replicas": 2,
        "launch.folder": folder,
    }
    flags = [f"--{key}={value}" for key, value in settings.items()] + more.split()
    launcher = forks.Forked([forks.LAUNCHER, "run", str(file), *flags], os.environ, output, forks.TITAN)

    def restarts() -> list[Event]:
        events = events_in(folder / "events/launcher.jsonl")
        return [one for one in events if one["kind"] == "spawn" and one.get("life", 1) > 1]

    def has_returned() -> bool:
        assert launcher.poll() is None
        for spawn in restarts():
            events = events_in(folder / f"events/{spawn['replica_id']}.0.jsonl")
            commits = [one for one in events if one["kind"] == "commit" and one["time"] > spawn["time"]]
            return sum(one["contributed"] for one in commits) >= 2
        return False

    try:
        until(has_returned, 600, "no group was killed and returned")
        stop = ["python", forks.LAUNCHER, "stop", "--address", str(folder), "--yes"]
        forks.run(stop, preload=forks.TITAN, check=True, timeout=60)
        assert launcher.wait(180) == 1
    finally:
        launcher.kill()
        launcher.wait()
        print(output.read_text()[-9000:])
    summary = json.loads((folder / "summary.json").read_text())
    assert "operator" in summary["reason"] and summary["lost_steps"] == []
    assert summary["digests"]["compared"] >= 2 and summary["digests"]["unequal"] == 0
    assert [failure["healed"] for failure in summary["failures"]] == [True]
    return summary, [one["start"] for one in restarts()], output.read_text()


@pytest.mark.smoke
def test_a_shipped_run_survives_its_kill(tmp_path: Path) -> None:
    _, starts, _ = run_through_the_kill(ROOT / "configs/llama3_debug_cpu.toml", tmp_path)
    assert starts == ["zygote"] and not list(tmp_path.rglob(".metadata"))


@pytest.mark.long
def test_a_standby_takes_over_under_fsdp_and_the_stop_saves_the_last_step(tmp_path: Path) -> None:
    more = "--launch.standbys 1 --checkpoint.enable true --checkpoint.interval 1000"
    summary, starts, _ = run_through_the_kill(ROOT / "configs/llama3_debug_cpu_fsdp.toml", tmp_path, more)
    assert starts == ["standby"]
    assert {path.parent.name for path in tmp_path.rglob(".metadata")} == {f"step-{summary['steps']}"}


@pytest.mark.long
def test_diloco_survives_its_kill(tmp_path: Path) -> None:
    text = (ROOT / "configs/llama3_debug_cpu_diloco.toml").read_text()
    (file := tmp_path / "run.toml").write_text(text.replace("every_s = 60", "at_step = 8"))
    summary, _, output = run_through_the_kill(file, tmp_path, "--fault_tolerance.sync_steps 4")
    assert summary["steps_per_commit"] == 4 and "Inner steps lost by survivors: 0." in output
