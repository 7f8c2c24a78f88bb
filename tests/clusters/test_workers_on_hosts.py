"""Workers that read real weights, on hosts with agents of their own."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable

import pytest
from cluster_run import TOKEN, kill
from forked_run import ForkedRun
from support.summaries import texts_of

from lighthouse.calls import LighthouseUnreachable, fetch_report
from lighthouse.common.security import Security

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]
MakeRun = Callable[..., ForkedRun]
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


def running(run: ForkedRun, name: str, life: int, after: float = 0.0) -> dict:
    def found() -> list[dict]:
        return run.events("launcher", "worker", after, name=name, state="running", life=life)

    run.until(found, f"life {life} of {name}")
    return found()[-1]


def await_weights(run: ForkedRun) -> None:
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


@pytest.mark.long
def test_workers_outlive_a_launcher_and_a_silent_agent(make_run: MakeRun) -> None:
    run = make_run(2, f"adopt = true\n{POOLS}")
    run.use_own_agents()
    run.environment["PUBLISHES"] = "1"
    for host in ("host-0-0", "host-1-0", "host-reader-0"):
        run.start_agent(host)
    run.launch()
    run.await_all()
    first = {name: running(run, name, 1) for name in ("sleeper_0", "sleeper_1", "reader_0")}
    assert [one["host"] for one in first.values()] == ["host-0-0", "host-1-0", "host-reader-0"]
    await_weights(run)

    since = kill([agent := run.agent_of("host-reader-0")], signal.SIGSTOP)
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
    summary = run.finish()
    assert summary["failures"] == [] and not texts_of(summary, "worker_given_up", "worker_without_host")
    restarts = {"reader_0": 0, "sleeper_0": 0, "sleeper_1": 1}
    assert summary["workers"] == {name: {"state": "stopped", "restarts": n} for name, n in restarts.items()}
