"""The policy's table, and the exit status that follows from it."""

import re
from pathlib import Path

import pytest

from lighthouse.common import policy
from lighthouse.common.policy import Choice, Response
from lighthouse.common.reservations import Code, Concern, Reservation, warning_fields
from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines

ROOT = Path(__file__).parents[2]
FINISHED = End(True, "")


def event(kind, who="a", **fields):
    return Event(who, 0, 1.0, kind, who, fields)


def commit(step, contributors=1, **fields):
    return event("commit", step=step, quorum_id=1, contributors=contributors, contributed=True, **fields)


def history_of(*events, accepted=()):
    history = RunHistory()
    for one in (event("quorum", quorum_id=1, in_sync=True, members=["a"], accepted=list(accepted)), *events):
        history.add(one)
    return history


def seen(code, **certainty):
    return event("warning", **warning_fields("the cause", Reservation(code, "a difference", **certainty)))


@pytest.mark.parametrize("code", sorted(set(policy.RESPONSES) - {Code.CHECKPOINTS_NOT_WRITTEN}))
def test_a_known_difference_rules_out_status_0_unless_it_is_accepted(code):
    events = (commit(1), seen(code, is_known=True))
    summary = history_of(*events).summary(FINISHED)
    assert (summary.exit_code, summary.unaccepted) == (9, [code])
    *_, listed, verdict = summary_lines(summary)
    assert f"a difference [{code}]" in listed
    assert (
        verdict.startswith("Exit status 9: ")
        and f'add "{code}" to fault_tolerance.accept_differences' in verdict
    )

    accepted = history_of(*events, accepted=[code]).summary(FINISHED)
    assert accepted.exit_code == 0 and f"a difference [{code}]" in summary_lines(accepted)[-1]
    others = [other for other in policy.RESPONSES if other is not code]
    assert history_of(*events, accepted=others).summary(FINISHED).exit_code == 9


@pytest.mark.parametrize("code", [code for code in Code if code is not Code.UNKNOWN])
def test_a_suspicion_neither_stops_a_run_nor_changes_its_status(code):
    assert policy.response_to(Reservation(code, "", is_guess=True), ()) is Response.TELL
    assert history_of(commit(1), seen(code, is_guess=True)).summary(FINISHED).exit_code == 0


def test_only_differences_of_the_model_or_its_curves_have_a_response_or_are_asked_for():
    assert [code for code in policy.RESPONSES if code.concerns is not Concern.MODEL] == [
        Code.VALIDATION_DIFFERS
    ]
    assert set(policy.ASKED_FOR) == set(Choice)
    assert set().union(*policy.ASKED_FOR.values()) <= set(policy.RESPONSES)
    assert set(policy.IN_THE_WEIGHTS) <= set(policy.RESPONSES)


def test_a_known_difference_counts_after_any_number_of_suspicions():
    suspicions = (Reservation(Code.SAME_DATA, f"in step {step}", is_guess=True) for step in range(1_100))
    warnings = [event("warning", **warning_fields("", one)) for one in suspicions]
    assert history_of(commit(1), *warnings, seen(Code.SAME_DATA)).summary(FINISHED).exit_code == 9


@pytest.mark.parametrize(
    ("state", "end"),
    [
        ("passed", "all promises kept."),
        ("not_compared", "without a comparison with the stock job."),
        ("changed", "without a comparison with the stock job."),
        ("failed", "[comparison_failed]."),
    ],
)
def test_the_verdict_on_a_script_claims_only_what_was_checked(state, end):
    history = history_of(event("stock_comparison", "launcher", state=state, text=""), commit(1))
    assert summary_lines(history.summary(FINISHED))[-1].endswith(end)


@pytest.mark.parametrize(("outcome", "status"), [("recomputed", 0), ("shown", 0), ("dropped", 9)])
def test_gradients_that_are_not_finite_change_the_status_only_if_their_batch_is_lost(outcome, status):
    nonfinite = event("nonfinite", step=2, in_a_row=1, outcome=outcome, text="the gradients were not finite")
    summary = history_of(commit(1), event("refused", step=2), nonfinite, commit(2)).summary(FINISHED)
    assert (summary.exit_code, summary.lost_step_count) == (status, 0)
    assert any("finite" in line for line in summary_lines(summary))


@pytest.mark.policy("other_run")
def test_a_stored_run_that_had_a_group_of_another_run_keeps_status_9():
    history = history_of(commit(1), seen(Code.OTHER_RUN))
    assert history.summary(FINISHED).unaccepted == ["other_run"]


@pytest.mark.parametrize(
    ("part", "reporter", "has_launcher", "status"),
    [
        ("run.toml", "b", False, 0),
        ("run.toml", "a", False, 9),
        ("run.toml", "b", True, 9),
        ("train.py", "b", False, 9),
        ("package triton", "b", True, 0),
    ],
)
def test_groups_that_the_user_starts_may_have_their_own_settings(part, reporter, has_launcher, status):
    launcher = [event("run", "launcher", groups=["a"])] if has_launcher else []
    programs = [event("program", parts={part: "1"}), event("program", reporter, parts={part: "2"})]
    assert history_of(*launcher, *programs, commit(1)).summary(FINISHED).exit_code == status


def test_a_run_of_an_earlier_release_keeps_its_status():
    history = RunHistory()
    for one in (event("quorum", quorum_id=1, in_sync=True, members=["a"]), commit(1), seen(Code.SAME_DATA)):
        history.add(one)
    assert history.summary(FINISHED).exit_code == 0


def test_a_halted_run_has_status_2_and_names_its_difference():
    history = history_of(
        commit(1),
        event("gave_up", reason="the cause", code="same_data"),
        event("left"),
        event("end", step=1, done=False),
    )
    summary = history.summary()
    assert (summary.exit_code, summary.halted_for, summary.reason) == (2, "same_data", "the cause")
    assert summary_lines(summary)[-1].endswith("for a difference from the stock job [same_data].")


@pytest.mark.policy("short_steps")
@pytest.mark.parametrize(
    ("contributors", "is_short"),
    [([2, 2, 2], False), ([2, 1, 2], True), ([1, 2, 2], True), ([2, 0, 2], False)],
)
def test_a_loop_with_torchfts_meaning_is_told_of_its_short_steps(contributors, is_short):
    commits = [commit(step, count) for step, count in enumerate(contributors, 1)]
    summary = history_of(*commits, accepted=policy.ASKED_FOR[Choice.ELASTIC]).summary(FINISHED)
    assert summary.exit_code == 0
    assert [one.code for one in summary.coded_reservations] == [Code.SHORT_STEPS] * is_short
    assert ("all promises kept" in summary_lines(summary)[-1]) != is_short


def test_a_constant_batch_is_whole_with_any_number_of_contributors():
    commits = [commit(step, count, micro_batches=2) for step, count in enumerate([2, 1, 2], 1)]
    assert summary_lines(history_of(*commits).summary(FINISHED))[-1].endswith("all promises kept.")


@pytest.mark.policy("checkpoints_not_written")
@pytest.mark.parametrize(
    ("lost", "later", "status"),
    [
        ({"name": "out/step-9"}, "out/step-10", 0),
        ({"name": "out", "periodic": True}, "final", 0),
        ({"name": "best"}, "best", 0),
        ({"name": "best"}, "out", 9),
        ({"name": "out/step-1", "best": True}, "out/step-2", 9),
        ({"name": "out", "periodic": True}, None, 9),
    ],
)
def test_a_lost_save_changes_the_status_unless_a_later_one_replaces_it(lost, later, status):
    events = [commit(1), event("not_saved", step=1, commit=1, text="full", **lost), commit(2)]
    if later is not None:
        events.append(event("saved", step=2, commit=2, name=later))
    summary = history_of(*events).summary(FINISHED)
    assert [one.code for one in summary.coded_reservations] == [Code.CHECKPOINTS_NOT_WRITTEN]
    assert summary.exit_code == status


def test_each_code_of_the_table_has_a_test_of_its_repair_its_stop_or_its_status():
    marks = re.findall(
        r"mark\.policy\(([^)]*)\)", "".join(map(Path.read_text, ROOT.glob("tests/**/test_*.py")))
    )
    shown = set(re.findall(r'"(\w+)"', "".join(marks)))
    assert set(policy.RESPONSES) - shown == set()


@pytest.mark.policy("data_unread")
@pytest.mark.parametrize(("accepted", "status"), [((), 9), (policy.ASKED_FOR[Choice.ELASTIC], 0)])
def test_data_that_no_group_reads_gives_status_9_unless_the_batch_is_elastic(accepted, status):
    run = event("run", "launcher", groups=["a"], max_replicas=2)
    history = history_of(run, event("own_share", loader="a stream", groups=2), commit(1), accepted=accepted)
    summary = history.summary(FINISHED)
    assert (summary.exit_code, [one.code for one in summary.coded_reservations]) == (status, ["data_unread"])


@pytest.mark.parametrize(
    ("later", "is_short"),
    [
        ([commit(2, 2), commit(3, 3), commit(4, 4), commit(3, 3), commit(5, 4)], False),
        ([commit(2, 1)], True),
        ([commit(2, 4), commit(3, 3)], True),
        ([commit(2, 4), event("scale", "launcher", groups=["a"]), commit(3, 4), commit(4, 1)], False),
    ],
    ids=["groups join", "one dies meanwhile", "one dies afterwards", "groups leave again"],
)
def test_scaling_makes_no_step_short(later, is_short):
    history = history_of(commit(1, 2), event("scale", "launcher", groups=list("abcd")), *later)
    assert history.record.has_short_steps == is_short
