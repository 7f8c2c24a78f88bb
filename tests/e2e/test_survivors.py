"""``launch.restart = "rank"`` with the real TorchTitan: one rank dies, and the others of its group keep their processes."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cluster import ROOT
from support import forks
from support.event_logs import events_in

from torchft_plus.titan import assets

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(600)]
RUN = """
run = "tiny_recipe:recipe"
[fault_tolerance]
enable = true
process_group = "gloo"
digest_every = 1
[launch]
replicas = 2
ranks_per_replica = 2
folder = "run"
restart = "rank"
stop_grace_s = 60
preload = ["torchft_plus.titan.preload"]
"""
WAITING = "--fault_tolerance.min_replica_size 2 --lighthouse.min_replicas 2"
NO_FSDP = "--parallelism.data_parallel_shard_degree 1"


def train(folder: Path, deaths: str, steps: int, more: str) -> dict[str, list[dict[str, Any]]]:
    """Returns the events of the launcher and of replica_1's ranks, by kind."""
    assets.make(folder / "assets", count=200)
    (folder / "run.toml").write_text(RUN)
    trainer = ["run.toml", "--training.steps", str(steps), *more.split()]
    script = ["python", str(Path(__file__).with_name("dying_rank.py")), "--job.config_file", *trainer]
    command = ["python", forks.LAUNCHER, "run", *trainer, "--launch.command", json.dumps(script)]
    variables = os.environ | {"DEATHS": deaths, "PYTHONPATH": f"{ROOT}:{ROOT}/tests:{ROOT}/tests/e2e"}
    ended = forks.run(
        command, preload=forks.TITAN, cwd=folder, env=variables, capture_output=True, text=True, timeout=580
    )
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


def while_the_others_wait_only_the_new_rank_fetches(tmp_path: Path) -> None:
    events = train(tmp_path, "1:backward", 16, WAITING)
    fetched = {one["process"]: one["size_bytes"] for one in events["fetched"]}
    assert fetched["replica_1.0"] == 0 and fetched["replica_1.1"] > 1e5


def tensor_parallelism_continues_with_one_new_rank(tmp_path: Path) -> None:
    train(tmp_path, "0:optimizer 1:exception", 40, f"{NO_FSDP} --parallelism.tensor_parallel_degree 2")


@pytest.mark.variants(long=1)
@pytest.mark.parametrize(
    "play", [while_the_others_wait_only_the_new_rank_fetches, tensor_parallelism_continues_with_one_new_rank]
)
def test_a_dead_rank_is_replaced_alone(tmp_path: Path, play: Callable[[Path], None]) -> None:
    play(tmp_path)
