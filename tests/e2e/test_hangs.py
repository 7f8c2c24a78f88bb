"""A rank hangs: its function is named, the other group stalls once, its group returns, and the result is unchanged.

tests/contract has the same for TorchTitan and the frameworks, and tests/fake_cuda for a stuck kernel.
"""

from __future__ import annotations

import socket
from pathlib import Path

import hanging_trainer
import pytest
from cluster import MakeCluster, until
from hang_runs import play
from torch.distributed.flight_recorder.components.loader import read_dump

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1_200)]


def test_a_hang_is_named_and_repaired(tmp_path: Path) -> None:
    play(tmp_path, [("loader", 1)])


@pytest.mark.long
@pytest.mark.variants(long=1)
@pytest.mark.parametrize(("place", "rank"), [("gil", 0), ("collective", 1), ("save", 0)])
def test_a_hang_is_named_and_repaired_wherever_it_occurs(tmp_path: Path, place: str, rank: int) -> None:
    play(tmp_path, [(place, rank)], TRAINER_FSDP="1")


@pytest.mark.long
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
