"""After the last step every process ends promptly with status 0, in whatever order the groups leave."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from support.forks import Forked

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
from torchft_plus.core.communicators.deadline import DeadlineExceeded, call_within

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
