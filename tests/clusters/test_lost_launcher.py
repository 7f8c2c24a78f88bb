"""The launcher and its Lighthouse are gone for ``outage_limit_ms``, which the agents and the ranks reach together."""

from __future__ import annotations

import json
from collections.abc import Callable

import constant_titan
import pytest
from cluster_run import kill, read_events
from forked_run import ForkedRun
from support import forks
from support.shared_runs import SharedRuns

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
MakeRun = Callable[..., ForkedRun]
HOSTS = ("host-0-0", "host-1-0")
LIMIT_MS = 24_000


def on_hosts(run: ForkedRun, kind: str, after: float = 0.0) -> list[dict]:
    """Return the ranks' events from their hosts' own logs, which need no launcher."""
    logs = run.folder.glob("hosts/*/events/replica_*.jsonl")
    return [event for log in logs for event in read_events(log, kind, after)]


@pytest.mark.long
@pytest.mark.turn(0)
def test_torchtitan_saves_its_last_step_and_resumes_to_the_stock_jobs_weights(
    make_run: MakeRun, shared: SharedRuns
) -> None:
    run = make_run(2)
    run.preload = forks.TITAN
    constant_titan.prepare(run, "adopt = true")
    run.edit("[launch]\n", f"timeout_ms = {LIMIT_MS}\noutage_limit_ms = {LIMIT_MS}\n[launch]\n")
    run.use_own_agents()
    run.launch()
    agents = [run.start_agent(host) for host in HOSTS]
    run.until(lambda: run.events("replica_1.0", "commit", contributors=2), "a step of both groups", 600)
    kill([run.launcher.pid])
    assert [agent.wait(300) for agent in agents] == [1, 1]
    last_step = max(event["step"] for event in on_hosts(run, "commit"))
    assert (run.directory / f"ours/checkpoints/step-{last_step}/.metadata").exists()

    constant_titan.hurry(run)
    run.folder.rename(run.directory / "first")
    run.launch()
    for host in HOSTS:
        run.start_agent(host)
    assert run.launcher.wait(600) == 0
    assert min(event["step"] for event in on_hosts(run, "commit")) == last_step + 1
    constant_titan.check_against_stock(run, shared)


@pytest.mark.long
@pytest.mark.turn(1)
def test_a_script_continues_from_its_save_under_a_launcher_that_returns_meanwhile(make_run: MakeRun) -> None:
    run = make_run(2, "adopt = true", f"outage_limit_ms = {LIMIT_MS}", timeout_ms=LIMIT_MS)
    run.edit('stand_in.py"', f'constant_loop.py", {json.dumps(str(run.directory))}')
    (run.directory / "outputs").mkdir()
    run.use_own_agents()
    run.launch()
    agents = [run.start_agent(host) for host in HOSTS]
    run.await_all()
    kill([run.launcher.pid])
    run.launcher = None
    slow_storage = run.directory / "slow storage"
    slow_storage.touch()
    run.until(lambda: on_hosts(run, "left"), "a group to leave")
    run.launch()
    run.until(lambda: run.events("launcher", "run", adopted=True), "the next launcher")
    slow_storage.unlink()
    run.until(lambda: all(run.life(name)["life"] > 1 for name in run.names), "both groups to restart")
    run.order_end()
    assert run.launcher.wait(300) == 0
    assert [agent.wait(60) for agent in agents] == [0, 0]
    # The launcher's copy may repeat an event that its predecessor had written but not yet acknowledged.
    steps = [event["step"] for event in on_hosts(run, "commit") if event["process"] == "replica_0.0"]
    assert steps == list(range(1, steps[-1] + 1)), "no step was computed twice"
    summary = json.loads((run.folder / "summary.json").read_text())
    assert (summary["lost_steps"], summary["total_losses"]) == ([], [])
