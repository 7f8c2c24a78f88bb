"""Time in a phase is work: neither a stall nor lost time."""

from __future__ import annotations

import pytest
from test_summary import commit, event, judge

from lighthouse.history.charts import Charts
from lighthouse.history.event import Event
from lighthouse.history.progress import ReplicaProgress, RunProgress


def rounds(pause_s: float) -> list[Event]:
    """Both groups collect before every fourth step, for 30 s together. Step 9 also pauses outside the phase."""
    events, now = [], 0.0
    for step in range(1, 13):
        if step % 4 == 1:
            for group, begin, end in (("replica_0.0", 0, 20), ("replica_1.0", 10, 30)):
                events += [
                    event(group, now + begin, "phase", name="collecting"),
                    event(group, now + end, "phase", name=""),
                ]
            now += 30
        now += 0.1 + (pause_s if step == 9 else 0)
        events += [commit(f"replica_{group}.0", now, step) for group in range(2)]
    return sorted(events, key=lambda one: one.time)


@pytest.mark.parametrize("pause_s", [0, 5])
def test_only_the_time_outside_phases_is_a_stall(pause_s: float) -> None:
    stalls = [(one.step, round(one.seconds, 3)) for one in judge(rounds(pause_s)).stalls]
    assert stalls == ([(9, 5.1)] if pause_s else [])
    progress = RunProgress({name: ReplicaProgress(name) for name in ("replica_0", "replica_1")})
    charts = Charts(progress)
    for one in [*rounds(pause_s), event("replica_0.0", 100, "phase", name="collecting")]:
        progress.apply(one)
        charts.add(one)
    assert charts.account["slow steps"] == pytest.approx(pause_s)
    assert charts.idle_s(1000) < 10


def test_a_group_that_freezes_in_its_phase_stalls_the_others_from_then_on() -> None:
    events = [*rounds(0), event("replica_1.0", 91.2, "phase", name="collecting")]
    events += [
        event("launcher", 100, "chaos", action="stop", target="replica_1"),
        commit("replica_0.0", 107, 13, 2),
    ]
    assert [round(one.seconds, 3) for one in judge(events).stalls] == [7]


@pytest.mark.parametrize(("phase", "gap_s"), [("opening the data", 4.1), ("evaluating", 2.4)])
def test_no_gap_of_a_failure_is_longer_than_the_longest_stall(phase: str, gap_s: float) -> None:
    events = [
        *rounds(0),
        event("launcher", 91.3, "exit", replica_id="replica_1", first=True, signal="SIGKILL"),
        event("replica_0.0", 92.0, "phase", name=phase),
        event("replica_0.0", 93.7, "phase", name=""),
        commit("replica_0.0", 95.3, 13, 2),
    ]
    summary = judge(events)
    assert [one.gap_s for one in summary.failures] == [one.seconds for one in summary.stalls]
    assert (summary.stalls[0].seconds, summary.stall_count) == (pytest.approx(gap_s), 1)


def test_the_longest_stall_is_that_of_the_survivor_that_waited_longest() -> None:
    events = [
        *rounds(0),
        event("launcher", 91.3, "exit", replica_id="replica_2", first=True, signal="SIGKILL"),
        commit("replica_0.0", 93.6, 13, 2),
        commit("replica_1.0", 95.3, 13, 2),
    ]
    assert [(one.step, round(one.seconds, 3)) for one in judge(events).stalls] == [(13, 4.1)]
