"""The report's arithmetic on synthetic runs, its schema, and the metrics derived from it."""

from __future__ import annotations

import json
import pickle
import random
import re
import shutil
import subprocess
import time
from pathlib import Path

import jsonschema
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from made_up import ALL, BEGAN, begin, event, history_of, step, with_a_death

from lighthouse.common import wire
from lighthouse.common.event_schema import FORMAT, LAUNCHER_EVENTS, LIGHTHOUSE_EVENTS, RANK_EVENTS
from lighthouse.common.messages import Process
from lighthouse.history.event import line_of
from lighthouse.history.phases import OF_A_RECOVERY
from lighthouse.history.report import report_of
from lighthouse.history.run import RunHistory
from lighthouse.page.document import document
from lighthouse.page.metrics import exposition
from lighthouse.server import histories

ROOT = Path(__file__).parents[2]
needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool not found: install prometheus"
)


def test_every_second_is_accounted_for_by_its_cause() -> None:
    report = report_of(with_a_death(), "job")
    assert report["account_s"] == pytest.approx(
        {
            "useful": 56.5,
            "the start": 10,
            "changes of the quorum": 3,
            "groups that are down": 1.5,
            "catching up": 1,
        }
    )
    assert (report["goodput"], report["goodput_now"]) == (pytest.approx(56.5 / 72), 1)
    assert (report["steps_per_s"], report["tokens_per_s"], report["eta_s"]) == (1, 400, 40)
    assert report["hosts"][0] == {"host": "host of d", "failures": 1, "delay_s": 0}
    assert [(group["restarts"], group["hosts"]) for group in report["groups"][2:]] == [
        (0, ("host of c",)),
        (1, ("spare",)),
    ]
    assert [state for _, state in report["groups"][3]["states"]][-5:] == [
        "restarting",
        "starting",
        "joining",
        "catching up",
        "training",
    ]


@pytest.mark.parametrize(("launcher", "steps_wanted"), [([], 50), (list(begin(ALL, 100)), 100)])
def test_the_time_left_comes_from_the_launcher_or_else_from_a_trainer(launcher, steps_wanted) -> None:
    plan = event("a", 5, "plan", steps_wanted=50, steps_per_commit=1)
    report = report_of(history_of(launcher, [plan], *(step(ALL, n, 8 + 2 * n) for n in range(1, 11))))
    assert (report["steps_wanted"], report["eta_s"]) == (steps_wanted, 2 * (steps_wanted - 10))


def _while_d_is_down(
    whole: int, micro_batches: int, seconds: list[float], calm_steps: int = 21
) -> RunHistory:
    """A constant batch of ``whole`` micro-batches takes steps of 1 s until 30 s, and then these steps without d."""
    return history_of(
        begin(ALL, 1_000),
        *(step(ALL, n, 30 - calm_steps + n, micro_batches=whole) for n in range(1, calm_steps + 1)),
        [event("launcher", 30.5, "exit", replica_id="d", first=True, signal="SIGKILL")],
        *(
            step(ALL[:3], calm_steps + n, 30 + sum(seconds[:n]), micro_batches=micro_batches)
            for n in range(1, len(seconds) + 1)
        ),
    )


@pytest.mark.parametrize(
    ("whole", "micro_batches", "seconds"),
    [
        pytest.param(4, 4, 2.0, id="one micro-batch"),
        pytest.param(4, 4, 1.6, id="a part of the step does not grow"),
        pytest.param(16, 16, 1.45, id="four micro-batches"),
        pytest.param(3, 3, 1.0, id="a spare"),
        pytest.param(4, 3, 1.0, id="short steps"),
    ],
)
def test_an_absence_is_charged_what_it_costs_a_constant_batch(whole, micro_batches, seconds) -> None:
    report = report_of(_while_d_is_down(whole, micro_batches, [seconds] * 50))
    useful_s = micro_batches / whole
    assert report["account_s"] == pytest.approx(
        {"the start": 10, "useful": 20 + 50 * useful_s, "groups that are down": 50 * (seconds - useful_s)}
    )
    assert report["goodput_now"] == pytest.approx(useful_s / seconds)


@pytest.mark.slow
@pytest.mark.parametrize(("whole", "seconds"), [(3, 1.0), (4, 2.0)])
def test_jitter_does_not_change_the_charge_for_a_long_absence(whole, seconds) -> None:
    noise = random.Random(0)
    steps = [seconds * noise.gauss(1, 0.05) for _ in range(1_000)]
    account = report_of(_while_d_is_down(whole, whole, steps))["account_s"]
    assert account["useful"] == pytest.approx(1_020, rel=0.005)


def test_an_absence_is_charged_without_a_normal_step_and_after_a_change_of_speed() -> None:
    assert report_of(_while_d_is_down(4, 4, [2.0] * 30, calm_steps=1))["goodput_now"] == 0.5
    assert report_of(_while_d_is_down(4, 4, [2.0] * 10 + [6.0] * 40))["goodput_now"] == 0.5


def test_a_stall_during_an_absence_and_the_proof_after_it_have_their_own_causes() -> None:
    history = _while_d_is_down(4, 4, [2.0, 9.0, 2.0])
    later = [
        event("d", 43.1, "in_sync"),
        *step(ALL[:3], 25, 45, micro_batches=4),
        *step(ALL, 26, 47, micro_batches=4),
        *step(ALL, 27, 48.2, micro_batches=4),
    ]
    for one in later:
        history.add(one)
    assert report_of(history)["account_s"] == pytest.approx(
        {"the start": 10, "useful": 26.2, "groups that are down": 3, "slow steps": 7, "catching up": 2}
    )


@pytest.mark.parametrize(("name", "useful_s"), [("evaluating", 62), *((name, 22) for name in OF_A_RECOVERY)])
def test_a_phase_that_an_absence_causes_is_not_useful(name: str, useful_s: float) -> None:
    history = _while_d_is_down(4, 4, [2.0])
    phase = [event("a", 33, "phase", name=name), event("a", 73, "phase", name="")]
    for one in (*phase, *step(ALL[:3], 23, 74, micro_batches=4)):
        history.add(one)
    assert report_of(history)["account_s"]["useful"] == pytest.approx(useful_s)


def test_the_loaders_use_the_names_of_a_recoverys_phases() -> None:
    folders = (ROOT / "torchft_plus/core/data", ROOT / "torchft_plus/scripting/loaders")
    source = "".join(path.read_text() for folder in folders for path in folder.rglob("*.py"))
    assert [name for name in OF_A_RECOVERY if f'"{name}"' not in source] == []


def test_a_stalled_run_shows_low_goodput() -> None:
    report = report_of(with_a_death(), "job", BEGAN + 72 + 180)
    assert (report["since_commit_s"], report["goodput_now"], report["steps_per_s"]) == (180, 0.1, 0.1)


def test_steps_that_are_taken_again_after_a_total_loss_are_not_useful() -> None:
    again = (step(ALL, number, 25 + number, quorum_id=2) for number in range(6, 13))
    report = report_of(
        history_of(begin(ALL, 20), *(step(ALL, number, 9 + number) for number in range(1, 11)), *again)
    )
    assert (report["account_s"]["steps taken again"], report["account_s"]["useful"]) == (5, 11)


@pytest.mark.parametrize(("wait_s", "steps", "share"), [(0.2, 20, 0.3), (0.45, 20, None), (0.0, 4, None)])
def test_a_group_is_named_when_it_keeps_costing_the_others_a_tenth(
    wait_s: float, steps: int, share: float | None
) -> None:
    history = history_of(
        begin(ALL, 99), *(step(ALL, n, n + 2, {"c": wait_s} if n > 30 - steps else {}) for n in range(1, 31))
    )
    report = report_of(history)
    assert [group["slow_share"] for group in report["groups"]] == [
        None,
        None,
        share and pytest.approx(share),
        None,
    ]
    assert report["hosts"][0]["host"] == "host of c"
    assert share is None or [group["own_step_s"] for group in report["groups"]] == [0.5, 0.5, 0.8, 0.5]


def test_a_group_that_has_left_is_not_slow_any_more() -> None:
    history = history_of(begin(ALL, 99), *(step(ALL, n, n + 2, {"c": 0.2}) for n in range(1, 31)))
    assert list(history.charts.slow()) == ["c"]
    history.add(event("c", 32.1, "left"))
    assert history.charts.slow() == {}


@pytest.mark.slow
def test_the_size_of_the_history_does_not_grow_with_the_run() -> None:
    history, sizes = history_of(begin(["a"], 10**6)), []
    for number in range(1, 12_801):
        history.add(*step(["a"], number, number))
        sizes += [len(pickle.dumps(history))] if number in (3_200, 12_800) else []
    points = report_of(history)["points"]
    assert sizes[1] < 1.1 * sizes[0] and 200 <= len(points) <= 400 and points[-1]["step"] == 12_800


def test_the_report_fits_its_schema_with_a_run_and_without() -> None:
    schema = json.loads((ROOT / "docs/report.schema.json").read_text())
    for history in (RunHistory(), with_a_death()):
        jsonschema.validate(json.loads(json.dumps(report_of(history), allow_nan=False)), schema)


def test_nothing_in_a_report_can_end_its_script_element() -> None:
    html = document({"text": "</script><script>alert(1)</script> $SCRIPT$ <!--"})
    assert html.count("</script>") == 2 and "$SCRIPT$" in html


def test_the_lighthouse_corrects_clocks_orders_events_and_counts_what_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(histories, "HOLD_S", 0)
    job, now_s = histories.JobHistory(), time.time()
    for name, ahead_s, ago_s, number, first_line in (("a", 3_600, 1, 2, 0), ("b", -99, 2, 1, 7)):
        lines = tuple((0, line_of(one)) for one in step([name], number, now_s + ahead_s - ago_s - BEGAN))
        job.received(Process(name, "x"), wire.Events(first_line, (*lines, (0, b"\xff[")), now_s + ahead_s))
    job.fold()
    report = report_of(job.run)
    assert (report["steps"], report["unseen_event_count"]) == (2, 7)
    assert (report["began"], report["time"]) == pytest.approx((now_s - 2, now_s - 1), abs=0.9, rel=0)


def test_the_lighthouse_ignores_late_events_of_a_replaced_process(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(histories, "HOLD_S", 0)
    job = histories.JobHistory()
    for incarnation, number, kind in (("old", 0, "start"), ("new", 0, "start"), ("old", 1, "end")):
        line = json.dumps({"time": time.time(), "kind": kind, "incarnation": incarnation}).encode()
        job.received(Process("a", incarnation), wire.Events(number, ((0, line),), time.time()))
    folded: list[str] = []
    monkeypatch.setattr(job.run, "add", lambda event: folded.append(event.kind))
    job.fold()
    assert folded == ["start", "start"]


_VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.sampled_from(["a", "kill", "lost", "", "b.0"]),
    lambda inner: (
        st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(["loss", "tokens"]), inner, max_size=2)
    ),
    max_leaves=3,
)
_SCHEMA = [*RANK_EVENTS.items(), *LIGHTHOUSE_EVENTS.items(), *LAUNCHER_EVENTS.items()]
_KINDS = sorted({kind for kind, _ in _SCHEMA})
_FIELDS = sorted({name for _, fields in _SCHEMA for name in fields})


def test_the_page_lists_the_kinds_and_fields_of_the_schema() -> None:
    sections = (ROOT / "docs/events.md").read_text().split("\n## ")[1:4]
    for section, schema in zip(sections, (RANK_EVENTS, LIGHTHOUSE_EVENTS, LAUNCHER_EVENTS), strict=True):
        rows = re.findall(r"^\| `(\w+)` (?:\\\* )?\{([^}]*)\}", section, re.MULTILINE)
        listed = {kind: set(re.findall(r"\w+", fields)) for kind, fields in rows}
        of_any_log = set() if schema is RANK_EVENTS else {"warning", "dropped"}
        assert listed == {
            kind: set(fields) - {"job_id", "sentence"}
            for kind, fields in schema.items()
            if kind not in of_any_log
        }


def test_every_kind_that_the_code_emits_is_in_the_schema() -> None:
    sources = [
        path.read_text() for top in ("lighthouse", "torchft_plus") for path in (ROOT / top).rglob("*.py")
    ]
    emitted = {kind for text in sources for kind in re.findall(r'[eE]mit\(\s*"(\w+)"', text)}
    assert len(emitted) > 30 and emitted - set(_KINDS) == set()


def test_the_lighthouse_reads_an_old_trainer_and_counts_a_newer_format_as_unseen(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(histories, "HOLD_S", 0)
    job = histories.JobHistory()
    events = [{"kind": "start"}, {"kind": "behind"}, {"kind": "commit", "step": 7, "log_format": FORMAT + 1}]
    lines = tuple((0, json.dumps({"time": time.time() - 1, **one}).encode()) for one in events)
    job.received(Process("a", "x"), wire.Events(0, lines, time.time()))
    job.fold()
    report = report_of(job.run)
    assert (report["groups"][0]["state"], report["steps"], report["unseen_event_count"]) == (
        "catching up",
        0,
        1,
    )


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.sampled_from(_KINDS), st.dictionaries(st.sampled_from(_FIELDS), _VALUES, max_size=12)),
        max_size=8,
    )
)
def test_no_event_prevents_the_lighthouse_from_reporting(events: list[tuple[str, dict[str, object]]]) -> None:
    job = histories.JobHistory()
    job.run = history_of(begin(ALL, 9), step(ALL, 1, 3), step(ALL, 2, 4))
    for number, (kind, fields) in enumerate(events):
        line = json.dumps({**fields, "time": time.time() - 9, "kind": kind}).encode()
        job.received(Process("a", "x") if number % 2 else None, wire.Events(0, ((0, line),), time.time()))
    job.fold()
    exposition([json.loads(json.dumps(report_of(job.run), allow_nan=False))])


@needs_promtool
def test_promtool_accepts_the_metrics_and_the_rules() -> None:
    metrics = exposition([report_of(with_a_death(), "job")])
    assert subprocess.run(["promtool", "check", "metrics"], input=metrics, timeout=60).returncode == 0
    assert (
        subprocess.run(
            ["promtool", "check", "rules", ROOT / "configs/monitoring/alerts.yaml"], timeout=60
        ).returncode
        == 0
    )


@needs_promtool
def test_the_dashboard_and_the_rules_use_only_existing_metrics(tmp_path: Path) -> None:
    dashboard = json.loads((ROOT / "configs/monitoring/grafana.json").read_text())
    queries = [
        target["expr"].replace("$__rate_interval", "1m")
        for panel in dashboard["panels"]
        for target in panel["targets"]
    ]
    rules = [{"record": f"panel{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "panels.yaml").write_text(yaml.dump({"groups": [{"name": "panels", "rules": rules}]}))
    assert (
        subprocess.run(["promtool", "check", "rules", tmp_path / "panels.yaml"], timeout=60).returncode == 0
    )
    asked = " ".join([*queries, (ROOT / "configs/monitoring/alerts.yaml").read_text()])
    there = exposition([report_of(with_a_death(), "job")]).decode()
    assert set(re.findall(r"torchft_plus_\w+", asked)) <= set(
        re.findall(r"^torchft_plus_\w+", there, re.MULTILINE)
    )


def test_a_slow_first_batch_does_not_reorder_a_senders_events(monkeypatch) -> None:
    """The first batch makes the sender's clock seem 0.2 s late, and the second corrects that."""
    job, now_s = histories.JobHistory(), [1000.2]
    monkeypatch.setattr(histories.time, "time", lambda: now_s[0])

    def send(sent_s: float, *events: dict) -> None:
        lines = tuple((0, json.dumps({"process": "launcher", **one}).encode()) for one in events)
        job.received(None, wire.Events(0, lines, sent_s))

    run = {"time": 999.0, "kind": "run", "groups": ["a"], "workers": ["w"]}
    send(1000.0, run, {"time": 1000.0, "kind": "worker", "name": "w", "state": "starting"})
    send(1000.2, {"time": 1000.1, "kind": "worker", "name": "w", "state": "running"})
    now_s[0] = 1010.0
    job.fold()
    assert job.run.record.workers["w"].state == "running"
