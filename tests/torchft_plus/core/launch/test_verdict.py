"""The last line of a run says "all promises kept" only if that is true, however long the run was."""

from __future__ import annotations

import pickle
from dataclasses import replace

import pytest
from test_summary import KILLED as KILLED_IN_ELASTIC_RUN
from test_summary import commit, digest, event, judge, summary_of

from lighthouse.history.event import Event
from lighthouse.history.progress import ReplicaProgress, RunProgress
from lighthouse.history.record import RunRecord
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines

KILLED = [
    replace(one, fields={**one.fields, "micro_batches": 2}) if one.kind == "commit" else one
    for one in KILLED_IN_ELASTIC_RUN
]
GOOD = [*KILLED, digest("replica_0.0", 1, "a"), digest("replica_1.0", 1, "a")]


def test_a_healed_kill_keeps_all_promises_if_replicas_were_compared() -> None:
    assert summary_lines(judge(GOOD))[-1] == "Exit status 0: all promises kept."
    assert "[replicas_not_compared]" in summary_lines(judge(KILLED))[-1]
    assert "[short_steps]" in summary_lines(judge(KILLED_IN_ELASTIC_RUN))[-1]


def test_a_run_that_may_have_compared_some_slices_is_not_said_to_have_compared_nothing() -> None:
    """By default, only a complete cycle of slices is logged."""
    assert judge(KILLED).reservations == ["no complete comparison of the replicas was logged"]


@pytest.mark.parametrize(
    ("saves", "line"),
    [
        ([(13, True)], "The checkpoint of step 13 is on disk, so no step is lost."),
        ([(12, True), (13, False)], "is of step 12, so step 13 is lost"),
        ([], "resumed from step 10, so steps 11 to 13 are lost"),
    ],
)
def test_a_stopped_run_names_the_step_on_disk_or_the_lost_ones(saves, line) -> None:
    events = [commit("replica_0.0", step, step) for step in (11, 12, 13)]
    events += [
        event("replica_0.0", 14, "saved", step=step, commit=step, resumable=fit) for step, fit in saves
    ]
    assert line in summary_lines(judge(events, finished=False))[-2]


@pytest.mark.parametrize(("base", "exact", "status"), [(2, True, 0), (2, False, 4), (0, True, 4)])
def test_only_an_exact_resume_repairs_a_total_loss(base, exact, status) -> None:
    events = [
        *(commit("replica_0.0", step, step) for step in (1, 2, 3)),
        event("replica_0.0", 2.5, "saved", step=2, commit=2, name="checkpoint-2"),
        event("replica_0.0", 4, "autoresumed", step=2, exact=exact),
        event("lighthouse", 5, "announce", cause="total_loss", text="total loss", lost_steps=3 - base),
        event("lighthouse", 6, "formed", base_step=base),
        *(commit("replica_0.0", 7 + step, step, 2) for step in range(base + 1, 11)),
    ]
    summary = judge(events)
    assert summary.exit_code == status and "all promises kept" not in summary_lines(summary)[-1]
    assert any("beside its checkpoint of step 2 (checkpoint-2)" in one for one in summary_lines(summary)) == (
        not base
    )


@pytest.mark.parametrize(
    ("status", "batch", "expected"),
    [(80, {"micro_batches": 2}, 0), (80, {}, 1), (75, {"micro_batches": 2}, 1)],
)
def test_a_group_that_stays_out_of_a_constant_batch_is_a_reservation_and_no_failure(
    status, batch, expected
) -> None:
    events = [
        commit("replica_0.0", 1, 1, **batch),
        event("replica_1.0", 2, "fatal", reason="why", status=status),
    ]
    summary = summary_of(
        events, End(True, "", abandoned="replica_1"), steps_wanted=1, digests_expected=False, signal=0
    )
    assert summary.exit_code == expected
    assert any(one.code == "group_kept_out" for one in summary.coded_reservations) == (status == 80)


def test_a_stall_in_the_joiners_first_step_belongs_to_its_failure() -> None:
    summary = judge([replace(one, time=21.2) if one.time == 8.3 else one for one in GOOD])
    assert summary.failures[0].gap_s == pytest.approx(14.0)
    assert (summary.stall_count, summary.stalls[0].cause) == (1, "replica_1 killed")
    assert "stalled for up to 14.0 s" in summary_lines(summary)[-1]


@pytest.mark.parametrize(
    ("more", "told", "verdict"),
    [
        (
            event("lighthouse", 9, "lost", replica_id="replica_1", reason="overdue"),
            "evicted (overdue)",
            "without replica_1",
        ),
        (event("replica_1.0", 9, "catching_up"), "replica_1 was left behind", "without replica_1"),
        (event("replica_1.0", 9, "end", done=False), "replica_1 was asked to leave", "without replica_1"),
        (event("launcher", 9, "spawn", replica_id="replica_2"), "replica_2", "without replica_2"),
        (
            event("replica_0.0", 9, "skip", step=9, reason="NaN"),
            "1 x skipped: NaN (step 9)",
            "steps were skipped",
        ),
        (event("replica_1.0", 9, "samples_lost", text="batches 3 to 5"), "batches 3 to 5", "samples may"),
        (
            event("replica_1.0", 9, "nonfinite", step=9),
            "replica_1 had non-finite gradients",
            "batches were lost",
        ),
        (
            event("replica_0.0", 9, "not_saved", text="disk full"),
            "disk full",
            "0: the run finished, but THE MODEL OR ITS SAVES MAY BE AFFECTED: checkpoints",
        ),
        (event("replica_0.0", 9, "not_saved", text="disk full", last=True), "disk full", "status 8"),
        (
            event("replica_0.0", 9, "dropped", lines=5, unseen=2),
            "5 x a line could not be written",
            "2 events were dropped in transit",
        ),
        (commit("replica_0.0", 9.3, 9, 3), "9 of 10", "without replica_1"),
        (event("replica_0.0", 9, "saving", last=True), "was not written", "status 8"),
        (
            event(
                "lighthouse",
                9,
                "announce",
                cause="total_loss",
                text="the last run has ended; 8 steps are lost",
            ),
            "TOTAL LOSS",
            "status 4",
        ),
        (commit("replica_0.0", 30, 9, 3), "no group was absent", "stalled for"),
        (
            event("replica_0.0", 9, "away", activity="saving"),
            "left the quorum while it was saving",
            "all promises kept",
        ),
    ],
)
def test_each_incident_appears_in_the_summary_and_the_verdict(more: Event, told: str, verdict: str) -> None:
    lines = summary_lines(judge([*GOOD, more]))
    assert told in "\n".join(lines) and verdict in lines[-1]


@pytest.mark.long
@pytest.mark.slow
def test_the_record_of_a_month_is_no_larger_than_that_of_two_weeks() -> None:
    """A kill every six minutes. The record's size includes everything that it references."""
    record, sizes = RunRecord(), []
    story = sorted(GOOD, key=lambda one: one.time)
    for turn in range(7_200):
        for one in story:
            fields = {**one.fields, "step": one.integer("step") + 8 * turn}
            record.add(replace(one, time=one.time + 360 * turn, fields=fields))
        record.add(digest("replica_0.0", 8 * turn + 2, "a"))
        if turn in (3_360, 7_199):
            sizes.append(len(pickle.dumps(record)))
    assert sizes[1] < 1.02 * sizes[0] < 2e6
    assert record.absences.failure_count == record.digests.verdict(True).compared == 7_200


def test_progress_is_a_new_step_with_a_contribution() -> None:
    progress = RunProgress({"replica_0": ReplicaProgress("replica_0")})
    for step, fields in [(5, {}), (6, {"contributed": False}), (7, {"skipped": True}), (1, {})]:
        progress.apply(commit("replica_0.0", 0, step, **fields))
        assert progress.replicas["replica_0"].furthest_step == 5


def test_a_group_asked_to_leave_while_busy_is_reported() -> None:
    away = event("replica_1.0", 9, "away", activity="validating")
    summary = judge([*GOOD, away, event("replica_1.0", 9.5, "end", done=False)])
    assert summary.failures[-1].what == "replica_1 was asked to leave"
