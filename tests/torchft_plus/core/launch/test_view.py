from __future__ import annotations

import io
import json
import math
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from rich.console import Console

from lighthouse.history.event import Event
from lighthouse.history.progress import Activity, ReplicaProgress
from lighthouse.history.report import report_of
from lighthouse.history.run import RunHistory
from lighthouse.history.summary import End
from torchft_plus.core.config.backends import BACKENDS, BackendName
from torchft_plus.core.launch.display.view import View, message_of
from torchft_plus.core.launch.supervisor import RunResult
from torchft_plus.titan.display import Figures, LogPlace
from torchft_plus.tools.commands.watching import _glance
from torchft_plus.tools.runs.run import _conclude


def event(source: str, kind: str, **fields: Any) -> Event:
    replica_id, _, rank = source.partition(".")
    return Event(replica_id, int(rank or 0), 100.0, kind, fields=fields)


@pytest.mark.parametrize(
    ("seen", "words"),
    [
        (event("launcher", "chaos", action="kill", target="replica_1", step=12), "kill replica_1 at step 12"),
        (
            event("launcher", "exit", replica_id="replica_1", rank=1, status=0, signal="SIGKILL", first=True),
            "SIGKILL",
        ),
        (
            event("launcher", "exit", replica_id="replica_1", rank=0, status=3, signal="", first=True),
            "exit status 3",
        ),
        (
            event("launcher", "spawn", replica_id="replica_1", life=2),
            "replica_1 is restarted (incarnation 2)",
        ),
        (
            event("lighthouse", "formed", quorum_id=(7 << 32) + 5, members=["a", {"replica_id": "b"}]),
            "quorum 5: a, b",
        ),
        (
            event("replica_2.1", "fetched", step=9, size_bytes=2e6, seconds=0.5),
            "replica_2.1 fetched the state of step 9: 2.0 MB, 4 MB/s",
        ),
        (event("replica_2.1", "fetched", step=9, size_bytes=80, seconds=0.5), "step 9: 0.1 kB"),
        (
            event(
                "launcher", "exit", replica_id="a", rank=0, status=1, first=True, last_line="OSError: no data"
            ),
            "a.0 died (exit status 1): OSError: no data",
        ),
        (event("lighthouse", "announce", text="total loss: all"), "total loss: all"),
        (event("replica_0.0", "fatal", reason="no disk"), "replica_0.0 failed: no disk"),
    ],
)
def test_notable_events_get_a_message(seen: Event, words: str) -> None:
    assert words in (message_of(seen) or "")


@pytest.mark.parametrize(
    "seen",
    [
        event("replica_0.0", "commit", step=3),
        event("replica_0.0", "announce", text="the same, heard by a member"),
        event("launcher", "exit", replica_id="replica_1", rank=0, status=0, signal="SIGKILL", first=False),
        event("launcher", "spawn", replica_id="replica_1", life=1),
        event("replica_0.0", "a kind of tomorrow"),
    ],
)
def test_other_events_get_no_message(seen: Event) -> None:
    assert message_of(seen) is None


def progress() -> RunHistory:
    history = RunHistory()
    history.add(event("launcher", "run", groups=["replica_0", "replica_1"]))
    run = history.progress
    run.step = 7
    run.replicas["replica_0"] = ReplicaProgress(
        "replica_0", Activity.TRAINING, step=7, loss=3.25, quorum_id=(9 << 32) + 4
    )
    return history


@pytest.mark.parametrize("terminal", [True, False])
def test_the_run_has_one_status_line_on_a_terminal_and_in_a_log(terminal: bool) -> None:
    output = io.StringIO()
    console = Console(file=output, force_terminal=terminal, width=120)
    with View(console, steps=40) as view:
        view.say("hello")
        view.refresh(progress())
        view.refresh(progress())  # too soon: not again
    text = output.getvalue()
    assert "hello" in text and "3.2500" in text and "training" in text
    assert text.count("3.2500") == (2 if terminal else 1)  # a live status is drawn once more at its end
    assert "step 7/40, loss 3.2500, 1 of 2 groups training" in text
    assert "replica_1: starting" in text and "replica_0" not in text
    assert ("\x1b[" in text) == terminal


def test_a_log_gets_a_status_a_minute_and_each_event_at_once_with_its_time_of_day() -> None:
    output = io.StringIO()
    began = time.mktime((2026, 3, 1, 23, 59, 0, 0, 0, -1))
    with View(Console(file=output), steps=40) as view:
        for second in range(180):
            with (
                patch("time.time", return_value=began + second),
                patch("time.monotonic", return_value=second),
            ):
                view.refresh(progress() if second >= 10 else RunHistory())
                if second == 30:
                    view.show_event(Event("a", 0, began + 29.25, "warning", fields={"text": "careful"}))
    assert [line.partition(",")[0] for line in output.getvalue().splitlines()] == [
        "2026-03-01 23:59:10.000  step 7/40",
        "2026-03-01 23:59:29.250  a: careful",
        "2026-03-02 00:00:10.000  step 7/40",
        "2026-03-02 00:01:10.000  step 7/40",
    ]


@pytest.mark.parametrize("moment", [-1e18, 1e18, math.inf, math.nan])
def test_an_event_of_an_impossible_time_is_still_printed(moment: float) -> None:
    output = io.StringIO()
    with View(Console(file=output), None) as view:
        view.show_event(Event("a", 0, moment, "warning", fields={"text": "careful"}))
    assert output.getvalue().endswith("  a: careful\n")


def test_only_groups_that_differ_are_named_and_many_are_counted() -> None:
    output, history = io.StringIO(), progress()
    replicas = history.progress.replicas
    for index in range(1, 100):
        state = Activity.CATCHING_UP if index > 89 else Activity.TRAINING
        replicas[f"replica_{index}"] = ReplicaProgress(f"replica_{index}", state, step=7, loss=3.25)
    replicas["replica_5"] = ReplicaProgress("replica_5", Activity.LEFT, step=7, done=True)
    with View(Console(file=output, width=80), steps=None) as view:
        view.refresh(history)
    assert output.getvalue().partition("  ")[2] == (
        "step 7, loss 3.2500, 89 of 100 groups training; replica_5: finished at step 7;"
        " replica_90, replica_91, replica_92, replica_93 and 6 more: catching up\n"
    )


def test_syncs_are_shown_as_the_steps_between_them() -> None:
    output = io.StringIO()
    with View(Console(file=output, width=160), steps=400, steps_per_commit=20) as view:
        view.refresh(progress())
        view.show_event(Event("replica_1", 0, 1.0, "in_sync", fields={"step": 7}))
    assert "step 140/400, loss" in output.getvalue()
    assert "replica_1 is in sync again at step 140 (sync 7)" in output.getvalue()


def test_markup_in_a_message_is_shown_literally() -> None:
    output = io.StringIO()
    with View(Console(file=output, width=120), steps=None) as view:
        view.say("[rank0] said [red]stop[/red] [/nothing]")
    assert "[rank0] said [red]stop[/red] [/nothing]" in output.getvalue()


@pytest.mark.parametrize("done", [True, False])
def test_quorums_formed_as_groups_leave_after_the_last_step_are_not_shown(done: bool) -> None:
    output = io.StringIO()
    with View(Console(file=output, width=120), steps=None) as view:
        view.show_event(event("replica_0.0", "end", step=9, done=done))
        view.show_event(event("lighthouse", "formed", quorum_id=2, members=["replica_1"]))
        view.show_event(event("replica_1.0", "commit", step=10))
        view.show_event(event("lighthouse", "formed", quorum_id=3, members=["replica_1"]))
    assert ("quorum 2" in output.getvalue()) != done and "quorum 3" in output.getvalue()


def test_a_loss_that_a_script_reports_as_an_event_is_shown() -> None:
    output, history = io.StringIO(), progress()
    history.add(event("replica_0.0", "loss", value=1.5))
    history.add(event("replica_0.0", "commit", step=8, contributors=2))
    with View(Console(file=output, width=160), steps=None) as view:
        view.refresh(history)
    assert "step 8, loss 1.5000" in output.getvalue()


def slowdown_messages(*stages: tuple[int, int, float], **fields: Any) -> list[str]:
    """Each stage is five steps with a quorum id, a number of contributors and a duration. Quorum 0 is a ``scale``."""
    output, now, step = io.StringIO(), 0.0, 0
    with View(Console(file=output), None) as view:
        for quorum_id, groups, seconds in stages:
            if not quorum_id:
                view.show_event(event("launcher", "scale"))
            for number in range(5):
                now, step = now + seconds + 9 * (number == 0), step + 1
                for group in range(groups):  # The clocks of the hosts differ.
                    own = {"step": step, "quorum_id": quorum_id, "contributors": groups} | fields
                    view.show_event(Event(f"replica_{group}", 0, now + 50 * group, "commit", fields=own))
    return output.getvalue().splitlines()


def test_each_absence_that_slows_a_constant_batch_is_reported_once_with_its_factor() -> None:
    stages = [(1, 4, 0.3), (2, 3, 0.4), (3, 3, 0.4), (4, 2, 0.6), (5, 4, 0.3)]
    first, second = slowdown_messages(*stages, micro_batches=12)
    assert "3 of 4 groups" in first and "1.33 times as long (0.4 s instead of 0.3 s); a hot spare" in first
    assert "2 of 4 groups" in second and "2.00 times" in second
    assert not slowdown_messages(*stages)


@pytest.mark.parametrize(
    "stage",
    [(2, 4, 0.6), (1, 3, 0.6), (0, 3, 0.6), (2, 3, 0.31)],
    ids=["a spare took over", "a slow group stands by", "scaled down", "hardly slower"],
)
def test_other_changes_of_the_step_time_are_not_blamed_on_an_absence(stage: tuple[int, int, float]) -> None:
    assert not slowdown_messages((1, 4, 0.3), stage, micro_batches=12)


def shown(*events: Event, is_local: bool = True) -> list[str]:
    """Return the messages and the status of a recipe's run with the groups a and b. The last event happens now."""
    output, history = io.StringIO(), RunHistory()
    with (
        View(Console(file=output), None, figures=Figures()) as view,
        patch("time.time", lambda: events[-1].time),
    ):
        view.add_messages(LogPlace(Path("/run"), is_local).add)
        for one in (event("launcher", "run", groups=["a", "b"]), *events):
            history.add(one)
            view.show_event(one)
        view.refresh(history)
    return [line.partition("  ")[2] for line in output.getvalue().splitlines()]


def commits(groups: str, tokens: str = "data_tokens") -> list[Event]:
    """Three commits of 8,000 tokens, two seconds apart."""
    fields = {"contributed": True, "contributors": len(groups), "scalars": {"tokens": 32_000, tokens: 8_000}}
    return [
        Event(group, 0, 100.0 + 2 * step, "commit", fields={"step": step, **fields})
        for step in (1, 2, 3)
        for group in groups
    ]


@pytest.mark.parametrize(
    ("peaks", "mfu"),
    [
        ({"a": 4e3, "b": 6e3}, "MFU 40.0 %, "),
        ({"b": 5e3}, "MFU 40.0 %, "),
        ({"a": None, "b": 5e3}, ""),
        ({"b": None}, ""),
    ],
)
def test_the_status_of_a_recipe_has_the_figures_of_the_whole_job(peaks: dict[str, Any], mfu: str) -> None:
    plan = event("b", "plan", steps_wanted=13, steps_per_commit=1)
    logs = [
        event(f"{name}.2", "metrics", step=1, grad_norm=1.5, peak_tokens_per_s=peaks[name]) for name in peaks
    ]
    assert shown(plan, *logs, *commits("b")) == [
        f"step 3/13, 1 of 2 groups training, 20.0 s left; 4,000 tokens/s, {mfu}grad norm 1.5 at step 1; a: starting"
    ]


@pytest.mark.parametrize(("steps", "speed"), [(3, "4,000"), (4, "1,000")])
def test_a_pause_lowers_the_speed_unless_it_follows_the_last_step(steps: int, speed: str) -> None:
    (status,) = shown(event("a", "plan", steps_wanted=steps), *commits("ab"), Event("a", 0, 118.0, "built"))
    assert status.endswith(f"; {speed} tokens/s")


def test_the_weights_of_another_loop_are_not_shown_as_tokens() -> None:
    assert shown(*commits("ab", "tokens")) == ["step 3, 2 of 2 groups training"]


def test_a_plan_that_the_run_has_exceeded_is_not_shown() -> None:
    for planned, place in ((3, "step 3/3"), (2, "step 3")):
        schedule = event("a", "schedule", steps=planned, batches=2)
        assert shown(schedule, *commits("ab", "tokens"))[-1] == f"{place}, 2 of 2 groups training"


@pytest.mark.parametrize(("saving", "words"), [("ab", "2 of 2 groups busy"), ("a", "1 of 2 groups training")])
def test_groups_that_all_save_are_counted_as_busy(saving: str, words: str) -> None:
    events = [*commits("ab", "tokens"), *(event(name, "busy", step=3, activity="saving") for name in saving)]
    assert shown(*events) == [f"step 3, {words}; {', '.join(saving)}: busy"]
    history = RunHistory()
    for one in events:
        history.add(one)
    assert f"; {words}; " in _glance(report_of(history))


def test_the_step_goes_back_after_a_total_loss() -> None:
    loss = event("lighthouse", "announce", cause="total_loss", text="total loss: all")
    resumed = event("lighthouse", "formed", quorum_id=2, members=["a", "b"], base_step=1)
    assert shown(*commits("ab"), loss, resumed)[-1].startswith("step 1,")


def test_each_validation_is_printed_once_whichever_groups_report_it() -> None:
    reports = [("a", 4), ("a", 8), ("b", 4), ("b", 8), ("b", 12), ("b", 8), ("a", 8)]
    lines = shown(*(event(f"{name}.2", "validated", step=step, loss=2.5) for name, step in reports))
    assert lines == [f"validation loss 2.5000 at step {step}" for step in (4, 8, 12, 8)]


def test_figures_between_syncs_name_their_group() -> None:
    assert shown(
        event("a", "plan", steps_wanted=13, steps_per_commit=10),
        event("a", "validated", step=5, loss=2.5),
        event("b", "validated", step=5, loss=2.75),
        event("a", "metrics", step=7, grad_norm=float("nan")),
        *commits("ab"),
    ) == [
        "validation loss 2.5000 at step 5 (from a)",
        "validation loss 2.7500 at step 5 (from b)",
        "step 30/130, 2 of 2 groups training, 20.0 s left; 4,000 tokens/s, grad norm nan at step 7 (from a),"
        " validation loss 2.7500 at step 5 (from b)",
    ]


@pytest.mark.parametrize(
    ("is_local", "places"),
    [
        (True, ["/run/logs/a.0.log"]),
        (False, [f"hosts/{host}/logs/a.0.log in the run folder on {host}" for host in "xz"]),
    ],
)
def test_the_place_of_torchtitans_log_is_named_when_it_changes(is_local: bool, places: list[str]) -> None:
    adopted = event("launcher", "run", groups=["a", "b"], placed={"a": ["x"]})
    spawns = [event("launcher", "spawn", replica_id=name, hosts=[host]) for name, host in ("by", "az", "az")]
    assert [line.partition(": ")[2] for line in shown(adopted, *spawns, is_local=is_local)] == places


def test_only_a_group_that_has_trained_is_in_sync_again() -> None:
    start = [event("launcher", "spawn", replica_id="b", life=1), event("b", "in_sync", step=0)]
    lines = shown(*start, *commits("ab"), event("b", "in_sync", step=3))
    assert lines[:2] == ["b is in sync at step 0", "b is in sync again at step 3"]


def refused_run(folder: Path, before: list[Event], last_lines: list[str]) -> str:
    """Return the whole console of a run whose two groups exit with status 2."""
    output, history = io.StringIO(), RunHistory()
    console = Console(file=output)
    exits = [
        event("launcher", "exit", replica_id=name, status=2, first=True, last_line=cause)
        for name, cause in (("a", "no tokenizer"), ("b", "rank 1: no tokenizer"))
    ]
    with View(console, None) as view:
        for one in (event("launcher", "run", groups=["a", "b"]), *before, *exits):
            history.add(one)
            view.show_event(one)
    logs = {"logs/a.0": last_lines, "logs/b.0": last_lines}
    _conclude(folder, RunResult(history.summary(End(False, "", 2)), logs, False), console, view, True)
    return output.getvalue()


@pytest.mark.parametrize(
    "before", [[], [event(f"a.{n}", "fatal", status=2, reason="no tokenizer") for n in "01"]]
)
def test_a_mistake_in_the_configuration_is_printed_once(tmp_path: Path, before: list[Event]) -> None:
    cause, *rest = refused_run(tmp_path, before, ["torchft-plus: no tokenizer"]).splitlines()
    assert cause.endswith(": no tokenizer")
    assert list(filter(None, rest)) == [
        f"full log of a.0: {tmp_path}/logs/a.0.log",
        "Exit status 2: the trainer rejected its configuration.",
    ]
    assert json.loads((tmp_path / "summary.json").read_text())["reason"] == "no tokenizer"


def test_a_scripts_own_refusal_keeps_its_context(tmp_path: Path) -> None:
    assert refused_run(tmp_path, [], ["usage: train.py", "no tokenizer"]).count("usage: train.py") == 1


def test_a_refusal_after_the_first_step_has_the_whole_report(tmp_path: Path) -> None:
    text = refused_run(tmp_path, commits("ab"), ["torchft-plus: no tokenizer"])
    assert "NOT FINISHED (no tokenizer)" in text and "Failure 2" in text and "last lines of b.0" in text


@pytest.mark.parametrize(
    ("backend", "is_seen", "place"),
    [
        ("slurm", True, "{folder}/hosts/h/logs/a.0.log"),
        ("ssh", True, "{folder}/hosts/h/logs/a.0.log"),
        ("ssh", False, "hosts/h/logs/a.0.log in the run folder on h"),
        ("agents", False, "hosts/h/logs/a.0.log in the run folder on h"),
        ("monarch", False, "hosts/h/logs/a.0.log in the run folder on h"),
        ("kubernetes", False, "the lines with [a.0] in the output of h, if your cluster collects logs"),
    ],
)
def test_the_summary_names_a_hosts_log_where_it_is(
    tmp_path: Path, backend: BackendName, is_seen: bool, place: str
) -> None:
    if is_seen:
        (tmp_path / "hosts/h/logs").mkdir(parents=True)
        (tmp_path / "hosts/h/logs/a.0.log").touch()
    output = io.StringIO()
    console = Console(file=output)
    result = RunResult(RunHistory().summary(End(False, "")), {"hosts/h/logs/a.0": ["oops"]}, False)
    _conclude(tmp_path, result, console, View(console, None), True, traits=BACKENDS[backend])
    assert f"last lines of a.0 (full log: {place.format(folder=tmp_path)}):\n  oops" in output.getvalue()


def test_torchtitans_log_is_named_by_the_command_that_shows_it() -> None:
    place = LogPlace(Path("/run"), False, "kubectl logs demo")
    message = place.add(event("launcher", "run", groups=["a"], placed={"a": ["h"]}))
    assert message == "TorchTitan's own log (one for each rank): kubectl logs demo | grep -F '[a.0]'"
    assert place.add(event("launcher", "spawn", replica_id="a", hosts=["other"])) is None
