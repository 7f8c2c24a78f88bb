"""Unmodified torchft scripts under the alias: real processes, one is killed, comes back and is equal again."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(120)]
SCRIPTS = Path(__file__).with_name("torchft_scripts")
GROUPS = ["script_0", "script_1"]


class TorchftCluster(Cluster):
    """Runs a script that imports torchft under the alias, with the environment of torchft's examples."""

    @property
    def stop(self) -> Path:
        return self.folder / "stop"

    def environment(self, **more: str) -> dict[str, str]:
        group = more.get("REPLICA_ID", "script_0").rpartition("_")[2]
        return super().environment(**more, REPLICA_GROUP_ID=group, SCRIPT_STOP=str(self.stop))

    def words(self) -> list[str]:
        return ["-m", "torchft_plus.compat", *super().words()]

    def results(self, group: str) -> list[str]:
        """A line of each rank, in order of rank."""
        lines = (self.folder / f"{group}.0.log").read_text().splitlines()
        return sorted(line for line in lines if line.startswith("result "))

    def stop_at(self, step: int) -> None:
        self.stop.with_suffix(".new").write_text(str(step))
        self.stop.with_suffix(".new").rename(self.stop)


@pytest.fixture
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[TorchftCluster]:
    made = TorchftCluster(tmp_path / "cluster", expected=2, script=SCRIPTS / request.param)
    made.start_lighthouse()
    yield made
    made.close()
    print(made.logs())


@pytest.mark.parametrize(
    ("cluster", "steps"), [("train_ddp.py", 20), ("train_diloco.py", 4)], indirect=["cluster"]
)
def test_a_killed_group_heals(cluster: TorchftCluster, steps: int) -> None:
    for group in GROUPS:
        cluster.start(group)
    for group in GROUPS:
        cluster.until_step(group, steps)
    when = cluster.kill("script_1")
    cluster.until_step("script_0", cluster.step("script_0") + 2)
    cluster.start("script_1")
    cluster.until_event("script_1", "in_sync", after=when)
    last = cluster.step("script_0") + steps
    cluster.stop_at(last)
    for group in GROUPS:
        assert cluster.wait(group, 60) == 0, cluster.logs()
    assert len(cluster.results("script_0")) == 1
    assert cluster.results("script_0") == cluster.results("script_1")
    assert cluster.step("script_0") == last
    cluster.assert_no_step_lost("script_0")
