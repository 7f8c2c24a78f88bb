"""The ends that are nobody's crash: a group that must load the checkpoint, and a run without a Lighthouse or storage."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.launching import eventually, launch
from support.policy_driver import A, B, Policy, exited, gone, start

from torchft_plus.core.launch.own_lighthouse.outage_watch import OutageWatch
from torchft_plus.core.launch.policy.interface import Kill

ENDS = """
import os, sys, time
from lighthouse.common.events import EventLog

group = os.environ["REPLICA_ID"]
if group not in os.environ["ENDING"]:
    time.sleep(600)
log = EventLog.from_environment(f"{group}.0", group)
log.emit("fatal", reason="/data/checkpoints does not answer", status=75, cause=os.environ["CAUSE"])
sys.exit(75)
"""


def end_with(tmp_path, cause, groups, **arguments):
    (trainer := tmp_path / "ends.py").write_text(ENDS)
    return launch(tmp_path, trainer=trainer, CAUSE=cause, ENDING=groups, **arguments)


def test_a_group_that_must_reload_restarts_at_once_and_uses_no_budget():
    policy = Policy((A, B), trained="ab", max_restarts=0, max_run_failures=1)
    for now_ms in range(1, 6):
        assert policy.at(now_ms, replace(exited(A, status=75), must_reload=True), gone(A)) == [Kill(A)]
        assert policy.next_at(now_ms) == [start(A)]
    group = policy.groups[A]
    assert (group.failures, group.budget.spent, group.hosts[0].budget.spent) == (0, 0, 0)


@pytest.mark.slow
def test_a_script_that_never_loads_a_state_is_not_restarted_for_ever(tmp_path):
    run = end_with(tmp_path, "total_loss", "replica_0", table="replicas = 1\nmax_restarts = 1")
    status, output = run.finish()
    assert status == 1, output
    assert [one["first"] for one in run.events("exit")] == [False, True, False, True]


@pytest.mark.slow
@pytest.mark.parametrize(("groups", "least"), [("replica_0 replica_1", 1), ("replica_1", 2)])
def test_a_run_whose_groups_cannot_read_their_checkpoints_may_be_tried_again(tmp_path, groups, least):
    run = end_with(tmp_path, "storage_unknown", groups, fault_tolerance=f"min_replica_size = {least}")
    status, output = run.finish()
    assert status == 75, output
    assert run.summary()["reason"] == "The run ends: /data/checkpoints does not answer."


@pytest.mark.slow
def test_a_run_that_needs_its_failed_store_ends_and_names_it(tmp_path):
    store = tmp_path / "store"
    run = launch(
        tmp_path,
        lighthouse=True,
        more=f'[lighthouse]\nstore = "{store}"',
        fault_tolerance="timeout_ms = 2000\noutage_limit_ms = 2000",
        FAKE_TOGETHER="2",
        FAKE_HOLD_AT="3",
    )
    eventually(lambda: sum(one["step"] == 3 for one in run.events("commit")) == 2)
    store.write_bytes(b"no database" * 1000)
    eventually(lambda: bool(run.events("exit")))
    status, output = run.finish()
    assert status == 75 and len(run.events("left")) == 2, output
    assert f"without it. The cause: torchft-plus: the store {store} cannot be" in output
    assert f"the store {store} cannot be" in run.summary()["reason"]


@pytest.mark.parametrize(
    ("is_down", "last_step_s", "ends_s"),
    [
        (lambda now_s: now_s >= 10, 0, 110),
        (lambda now_s: now_s >= 10, 110, 140),
        (lambda now_s: now_s >= 10, 1000, None),
        (lambda now_s: now_s % 3 == 1, 0, 103),
        (lambda now_s: now_s % 100 < 80, 0, None),
    ],
    ids=["a recovery waits", "rule M8", "only the launcher is cut off", "it dies again", "it returns"],
)
def test_a_standstill_without_a_lighthouse_has_an_end(is_down, last_step_s, ends_s):
    watch = OutageWatch(outage_limit_ms=100_000, busy_timeout_ms=30_000)
    ends = (
        now_s
        for now_s in range(400)
        if "the cause" in watch.reason_to_end("the cause" * is_down(now_s), min(now_s, last_step_s), now_s)
    )
    assert next(ends, None) == ends_s
