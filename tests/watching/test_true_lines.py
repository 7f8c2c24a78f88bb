"""The console, ``top`` and the summary on events whose truth is written out in the tests."""

from __future__ import annotations

import io
from typing import Any

import pytest
from rich.console import Console

from lighthouse.common import exit_status
from lighthouse.history.event import Event
from lighthouse.history.report import report_of
from lighthouse.history.run import RunHistory
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines
from lighthouse.page.metrics import exposition
from torchft_plus.core.launch.display.view import View
from torchft_plus.tools.commands.watching import _glance


class Run:
    """Two groups with a constant batch that have committed three steps. Events are a tenth of a second apart."""

    def __init__(self, has_launcher: bool = True, steps_per_commit: int = 1) -> None:
        self.events: list[Event] = []
        self.has_launcher = has_launcher
        self.quorum_id = 0
        self.add("launcher", "run", groups=["a", "b"], steps_per_commit=steps_per_commit)
        self.start("ab", life=1)
        self.quorum("ab", base_step=0)
        for step in (1, 2, 3):
            self.commit("ab", step)

    def add(self, source: str, kind: str, **fields: Any) -> None:
        if self.has_launcher or source != "launcher":
            self.events.append(Event(source, 0, len(self.events) / 10, kind, fields=fields))

    def start(self, groups: str, life: int) -> None:
        for name in groups:
            self.add("launcher", "spawn", replica_id=name, life=life, incarnation=f"{name}{life}")
            self.add(name, "start", incarnation=f"{name}{life}")

    def quorum(self, groups: str, joiner: str = "", **fields: Any) -> None:
        self.quorum_id += 1
        fields |= {"quorum_id": self.quorum_id, "members": list(groups)}
        self.add("lighthouse", "formed", **fields)
        for name in groups:
            self.add(name, "quorum", in_sync=name != joiner, **fields)

    def commit(self, groups: str, step: int, **fields: Any) -> None:
        usual = {"quorum_id": self.quorum_id, "contributed": True, "contributors": 2, "micro_batches": 2}
        for name in groups:
            self.add(name, "commit", step=step, **usual | fields)

    def kill(self, groups: str) -> None:
        for name in groups:
            self.add("launcher", "exit", replica_id=name, first=True, signal="SIGKILL", host=f"host_{name}")

    def lose_all(self, base_step: int, heard_lost: int) -> None:
        self.kill("ab")
        self.start("ab", life=2)
        text = f"total loss: training resumes from step {base_step}, {heard_lost} steps are lost"
        self.add(
            "lighthouse", "announce", cause="total_loss", lost_steps=heard_lost, text=text, sentence=text
        )
        self.quorum("ab", base_step=base_step, reload=True, reason=text)
        self.commit("ab", base_step + 1)

    @property
    def history(self) -> RunHistory:
        history = RunHistory()
        for event in self.events:
            history.add(event)
        return history

    def console(self) -> str:
        output = io.StringIO()
        with View(Console(file=output), None) as view:
            for event in self.events:
                view.show_event(event)
            view.refresh(self.history)
        return output.getvalue()

    def states(self) -> dict[str, str]:
        return {group["replica_id"]: group["state"] for group in report_of(self.history)["groups"]}

    def summary(self, end: End | None = None) -> str:
        return "\n".join(summary_lines(self.history.summary(end)))


@pytest.mark.parametrize(
    ("base_step", "heard_lost", "window", "truth"),
    [
        (1, 1, 1, "2 steps are lost"),
        (2, 0, 1, "1 step is lost"),
        (2, 1, 1, "1 step is lost"),
        (1, 3, 1, "3 steps are lost"),
        (2, 0, 20, "20 steps are lost"),
    ],
)
def test_every_line_has_the_same_number_of_lost_steps(base_step, heard_lost, window, truth) -> None:
    run = Run(steps_per_commit=window)
    run.lose_all(base_step, heard_lost)
    decisions = [decision["text"] for decision in report_of(run.history)["decisions"]]
    lines = [*run.console().splitlines(), *run.summary(End(True, "")).splitlines(), *decisions]
    assert [f", {truth}" in line for line in lines if "resumes from" in line] == [True] * 4


def test_a_second_total_loss_counts_from_the_steps_that_were_taken_again() -> None:
    run = Run()
    run.lose_all(base_step=0, heard_lost=3)
    run.lose_all(base_step=0, heard_lost=0)
    assert run.console().count("from step 0, 1 step is lost") == 2


def test_a_total_loss_has_no_survivors() -> None:
    run = Run()
    run.lose_all(base_step=1, heard_lost=2)
    summary = run.summary(End(True, ""))
    assert summary.count("training started again  (step 2, no group had kept the state)") == 2
    assert "survivors" not in summary


def test_a_planned_stop_is_no_failure_but_a_crash_in_it_is() -> None:
    def stop(status_of_b: int) -> Run:
        run = Run()
        for name, status in (("a", 0), ("b", status_of_b)):
            run.add("launcher", "chaos", action="terminate", target=name, step=3, planned=True)
            run.add(name, "end", step=3, done=False)
            run.add(name, "left")
            run.add("launcher", "exit", replica_id=name, status=status, first=bool(status))
        run.start("ab", life=2)
        run.quorum("ab", base_step=3, reload=True)
        run.commit("ab", 4)
        return run

    assert stop(0).history.summary().failure_count == 0
    assert "planned stop: a is asked to save and leave" in stop(0).console()
    assert [failure.what for failure in stop(1).history.summary().failures] == ["b.0 died (exit status 1)"]
    later = stop(0)
    later.kill("a")
    assert later.history.summary().failure_count == 1


@pytest.mark.parametrize("has_launcher", [True, False])
def test_the_end_of_the_data_is_no_failure(has_launcher: bool) -> None:
    run, status = Run(has_launcher), exit_status.OUT_OF_DATA
    for name in "ab":
        run.add(name, "fatal", reason=f"{name} is out of data", status=status)
        run.add(name, "end", step=3, done=True, exiting=True)
        run.add("lighthouse", "lost", replica_id=name, incarnation=f"{name}1", left=False)
    run.add("launcher", "exit", replica_id="a", status=status, first=True, host="host_a")
    run.add("launcher", "stopping", replica_id="b")
    run.add("launcher", "exit", replica_id="b", status=status, first=False)
    run.add("launcher", "over", finished=False, status=status, exit_code=7)
    report = report_of(run.history)
    assert (report["exit_code"], report["failure_count"], report["hosts"]) == (7, 0, [])
    assert run.states() == {"a": "left", "b": "left"}
    text = run.console() + run.summary(End(False, "", status))
    assert "a is out of data" in run.console()
    assert not [word for word in ("Failure", "failed", "died", "crashed", "ended without") if word in text]


def test_a_group_that_awaits_its_proof_is_not_training() -> None:
    run = Run()
    run.kill("b")
    run.start("b", life=2)
    run.quorum("ab", joiner="b", base_step=3)
    run.add("b", "catching_up")
    run.commit("b", 4, contributed=False, unproven=True)
    assert run.states()["b"] == "catching up"
    run.add("b", "in_sync", step=4, unproven=True)
    assert run.states()["b"] == "awaiting its proof"
    run.commit("b", 5, contributed=False, unproven=True)
    run.quorum("ab", base_step=5)
    assert "1 of 2 groups training" in _glance(report_of(run.history))
    assert "1 of 2 groups training; b: awaiting its proof" in run.console()
    run.commit("b", 6, contributed=False)
    assert run.states() == {"a": "training", "b": "training"}


def test_a_group_that_adopts_a_quorum_within_a_validation_is_still_busy() -> None:
    run = Run()
    run.add("a", "busy", activity="validating")
    run.kill("b")
    run.quorum("a", base_step=3)
    assert "1 of 2 groups busy" in run.console()
    run.add("a", "busy", activity="")
    assert run.states()["a"] == "training"


def test_one_step_is_singular() -> None:
    run = Run()
    del run.events[-4:]
    run.add("a", "schedule", steps=1, batches=1)
    assert "training for 1 step with a global batch of 1 batch\n" in run.console()
    assert run.summary(End(True, "")).startswith("Run finished: 1 step committed")


@pytest.mark.parametrize("window", [1, 20])
def test_the_last_checkpoint_and_the_trainers_figures_are_shown(window: int) -> None:
    run = Run(steps_per_commit=window)
    assert [report_of(run.history)[key] for key in ("checkpoint", "grad_norm", "validation_loss")] == [
        None
    ] * 3
    run.add("a", "saved", step=2 * window, commit=2, name="good")
    saved_at = run.events[-1].time
    run.add("a", "saved", step=3 * window, commit=3, name="only the weights", resumable=False)
    run.add("b", "validated", step=2, loss=2.5)
    run.add("a", "metrics", step=2, grad_norm=9.0)
    run.add("b", "metrics", step=3, grad_norm=1.5)
    report = report_of(run.history, "job", now_s=saved_at + 30)
    assert report["checkpoint"] == {"step": 2 * window, "time": saved_at}
    assert (
        f"validation loss 2.5 at step 2; grad norm 1.5 at step 3; checkpoint of step {2 * window}, 30.0 s ago"
        in _glance(report)
    )
    metrics = exposition([report]).decode()
    for name, value in (("gradient_norm", 1.5), ("validation_loss", 2.5), ("checkpoint_step", 2.0 * window)):
        assert f'torchft_plus_{name}{{job_id="job"}} {value}' in metrics

    run.add("a", "metrics", step=4, grad_norm=float("nan"))
    assert "grad norm not finite at step 4" in _glance(report_of(run.history))


@pytest.mark.parametrize(
    ("kind", "fields", "is_recovering"),
    [("standby", {}, True), ("groups_ended", {"groups": ["b"]}, False), ("over", {"exit_code": 1}, False)],
)
def test_a_group_is_recovering_until_it_is_given_up(kind: str, fields: Any, is_recovering: bool) -> None:
    run = Run()
    run.kill("b")
    run.add("launcher", kind, **fields)
    assert [one["recovering"] for one in report_of(run.history)["failures"]] == [is_recovering]
