"""The Monarch backend and ``run_job`` under the real Monarch. These tests need root, for network namespaces."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Callable, Iterator

import constant_titan
import pytest
from cluster_run import kill
from forked_run import ForkedRun
from monarch_cluster import MonarchCluster

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]
MakeRun = Callable[..., ForkedRun]
MakeCluster = Callable[[ForkedRun, int], MonarchCluster]
CUT_S = 100
"""Longer than Monarch's limits for a message, a reconnection and an orphaned process."""


@pytest.fixture
def make_cluster(make_run: MakeRun) -> Iterator[MakeCluster]:
    with contextlib.ExitStack() as clusters:

        def make(run: ForkedRun, count: int) -> MonarchCluster:
            cluster = clusters.enter_context(contextlib.closing(MonarchCluster(run, count)))
            cluster.start_workers()
            return cluster

        yield make


def await_hosts(run: ForkedRun, count: int, since: float = 0.0) -> None:
    run.until(lambda: len(run.events("launcher", "host", since, state="up")) >= count, "the hosts", 400)


@pytest.mark.long
def test_the_groups_outlive_the_controllers_link_and_two_controllers(
    make_run: MakeRun, make_cluster: MakeCluster
) -> None:
    run = make_run(2, "adopt = true\nspare_hosts = 1")
    cluster = make_cluster(run, 3)
    cluster.start_controller()
    await_hosts(run, 3)
    run.await_all()
    lives = [run.life(name) for name in run.names]

    cluster.network.unplug("head")
    time.sleep(CUT_S)
    healed = time.time()
    cluster.network.heal()
    run.await_all(time.time())
    assert run.await_all(healed - CUT_S / 5) < healed, "they trained until the end of the cut"

    since = kill([run.launcher.pid])
    run.launcher.wait(60)
    cluster.end_late_starters()
    cluster.start_controller()
    await_hosts(run, 3, since)
    run.await_all(time.time())
    assert [run.life(name) for name in run.names] == lives

    host = run.host_of("replica_0")
    kill([run.agent_of(host)], signal.SIGSTOP)
    log = run.folder / f"logs/agent-{host}.log"
    run.until(lambda: "already has an agent" in log.read_text(), "a second agent to give way")
    run.await_all(kill([run.agent_of(host)], signal.SIGCONT))

    # The new controller can use Monarch: the group moves to the spare, and its old host gets a new agent.
    since = kill([run.agent_of(run.host_of("replica_1"))])
    run.await_life("replica_1", since)
    await_hosts(run, 1, since)
    cluster.await_no_starter()  # Monarch does not always end a process whose controller was killed.

    # The third one cannot, because Monarch does not attach to a mesh with a dead worker.
    since = kill([run.launcher.pid])
    cluster.lose_host(run.life("replica_1")["hosts"][0])
    cluster.start_controller()
    run.await_life("replica_1", since)
    summary = run.finish()
    assert run.life("replica_0") == lives[0]
    assert (summary["total_losses"], [failure["healed"] for failure in summary["failures"]]) == (
        [],
        [True] * 2,
    )
    assert {event["step"] for event in run.events("replica_0.0", "commit")} == set(
        range(1, summary["steps"] + 1)
    )
    cluster.await_idle()


SEVERAL_RUNS = """
import os, time, monarch.actor, pytest
from torchft_plus import ConfigError

for wrong, message in [(["a", "b"], "expected a Monarch HostMesh"), (hosts.slice(hosts=0), "allocate more")]:
    with pytest.raises(ConfigError, match=message):
        run_job("run.toml", [address], hosts=wrong)
assert run_job("run.toml", [address, "--launch.host_python=./mute"], hosts=hosts).exit_code == 143
while not os.path.exists("continue"):
    time.sleep(0.1)

hook = monarch.actor.unhandled_fault_hook
words = [address, "--launch.folder=second", "--launch.replicas=1", '--launch.command=["sh", "-c", "exit 2"]']
assert run_job("run.toml", words, hosts=hosts).exit_code == 2
assert monarch.actor.unhandled_fault_hook is hook

hosts = attach_to_workers(ca="trust_all_connections", workers=workers)
with pytest.raises(ConfigError, match="attach to workers that are running"):
    run_job("run.toml", [address, "--launch.folder=third"], hosts=hosts)
"""


@pytest.mark.long
def test_a_script_keeps_its_mesh_after_refusals_a_stop_and_a_host_that_dies_while_it_starts(
    make_run: MakeRun, make_cluster: MakeCluster
) -> None:
    run = make_run(3, "zygote = false")
    mute = run.directory / "mute"  # In place of agents: two that never connect, and one that fails.
    mute.write_text(
        '#!/bin/sh\ncase "$*" in *host-2-0*) echo no such module; exit 1;; esac\ntouch started.$$\nexec sleep 2000\n'
    )
    mute.chmod(0o700)
    cluster = make_cluster(run, 3)
    cluster.start_controller(SEVERAL_RUNS)

    def await_loss(host: str) -> str:
        run.until(lambda: run.events("launcher", "host", host=host, state="lost"), f"the loss of {host}", 400)
        return run.events("launcher", "host", host=host, state="lost")[0]["reason"]

    assert await_loss("host-2-0") == "its agent exited with status 1 (no such module)"
    run.until(lambda: len(list(run.directory.glob("started.*"))) == 2, "the agents")
    cluster.lose_host("host-1-0")
    assert "Monarch cannot start its agent" in await_loss("host-1-0")
    run.launcher.terminate()
    cluster.await_idle()
    (run.directory / "continue").touch()
    assert run.launcher.wait(300) == 0
    run.launcher = None
    cluster.await_idle()


def test_torchtitan_loses_a_host_and_ends_with_the_stock_jobs_weights(
    make_run: MakeRun, make_cluster: MakeCluster
) -> None:
    run = make_run(2)
    constant_titan.prepare(run, "spare_hosts = 1")
    cluster = make_cluster(run, 3)
    cluster.start_controller()
    await_hosts(run, 3)
    run.until(lambda: run.events("replica_1.0", "commit", contributors=2), "a step of both groups", 600)

    since = cluster.lose_host(run.host_of("replica_1"))
    run.until(lambda: run.events("replica_1.0", "commit", since, contributors=2), "the group's return", 600)
    constant_titan.hurry(run)
    assert run.launcher.wait(600) == 0
    run.launcher = None
    cluster.await_idle()

    summary = constant_titan.check_against_stock(run)
    assert [(one["replica_id"], one["healed"]) for one in summary["failures"]] == [("replica_1", True)]
    assert [event["host"] for event in run.events("launcher", "moved")] == ["host-2-0"]
    assert run.events("replica_0.0", "commit", since, contributors=1), "the survivor trained the whole batch"
    assert run.events("replica_1.0", "fetched", since), "its state came from the survivor"
