"""``launch.restart = "rank"`` with the real TorchTitan: one rank dies, and the others of its group keep their processes."""

from __future__ import annotations

import json
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any

import forks
import pytest
from cluster import ROOT
from event_logs import events_in

from torchft_plus.titan import assets

pytestmark = [pytest.mark.e2e, pytest.mark.titan, pytest.mark.timeout(600)]
WAITING = "--fault_tolerance.min_replica_size 2 --lighthouse.min_replicas 2"
NO_FSDP = "--parallelism.data_parallel_shard_degree 1"


def train(
    folder: Path, deaths: str, steps: int, more: str, dies_after: int = 1
) -> dict[str, list[dict[str, Any]]]:
    """Returns the events of the launcher and of replica_1's ranks, by kind."""
    assets.make(folder, count=400)
    file = folder / "run.toml"
    file.write_text((ROOT / "configs/llama3_debug_cpu_fsdp.toml").read_text().partition("[[chaos]]")[0])
    trainer = [
        *("--job.config_file", str(file), "--job.dump_folder", str(folder / "dump")),
        *(
            "--model.hf_assets_path",
            str(folder / "tokenizer"),
            "--training.dataset_path",
            str(folder / "text"),
        ),
        *("--training.steps", str(steps), "--training.seq_len", "32", *more.split()),
    ]
    command = [
        *(sys.executable, forks.LAUNCHER, "run", *trainer[1:]),
        *("--launch.folder", str(folder / "run"), "--launch.restart", "rank", "--launch.stop_grace_s", "60"),
        *(
            "--launch.command",
            json.dumps(["python", str(Path(__file__).with_name("dying_rank.py")), *trainer]),
        ),
        *("--launch.preload", '["torchft_plus.titan.preload"]', "--launch.env.DEATHS", deaths),
        *("--launch.env.DIES_AFTER", str(dies_after)),
    ]
    ended = forks.run(command, preload=forks.TITAN, cwd=ROOT, capture_output=True, text=True, timeout=580)
    logs = "".join(path.read_text()[-3000:] for path in sorted(folder.glob("run/logs/replica_1*")))
    print(ended.stdout[-8000:] + ended.stderr[-3000:] + logs)
    summary = json.loads((folder / "run/summary.json").read_text())
    assert ended.returncode == 0 and summary["digests"]["compared"] and not summary["digests"]["unequal"]
    assert [failure["healed"] for failure in summary["failures"]] == [True] * len(deaths.split())
    events: dict[str, list[dict[str, Any]]] = {}
    for path in [folder / "run/events/launcher.jsonl", *folder.glob("run/events/replica_1.*.jsonl")]:
        for event in events_in(path):
            if event.get("replica_id", "replica_1") == "replica_1":
                events.setdefault(event["kind"], []).append(event)
    lives = events["spawn"]
    for death, before, after in zip(deaths.split(), lives, lives[1:], strict=False):
        new = [rank for rank, pid in enumerate(after["pids"]) if pid != before["pids"][rank]]
        assert (after["start"], new) == ("rank", [int(death[0])])
    assert len(lives) == 1 + len(deaths.split())
    assert {(one["trainers"], one["parameters"] <= one["own"]) for one in events["held"]} == {(1, True)}, (
        "a model leaks"
    )
    return events


@pytest.mark.long
def test_while_the_others_wait_only_the_new_rank_fetches(tmp_path: Path) -> None:
    events = train(tmp_path, "1:backward", 9, WAITING)
    fetched = {one["process"]: one["size_bytes"] for one in events["fetched"]}
    assert fetched["replica_1.0"] == 0 and fetched["replica_1.1"] > 30e6


@pytest.mark.long
@pytest.mark.parametrize(
    ("deaths", "more"),
    [
        ("0:optimizer 1:exception", ""),
        ("1:forward 0:backward", f"{NO_FSDP} --parallelism.tensor_parallel_degree 2"),
        (
            "1:forward 0:backward",
            f"{NO_FSDP} --parallelism.pipeline_parallel_degree 2 --training.local_batch_size 2",
        ),
        ("2:backward", f"--launch.ranks_per_replica 4 --parallelism.tensor_parallel_degree 2 {WAITING}"),
    ],
    ids=["fsdp", "tp", "pp", "fsdp-tp"],
)
def test_each_layout_continues_with_one_new_rank(deaths: str, more: str, tmp_path: Path) -> None:
    if "pipeline" in more and version("torchtitan").startswith("0.2."):
        more += " --fault_tolerance.batch elastic"  # Its pipeline is refused with a constant batch.
    train(tmp_path, deaths, 9 if WAITING in more else 30, more)
