from __future__ import annotations

import io
from typing import Any

import pytest
from rich.console import Console

from lighthouse.history.event import Event
from lighthouse.history.progress import Activity, ReplicaProgress
from lighthouse.history.run import RunHistory
from torchft_plus.launch.display.view import View, message_of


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
        "replica_0", Activity.TRAINING, step=7, loss=3.25, quorum_id=(9 << 32) + 4, participants=2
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


def test_only_groups_that_differ_are_named_and_many_are_counted() -> None:
    output, history = io.StringIO(), progress()
    replicas = history.progress.replicas
    for index in range(1, 100):
        state = Activity.CATCHING_UP if index > 89 else Activity.TRAINING
        replicas[f"replica_{index}"] = ReplicaProgress(f"replica_{index}", state, step=7, loss=3.25)
    replicas["replica_5"] = ReplicaProgress("replica_5", Activity.LEFT, step=7, done=True)
    with View(Console(file=output, width=80), steps=None) as view:
        view.refresh(history)
    assert output.getvalue().partition(" s  ")[2] == (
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
