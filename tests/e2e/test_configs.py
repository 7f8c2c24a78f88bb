"""The shipped CPU run files, as a user starts them: a group is killed in mid-run, and the run passes."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import ROOT, until
from forks import KEEP_FREED_MEMORY

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]
STALLED_S = 300


@pytest.fixture(scope="session")
def assets(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("assets")
    command = [sys.executable, "-m", "torchft_plus.titan.assets", "--out", str(folder)]
    subprocess.run(command, cwd=ROOT, check=True, timeout=120)
    return folder


def launch(config: str, assets: Path, folder: Path, *more: str) -> list[str]:
    return [
        sys.executable, "-m", "torchft_plus", "run", f"configs/{config}", "--launch.folder", str(folder),
        "--model.hf_assets_path", str(assets / "tokenizer"), "--training.dataset_path", str(assets / "text"), *more,
    ]  # fmt: skip


def run_to_the_end(command: list[str], folder: Path) -> str:
    """Run the launcher for as long as it commits steps, however slow the machine is. Return its output."""
    output = folder.with_name("output")

    def commits() -> int:
        return sum(
            path.read_text().count('"kind": "commit"') for path in folder.glob("events/replica_*.jsonl")
        )

    with output.open("w") as file:
        launcher = subprocess.Popen(
            command, cwd=ROOT, env=os.environ | KEEP_FREED_MEMORY, stdout=file, stderr=file
        )
    try:
        status, seen = None, -1
        while status is None:
            before, seen = seen, commits()
            assert seen > before, f"no step was committed in {STALLED_S} s"
            with contextlib.suppress(subprocess.TimeoutExpired):
                status = launcher.wait(STALLED_S)
    finally:
        launcher.kill()
        launcher.wait()
        print(output.read_text()[-9000:])
    assert status == 0
    return output.read_text()


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("config", "steps", "start", "more"),
    [
        pytest.param("llama3_debug_cpu.toml", 30, "zygote", "", marks=[pytest.mark.smoke, pytest.mark.titan]),
        pytest.param(
            "llama3_debug_cpu_fsdp.toml",
            20,
            "standby",
            "--launch.standbys 1",
            marks=[pytest.mark.long, pytest.mark.titan],
        ),
        pytest.param(
            "llama3_debug_cpu_fsdp.toml",
            30,
            "standby",
            "--launch.standbys 1 --launch.standby_memory none",
            marks=[pytest.mark.long, pytest.mark.titan],
        ),
        pytest.param(
            "llama3_debug_cpu_fsdp.toml", 100, "cold", "--launch.zygote false", marks=pytest.mark.long
        ),
    ],
    ids=["plain", "fsdp", "fsdp-no-memory", "fsdp-cold"],
)
def test_a_shipped_run_survives_its_kill(
    config: str, steps: int, start: str, more: str, assets: Path, tmp_path: Path
) -> None:
    folder = tmp_path / "run"
    command = launch(config, assets, folder, "--training.steps", str(steps), *more.split())
    run_to_the_end(command, folder)
    summary = json.loads((folder / "summary.json").read_text())
    assert (summary["steps"], summary["lost_steps"]) == (steps, [])
    assert summary["digests"]["compared"] >= steps // 4 and summary["digests"]["unequal"] == 0
    assert [failure["healed"] for failure in summary["failures"]] == [True]
    events = map(json.loads, (folder / "events/launcher.jsonl").read_text().splitlines())
    assert [one["start"] for one in events if one["kind"] == "spawn" and one.get("life", 1) > 1] == [start]


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_diloco_survives_its_kills(assets: Path, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    command = launch("llama3_debug_cpu_diloco.toml", assets, folder, "--training.steps", "120")
    # The file kills a group each minute, in which a fast machine may finish.
    text = (ROOT / command[4]).read_text()
    command[4] = str(tmp_path / "run.toml")
    Path(command[4]).write_text(text.replace("every_s = 60", "every_s = 5\ntimes = 2"))
    output = run_to_the_end(command, folder)
    summary = json.loads((folder / "summary.json").read_text())
    assert (summary["steps"], summary["steps_per_commit"], summary["lost_steps"]) == (6, 20, [])
    assert summary["digests"]["compared"] >= 5 and summary["digests"]["unequal"] == 0
    assert summary["failures"], "no group was killed"
    assert "Inner steps lost by survivors: 0." in output


@pytest.mark.long
def test_ctrl_c_leaves_no_process_behind(assets: Path, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    run = subprocess.Popen(
        launch("llama3_debug_cpu.toml", assets, folder),
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    try:
        log = folder / "events" / "replica_0.0.jsonl"
        until(lambda: log.exists() and '"commit"' in log.read_text(), 120, "no step was committed")
        pids = {
            json.loads(line)["pid"]
            for path in log.parent.glob("replica_*.jsonl")
            for line in path.open()
            if '"pid"' in line
        }
        run.send_signal(signal.SIGINT)
        assert run.wait(60) == 130
        assert pids and not [pid for pid in pids if Path(f"/proc/{pid}").exists()]
    finally:
        run.kill()
        run.wait()
        assert run.stdout is not None
        print(run.stdout.read().decode()[-3000:])
