"""The exit status for the differences that the verdict derives from a run's events, and the settings that accept them."""

import pytest

from lighthouse.common.policy import Choice
from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from lighthouse.history.summary import End
from torchft_plus.core.config.options import Options

GROUPS = ("a", "b", "c")


def event(group, kind, **fields):
    return Event(group, 0, 1.0, kind, group, fields)


def commit(step, groups=GROUPS, contributors=GROUPS):
    fields = {"step": step, "quorum_id": 1, "contributors": len(contributors)}
    return [event(group, "commit", contributed=group in contributors, **fields) for group in groups]


def summary_of(events, accepted, **run):
    history = RunHistory()
    history.add(event("launcher", "run", groups=list(GROUPS), **run))
    for group in GROUPS:
        history.add(event(group, "start"))
        history.add(
            event(group, "quorum", quorum_id=1, in_sync=True, members=list(GROUPS), accepted=sorted(accepted))
        )
    for one in (*commit(1), *events):
        history.add(one)
    return history.summary(End(True, ""))


HEALED = [
    event(
        "a", "divergence", step=1, outcome="heal", condemned=["c"], items=[], equal_until=0, reason="a flip"
    ),
    event("c", "in_sync", step=1),
    *commit(2),
]
DROPPED = [
    event("c", "spike", step=2, norm=9.0, usual=1.0, alone=True, action="dropped", positions={}),
    *commit(2),
]
LEFT = [event("c", "left"), *commit(2, GROUPS[:2], GROUPS[:2])]


@pytest.mark.policy("diverged", "spikes_dropped", "ended_short", "contributions_missing")
@pytest.mark.parametrize(
    ("code", "events", "run", "accepted"),
    [
        ("diverged", HEALED, {}, Options(on_divergence="warn").accepted()),
        ("spikes_dropped", DROPPED, {}, Options(on_spike="skip").accepted()),
        ("ended_short", LEFT, {}, Options().accepted(Choice.ELASTIC)),
        ("contributions_missing", LEFT, {"steps_per_commit": 5}, Options().accepted(Choice.WINDOWS)),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_difference_gives_status_9_unless_a_setting_asks_for_it(code, events, run, accepted):
    by_default = summary_of(events, Options().accepted(), **run)
    assert by_default.exit_code == 9 and code in by_default.unaccepted
    asked_for = summary_of(events, accepted, **run)
    assert asked_for.exit_code == 0 and code in [one.code for one in asked_for.coded_reservations]
