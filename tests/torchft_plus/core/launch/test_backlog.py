"""A launcher adopts a run from a skim of its logs, and ends with the verdict that all events give."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from lighthouse.history.event import Event, line_of
from lighthouse.history.summary import End
from torchft_plus.core.launch.events.backlog import Backlog
from torchft_plus.core.launch.events.event_folder import read_history

STEPS = 3_000


def step_of(group: str, step: int) -> list[Event]:
    fields = {"step": step, "quorum_id": 1}
    return [
        Event(group, 0, step, "commit", fields=fields | {"contributed": True, "contributors": 2}),
        Event(group, 0, step, "digest", fields=fields | {"digest": group if step == 7 else "equal"}),
    ]


def append(folder: Path, events: list[Event]) -> None:
    with (folder / "events" / f"{events[0].replica_id}.0.jsonl").open("ab") as file:
        file.writelines(map(line_of, events))


@pytest.mark.slow
def test_old_steps_are_read_later_even_if_their_log_grows_and_rotates(tmp_path: Path) -> None:
    (tmp_path / "events").mkdir()
    for group in "ab":
        append(tmp_path, [Event(group, 0, 0, "start", fields={"incarnation": f"{group}1"})])
        append(tmp_path, [event for step in range(1, STEPS) for event in step_of(group, step)])
    backlog, end = Backlog(tmp_path), End(True, "")
    history = backlog.history
    assert [(one.logged_incarnation, one.step) for one in history.progress.replicas.values()] == [
        ("a1", STEPS - 1),
        ("b1", STEPS - 1),
    ]
    assert history.summary(end).digests.compared < STEPS / 2

    (tmp_path / "events/a.0.jsonl").rename(tmp_path / "events/a.0.jsonl.1")
    for group in "ab":
        append(tmp_path, events := step_of(group, STEPS))
        for event in events:
            history.add(event)
            backlog.add(event)
    backlog.work(math.inf)
    summary = history.summary(end)
    assert (summary.digests.compared, summary.digests.first_unequal_step) == (STEPS, 7)
    assert summary == read_history(tmp_path).summary(end)
