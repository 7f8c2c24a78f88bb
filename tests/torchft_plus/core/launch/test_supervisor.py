"""The launcher with real processes that die, freeze, refuse to end and leave children."""

from __future__ import annotations

import os
import signal
from itertools import pairwise
from pathlib import Path

import pytest
from support.launching import eventually, launch


def test_a_killed_group_restarts_alone_and_the_run_succeeds(tmp_path: Path) -> None:
    run = launch(
        tmp_path,
        more='[[chaos]]\nat_step = 6\nkill = "replica_1"',
        FAKE_STEPS="40",
        FAKE_TOGETHER="2",
        FAKE_HOLD_AT="20",
    )
    eventually(lambda: run.came_back("replica_1"))
    run.release()
    status, output = run.finish()
    assert status == 0, output
    spawned = [event["replica_id"] for event in run.events("spawn")]
    assert sorted(spawned) == ["replica_0", "replica_1", "replica_1"]
    summary = run.summary()
    (failure,) = summary["failures"]
    assert (failure["replica_id"], failure["injected"], failure["healed"]) == ("replica_1", True, True)
    moments = {moment["name"]: moment["after_s"] for moment in failure["moments"]}
    assert (
        moments["detected"] < moments["restarted"] <= moments["program up"] < moments["joiner's first commit"]
    )
    assert moments["detected"] < 0.5
    assert (summary["steps"], summary["loss"], summary["lost_steps"]) == (40, 3.0, [])
    assert summary["digests"]["compared"] > 10 and summary["digests"]["unequal"] == 0
    assert "replica_1 killed after step" in output
    assert not run.left_behind()


@pytest.mark.slow
def test_a_dead_rank_restarts_its_whole_group(tmp_path: Path) -> None:
    run = launch(
        tmp_path,
        table="replicas = 2\nranks_per_replica = 2",
        plan={"replica_0.1": "die_at_5@1"},
        FAKE_TOGETHER="2",
        FAKE_HOLD_AT="15",
    )
    eventually(lambda: run.came_back("replica_0"))
    run.release()
    status, output = run.finish()
    assert status == 0, output
    exits = [e for e in run.events("exit") if e["signal"] == "SIGKILL"]
    assert sorted((e["replica_id"], e["rank"], e["first"]) for e in exits) == [
        ("replica_0", 0, False),
        ("replica_0", 1, True),
    ]
    assert "replica_0.1 died (SIGKILL)" in output
    assert "last lines of replica_0.1" in output


@pytest.mark.slow
def test_one_rank_can_be_frozen_and_woken(tmp_path: Path) -> None:
    chaos = '[[chaos]]\nat_event = "commit"\nstop = "replica_1.0"\nresume_after_s = 0.5'
    run = launch(tmp_path, more=chaos, FAKE_STEPS="60", FAKE_TOGETHER="2", FAKE_HOLD_AT="40")
    eventually(lambda: run.events("chaos"))
    run.release()
    status, output = run.finish()
    assert status == 0, output
    assert [(e["action"], e["target"]) for e in run.events("chaos")] == [
        ("stop", "replica_1.0"),
        ("resume", "replica_1.0"),
    ]
    steps = [e for e in run.events("commit") if e["process"] == "replica_1.0"]
    assert max(b["time"] - a["time"] for a, b in pairwise(steps)) > 0.4
    (failure,) = run.summary()["failures"]
    assert failure["what"] == "replica_1.0 frozen" and failure["healed"]


@pytest.mark.slow
def test_a_group_that_always_crashes_is_given_up(tmp_path: Path) -> None:
    table = "max_restarts = 2\nrestart_delay_ms = 20"
    plan = {"replica_1": "crash_at_start"}
    run = launch(tmp_path, table=table, plan=plan, FAKE_TOGETHER="0", FAKE_STEPS="120", FAKE_HOLD_AT="100")
    eventually(lambda: len(run.events("exit")) >= 3 and bool(run.events("groups_ended")))
    run.release()
    status, output = run.finish()
    assert status == 1
    assert "replica_1 failed 3 times in a row without contributing to a new step" in output
    assert "ValueError: the data is not there" in output
    assert (
        "NOT FINISHED" not in output and "the run finished, but the launcher gave up on replica_1" in output
    )
    assert len([e for e in run.events("spawn") if e["replica_id"] == "replica_1"]) == 3
    assert [event["groups"] for event in run.events("groups_ended")] == [["replica_1"]]
    assert run.summary()["steps"] == 120  # The other group finished.


@pytest.mark.slow
def test_a_group_that_keeps_crashing_on_its_gpus_moves_to_spare_ones(tmp_path: Path) -> None:
    table, plan = "gpus_per_rank = 1\nspare_hosts = 1\nmax_restarts = 1", {"*": "crash_on_gpu_5"}
    run = launch(
        tmp_path, table=table, plan=plan, CUDA_VISIBLE_DEVICES="4,5,6", FAKE_STEPS="150", FAKE_HOLD_AT="130"
    )
    eventually(lambda: any(event["process"] == "replica_1.0" for event in run.events("commit")))
    run.release()
    status, output = run.finish()
    assert status == 0 and "host_1 is excluded for 3600 s, and the group moves to host_2" in output, output
    assert [e["hosts"][0] for e in run.events("spawn") if e["replica_id"] == "replica_1"] == [
        "host_1",
        "host_1",
        "host_2",
    ]


def test_a_trainer_that_finds_its_configuration_wrong_ends_the_run(tmp_path: Path) -> None:
    run = launch(tmp_path, plan={"*": "refuse"})
    assert run.finish()[0] == 2
    assert len(run.events("spawn")) == 2


@pytest.mark.slow
def test_unequal_digests_give_status_3(tmp_path: Path) -> None:
    run = launch(tmp_path, plan={"replica_1": "other_digest"}, FAKE_TOGETHER="2")
    status, output = run.finish()
    assert status == 3
    assert "REPLICAS DIFFER" in output and "first at step 6" in output


@pytest.mark.slow
def test_lost_steps_give_status_4(tmp_path: Path) -> None:
    run = launch(tmp_path, plan={"replica_1": "refused_step"}, FAKE_TOGETHER="2")
    status, output = run.finish()
    assert status == 4
    assert "replica_1, step 6: because the plan says so" in output


@pytest.mark.slow
def test_a_group_that_leaves_before_the_end_is_restarted(tmp_path: Path) -> None:
    run = launch(tmp_path, plan={"replica_1": "exit_0_at_5@1"}, FAKE_TOGETHER="2", FAKE_HOLD_AT="15")
    eventually(lambda: run.came_back("replica_1"))
    run.release()
    status, output = run.finish()
    assert status == 0, output
    assert len([e for e in run.events("spawn") if e["replica_id"] == "replica_1"]) == 2


@pytest.mark.slow
def test_a_group_that_restarts_too_late_does_not_train_again(tmp_path: Path) -> None:
    chaos = '[[chaos]]\nat_step = 18\nkill = "replica_1"'
    run = launch(
        tmp_path,
        more=chaos,
        FAKE_START_S="600",
        table="stop_grace_s = 1",
        FAKE_TOGETHER="2",
        FAKE_HOLD_AT="18",
    )
    eventually(lambda: len(run.events("spawn")) >= 3)
    run.release()
    status, output = run.finish()
    assert status == 0, output
    assert " had not contributed again when the run ended" in output


@pytest.mark.slow
def test_a_terminated_group_is_not_taken_for_finished(tmp_path: Path) -> None:
    run = launch(
        tmp_path, more='[[chaos]]\nat_step = 5\nterminate = "replica_0"', FAKE_TOGETHER="2", FAKE_HOLD_AT="15"
    )
    eventually(lambda: run.came_back("replica_0"))
    run.release()
    status, output = run.finish()
    assert status == 0, output
    assert len([e for e in run.events("spawn") if e["replica_id"] == "replica_0"]) == 2
    assert run.summary()["failures"][0]["what"] == "replica_0 asked to leave"


@pytest.mark.slow
def test_sigterm_ends_all_processes_even_those_that_ignore_it(tmp_path: Path) -> None:
    plan = {"replica_0": "ignore_sigterm", "replica_1": "grandchild"}
    run = launch(tmp_path, table="stop_grace_s = 3", plan=plan, FAKE_STEPS="100000", FAKE_TOGETHER="2")
    eventually(lambda: len(run.events("commit")) > 4)
    assert len(run.left_behind()) >= 3
    run.process.send_signal(signal.SIGTERM)
    status, output = run.finish()
    assert status == 128 + signal.SIGTERM, output
    assert not run.left_behind()
    assert "NOT FINISHED (SIGTERM" in output
    assert {e["process"] for e in run.events("left")} == {"replica_1.0"}


@pytest.mark.slow
def test_a_traceback_after_the_request_to_leave_is_a_failure(tmp_path: Path) -> None:
    run = launch(tmp_path, plan={"replica_1": "crash_after_leaving"}, FAKE_STEPS="100000")
    eventually(lambda: len({event["process"] for event in run.events("commit")}) == 2)
    run.process.send_signal(signal.SIGTERM)
    _, output = run.finish()
    failures = [(one["replica_id"], one["message"]) for one in run.summary()["failures"]]
    assert failures == [("replica_1", "AttributeError: no folder")] and "last lines of replica_1.0" in output


def test_nothing_outlives_a_launcher_that_is_killed(tmp_path: Path) -> None:
    run = launch(tmp_path, table="replicas = 2\nranks_per_replica = 2", FAKE_STEPS="100000")
    eventually(lambda: len(run.events("start")) == 4 and len(run.events("commit")) > 2)
    assert len(run.left_behind()) == 5, "four ranks and the zygote"
    os.kill(run.process.pid, signal.SIGKILL)
    run.finish()
    eventually(lambda: not run.left_behind(), 10)


def test_a_program_that_cannot_be_run_is_named(tmp_path: Path) -> None:
    status, output = launch(tmp_path, program="no-such-program").finish()
    assert status == 2
    assert "no-such-program cannot be run" in output


@pytest.mark.slow
def test_without_a_known_number_of_steps_a_frozen_group_can_still_finish(tmp_path: Path) -> None:
    chaos = '[[chaos]]\nat_event = "commit"\nstop = "replica_0"\nresume_after_s = 0.2'
    run = launch(tmp_path, table="replicas = 1", more=chaos, known_steps=False, FAKE_HOLD_AT="10")
    eventually(lambda: run.events("chaos"))
    run.release()
    status, output = run.finish()
    assert status == 0, output
    assert len([e for e in run.events("spawn") if e["replica_id"] == "replica_0"]) == 1


def test_a_program_without_a_manager_fails_the_run(tmp_path: Path) -> None:
    status, output = launch(tmp_path, program="true", known_steps=False).finish()
    assert status == 1 and "does it create a Manager?" in output


@pytest.mark.slow
def test_a_group_that_always_dies_at_the_same_step_is_given_up(tmp_path: Path) -> None:
    status, output = launch(
        tmp_path, table="replicas = 1", plan={"*": "die_at_5", "replica_0": "from_0"}
    ).finish()
    assert status == 1 and "failed 4 times in a row" in output


@pytest.mark.slow
def test_a_closed_terminal_ends_the_run_gracefully(tmp_path: Path) -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # The tests may run under nohup.
    run = launch(tmp_path, plan={"*": "grandchild"}, cold=True, FAKE_STEPS="100000")
    signal.signal(signal.SIGHUP, before)
    eventually(lambda: len({event["process"] for event in run.events("commit")}) == 2)
    assert run.process.stdout is not None
    run.process.stdout.close()
    run.process.send_signal(signal.SIGHUP)
    assert run.process.wait(60) == run.summary()["exit_code"] == 129
    assert [event["worker_lives"] for event in run.events("left")] == [True, True], (
        "SIGTERM is for the rank only"
    )
