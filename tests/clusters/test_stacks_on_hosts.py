"""Groups that span two hosts, each with an agent of its own."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

import pytest
from cluster_run import kill
from forked_run import ForkedRun

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(400)]


def test_every_host_is_asked_and_a_frozen_one_is_named(make_run: Callable[..., ForkedRun]) -> None:
    run = make_run(1, "ranks_per_replica = 2\nhosts_per_replica = 2", timeout_ms=360_000)
    run.use_own_agents()
    agents = [run.start_agent(host, "elsewhere") for host in ("host-0-0", "host-0-1")]
    run.launch()
    run.await_all()

    os.kill(pid := run.events("replica_0.1", "start")[0]["pid"], signal.SIGSTOP)
    lines = run.tool("stacks", "run").splitlines()
    assert lines[0].startswith("replica_0.1 on host-0-1 is stopped at ") and "stand_in.py:" in lines[0]
    assert any(line.startswith("replica_0.0 on host-0-0 is ") and "stand_in.py:" in line for line in lines)

    agents[1].send_signal(signal.SIGSTOP)
    text = run.tool("stacks", "run")
    agents[1].send_signal(signal.SIGCONT)
    os.kill(pid, signal.SIGCONT)
    assert "replica_0.1 on host-0-1 is at an unknown place (its host did not answer)" in text


def test_a_group_returns_after_the_rank_on_its_second_host_was_killed(
    make_run: Callable[..., ForkedRun],
) -> None:
    run = make_run(2, "ranks_per_replica = 2\nhosts_per_replica = 2")
    run.use_own_agents()
    for host in ("host-0-0", "host-0-1", "host-1-0", "host-1-1"):
        run.start_agent(host)
    run.launch()
    run.await_all()
    run.await_life("replica_1", kill([run.events("replica_1.1", "start")[-1]["pid"]]))
    assert [failure["what"] for failure in run.finish()["failures"]] == ["replica_1.1 died (SIGKILL)"]
