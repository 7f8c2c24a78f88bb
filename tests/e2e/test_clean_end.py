"""After the last step every process ends promptly with status 0, in whatever order the groups leave."""

from __future__ import annotations

import os
import random
import time
from pathlib import Path

import pytest
from cluster import until
from forks import Forked

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("full_shutdown")]

SCRIPT = Path(__file__).with_name("ending_trainer.py")
TIMEOUT_MS = 600_000
"""A build that is not cancelled then outlasts every wait of these tests."""


def run(make_cluster, tmp_path, ends):
    cluster = make_cluster(expected=3, script=SCRIPT, timeout_ms=TIMEOUT_MS, out=tmp_path)
    for group, end in zip("abc", ends, strict=True):
        cluster.start(group, end=end)
    assert [cluster.wait(group, 60) for group in "abc"] == [0, 0, 0]
    assert not [event for group in "abc" for event in cluster.events(group, "fault")]
    return cluster


def test_a_build_is_cancelled_when_its_members_leave(make_cluster, tmp_path):
    cluster = run(make_cluster, tmp_path, ["", "builds", "absent"])
    assert "could not build the communicator" not in cluster.logs()


def test_no_quorum_is_formed_for_groups_that_are_shutting_down(make_cluster, tmp_path):
    cluster = run(make_cluster, tmp_path, ["after_slow", "slow", "slow"])
    assert len(cluster.lighthouse_events("formed")) == 1


ABANDONED_CALL = """
import datetime, time, torch.distributed as dist
from torchft_plus.communicators.deadline import DeadlineExceeded, call_within

class SlowFinalizer:
    def __del__(self, sleep=time.sleep):
        sleep(1.5)

store = dist.HashStore()
try:
    call_within(10, lambda: store.wait(["never"], datetime.timedelta(seconds=1)), "wait")
except DeadlineExceeded:
    time.finalizer = SlowFinalizer()
    raise SystemExit(3) from None
"""


def test_a_native_call_that_returns_while_python_finalizes_does_not_abort_the_process(tmp_path):
    (script := tmp_path / "script.py").write_text(ABANDONED_CALL)
    process = Forked([str(script)], os.environ, tmp_path / "log")
    try:
        assert process.wait(60) == 3, (tmp_path / "log").read_text()
    finally:
        process.kill()


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("runs", "ranks", "diloco"), [(15, 1, 0), (5, 2, 0), (5, 1, 1), (3, 2, 1)])
def test_many_short_runs_end_cleanly(make_cluster, tmp_path, monkeypatch, runs, ranks, diloco):
    cluster = make_cluster(expected=3, script=SCRIPT, timeout_ms=60_000, diloco=diloco)
    draw, slowest_s = random.Random(0), 0.0
    for number in range(runs):
        (out := tmp_path / str(number)).mkdir()
        monkeypatch.setenv("TORCHFT_PLUS_JOB_ID", f"run{number}")
        for group in "abc":
            cluster.start(group, ranks, out=out, linger_ms=draw.choice((0, 0, 5, 10, 20, 40, 80)))
        ended = {}
        running = {f"{g}.{rank}": one for g in "abc" for rank, one in enumerate(cluster.processes[g])}

        def all_ended(running=running, ended=ended):
            ended |= {
                n: time.time() for n, one in running.items() if n not in ended and one.poll() is not None
            }
            return len(ended) == len(running)

        until(all_ended, 90, f"run {number} did not end", cluster)
        assert {one.returncode for one in running.values()} == {0}
        for name, ended_s in ended.items():
            began_s, took_s = map(float, (out / f"{name}.shutdown").read_text().split())
            assert took_s < 3 and ended_s - began_s < 15
            slowest_s = max(slowest_s, ended_s - began_s)
    assert not [event for group in "abc" for event in cluster.events(group, "fault")]
    assert not any("Traceback" in log.read_text() for log in cluster.folder.glob("*.log"))
    print(f"slowest exit: {slowest_s:.2f} s after shutdown() began")
