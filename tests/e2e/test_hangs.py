"""A rank hangs: its function is named, the other group stalls once, its group returns, and the result is unchanged.

tests/contract has the same for TorchTitan and the frameworks, and tests/fake_cuda for a stuck kernel.
"""

from __future__ import annotations

import itertools
import socket
from pathlib import Path

import hanging_trainer
import pytest
from cluster import MakeCluster, until
from hang_runs import GROUPS, HangRun, play
from torch.distributed.flight_recorder.components.loader import read_dump

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1_200)]

PLACES = ("gil", "collective", "loader", "forward", "optimizer", "save")
LAYOUTS = {"plain": {}, "fsdp": {"TRAINER_FSDP": "1"}}


def test_a_hang_is_named_and_repaired(tmp_path: Path) -> None:
    play(tmp_path, [("loader", 1)])


@pytest.mark.long
@pytest.mark.parametrize(("layout", "rank"), list(itertools.product(LAYOUTS, (0, 1))))
@pytest.mark.covering(1)
def test_a_hang_is_named_and_repaired_wherever_it_occurs(layout: str, rank: int, tmp_path: Path) -> None:
    play(tmp_path, [(place, rank) for place in PLACES], **LAYOUTS[layout])


@pytest.mark.long
@pytest.mark.parametrize(
    "variables",
    [
        {"TRAINER_COMPUTE_S": "0.35 if step else 35"},
        {"TRAINER_COMPUTE_S": "0.35 if step or group else 35"},
        {"TRAINER_COMPUTE_S": "0.35 * (1 + (step // 2 + group * step) % 3)"},
        {"TRAINER_PAUSE_S": "(40 + 3 * group) * (step == 16)"},
    ],
    ids=["long first step", "long first step in one group", "varying steps", "evaluation in all groups"],
)
def test_a_healthy_run_has_no_eviction(variables: dict[str, str], tmp_path: Path) -> None:
    with HangRun(tmp_path, "[launch]", TRAINER_STEPS="40", **variables) as run:
        summary = run.wait()
    assert (run.status, summary["steps"], summary["failure_count"]) == (0, 40, 0)
    assert [one for one in run.events("lighthouse", "lost") if not one["left"]] == []
    assert {one["contributors"] for one in run.events("replica_0.0", "commit")[1:]} == {2}


@pytest.mark.long
@pytest.mark.parametrize(("eviction", "group"), [("auto", 0), ("auto", 1), ("never", 1)])
def test_a_pause_in_one_group_is_reported_and_the_run_succeeds(
    eviction: str, group: int, tmp_path: Path
) -> None:
    variables = {"TRAINER_COMPUTE_S": "0", "TRAINER_PAUSE_S": f"40 * ((group, step) == ({group}, 16))"}
    limits = f'early_eviction = "{eviction}"\n[launch]'
    with HangRun(tmp_path, limits, TRAINER_STEPS="40", **variables) as run:
        summary = run.wait(GROUPS[1 - group])
    assert (run.status, summary["steps"]) == (0, 40)
    assert [one["ranks"] for one in run.events(f"{GROUPS[group]}.0", "overdue")] == [[0, 1]]
    assert len([one for one in run.events("lighthouse", "lost") if one.get("stalled")]) == (
        eviction == "auto"
    )


def test_without_a_launcher_a_rank_prints_its_own_stack(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(script=Path(hanging_trainer.__file__), expected=1, fsdp=1)
    cluster.start("a", 2)
    until(lambda: len(cluster.events("a", "commit")) > 10, 90, "it did not train", cluster)
    (cluster.folder / "hang-loader-1").touch()
    until(lambda: cluster.events("a", "stacks", rank=1), 90, "no stack was reported", cluster)
    [event] = cluster.events("a", "stacks", rank=1)
    assert (event["rank"], event["file"], event["function"]) == (
        1,
        hanging_trainer.__file__,
        "hang_in_loader",
    )
    assert (
        f"is overdue: a.1 on {socket.gethostname()} is at {event['file']}:{event['line']} in"
        in cluster.logs()
    )
    # torch's own reader accepts the dump of its flight recorder.
    dump = cluster.events_folder / "flight_recorder/a/gloo/rank_1"
    until(dump.exists, 30, "the flight recorder was not dumped", cluster)
    assert read_dump("rank_", str(dump))["entries"]
