"""Runs on one standalone Lighthouse, each group under one of the manual's torchrun commands."""

import os
import re
import shlex
import time
from pathlib import Path

import manager_first
import pytest
import torch
from support import forks
from support.ports import free_port
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from lighthouse.calls import fetch_report, fetch_status
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.titan import versions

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


@pytest.mark.long
def test_another_run_is_refused_although_each_group_has_its_own_flags(cluster, tmp_path):
    (hold := tmp_path / "hold.replica_0.0.1").touch()
    groups = [cluster.start(index, "--replica-id", str(index)) for index in range(2)]
    cluster.until((tmp_path / "reached.replica_0.0.1").exists)
    assert cluster.start(2, "--note", "other").wait(280) != 0
    assert (
        "the Lighthouse serves another run, from which this group differs (--note; arguments)"
        in cluster.log()
    )
    hold.unlink()
    cluster.assert_trained(groups)
    assert fetch_report(cluster.address)["replicas"] == 2


@pytest.mark.variants(ci=1)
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


KILL_OF_THE_WRITER = """

import os, signal, sys, time
from pathlib import Path
from torchtitan.components.optim import LRSchedulersContainer


def step(self, stock_step=LRSchedulersContainer.step, steps=[]):
    stock_step(self)
    steps.append(None)
    if "--fault_tolerance.replica_id=0" in sys.argv:
        if len(steps) == 3 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    elif "--fault_tolerance.replica_id=1" in sys.argv and len(steps) >= 5:
        Path("trained_alone").touch()
        while not Path("go").exists():
            time.sleep(0.1)
        if len(steps) < 15:
            time.sleep(0.5)  # Leave the cores to the group that catches up.


LRSchedulersContainer.step = step
"""


class Guide(Cluster):
    """The commands for users of TorchTitan's torchft guide, on a free port."""

    def __init__(self, folder):
        super().__init__(folder, f"127.0.0.1:{free_port()}")
        page = (forks.ROOT / "docs/torchtitan.md").read_text()
        (folder / "my_recipes.py").write_text(re.search("```python\n(.*?)```", page, re.DOTALL)[1])
        assets = shlex.split(re.search(r"^python .*titan.assets.*", page, re.MULTILINE)[0], comments=True)
        forks.run(assets, preload=forks.TITAN, cwd=folder, check=True, timeout=280)
        block = re.search("torchft guide\n.*?```bash\n(.*?)```", page, re.DOTALL)[1]
        lines = block.replace("\\\n", "").replace("127.0.0.1:29510", self.address).split("\n\n")
        self.lighthouse, *self.groups = map(shlex.split, lines)

    def run(self, words, log="log"):
        variables = {"GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": f"{forks.ROOT}:{self.folder}"}
        if "=" in words[0]:
            variables.update([words[0].split("=")])
            words = words[1:]
        program, *arguments = words
        if program == "torchrun":  # The forked one takes a module as a path.
            at = arguments.index("-m")
            arguments[at : at + 2] = [str(forks.ROOT / arguments[at + 1].replace(".", "/") / "__main__.py")]
        script = {"torchrun": [forks.TORCHRUN], "torchft-plus": ["-m", "torchft_plus"]}[program]
        self.started.append(
            forks.Forked(
                [*script, *arguments], os.environ | variables, self.folder / log, forks.TITAN, cwd=self.folder
            )
        )
        return self.started[-1]

    def verdicts(self):
        return re.findall("^torchft-plus: (?:No v|V)erdict: (.*)", self.log(), re.MULTILINE)

    def weights(self, dump):
        (metadata,) = (self.folder / dump).rglob(".metadata")
        dcp_to_torch_save(metadata.parent, self.folder / "whole.pt")
        return torch.load(self.folder / "whole.pt")


@pytest.fixture
def guide(tmp_path, own_state_folder):
    made = Guide(tmp_path)
    # With this limit, a first quorum that waits it out fails the test.
    made.run([*made.lighthouse, "--join_timeout_ms=3600000", "--http_bind=off"], "lighthouse.log")
    yield made
    for process in reversed(made.started):
        process.terminate()
        process.wait(120)


if versions.numbers(versions.installed("torchtitan") or "0.0") >= (0, 4):

    @pytest.mark.titan
    @pytest.mark.long
    def test_the_commands_for_torchtitans_guide_give_the_stock_weights_through_a_kill(guide, tmp_path):
        with (tmp_path / "my_recipes.py").open("a") as recipes:
            recipes.write(KILL_OF_THE_WRITER)
        flags = ["--debug.seed=1", "--checkpointer.interval=100", "--training.mixed_precision_param=float32"]
        first, survivor = (guide.run([*words, *flags]) for words in guide.groups)
        assert first.wait(280) != 0 and (tmp_path / "killed").exists(), guide.log()
        guide.until((tmp_path / "trained_alone").exists)
        restarted = guide.run([*guide.groups[0], *flags])

        def has_asked():
            (job,) = fetch_status(guide.address).jobs
            return any(peer.process.replica_id == "replica_0" and peer.asked for peer in job.peers)

        guide.until(has_asked)
        (tmp_path / "go").touch()
        assert [survivor.wait(280), restarted.wait(280)] == [0, 0], guide.log()
        report = fetch_report(guide.address)
        assert [failure["healed"] for failure in report["failures"]] == [True]
        assert [one for one in report["coded_reservations"] if one["concerns"] != "time"] == []
        assert [f"Exit status 0: {verdict}" for verdict in guide.verdicts()] == report["summary"][-1:]

        stock = [word for word in guide.groups[0] if not word.startswith("--fault_tolerance.")]
        stock[stock.index("--nproc_per_node=1")] = "--nproc_per_node=2"
        stock += ["--parallelism.data_parallel_replicate_degree=2", "--output-dir=stock"]
        assert guide.run([*stock, *flags]).wait(280) == 0, guide.log()
        torch.testing.assert_close(guide.weights("outputs"), guide.weights("stock"), rtol=0, atol=0)

    @pytest.mark.titan
    @pytest.mark.long
    def test_groups_without_a_seed_all_take_the_first_step_of_an_elastic_batch(guide):
        flags = ["--training.steps=4", "--fault_tolerance.batch=elastic"]
        groups = [guide.run([*words, *flags]) for words in guide.groups]
        assert [group.wait(280) for group in groups] == [0, 0], guide.log()
        report = fetch_report(guide.address)
        assert any("catching up" in dict(map(reversed, group["states"])) for group in report["groups"])
        assert [one for one in report["coded_reservations"] if one["concerns"] != "time"] == []
        assert [f"Exit status 0: {verdict}" for verdict in guide.verdicts()] == report["summary"][-1:]
