"""What people see while a run goes on: a live line a replica, and a sentence for everything that happens."""

from __future__ import annotations

import io
import time
from typing import Any, cast

from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from lighthouse.history.event import Event
from lighthouse.history.progress import Activity, ReplicaProgress, RunProgress
from lighthouse.history.run import RunHistory
from lighthouse.history.units import duration, percent, transfer
from torchft_plus.launch.launcher_page import LauncherPage

_REFRESH_S = 0.5
_PLAIN_LINE_S = 5.0
_LINES = 16

_STARTS = {"standby": "is taken over by its standby", "rank": "goes on with one new rank"}
_STYLES = {
    Activity.LOST: "red",
    Activity.TRAINING: "green",
    Activity.FROZEN: "magenta",
    Activity.RESTARTING: "red",
    Activity.LEFT: "dim",
}


def sentence_of(event: Event, unit: str = "step") -> str | None:
    """What an event means, for people; None for those that only matter to the machine.

    Args:
        event: of any log.
        unit: what a committed step is: "step" or "sync".
    """
    who = event.replica_id
    match event.kind:
        case "chaos":
            at = f" at {unit} {event.integer('step')}" if event.integer("step") else ""
            return f"injected: {event.text('action')} {event.text('target')}{at}"
        case "exit":
            return _exit_sentence(event)
        case "spawn" if event.integer("life", 1) > 1:
            how = _STARTS.get(event.text("start"), "is started again")
            return f"{event.subject} {how} (life {event.integer('life')})"
        case "standby" if event.text("state") != "started":
            return f"the standby of {event.subject} is {event.text('state')}{_because(event)}"
        case "zygote" if event.text("state") != "ready":
            return f"the zygote is {event.text('state')}{_because(event)}; without one, ranks start cold"
        case "host":
            return f"host {event.text('host')} is {event.text('state')}{_because(event)}"
        case "run" if event.fields.get("adopted"):
            return "this launcher takes over the groups of an earlier one"
        case "ordered":
            return f"{who} is told by an operator to {'leave its hosts' if event.text('order') == 'drain' else 'stop'}"
        case "formed":
            names = _member_names(event.fields.get("members"))
            reason = event.text("reason")
            quorum = event.integer("quorum_id")
            return f"quorum {quorum}: {names}" + (f" ({reason})" if reason else "")
        case "fetched":
            size = transfer(event.number("size_bytes"), event.number("seconds"))
            return f"{who}.{event.group_rank} fetched the state of {unit} {event.integer('step')}: {size}"
        case "in_sync":
            return f"{who} is in sync again at {unit} {event.integer('step')}"
        case "refused":
            return f"{who} did not commit {unit} {event.integer('step')}: {event.text('reason')}"
        case "announce" if who == "lighthouse":
            return event.text("text")
        case "away":
            return f"{who} is {event.text('activity')}: the others go on without it if they can"
        case "nonfinite":
            step, times = event.integer("step"), event.integer("in_a_row")
            return f"{who}: gradients of {unit} {step} are not finite, its batch is lost ({times} in a row)"
        case "warning" | "not_saved":
            return f"{who}: {event.text('text')}"
        case "fatal":
            return f"{who}.{event.group_rank} failed: {event.text('reason')}"
        case _:
            return None


def _because(event: Event) -> str:
    return f" ({event.text('reason')})" if event.text("reason") else ""


def _exit_sentence(event: Event) -> str | None:
    replica_id, name = event.text("replica_id"), event.text("signal")
    if not event.fields.get("first"):
        return None
    how, said = name or f"exit status {event.integer('status')}", event.text("last_line")
    return f"{replica_id}.{event.integer('rank')} died ({how})" + (f": {said}" if said else "")


def _member_names(members: object) -> str:
    names: list[str] = []
    for member in cast(list[object], members) if isinstance(members, list) else []:
        name = cast(dict[str, Any], member).get("replica_id") if isinstance(member, dict) else member
        names.append(str(name).partition("/")[0])
    return ", ".join(names) or "nobody"


def _worth_a_line(progress: RunProgress) -> list[ReplicaProgress]:
    """All groups, or of very many those in trouble first."""
    replicas = list(progress.replicas.values())
    return (
        replicas
        if len(replicas) <= _LINES
        else sorted(replicas, key=lambda r: r.state is Activity.TRAINING)[:_LINES]
    )


def _notes(history: RunHistory) -> list[str]:
    progress, left_s = history.progress, history.eta_s(time.time())
    notes = [f"{progress.skips} skipped"] if progress.skips else []
    notes += [f"{len(progress.replicas) - _LINES} more groups"] if len(progress.replicas) > _LINES else []
    notes += [f"{name} is slow ({percent(share)} of a step)" for name, share in history.charts.slow().items()]
    return notes + ([] if left_s is None else [f"{duration(left_s)} left"])


class _Forgiving(io.FileIO):
    def write(self, data: Any, /) -> int:
        try:
            return super().write(data) or len(data)
        except OSError:
            return len(data)


def standard_console() -> Console:
    """Standard output; a terminal that was closed, or a full disk behind it, ends no run."""
    raw = io.BufferedWriter(_Forgiving(1, "w", closefd=False))
    return Console(file=io.TextIOWrapper(raw, errors="replace"))


class View:
    """Shows a run on a console: a live table on a terminal, plain lines elsewhere.

    Args:
        console: where to.
        steps: training steps at which the run ends, if known.
        steps_per_commit: training steps that a committed step stands for: more than 1 between two syncs.
    """

    def __init__(self, console: Console, steps: int | None, steps_per_commit: int = 1) -> None:
        self._steps_per_commit = steps_per_commit
        self.page: LauncherPage | None = None
        self._console = console
        self._steps = steps
        self._began = time.time()
        self._shown_at = 0.0
        self._done_step: int | None = None
        """The step at which a script has come to its end, until a later one is committed."""
        self._live = (
            Live(console=console, auto_refresh=False, transient=True) if console.is_terminal else None
        )

    def __enter__(self) -> View:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()
        if self.page is not None:
            self.page.close()

    def say(self, text: str) -> None:
        """Print a sentence with its time since the start."""
        self._print(time.time(), text)

    def see(self, event: Event) -> None:
        """Print the sentence of an event, if it has one."""
        text = sentence_of(event, "sync" if self._steps_per_commit > 1 else "step")
        if event.kind == "end" and event.fields.get("done"):
            self._done_step = event.integer("step")
        elif event.kind == "commit" and event.integer("step") > (self._done_step or 0):
            self._done_step = None
        # Groups that are done leave one by one, and the quorums of those who are still there would read like failures.
        if text is not None and (self._done_step is None or event.kind != "formed"):
            self._print(event.time, text)

    def refresh(self, history: RunHistory) -> None:
        """Show where every replica is, at most every so often."""
        now, progress = time.monotonic(), history.progress
        if self.page is not None:
            self.page.refresh(history, now)
        if now - self._shown_at < (_REFRESH_S if self._live is not None else _PLAIN_LINE_S):
            return
        self._shown_at = now
        if self._live is not None:
            self._live.update(self._table(progress, _notes(history)), refresh=True)
        elif progress.step:
            parts = [f"{r.replica_id} {r.state.value} {self._numbers(r)}" for r in _worth_a_line(progress)]
            self._print(time.time(), "; ".join([*parts, *_notes(history)]))

    def _numbers(self, replica: ReplicaProgress) -> str:
        loss = "" if replica.loss is None else f" loss {replica.loss:.4f}"
        step = replica.step * self._steps_per_commit
        return f"step {step}{loss} (one of {replica.participants})"

    def _table(self, progress: RunProgress, notes: list[str]) -> Table:
        table = Table(box=None, pad_edge=False, header_style="dim", caption="; ".join(notes))
        for name in ("replica", "state", "step", "loss", "quorum", "participants", "life"):
            table.add_column(name, justify="left" if name in ("replica", "state") else "right", min_width=6)
        of = f"/{self._steps}" if self._steps else ""
        for replica in _worth_a_line(progress):
            table.add_row(
                replica.replica_id,
                Text(replica.state.value, style=_STYLES.get(replica.state, "yellow")),
                f"{replica.step * self._steps_per_commit}{of}",
                "-" if replica.loss is None else f"{replica.loss:.4f}",
                str(replica.quorum_id or "-"),
                str(replica.participants),
                str(replica.lives),
            )
        return table

    def _print(self, moment: float, text: str) -> None:
        self._console.print(Text(f"{max(0.0, moment - self._began):7.2f} s  {text}"), soft_wrap=True)
