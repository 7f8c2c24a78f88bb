"""What the report says about syncs, communicator failures and a baseline, on synthetic runs."""

import json
from pathlib import Path

import jsonschema
import pytest
from made_up import begin, event, history_of, step

from lighthouse.history.comparison import with_baseline
from lighthouse.history.report import report_of
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines

ABC, AB = ["a", "b", "c"], ["a", "b"]
START = [*begin(ABC, 9), event("a", 2, "plan", steps_per_commit=20)]
SCHEMA = json.loads((Path(__file__).parents[2] / "docs/report.schema.json").read_text())


def syncs(first, last, names=ABC, **fields):
    return [one for number in range(first, last + 1) for one in step(names, number, 10 * number, **fields)]


def quorum(at_s, names, quorum_id=2):
    return [event(name, at_s, "quorum", quorum_id=quorum_id, members=names, in_sync=True) for name in names]


def total_loss(base_step, lost):
    text = f"total loss: training resumes from step {base_step}, {lost} steps are lost"
    return [
        event("lighthouse", 41, "announce", cause="total_loss", lost_steps=lost, text=text, sentence=text),
        event("lighthouse", 41, "formed", quorum_id=2, base_step=base_step),
    ]


def test_a_group_that_returns_within_a_window_costs_its_contribution():
    kill = [event("launcher", 21, "chaos", action="kill", target="c"), event("c", 22, "start")]
    history = history_of(START, syncs(1, 2), kill, [event("c", 23, "in_sync")], syncs(3, 3, AB), syncs(4, 9))
    report = report_of(history)
    assert history.summary().reservations[0].startswith("1 of 27 contributions is missing")
    assert report["account_s"]["windows that did not count"] == pytest.approx(10 / 3)
    assert (report["failures"][0]["training_step"], report["training_steps_per_s"]) == (40, 2)
    points = [(one["training_step"], one["members"], one["steps_per_s"]) for one in report["points"]]
    assert points[:3] == [(20, 3, None), (40, 3, 0.1), (60, 2, 0.1)]


@pytest.mark.parametrize(
    ("later", "missing", "expected"),
    [
        pytest.param(syncs(3, 4), 0, 12, id="undisturbed"),
        pytest.param(syncs(3, 4, AB) + syncs(2, 2), 2, 12, id="a late log"),
        pytest.param([event("launcher", 21, "scale", groups=AB), *syncs(3, 4, AB)], 0, 10, id="scaled down"),
        pytest.param(
            [event("launcher", 21, "scale", groups=[*ABC, "d"]), *syncs(3, 4)], 0, 12, id="scaled up"
        ),
        pytest.param(syncs(3, 4, AB) + total_loss(3, 1) + syncs(4, 4, quorum_id=2), 1, 12, id="repeated"),
    ],
)
def test_only_contributions_that_the_model_lacks_are_missing(later, missing, expected):
    summary = history_of(START, syncs(1, 2), later).summary()
    assert (summary.missing_contributions, summary.expected_contributions) == (missing, expected)


@pytest.mark.parametrize("lost", [0, 1])
def test_all_messages_agree_on_what_a_total_loss_has_cost(lost):
    history = history_of(START, syncs(1, 4), total_loss(4 - lost, lost), syncs(5 - lost, 9, quorum_id=2))
    lines = summary_lines(history.summary(End(True, "")))
    told = f"training resumes from step {80 - 20 * lost}, {20 * lost} steps are lost"
    assert f"TOTAL LOSS: {told}." in lines and history.charts.decisions[0][1].endswith(told)
    assert lines[-1].startswith("Exit status 4: steps were lost" if lost else "Exit status 0")
    assert ("no committed step is known to be lost" in lines[-1]) == (not lost)


@pytest.mark.parametrize(
    ("meanwhile", "state"),
    [([], "training"), ([event("c", 22, "away", activity="saving")], "joining"), (quorum(22, AB), "joining")],
)
def test_a_writer_is_joining_only_if_it_has_left_the_quorum(meanwhile, state):
    save = [event("c", 21, "busy", activity="saving"), *meanwhile, event("c", 23, "busy", activity="")]
    assert report_of(history_of(START, syncs(1, 2), save))["groups"][2]["state"] == state


@pytest.mark.parametrize(
    ("cause", "members", "found"),
    [
        ([], ABC, ["a reported a communicator failure"]),
        (
            [event("launcher", 21, "chaos", action="fail_communicator", target="c.0")],
            ABC,
            ["c.0 had a communicator failure"],
        ),
        ([], AB, []),
        ([event("c", 21, "start")], ABC, []),
        ([event("c", 21, "revoked", quorum_id=1, now=True)], ABC, []),
    ],
)
def test_a_communicator_failure_is_listed_once_unless_it_has_another_cause(cause, members, found):
    faults = [event(name, 22, "fault", quorum_id=1, reason="reset") for name in AB]
    after = quorum(23, members) + syncs(3, 4, members, quorum_id=2)
    report = report_of(history_of(START, syncs(1, 2), cause, faults, after))
    listed = [(one["what"], one["message"], one["healed"]) for one in report["communicator_failures"]]
    assert listed == [(what, "reset", True) for what in found]
    assert [(mark["text"], mark["training_step"]) for mark in report["marks"]] == [
        (what, 40) for what in found
    ]
    jsonschema.validate(json.loads(json.dumps(with_baseline(report, report, "itself"))), SCHEMA)


def test_a_point_has_the_mean_of_the_losses_that_a_script_has_logged_in_its_window():
    losses = [event(name, 3, "loss", value=value) for name, value in zip(ABC, (1, 2, 6), strict=True)]
    later = [event("a", 4, "commit", step=1), event("a", 5, "loss", value=1), event("a", 6, "commit", step=2)]
    assert [point["loss"] for point in report_of(history_of(START, losses, later))["points"]] == [3, 1]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"loss": 1.5, "scalars": {"loss": 12}}, 1.5),
        ({"loss": None, "scalars": {"loss": 0}}, None),
        ({"scalars": {"loss": 12}}, 6),
        ({"scalars": {"loss": 12, "batches": 8}}, 1.5),
        ({"scalars": {"loss": 12, "batches": 8, "loss_sum": 900}}, 6),
        ({"scalars": {"loss": 0, "batches": 0}}, None),
    ],
)
def test_the_loss_of_a_commit_of_any_release(fields, expected):
    report = report_of(history_of(START, [event("a", 4, "commit", step=1, contributors=2, **fields)]))
    assert report["loss"] == report["points"][-1]["loss"] == expected


def curve(losses, window=1):
    commits = [
        event("a", at, "commit", step=number, quorum_id=at, contributors=1, scalars={"loss": loss})
        for at, (number, loss) in enumerate(losses, 1)
    ]
    return report_of(history_of([event("a", 0, "plan", steps_per_commit=window)], commits))


@pytest.mark.parametrize(
    ("baseline", "text"),
    [
        (
            [(number, float(number)) for number in range(1, 100)],
            "steps 6 to 10: 4, against 8 in the baseline (-50.00 %)",
        ),
        ([(number, 2.0) for number in range(1, 6)], "steps 1 to 5: 6, against 2 in the baseline (+200.00 %)"),
        ([(10, float("nan"))], "the baseline has logged no finite loss for step 10"),
        ([(11, 1.0)], "no step in common"),
        ([], "no step in common"),
    ],
)
def test_losses_are_compared_over_the_same_training_steps(baseline, text):
    rolled_back = curve([(1, 6.0), (2, 9.0), (3, 9.0), (2, 4.0)], window=5)
    assert text in with_baseline(rolled_back, curve(baseline), "other")["baseline"]["comparison"]
