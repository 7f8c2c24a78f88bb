"""Runs on one standalone Lighthouse, each group under the manual's torchrun command."""

import os
import re
import time
from pathlib import Path

import forks
import manager_first
import pytest
import torch

from lighthouse.calls import fetch_report
from lighthouse.server.threaded import LighthouseServer

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

SCRIPT = str(Path(__file__).with_name("daemon_trainer.py"))


class Cluster:
    def __init__(self, folder, address):
        self.folder = folder
        self.address = address
        self.started = []

    def start(self, index, *flags, ranks=1):
        page = (forks.ROOT / "docs/lighthouse.md").read_text()
        options = re.search(r"torchrun (.*--max-restarts \d+) --nproc", page)[1].split()
        variables = dict(re.findall(r"export (TORCH_\w+)=(\w+)", page))
        variables |= {"TORCHFT_LIGHTHOUSE": self.address, "REPLICA_ID": f"replica_{index}"}
        variables |= {"GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": f"{forks.ROOT}:{Path(SCRIPT).parent}"}
        command = [
            forks.TORCHRUN,
            *options,
            "--local-addr=127.0.0.1",
            f"--nproc_per_node={ranks}",
            SCRIPT,
            *flags,
        ]
        self.started.append(
            forks.Forked(command, os.environ | variables, self.folder / "log", cwd=self.folder)
        )
        return self.started[-1]

    def log(self):
        return (self.folder / "log").read_text()

    def until(self, condition):
        end_s = time.monotonic() + 280
        while not condition():
            assert time.monotonic() < end_s, self.log()
            time.sleep(0.1)

    def assert_trained(self, groups, ranks=1):
        assert [group.wait(280) for group in groups] == [0] * len(groups), self.log()
        torch.testing.assert_close(torch.load(self.folder / "0.pt"), manager_first.expected(ranks))
        self.until(lambda: fetch_report(self.address)["state"] == "finished")
        assert fetch_report(self.address)["exit_code"] == 0


@pytest.fixture
def cluster(tmp_path):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=2) as lighthouse:
        made = Cluster(tmp_path, lighthouse.address())
        yield made
        for group in made.started:
            group.terminate()  # torchrun ends its ranks.
            group.wait(120)


def test_another_run_is_refused_although_each_group_has_its_own_flags(cluster, tmp_path):
    (hold := tmp_path / "hold.replica_0.0.1").touch()
    groups = [cluster.start(index, "--note", str(index)) for index in range(2)]
    cluster.until((tmp_path / "reached.replica_0.0.1").exists)
    assert cluster.start(2, "--lr", "0.5").wait(280) != 0
    assert "the Lighthouse serves another run" in cluster.log()
    hold.unlink()
    cluster.assert_trained(groups)
    assert fetch_report(cluster.address)["replicas"] == 2


@pytest.mark.parametrize(
    ("ranks", "flags"), [(2, []), (1, ["--no-shutdown"])], ids=["two ranks", "no shutdown"]
)
def test_a_late_restart_exits_and_a_rerun_trains(cluster, tmp_path, ranks, flags):
    (kill := tmp_path / "kill.replica_0.0.1").touch()
    (hold := tmp_path / "hold.replica_0.1.start").touch()
    groups = [cluster.start(index, *flags, ranks=ranks) for index in range(2)]
    assert groups[1].wait(280) == 0, cluster.log()
    cluster.until((tmp_path / "reached.replica_0.1.start").exists)
    hold.unlink()
    cluster.assert_trained(groups, ranks)
    assert not (tmp_path / "reached.replica_0.2.start").exists()
    assert (tmp_path / "reached.replica_0.1.skips_checkpoint").exists()
    assert not list(tmp_path.glob("reached.replica_0.1.[0-9]*"))

    began = fetch_report(cluster.address)["began"]
    kill.unlink()
    (tmp_path / "0.pt").unlink()
    cluster.assert_trained([cluster.start(index, *flags, ranks=ranks) for index in range(2)], ranks)
    assert fetch_report(cluster.address)["began"] > began
