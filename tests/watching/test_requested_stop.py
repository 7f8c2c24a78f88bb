"""A stop looks like a failure unless it was requested and its last step is saved."""

from __future__ import annotations

import pytest
from test_true_lines import Run

from lighthouse.history.report import report_of
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines
from lighthouse.page.metrics import exposition
from torchft_plus.tools.commands.watching import _glance

REQUESTED = End(False, "An operator has stopped the run.", requested=True)


def stopped(outcome: str = "saved", has_launcher: bool = True) -> Run:
    """Step 2 is saved. The groups leave after step 3, whose save has this outcome, if any."""
    run = Run(has_launcher)
    run.add("a", "saved", step=2, commit=2, name="step-2")
    for name in "ab":
        run.add(name, "left")
    if outcome:
        run.add("a", outcome, step=3, commit=3, name="step-3")
    for name in "ab":
        run.add(name, "end", step=3, done=False)
    return run


@pytest.mark.parametrize(("signal", "status"), [(0, 10), (2, 130), (10, 138), (15, 143)])
def test_a_stop_with_a_good_save_is_no_failure(signal: int, status: int) -> None:
    summary = stopped().history.summary(REQUESTED, signal)
    lines = summary_lines(summary)
    assert (summary.stopped, summary.finished, summary.exit_code) == (True, False, status)
    assert lines[0].startswith("Run stopped (An operator has stopped the run): 3 steps committed")
    assert lines[-1] == f"Exit status {status}: the run was stopped, and can continue from step 3."


@pytest.mark.parametrize("outcome", ["not_saved", "saving", ""])
@pytest.mark.parametrize(("signal", "status"), [(0, 1), (15, 143)])
def test_a_stop_without_its_save_is_one(outcome: str, signal: int, status: int) -> None:
    summary = stopped(outcome).history.summary(REQUESTED, signal)
    lines = summary_lines(summary)
    assert (summary.stopped, summary.exit_code) == (False, status)
    assert lines[0].startswith("Run NOT FINISHED") and lines[-2].startswith("NOT SAVED")


@pytest.mark.parametrize(
    ("end", "status"), [(End(False, "given up: a"), 1), (End(False, "", status=77, requested=True), 6)]
)
def test_a_good_save_does_not_excuse_a_failure(end: End, status: int) -> None:
    summary = stopped().history.summary(end)
    assert (summary.stopped, summary.exit_code) == (False, status)


@pytest.mark.parametrize(
    "events",
    [
        [("a", "not_saved", {"step": 3, "commit": 3, "name": "export"})],
        [(name, "digest", {"step": 3, "quorum_id": 1, "digest": name}) for name in "ab"],
    ],
    ids=["another save has failed", "the replicas differ"],
)
def test_a_stop_does_not_hide_a_bad_result(events) -> None:
    run = stopped()
    for source, kind, fields in events:
        run.add(source, kind, **fields)
    summary = run.history.summary(REQUESTED)
    assert (summary.stopped, summary.exit_code) == (False, 1)


@pytest.mark.parametrize("crashes", [False, True])
def test_groups_that_are_stuck_after_a_checkpoint_are_not_stopped_by_the_deadline(crashes: bool) -> None:
    run = Run()
    run.add("a", "saved", step=3, commit=3, name="step-3")
    if crashes:
        for name in "ab":
            run.add("launcher", "exit", replica_id=name, first=True, status=1, last_line="KeyError: 7")
        run.start("ab", life=2)
        run.add("a", "left")
    summary = run.history.summary(REQUESTED)
    assert (summary.stopped, summary.exit_code) == (False, 1)


@pytest.mark.parametrize("has_launcher", [True, False])
def test_the_report_top_and_the_metrics_say_stopped(has_launcher: bool) -> None:
    run = stopped(has_launcher=has_launcher)
    run.add("launcher", "over", finished=False, reason="", exit_code=10, requested=True, stopped=True)
    report = report_of(run.history, "job")
    assert (report["state"], report["stopped"], report["exit_code"]) == ("ended", True, 10)
    assert _glance(report).startswith("stopped, step 3")
    assert 'torchft_plus_stopped{job_id="job"} 1.0' in exposition([report]).decode()
