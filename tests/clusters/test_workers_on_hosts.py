"""Workers that read real weights, on the hosts of each backend."""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml
from cluster_run import PROGRAM, TOKEN, ClusterRun, kill
from summaries import texts_of

from lighthouse.calls import LighthouseUnreachable, fetch_report
from lighthouse.common.security import Security
from torchft_plus.launch.host.ports import PortPicker

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]
MakeRun = Callable[..., ClusterRun]
READ = """
import torch
from torchft_plus import WeightReader
reader = WeightReader("policy", torch.nn.Linear(4, 4))
while True:
    reader.update(wait_s=1)
"""
POOLS = f"""
[[launch.workers]]
name = "reader"
command = {json.dumps(["python", "-c", READ])}
hosts = 1
[[launch.workers]]
name = "sleeper"
count = 2
command = ["sleep", "600"]
"""


def running(run: ClusterRun, name: str, life: int, after: float = 0.0) -> dict:
    def found() -> list[dict]:
        return run.events("launcher", "worker", after, name=name, state="running", life=life)

    run.until(found, f"life {life} of {name}")
    return found()[-1]


def agent_of(run: ClusterRun, host: str) -> int:
    return run.events("launcher", "host", host=host, state="up")[-1]["pid"]


def await_weights(run: ClusterRun) -> None:
    """Wait until the Lighthouse's report shows that the reader holds weights that are newer than this call."""
    step = run.events("replica_0.0", "commit")[-1]["step"]

    def holds() -> bool:
        try:
            report = fetch_report(f"file:{run.folder}/lighthouse.address", "", security=Security(TOKEN))
        except (LighthouseUnreachable, ValueError):
            return False
        return any(
            worker["name"] == "reader_0" and one["name"] == "policy" and one["step"] > step
            for worker in report["workers"]
            for one in worker["weights"]
        )

    run.until(holds, "the reader's weights in the report")


def check_the_end(run: ClusterRun, **restarts: int) -> None:
    summary = run.finish()
    assert summary["failures"] == [] and not texts_of(summary, "worker_given_up", "worker_without_host")
    expected = dict.fromkeys(("reader_0", "sleeper_0", "sleeper_1"), 0) | restarts
    assert summary["workers"] == {name: {"state": "stopped", "restarts": n} for name, n in expected.items()}


@pytest.mark.long
def test_workers_outlive_a_launcher_and_a_silent_agent(make_run: MakeRun) -> None:
    bind = f"127.0.0.1:{PortPicker().pick()}"
    run = make_run(2, f'backend = "agents"\nadopt = true\nbind = "{bind}"\n{POOLS}')
    run.environment |= {"TORCHFT_PLUS_TOKEN": TOKEN, "PUBLISHES": "1"}
    for host in ("host-0-0", "host-1-0", "host-reader-0"):
        run.start(
            host, [*PROGRAM, "agent", "run.toml", "--launcher", bind, "--folder", "run", "--host", host]
        )
    run.launch()
    run.await_all()
    first = {name: running(run, name, 1) for name in ("sleeper_0", "sleeper_1", "reader_0")}
    assert [one["host"] for one in first.values()] == ["host-0-0", "host-1-0", "host-reader-0"]
    await_weights(run)

    since = kill([agent := agent_of(run, "host-reader-0")], signal.SIGSTOP)
    run.until(lambda: run.events("launcher", "worker", since, state="waiting"), "the host to be lost")
    kill([agent], signal.SIGCONT)
    running(run, "reader_0", 1, since)

    since = kill([run.launcher.pid, first["sleeper_1"]["pid"]])
    run.launch()
    running(run, "sleeper_1", 2)
    for name in ("sleeper_0", "reader_0"):
        assert running(run, name, 1, since)["pid"] == first[name]["pid"]
    await_weights(run)
    assert "policy of step" in run.tool("top", str(run.folder), "--once")
    check_the_end(run, sleeper_1=1)


@pytest.mark.long
@pytest.mark.parametrize("backend", ["skypilot", "ssh"])
def test_a_pools_own_host_is_started_and_restarted(make_run: MakeRun, backend: str) -> None:
    shell = json.dumps(["sh", "-c", 'for remote; do :; done; exec sh -c "$remote"', "ssh"])
    ssh = f'backend = "ssh"\nhosts = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]\nssh_command = {shell}\n'
    run = make_run(2, ssh * (backend == "ssh") + POOLS)
    run.environment |= {"TORCHFT_PLUS_TOKEN": TOKEN, "PUBLISHES": "1"}
    if backend == "ssh":
        run.launch()
    else:
        task = yaml.safe_load(run.tool("skypilot", "run.toml", "--port", str(PortPicker().pick())))
        run.folder /= "sky-1"
        given = {"SKYPILOT_NODE_IPS": "127.0.0.1", "SKYPILOT_TASK_ID": "sky-1"}
        given["PATH"] = f"{Path(PROGRAM[0]).parent}:{os.environ['PATH']}"
        for rank in range(task["num_nodes"]):
            run.start(f"node{rank}", ["bash", "-c", task["run"]], SKYPILOT_NODE_RANK=str(rank), **given)
    run.await_all()
    host = running(run, "reader_0", 1)["host"]
    assert host == ("127.0.0.4" if backend == "ssh" else "host-reader-0")
    kill([agent_of(run, host)])
    running(run, "reader_0", 2)
    await_weights(run)
    run.await_all(time.time())
    check_the_end(run, reader_0=1)
