"""The shipped CPU run files: a group is killed and returns, and then an operator stops the run."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from cluster import ROOT, Event
from titan_kill import stop_after_the_return

from torchft_plus.titan import assets

pytestmark = [pytest.mark.e2e, pytest.mark.titan, pytest.mark.timeout(900)]


def run_through_the_kill(file: Path, tmp_path: Path, more: str = "") -> tuple[Event, list[str], str]:
    """Run a shipped file with two groups. See ``stop_after_the_return``."""
    assets.make(tmp_path, count=400)
    settings = {
        "job.dump_folder": tmp_path / "dump",
        "model.hf_assets_path": tmp_path / "tokenizer",
        "training.dataset_path": tmp_path / "text",
        "training.seq_len": 16,
        "training.steps": 1_000,
        "launch.replicas": 2,
    }
    flags = [f"--{key}={value}" for key, value in settings.items()] + more.split()
    return stop_after_the_return(file, tmp_path, flags, os.environ)


@pytest.mark.smoke
def test_a_shipped_run_survives_its_kill(tmp_path: Path) -> None:
    summary, starts, _ = run_through_the_kill(ROOT / "configs/llama3_debug_cpu.toml", tmp_path)
    assert starts == ["zygote"]
    (saved,) = tmp_path.rglob(".metadata")  # The job has no checkpointer, and the stop has saved it.
    assert saved.match(f"unfinished-*/step-{summary['steps']}/.metadata")


def a_standby_takes_over_under_fsdp_and_the_stop_saves_the_last_step(tmp_path: Path) -> None:
    more = "--launch.standbys 1 --checkpoint.enable true --checkpoint.interval 1000"
    summary, starts, _ = run_through_the_kill(ROOT / "configs/llama3_debug_cpu_fsdp.toml", tmp_path, more)
    assert starts == ["standby"]
    assert {path.parent.name for path in tmp_path.rglob(".metadata")} == {f"step-{summary['steps']}"}


def diloco_loses_no_inner_step(tmp_path: Path) -> None:
    text = (ROOT / "configs/llama3_debug_cpu_diloco.toml").read_text()
    (file := tmp_path / "run.toml").write_text(text.replace("every_s = 60", "at_step = 8"))
    summary, _, output = run_through_the_kill(file, tmp_path, "--fault_tolerance.sync_steps 4")
    assert summary["steps_per_commit"] == 4 and "Inner steps lost by survivors: 0." in output


@pytest.mark.variants(ci=0, long=1)
@pytest.mark.parametrize(
    "play", [a_standby_takes_over_under_fsdp_and_the_stop_saves_the_last_step, diloco_loses_no_inner_step]
)
def test_the_other_shipped_runs_survive_their_kills(tmp_path: Path, play: Callable[[Path], None]) -> None:
    play(tmp_path)
