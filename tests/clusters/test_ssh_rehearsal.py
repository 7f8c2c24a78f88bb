"""``--rehearse`` over real ssh. The launcher and each host have a network namespace of their own."""

from __future__ import annotations

import contextlib
import json
import os
import re
from pathlib import Path

import pytest
from cluster_run import PROGRAM, ROOT
from netns import Network
from slurm_cluster import kill_host
from ssh_server import Ssh

from torchft_plus.titan import assets

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("network"),
]
HOSTS = ("n1", "n2")


@pytest.fixture
def network():
    with contextlib.closing(Network(["login", *HOSTS])) as made:
        yield made
        for host in ("login", *HOSTS):
            kill_host(host)


def test_the_rehearsal_of_torchtitan_passes_over_ssh(network, make_run):
    run = make_run(2)
    path = os.pathsep.join(map(str, (ROOT, ROOT / "tests", Path(__file__).parent)))
    run.environment["PYTHONPATH"] = path
    assets.make(run.directory / "assets", count=200)
    for step in (8, 16):  # The recipe would wait there for a time limit.
        (run.directory / f"stopping {step}").touch()
    ssh = Ssh(run.directory)
    for host in HOSTS:
        server = ssh.server(network.address(host), {"PYTHONPATH": path, "HOME": str(run.directory)})
        run.start(host, [*network.enter(host), *server], TORCHFT_PLUS_MARK="")
    run.until(
        lambda: all("listening" in (run.directory / f"{host}.out").read_text() for host in HOSTS), "sshd"
    )
    (run.directory / "run.toml").write_text(
        'run = "unchanged_recipe:small_llama"\ntraining.steps = 100_000\n'
        '[fault_tolerance]\nenable = true\nbatch = "constant"\nprocess_group = "gloo"\n'
        '[launch]\nreplicas = 2\nfolder = "run"\nbackend = "ssh"\nenv = { GLOO_SOCKET_IFNAME = "eth0" }\n'
        f"hosts = {json.dumps([network.address(host) for host in HOSTS])}\n"
        f"ssh_command = {json.dumps(ssh.client)}\n"
    )
    rehearsal = run.start(
        "rehearsal", [*network.enter("login"), *PROGRAM, "verify", "--rehearse", "run.toml"]
    )
    assert rehearsal.wait(1500) == 0
    report = (run.folder / "rehearsal.txt").read_text()
    assert "Passed:" in report and report.count("  passed") == 4
    assert re.search(r"usual step .* \([\d.]+ x\)", report), "the stock job has run on these hosts"
    agents = [Path(f"/proc/{event['pid']}") for event in run.events("launcher", "host", state="up")]
    assert len(agents) == len(HOSTS)
    run.until(lambda: not any((agent / "cwd").exists() for agent in agents), "the agents to end")
