"""The verdict states a time in which no group could train, and no ordinary pause."""

from __future__ import annotations

import json

import pytest
from test_summary import KILLED, commit, digest, event, judge, summary_of

from lighthouse.history.event import Event
from lighthouse.history.summary import NO_STEP_LOST, End, Summary
from lighthouse.history.summary_text import summary_lines

BOTH = ("a", "b")


def steps(
    first: int, last: int, time: float, quorum_id: int = 1, groups: tuple[str, ...] = BOTH
) -> list[Event]:
    """One step a second, of which the first ends at ``time``."""
    return [
        commit(f"{group}.0", time + step - first, step, quorum_id)
        for step in range(first, last + 1)
        for group in groups
    ]


def training(groups: tuple[str, ...] = BOTH, has_launcher: bool = True, needed: int = 1) -> list[Event]:
    """A slow start, and ten steps that end at 110 s."""
    spawns = [event("launcher", 0, "spawn", replica_id=group) for group in groups]
    starts = [event(f"{group}.0", 1, "start", incarnation="1", min_replica_size=needed) for group in groups]
    digests = [digest(f"{group}.0", 1, "x") for group in groups]
    return [*spawns * has_launcher, *starts, *digests, *steps(1, 10, 101, groups=groups)]


def leaves(group: str, time: float) -> list[Event]:
    return [event(f"{group}.0", time, "left"), event(f"{group}.0", time, "end", done=False)]


def is_killed(group: str, time: float) -> list[Event]:
    return [event("launcher", time, "exit", replica_id=group, rank=0, signal="SIGKILL", first=True)]


def restarts(group: str, time: float) -> list[Event]:
    spawn = event("launcher", time, "spawn", replica_id=group, life=2)
    return [spawn, event(f"{group}.0", time, "start", incarnation=str(time))]


def texts(summary: Summary) -> list[str]:
    return [one.text for one in summary.coded_reservations if one.code == "standstill"]


def test_a_rolling_drain_that_takes_the_last_group_is_in_the_verdict() -> None:
    events = [*training(), *leaves("a", 110.1), *steps(11, 12, 111, 2, ("b",)), *leaves("b", 112.1)]
    events += [*restarts("a", 130), *restarts("b", 150), *steps(13, 15, 161, 3)]
    events += [
        event(f"{group}.0", 159, "quorum", quorum_id=3, members=list(BOTH), in_sync=True) for group in BOTH
    ]
    summary = judge(events)
    assert summary_lines(summary)[-1] == (
        "Exit status 0: the run finished with no reservation about the model. Time and operation: no group trained"
        " for 48.0 s after step 12 (a was asked to leave, b was asked to leave) [standstill]."
    )
    (stored,) = json.loads(json.dumps(summary.as_json()))["standstills"]
    assert stored == {"step": 12, "seconds": 48.0, "cause": "a was asked to leave, b was asked to leave"}


def preempted() -> list[Event]:
    queued = event("launcher", 115, "scheduler", phase="queued", hosts=["h0", "h1"], reason="no quota")
    return [*training(), *leaves("a", 110.1), *leaves("b", 110.1), queued]


def test_a_preempted_run_names_its_time_in_the_queue() -> None:
    running = event("launcher", 1900, "scheduler", phase="running", hosts=["h0", "h1"])
    summary = judge([*preempted(), running, *steps(11, 12, 1911, 2)])
    (text,) = texts(summary)
    assert text.startswith("no group trained for 1800.0 s") and "hosts were awaited: no quota" in text
    assert summary.exit_code == 0


def test_a_run_that_ends_in_the_queue_states_that_time() -> None:
    end = End(False, "the deadline has passed")
    summary = summary_of(preempted(), end, steps_wanted=20, digests_expected=False, ended_at=710.1)
    assert "no group trained for 600.0 s after step 10" in "\n".join(summary_lines(summary))


def test_too_few_groups_for_min_replica_size() -> None:
    events = [*training(needed=2), *is_killed("b", 110.5), *steps(11, 12, 141, 2)]
    (text,) = texts(judge(events))
    assert "30.0 s" in text and "SIGKILL" in text and "only 1 of the 2 groups that a step needs" in text


def test_too_few_groups_for_the_lighthouses_min_replicas() -> None:
    run = event("launcher", 0, "run", min_replicas=2)
    (text,) = texts(judge([run, *training(), *is_killed("b", 110.5), *steps(11, 12, 141, 2)]))
    assert "30.0 s" in text and "only 1 of the 2 groups that a step needs" in text


@pytest.mark.parametrize(
    ("end_of_b", "base_step", "status"),
    [(leaves, 10, 0), (leaves, 8, 4), (is_killed, 10, 0), (is_killed, 9, 4)],
)
def test_groups_that_saved_and_left_without_a_lighthouse_have_lost_nothing(
    end_of_b, base_step, status
) -> None:
    """A killed group may have committed a step that no log shows, so that total loss is still reported."""
    events = [*training(), *leaves("a", 110.1), *end_of_b("b", 110.1), *restarts("a", 130)]
    events += restarts("b", 130)
    events.append(event("lighthouse", 139, "announce", cause="total_loss", lost_steps=0, text="total loss"))
    events.append(event("lighthouse", 139.1, "formed", quorum_id=2, base_step=base_step))
    summary = judge([*events, *steps(base_step + 1, 12, 141, 2)])
    assert summary.exit_code == status
    assert bool(summary.total_losses) == (status != 0 or end_of_b is is_killed)
    assert (NO_STEP_LOST in summary.reservations) == (status == 0 and end_of_b is is_killed)
    assert texts(summary) or status


@pytest.mark.parametrize(("counted", "status"), [({"lost_steps": 0}, 0), ({"lost_steps": 2}, 4), ({}, 4)])
def test_the_exit_of_an_earlier_launchers_groups_is_a_loss_unless_they_have_saved(counted, status) -> None:
    events = [*restarts("a", 130), *restarts("b", 130)]
    events.append(event("lighthouse", 139, "announce", cause="total_loss", text="total loss", **counted))
    events.append(event("lighthouse", 139.1, "formed", quorum_id=2, base_step=8))
    summary = judge([*events, *steps(9, 10, 141, 2)])
    assert (summary.exit_code, bool(summary.total_losses)) == (status, status != 0)


def test_too_few_groups_for_a_loader_that_waits_for_all() -> None:
    waits = event("a.0", 110.2, "fixed_split", reason="it waits", needed_groups=2)
    (text,) = texts(judge([*training(), waits, *is_killed("b", 110.5), *steps(11, 12, 141, 2)]))
    assert "30.0 s" in text


def test_the_save_of_a_stopped_run_is_no_standstill_although_a_spare_is_queued() -> None:
    queued = event("launcher", 110.05, "scheduler", phase="queued", hosts=["spare"], reason="no quota")
    stop = event("launcher", 110.06, "stopping", reason="SIGTERM")
    events = [*training(), queued, stop, *leaves("a", 110.1), *leaves("b", 110.1)]
    summary = summary_of(events, End(False, "stopped"), steps_wanted=20, digests_expected=False, ended_at=170)
    assert not texts(summary)


@pytest.mark.parametrize(
    ("has_launcher", "sign"),
    [
        (False, [event(f"{group}.0", 125, "start", incarnation="2") for group in BOTH]),
        (False, [event("lighthouse", 115, "lost", replica_id=group, reason="silent") for group in BOTH]),
        (True, [event("launcher", 115, "host", replica_id=group, state="lost", host="h") for group in BOTH]),
        (True, [event("a.0", 125, "quorum", quorum_id=2, members=list(BOTH), base_step=10, reload=True)]),
    ],
)
def test_each_sign_that_all_groups_were_gone_is_enough(has_launcher: bool, sign: list[Event]) -> None:
    summary = judge([*training(has_launcher=has_launcher), *sign, *steps(11, 12, 131, 2)])
    assert [(one.step, one.seconds) for one in summary.standstills] == [(10, 20.0)]


def test_several_periods_are_summed_and_a_restart_that_fails_splits_none() -> None:
    alone = ("a",)
    events = [*training(alone), *leaves("a", 110.1), *restarts("a", 112), *is_killed("a", 113)]
    events += [*steps(11, 12, 131, 2, alone), *is_killed("a", 132.1), *steps(13, 14, 138, 3, alone)]
    assert texts(judge(events)) == [
        "no group trained for 25.0 s in 2 periods, of which the longest was 20.0 s after step 10 (a was asked to leave)"
    ]


def test_an_evaluation_before_the_loss_of_all_groups_is_not_counted() -> None:
    events = [*training(), event("a.0", 110.1, "busy", activity="validating")]
    events += [*is_killed("a", 700), *is_killed("b", 700), *steps(11, 12, 721, 2)]
    assert [one.seconds for one in judge(events).standstills] == [20.0]


AWAY = [event(f"{group}.0", 111, "away", activity="saving") for group in BOTH]
SUCCESSION = [
    event("a.0", 105, "start", incarnation="2"),
    event("a.0", 109.5, "quorum", quorum_id=1, members=["a", "a+"]),
    *leaves("a", 110.1),
    event("launcher", 113, "exit", replica_id="a", incarnation="1", status=0),
    event("a.0", 110.2, "quorum", quorum_id=2, members=["a"]),
]
HANDOVER = [*leaves("a", 105.1), event("a.0", 110.1, "in_sync"), *leaves("b", 110.2)]


@pytest.mark.parametrize(
    "events",
    [
        pytest.param(KILLED, id="one group recovers"),
        pytest.param([*training(), *steps(11, 12, 500)], id="a slow step"),
        pytest.param([*training(), *AWAY, *steps(11, 12, 500, 2)], id="a checkpoint"),
        pytest.param(
            [*training(), *is_killed("b", 111), *steps(11, 12, 500, 2, ("a",))], id="a death in a pause"
        ),
        pytest.param([*training(), *is_killed("a", 0.5), *is_killed("b", 0.5)], id="the start"),
        pytest.param([*training(("a",)), *SUCCESSION, *steps(11, 12, 500, 2, ("a",))], id="a successor"),
        pytest.param([*training(), *HANDOVER, *steps(11, 12, 500, 2, ("a",))], id="a handover"),
        pytest.param(
            [*training(), *leaves("a", 110), *leaves("b", 110), *steps(11, 12, 111.5, 2)], id="a moment"
        ),
    ],
)
def test_an_ordinary_pause_is_no_standstill(events: list[Event]) -> None:
    summary = judge(events)
    assert not summary.standstills and not texts(summary)


STOPPING = [event("launcher", 110.1, "stopping", replica_id=group) for group in BOTH]
SLOW_SAVE = [event("a.0", 111.1, "left"), *leaves("b", 111.2), event("a.0", 400, "end", done=False)]


def test_groups_that_were_asked_to_leave_and_find_no_hosts_are_a_standstill() -> None:
    events = [*training(), *STOPPING, *steps(11, 11, 111), *SLOW_SAVE]
    summary = summary_of(events, End(False, ""), steps_wanted=20, digests_expected=False, ended_at=4_000)
    assert [(one.step, one.seconds) for one in summary.standstills] == [(11, 3_600)]


def test_a_stop_does_not_excuse_the_standstill_before_it() -> None:
    events = [*training(needed=2), *is_killed("b", 110.1), event("launcher", 200, "stopping", replica_id="a")]
    assert [one.step for one in judge([*events, *leaves("a", 201)], finished=False).standstills] == [10]


@pytest.mark.parametrize(
    ("ending", "ended_at"),
    [
        ([event(f"{group}.0", 111, "end", done=True) for group in BOTH], 900),
        ([event("launcher", 110.1, "stopping", replica_id="a"), *leaves("a", 111), *leaves("b", 111)], 900),
        ([event("a.0", 110.1, "ordered", order="stop"), *leaves("a", 111), *leaves("b", 111)], 900),
        ([*is_killed("a", 111), *is_killed("b", 111)], 115),
        pytest.param([*STOPPING, *steps(11, 11, 111), *SLOW_SAVE], 460, id="a stop within a step"),
        pytest.param(SLOW_SAVE, 405, id="signals that reach only the groups"),
    ],
)
@pytest.mark.parametrize("finished", [True, False])
def test_the_end_of_a_run_is_no_standstill(ending: list[Event], ended_at: float, finished: bool) -> None:
    events = [*training(), *ending]
    summary = summary_of(
        events, End(finished, ""), steps_wanted=10, digests_expected=False, ended_at=ended_at
    )
    assert not summary.standstills
