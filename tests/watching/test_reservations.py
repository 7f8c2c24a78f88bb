"""The codes of reservations, and how the verdict tells the model from the time."""

import ast
import io
import json
import re
from pathlib import Path

import pytest
from made_up import event, history_of, step
from rich.console import Console

from lighthouse.common import event_link, policy
from lighthouse.common.reservations import RETIRED, Code, Reservation, warning_fields
from lighthouse.history.model_reservations import HEADING, SUSPICION_HEADING, Announcer, known_so_far
from lighthouse.history.report import report_of
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines
from torchft_plus.core.launch.display.view import View
from torchft_plus.core.launch.events.event_folder import read_history
from torchft_plus.core.launch.verdict import verdict_of
from torchft_plus.core.manager.rank_events import RankEvents

ROOT = Path(__file__).parents[2]
AB = ["a", "b"]
CATALOGUE = {code.value: code.concerns.value for code in Code}
DOUBT = warning_fields("the details", Reservation(Code.SAME_DATA, "a doubt"))
FINISHED = End(True, "")
MAY_BE_GUESSED = [
    "same_data",
    "groups_data_differs",
    "loss_uses_collective",
    "split_accumulation",
    "state_not_restored",
    "proof_disputed",
    "epoch_end_skipped",
    "other_program",
    "update_left_traces",
]
ALWAYS_GUESSED = ["newer_checkpoint_loaded", "audit_differed"]
MAY_BE_SEEN = ["other_order", "data_not_repeatable", "data_change_late", "other_world_size", "own_counter"]


def run_with(*more):
    """Nine steps of a second, and a tenth that stalls."""
    return history_of(
        [event("launcher", 0, "run", groups=AB)],
        [event(name, 0, "quorum", quorum_id=1, in_sync=True, members=AB) for name in AB],
        [event(name, 0, "digest", step=0, digest="x") for name in AB],
        *(step(AB, number, number) for number in range(1, 10)),
        step(AB, 10, 29),
        more,
    )


def test_a_code_keeps_its_name_and_its_concern():
    """Add new codes to the file. Its existing lines are public, and never change."""
    pinned = (ROOT / "tests/compat/reservation_codes.txt").read_text().splitlines()
    assert dict(map(str.split, pinned)) == CATALOGUE


def test_the_manual_gives_each_code_a_meaning_and_a_remedy_under_its_concern():
    concerns = {"The model and its saves": "model", "Time and operation": "time", "Unknown codes": "unknown"}
    listed = [
        (code, concerns[section.partition("\n")[0]])
        for section in (ROOT / "docs/reservations.md").read_text().split("\n## ")
        for code in re.findall(r"(?m)^\| `(\w+)` \|(?: \w+ \| [\w ]+ \|)? [^|]+ \| [^|]+ \|$", section)
    ]
    assert sorted(listed) == sorted(one for one in CATALOGUE.items() if one[0] not in RETIRED)


def test_the_manual_says_of_each_code_about_the_model_whether_it_is_known():
    manual = (ROOT / "docs/reservations.md").read_text()
    listed = dict(re.findall(r"(?m)^\| `(\w+)` \| (known|suspected|either) \|", manual))
    of_codes = {
        code.value: code.certainty for code in Code if code.concerns == "model" and code not in RETIRED
    }
    of_codes |= dict.fromkeys(ALWAYS_GUESSED, "suspected")
    assert listed == of_codes | dict.fromkeys(MAY_BE_GUESSED + MAY_BE_SEEN, "either") | {
        "proof_other_data": "known"
    }


def test_the_manual_gives_the_policys_responses_and_what_each_setting_accepts():
    manual = (ROOT / "docs/reservations.md").read_text()
    listed = dict(re.findall(r"(?m)^\| `(\w+)` \| \w+ \| (stop|keep out|status 9) \|", manual))
    assert "`validation_differs`" in manual and "stops the run" in manual.partition("`validation_differs`")[2]
    raised = {code: one for code, one in policy.RESPONSES.items() if code not in RETIRED}
    responses = {code.value: one.value.replace("fail", "status 9") for code, one in raised.items()}
    assert listed | {"validation_differs": "stop"} == responses
    table = manual.partition("| Setting | Accepts |")[2].partition("\n\n")[0].splitlines()[2:]
    elastic, windows, *others = (set(re.findall(r"`(\w+)`", row.split("|")[2])) for row in table)
    assert [elastic, elastic | windows, *others] == list(policy.ASKED_FOR.values())


def test_a_stored_warning_that_states_no_certainty_keeps_the_one_of_its_release():
    for codes, certainty in (
        (MAY_BE_GUESSED + ALWAYS_GUESSED, "known"),
        ([*MAY_BE_SEEN, "proof_other_data"], "suspected"),
    ):
        history = run_with(
            *(event("a", 30, "warning", text="", reservation="x", code=code) for code in codes)
        )
        assert [one.certainty for one in known_so_far(history.record)] == [certainty] * len(codes)


@pytest.mark.parametrize(("code", "certainty"), [("other_order", "known"), ("of_a_later_release", "unknown")])
def test_a_difference_that_was_seen_is_known_although_its_code_may_be_a_suspicion(code, certainty):
    fields = warning_fields("", Reservation(Code.OTHER_ORDER, "x", is_known=True)) | {"code": code}
    history = run_with(event("a", 30, "warning", **fields))
    assert history.summary(FINISHED).as_json()["coded_reservations"][0]["certainty"] == certainty
    history.add(
        event(
            "launcher",
            31,
            "over",
            reservations=["y", "x"],
            reservation_codes=["late_writer", code],
            known=[1],
        )
    )
    assert [one["certainty"] for one in report_of(history)["coded_reservations"]] == ["suspected", certainty]


@pytest.mark.parametrize("kind", ["own_counter", "warning"])
def test_a_difference_that_was_seen_replaces_the_suspicion_of_it(kind):
    history = run_with(
        event("a", 30, kind, **warning_fields("", Reservation(Code.OWN_COUNTER, "it may count")))
    )
    assert [one.certainty for one in known_so_far(history.record)] == ["suspected"]
    seen = Reservation(Code.OWN_COUNTER, "it has counted", is_known=True)
    history.add(event("a", 31, "warning", **warning_fields("", seen)))
    assert known_so_far(history.record) == [seen]


@pytest.mark.slow
def test_every_code_is_raised_and_no_event_gets_a_reservation_without_one():
    used = set()
    for path in [*ROOT.glob("lighthouse/**/*.py"), *ROOT.glob("torchft_plus/**/*.py")]:
        source = path.read_text()
        if path.parent == ROOT / "lighthouse/common" or "reservation" not in source:
            continue
        used.update(re.findall(r"\bCode\.([A-Z_]+)\b", source))
        assert '"reservation":' not in source, f"{path}: use warning_fields"
        for call in ast.walk(ast.parse(source)):
            if isinstance(call, ast.Call) and any(one.arg == "reservation" for one in call.keywords):
                assert ast.unparse(call.func).endswith("warn"), f"{path}:{call.lineno}: use warning_fields"
    assert used == {code.name for code in Code if code not in RETIRED}


def test_a_stall_and_a_doubt_about_the_model_read_differently(tmp_path):
    stall = "Time and operation: healthy groups stalled for up to 20.0 s [stall]."
    slow = verdict_of(run_with().summary(FINISHED), tmp_path)
    assert slow.message == f"Exit status 0: the run finished with no reservation about the model. {stall}"
    assert (slow.model_codes, slow.time_codes) == ((), ("stall",))
    both = verdict_of(run_with(event("a", 30, "warning", **DOUBT)).summary(FINISHED), tmp_path)
    assert both.message == f"Exit status 0: the run finished, but {HEADING}: a doubt [same_data]. {stall}"
    assert (both.model_codes, both.time_codes) == (("same_data",), ("stall",))
    assert both.summary["reservations"] == ["a doubt", "healthy groups stalled for up to 20.0 s"]


@pytest.mark.parametrize(
    "suspicion",
    [
        Reservation(Code.FORWARD_CHANGES_STATE, "a hunch"),
        Reservation(Code.LOSS_USES_COLLECTIVE, "a hunch", is_guess=True),
    ],
)
def test_a_suspicion_and_a_known_difference_read_differently(suspicion, tmp_path):
    listed = f"a hunch [{suspicion.code}]."
    history = run_with(event("a", 30, "warning", **warning_fields("", suspicion)))
    alone = verdict_of(history.summary(FINISHED), tmp_path)
    assert f"0: the run finished, but a difference is suspected, not proven: {listed} Time" in alone.message
    assert HEADING not in alone.message and alone.model_codes == (suspicion.code,)
    assert Announcer().new_messages(history.record)[0].startswith(f"{SUSPICION_HEADING}: {listed}")
    history.add(event("a", 31, "warning", **DOUBT))
    both = verdict_of(history.summary(FINISHED), tmp_path)
    assert f"but {HEADING}: a doubt [same_data]. {SUSPICION_HEADING}: {listed} Time" in both.message
    assert [one["certainty"] for one in both.summary["coded_reservations"]] == ["suspected", "known", "known"]


@pytest.mark.parametrize(("stored", "certainty"), [({"guesses": [1]}, "suspected"), ({}, "known")])
def test_a_report_takes_the_certainty_from_the_launchers_last_event(stored, certainty):
    codes = ["loss_uses_collective"] * 2
    over = event("launcher", 30, "over", reservations=["x", "y"], reservation_codes=codes, **stored)
    found = report_of(run_with(over))["coded_reservations"]
    assert [one["certainty"] for one in found] == ["known", certainty]


def test_a_run_that_goes_on_or_has_failed_shows_its_reservations_too():
    history = run_with(event("a", 30, "warning", **DOUBT))
    report = report_of(history)
    assert report["coded_reservations"] == [
        {"code": "same_data", "concerns": "model", "certainty": "known", "text": "a doubt"}
    ]
    assert report["reservations"] == []
    for lines in (report["summary"], summary_lines(history.summary(End(False, "stopped")))):
        assert f"{HEADING}: a doubt [same_data]." in lines


@pytest.mark.parametrize(("micro_batches", "code"), [(2, "group_absent"), (0, "ended_short")])
def test_an_absent_group_costs_only_time_if_its_batch_was_computed(micro_batches, code):
    summary = run_with(*step(["a"], 11, 30, micro_batches=micro_batches)).summary(FINISHED)
    assert [one.code for one in summary.coded_reservations] == [code, "stall"]


@pytest.mark.parametrize("sync", [0, 3], ids=["fresh", "resumed"])
def test_a_diloco_run_that_is_stopped_in_its_first_window_has_no_reservation(sync):
    history = history_of(
        [event("launcher", 0, "run", groups=AB, steps_per_commit=8)],
        [event("launcher", 0, "spawn", replica_id=name, life=1) for name in AB],
        [event(name, 1, "quorum", quorum_id=1, base_step=sync, in_sync=True, members=AB) for name in AB],
        [event("launcher", 2, "stopping", replica_id=name) for name in AB],
        [event(name, 3, "end", step=sync, done=False) for name in AB],
    )
    summary = history.summary(End(False, "stopped by SIGTERM"))
    assert (summary.steps, summary.coded_reservations) == (sync, [])


@pytest.mark.parametrize("stored", [{}, {"code": "of_a_later_release"}])
def test_a_reservation_without_a_known_code_is_never_only_time(stored, tmp_path):
    history = run_with(event("a", 30, "warning", text="", reservation="a doubt", **stored))
    verdict = verdict_of(history.summary(FINISHED), tmp_path)
    assert "the run finished, but a doubt; " in verdict.message and verdict.model_codes == ("unknown",)


@pytest.mark.parametrize("run", ["plain_kill", "plain_total_loss", "diloco_kill", "diloco_crash"])
def test_a_stored_run_without_codes_keeps_its_reservations_unclassified(run):
    folder = ROOT / "tests/compat/fixtures/0.4.0/runs" / run
    then = json.loads((folder / "summary.json").read_text())["reservations"]
    report = report_of(read_history(folder))
    assert set(then) <= set(report["reservations"])
    assert {one["concerns"] for one in report["coded_reservations"]} <= {"unknown"}
    assert "no reservation" not in report["summary"][-1]


def test_a_save_is_not_announced_as_missing_while_it_may_still_be_written():
    history = run_with(event("a", 30, "saving", step=10, commit=10, name="x"))
    assert not known_so_far(history.record)
    history.add(event("launcher", 31, "exit", replica_id="a", first=True))
    assert not known_so_far(history.record), "b may take it over"
    for one in step(["b"], 11, 32, micro_batches=2):
        history.add(one)
    assert [one.code for one in known_so_far(history.record)] == ["checkpoints_not_written"]


@pytest.mark.parametrize("is_terminal", [False, True])
def test_the_console_announces_each_reservation_about_the_model_once(is_terminal, monkeypatch):
    monkeypatch.setattr("torchft_plus.core.launch.display.view._REFRESH_EVERY_S", 0)
    monkeypatch.setenv("TERM", "xterm")
    history = run_with(*(event(name, 30, "warning", **DOUBT) for name in AB))
    output = io.StringIO()
    with View(Console(file=output, force_terminal=is_terminal, width=200), None) as view:
        for number in (11, 12):
            history.add(event("a", 30, "batches_skipped", step=number, groups=1))
            view.refresh(history)
    assert re.findall(rf"{HEADING}: .*?\[(\w+)\]", output.getvalue()) == ["batches_skipped", "same_data"]
    assert ("about the model: batches_skipped, same_data" in output.getvalue()) == is_terminal


@pytest.mark.parametrize("has_launcher", [False, True])
def test_a_rank_announces_them_once_unless_it_has_a_launcher(has_launcher, caplog):
    events = RankEvents(None, "a.0", {event_link.VARIABLE: "name:folder"} if has_launcher else {})
    events.emit("plan", steps_per_commit=4)
    events.emit("quorum", members=AB)
    for number in (1, 2):
        events.emit("warning", **DOUBT)
        events.emit("warning", **warning_fields("", Reservation(Code.RESUMED, "it resumed")))
        events.emit("nonfinite", step=number)
        events.emit("not_saved", step=number, name="x", text="the disk is full")
        events.emit("commit", step=number, contributors=1)
    codes = ["same_data", "nonfinite_batches", "checkpoints_not_written", "contributions_missing"]
    assert re.findall(rf"{HEADING}: .*\[(\w+)\]", caplog.text) == ([] if has_launcher else codes)


def test_a_short_step_of_a_constant_batch_concerns_the_model():
    summary = run_with(*step(["a"], 11, 30, micro_batches=1, short=True)).summary(FINISHED)
    assert summary.coded_reservations[0].code == "short_steps"
