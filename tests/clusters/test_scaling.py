"""``torchft-plus scale``, the policy for slow groups and ``host_check``, with real trainers under the real launcher."""

from __future__ import annotations

import json
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
from cluster_run import kill
from forked_run import ForkedRun
from support.summaries import codes_of, texts_of

from lighthouse.calls import fetch_report, scale
from lighthouse.tools import locate

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]
MakeRun = Callable[..., ForkedRun]


@pytest.mark.long
def test_two_to_four_to_three_groups_train_on_every_sample_once(make_run: MakeRun, tmp_path: Path) -> None:
    run = make_run(2, "max_replicas = 4")
    run.edit("stand_in.py", "scaled_trainer.py")
    (tmp_path / "hold").touch()
    run.launch()
    run.await_all()
    address, security = locate(str(run.folder))
    with pytest.raises(ValueError, match="at most 4 groups"):
        scale(address, "", 5, security=security)
    assert "replica_2, replica_3" in run.tool("scale", "4", "--address", str(run.folder))
    run.await_all(names=[f"replica_{index}" for index in range(4)])

    link, _, token = run.tool("dashboard", "--write", str(run.folder)).strip().partition("#token=")
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    order = urllib.request.Request(f"{link}api/action", b'{"action": "scale", "replicas": 3}', headers)
    since = time.time()
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(order, timeout=60) as reply:
        assert b"replica_3" in reply.read()
    run.names.append("replica_2")
    run.await_all(since)
    groups = lambda: [one["replica_id"] for one in fetch_report(address, security=security)["groups"]]  # noqa: E731
    run.until(lambda: groups() == run.names, "the dashboard to drop the removed group")
    (tmp_path / "hold").unlink()

    assert run.launcher.wait(300) == 0
    summary = json.loads((run.folder / "summary.json").read_text())
    assert (summary["failures"], summary["lost_steps"], summary["digests"]["unequal"]) == ([], [], 0)
    assert summary["digests"]["compared"] > 100
    # The groups run out of data at different steps, so the last steps are short.
    assert set(codes_of(summary)) <= {"stall", "slow_group", "short_steps"}
    assert [run.life(f"replica_{index}")["life"] for index in range(4)] == [1] * 4
    for name in run.names:
        assert json.loads((tmp_path / f"{name}.json").read_text()) == [2] * 601


@pytest.mark.long
def test_a_slow_group_moves_to_a_spare_that_has_passed_its_check(make_run: MakeRun) -> None:
    check = ["sh", "-c", 'echo "no GPU"; test $TORCHFT_PLUS_HOST != host_0']
    keys = f'max_replicas = 4\non_slow = "replace"\nslow_after_s = 1\nhost_check = {json.dumps(check)}\n'
    run = make_run(
        2,
        f'{keys}[[chaos]]\nat_step = 3\nslow_compute = "replica_1"\nfor_s = 600\nfactor = 4',
    )
    run.launch()
    run.until(lambda: run.events("launcher", "moved", reason="is slow"), "the move")
    run.await_life("replica_1", run.events("launcher", "slow", action="replaced")[0]["time"])
    assert {host for name in run.names for host in run.life(name)["hosts"]} == {"host_2", "host_3"}
    summary = run.finish()
    assert summary["failures"] == [] and not texts_of(
        summary, "group_absent", "ended_short", "late_writer", "data_not_repeatable"
    )
    texts = {one["kind"]: one["text"] for one in reversed(summary["incidents"])}  # The first of each kind.
    assert texts["slow"].startswith("replica_1 is slow") and texts["host_check"].endswith("status 1: no GPU")
    assert len(run.events("launcher", "host_check", host="host_1", passed=True)) == 2


@pytest.mark.long
def test_scaling_is_refused_if_the_loader_does_not_support_it(make_run: MakeRun, tmp_path: Path) -> None:
    run = make_run(2)
    run.edit("stand_in.py", "scaled_trainer.py")
    (tmp_path / "hold").touch()
    run.launch()
    run.await_all()
    assert "set launch.max_replicas" in run.tool("scale", "1", "--address", str(run.folder), status=2)
    run.await_all(time.time())
    assert not run.events("launcher", "stopping")


@pytest.mark.long
def test_scaling_waits_for_late_agents_and_the_next_launcher_keeps_the_group_count(make_run: MakeRun) -> None:
    run = make_run(2, 'max_replicas = 4\nadopt = true\nhost_check = ["true"]')
    run.use_own_agents()

    def scale_and_wait(count: int, *late_agents: int) -> None:
        since, run.names = time.time(), [f"replica_{index}" for index in range(count)]
        run.tool("scale", str(count), "--address", str(run.folder))
        for index in late_agents:
            run.start_agent(f"host-{index}-0")
        run.await_all(since)

    for index in range(3):
        run.start_agent(f"host-{index}-0")
    run.launch()
    run.await_all()
    scale_and_wait(4, 3)
    scale_and_wait(3)
    lives, since = [run.life(f"replica_{index}") for index in range(4)], kill([run.launcher.pid])
    assert "max_replicas is 5" in run.tool("run", "run.toml", "--launch.max_replicas=5", status=2)
    run.launch()
    run.until(lambda: len(run.events("launcher", "host", since, state="up")) == 4, "the agents")
    run.await_all(time.time())
    assert [run.life(f"replica_{index}") for index in range(4)] == lives
    scale_and_wait(1)
    scale_and_wait(2)
    assert not run.events("launcher", "host", state="lost")
    summary = run.finish()
    assert summary["failures"] == [] and not texts_of(
        summary, "group_absent", "ended_short", "late_writer", "data_not_repeatable"
    )
