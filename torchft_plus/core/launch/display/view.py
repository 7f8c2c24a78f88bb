"""The launcher's display: a status line for the run, and a message for each notable event."""

from __future__ import annotations

import io
import math
import re
import time
from collections.abc import Callable
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Protocol, cast

from rich.console import Console
from rich.live import Live
from rich.text import Text

from lighthouse.common import exit_status
from lighthouse.common.deadlines import LOGS_AT_EXIT_S
from lighthouse.common.event_schema import StoreState
from lighthouse.common.io_queue import IoQueue
from lighthouse.common.state_ways import COMMUNICATOR, describe_way
from lighthouse.core.ids import quorum_number
from lighthouse.history.event import Event
from lighthouse.history.exits import death_of, is_end_of_data, is_order_to_reload
from lighthouse.history.faults import is_planned_stop
from lighthouse.history.lost_steps import LostSteps
from lighthouse.history.model_reservations import Announcer, known_so_far, labels_of
from lighthouse.history.nodes import Nodes
from lighthouse.history.programs import Programs
from lighthouse.history.progress import CONNECTED, Activity, ReplicaProgress, RunProgress, head_count
from lighthouse.history.run import RunHistory
from lighthouse.history.slowdown import Slowdown
from lighthouse.history.stack_text import REQUESTED, stacks_message
from lighthouse.history.step_unit import StepUnit
from lighthouse.history.stragglers import slow_message
from lighthouse.history.suspects import Suspects
from lighthouse.history.units import count_of, duration, first_few, percent, transfer
from torchft_plus.core.launch.cluster.exit_cause import shortened
from torchft_plus.core.launch.display.echo import Echo
from torchft_plus.core.launch.display.launcher_page import LauncherPage
from torchft_plus.core.launch.display.scheduler_messages import SchedulerMessages

_REFRESH_EVERY_S = 0.5
_PLAIN_LINE_EVERY_S = 60.0
_MOST_MEMBERS = 8
_MODEL_STYLE = "bold red"
_SINGLE_STEPS = StepUnit()
_NO_NODES = Nodes()

_STARTS = {
    "standby": "is taken over by its standby",
    "rank": "continues with one new rank",
    "successor": "continues on its new hosts",
}
_STYLES = {
    Activity.LOST: "red",
    Activity.SUSPECT: "red",
    Activity.FROZEN: "magenta",
    Activity.RESTARTING: "red",
    Activity.WAITING_FOR_HOST: "red",
    Activity.LEFT: "dim",
}


def message_of(
    event: Event, unit: StepUnit = _SINGLE_STEPS, is_new: bool = False, nodes: Nodes = _NO_NODES
) -> str | None:
    """Return the message for an event, or None if the event is not worth showing.

    Args:
        event: an event from any log.
        unit: what a commit stands for.
        is_new: whether the event's group has yet to take its first step in this run.
        nodes: those of the run's hosts.
    """
    event = unit.reworded(event)
    who = event.replica_id
    match event.kind:
        case "chaos" if is_planned_stop(event):
            return f"planned stop: {event.subject} is asked to save and leave"
        case "fatal" if is_end_of_data(event):
            return event.text("reason") if event.group_rank == 0 else None
        case "fatal" if is_order_to_reload(event):
            return f"{who}: {event.text('reason')}"
        case "store" if event.text("state") == StoreState.DROPPED:
            return f"the Lighthouse continues without its store: {event.text('reason')}"
        case "exit" if is_end_of_data(event):
            return None
        case "chaos":
            at = f" at {unit.name(event.integer('step'))}" if event.integer("step") else ""
            return f"injected: {event.text('action')} {event.text('target')}{at}"
        case "exit":
            return _exit_message(event)
        case "killing" if event.text("cause") != "suspect":  # The event "repair" has said why.
            return f"{event.subject} is killed: {event.text('reason')}"
        case "took_over":
            return f"{who} takes over the job's output from {event.text('previous')}"
        case "spawn" if event.integer("life", 1) > 1:
            how = _STARTS.get(event.text("start"), "is restarted")
            return f"{event.subject} {how} (incarnation {event.integer('life')})"
        case "standby" if event.text("state") != "started":
            return f"the standby of {event.subject} is {event.text('state')}{_because(event)}"
        case "zygote" if event.text("state") != "ready":
            return f"the zygote is {event.text('state')}{_because(event)}; until there is one, ranks start more slowly"
        case "worker":
            return _worker_message(event)
        case "host":
            label = nodes.current_label if event.text("state") == "added" else nodes.label
            return f"host {label(event.text('host'))} is {event.text('state')}{_because(event)}"
        case "host_check":
            outcome = "passed" if event.fields.get("passed") else "failed"
            return f"host {nodes.label(event.text('host'))} has {outcome} its check{_because(event)}"
        case "migration":
            return event.text("text")
        case "answer" if event.text("order") not in ("stacks", "drain"):
            return f"{'not scaling, because ' if event.fields.get('refused') else ''}{event.text('text')}"
        case "stacks" if event.text("cause") != REQUESTED:
            return stacks_message(event, nodes)
        case "slow":
            return slow_message(event)
        case "run" if event.fields.get("adopted"):
            return "this launcher takes over the groups of an earlier one"
        case "ordered":
            return f"{who} was asked by an operator to {'leave its hosts' if event.text('order') == 'drain' else 'stop'}"
        case "formed":
            members = _member_names(event.fields.get("members"))
            return f"quorum {quorum_number(event.integer('quorum_id'))}: {members}{_because(event)}"
        case "fetched":
            size = transfer(event.number("size_bytes"), event.number("seconds"))
            if event.text("way") == COMMUNICATOR:
                size += f", {describe_way(COMMUNICATOR, event.text('why'))}"
            return f"{who}.{event.group_rank} fetched the state of {unit.name(event.integer('step'))}: {size}"
        case "in_sync":
            return f"{who} is in sync{'' if is_new else ' again'} at {unit.name(event.integer('step'))}"
        case "refused":
            return f"{who} did not commit {unit.name(event.integer('step'))}: {event.text('reason')}"
        case "announce" if who == "lighthouse":
            return event.text("text")
        case "away":
            return f"{who} is {event.text('activity')}: the other groups continue without it if they can"
        case "nonfinite":
            step = event.integer("step")
            if event.text("outcome") not in ("", "dropped"):
                return f"{who}: {event.text('text')}"
            times = event.integer("in_a_row")
            return f"{who}: gradients of {unit.name(step)} are not finite, so its batch is dropped ({times} in a row)"
        case "warning" | "not_saved" | "spike":
            return f"{who}: {event.text('text')}"
        case "fatal":
            return f"{who}.{event.group_rank} failed: {event.text('reason')}"
        case _:
            return None


def _plan_message(event: Event) -> str:
    steps, batches, size = (event.integer(name) for name in ("steps", "batches", "batch_size"))
    length = count_of(steps, "step") if steps else "an open number of steps"
    samples = f"{count_of(batches * size, 'sample')} ({batches} x {size})"
    batch = samples if size else count_of(batches, "batch", "batches")
    return f"training for {length} with a global batch of {batch}"


def _because(event: Event) -> str:
    return f" ({event.text('reason')})" if event.text("reason") else ""


def _exit_message(event: Event) -> str | None:
    if not (event.fields.get("first") or event.fields.get("out_of_memory")):
        return None
    last_line = event.text("last_line")
    return death_of(event) + (f": {last_line}" if last_line else "")


def _worker_message(event: Event) -> str | None:
    name = f"worker {event.text('name')}"
    state = event.text("state")
    last_line = event.text("last_line")
    if failure := event.text("failure"):
        sequel = " and is given up" if state == "given_up" else ""
        detail = f": {last_line}" if last_line else ""
        return f"{name} {failure}{sequel}{detail}"
    if state == "starting" and event.integer("life") > 1:
        return f"{name} is restarted (incarnation {event.integer('life')})"
    return f"{name} has finished" if state == "finished" else None


def _member_names(members: object) -> str:
    names: list[str] = []
    if isinstance(members, list):
        for member in cast(list[object], members):
            name = cast(dict[str, Any], member).get("replica_id") if isinstance(member, dict) else member
            names.append(str(name).partition("/")[0])
    return f"{len(names)} groups" if len(names) > _MOST_MEMBERS else ", ".join(names) or "no members"


def _notes(history: RunHistory) -> list[str]:
    progress = history.progress
    left_s = history.eta_s(time.time())
    notes = [f"{progress.skips} skipped"] if progress.skips else []
    notes += [f"{name} is slow ({percent(share)} of a step)" for name, share in history.charts.slow().items()]
    return notes + ([] if not left_s else [f"{duration(left_s)} left"])


def _why_waiting(history: RunHistory, replica_id: str) -> str:
    replica = history.progress.replicas[replica_id]
    if replica.state is not Activity.WAITING_FOR_HOST:
        return ""
    reason = history.record.nodes.why_lacking(replica.hosts)
    return f" ({reason})" if reason else ""


class _IgnoresErrors(io.FileIO):
    def write(self, data: Any, /) -> int:
        try:
            return super().write(data) or len(data)
        except OSError:
            return len(data)


def standard_console() -> Console:
    """Return a console on standard output that ignores write errors, so a closed terminal or full disk ends no run."""
    raw = io.BufferedWriter(_IgnoresErrors(1, "w", closefd=False))
    return Console(file=io.TextIOWrapper(raw, errors="replace"))


class TrainerFigures(Protocol):
    """Collects what a front end's own events say about the training, such as its speed."""

    def add(self, event: Event, unit: StepUnit) -> str | None:
        """Process an event. Return a message that replaces the event's usual one, or None."""
        ...

    def line(self, history: RunHistory, now_s: float) -> str:
        """Return a line for the status, or an empty string."""
        ...


class View:
    """Displays a run: messages, and below them a status that is redrawn on a terminal and printed periodically elsewhere.

    A thread does the printing, because the console may block. Leaving the ``with`` block waits for it.

    Args:
        console: where to display it.
        steps: the number of training steps in the run, if known.
        steps_per_commit: training steps per committed step, which is more than 1 in semi-synchronous training.
        figures: adds the trainer's own figures to the messages and the status.
    """

    def __init__(
        self,
        console: Console,
        steps: int | None,
        steps_per_commit: int = 1,
        figures: TrainerFigures | None = None,
    ) -> None:
        self._unit = StepUnit(steps_per_commit)
        self.page: LauncherPage | None = None
        self._echo: Echo | None = None
        self._message_sources: list[Callable[[Event], str | None]] = []
        self._figures = figures
        self._refusals = Refusals()
        self._lost_steps = LostSteps()
        self._new_groups: set[str] = set()
        """The groups that have been started, and have not yet done their part in a step."""
        self._console = console
        self._printer = IoQueue("view")
        self._dropped = 0
        """The messages for which the printer had no room since the last one that it took."""
        self._steps = steps
        self._plan = ""
        """The last message about a trainer's steps and batch. Each group reports the same."""
        self._began = time.time()
        self._shown_at = -math.inf
        self._announcer = Announcer()
        self._announced_at = 0.0
        self._skipped_step = 0
        self._slowdown = Slowdown()
        self._programs = Programs()
        self._nodes = Nodes()
        self._scheduler_messages = SchedulerMessages(self._nodes)
        self._suspects = Suspects(self._nodes)
        self._done_step: int | None = None
        """The step at which a script has finished, until a later step is committed."""
        self._live = (
            Live(console=console, auto_refresh=False, transient=True) if console.is_terminal else None
        )

    def __enter__(self) -> View:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._echo is not None:
            self._echo.close()
        for message in self._scheduler_messages.due(math.inf):
            self.say(message)
        self._printer.flush(LOGS_AT_EXIT_S)
        if self._live is not None:
            self._live.stop()
        if self.page is not None:
            self.page.close()

    def echo(self, folder: Path, is_local: bool) -> None:
        """Also show the script's own output, from the logs in this run folder."""
        self._echo = Echo(folder, is_local, self.say)

    def add_messages(self, source: Callable[[Event], str | None]) -> None:
        """Also print the message that ``source`` returns for an event, before the event's usual one."""
        self._message_sources.append(source)

    def has_shown_refusal(self, reason: str) -> bool:
        """Return whether a message has said that a trainer rejects its configuration for this reason."""
        return reason in self._refusals

    def say(self, text: str) -> None:
        """Print a message with the time."""
        self._print(time.time(), text)

    def show_event(self, event: Event) -> None:
        """Print an event's message, if it has one."""
        event = self._lost_steps.corrected(event)
        if self._echo is not None:
            self._echo.feed(event)
        self._unit = self._unit.after(event)
        self._nodes.add(event)
        for message in self._scheduler_messages.add(event):
            self._print(event.time, message)
        for source in self._message_sources:
            if added := source(event):
                self._print(event.time, added)
        if event.kind == "spawn" and event.integer("life") == 1:
            self._new_groups.add(event.subject)
        elif event.kind == "commit" and event.did_its_part:
            self._new_groups.discard(event.replica_id)
        text = message_of(event, self._unit, is_new=event.replica_id in self._new_groups, nodes=self._nodes)
        if self._refusals.is_repeated_by(event):
            text = None
        self._refusals.add(event)
        if self._figures is not None:
            text = self._figures.add(event, self._unit) or text
        text = self._slowdown.add(event) or self._programs.add(event) or text
        text = self._suspects.add(event) or text
        if event.kind == "batches_skipped":
            step = event.integer("step")
            if step > self._skipped_step + 1 or not self._skipped_step:
                text = f"from step {step} on, the batches of absent groups are skipped"
            self._skipped_step = max(self._skipped_step, step)
        elif event.kind == "schedule":
            self._steps = event.integer("steps") or self._steps
            text = _plan_message(event) if _plan_message(event) != self._plan else None
            self._plan = text or self._plan
        elif event.kind == "end" and event.fields.get("done"):
            self._done_step = event.integer("step")
        elif event.kind == "commit" and event.integer("step") > (self._done_step or 0):
            self._done_step = None
        # Finished groups leave one by one, and the shrinking quorums would read like failures.
        if text is not None and (self._done_step is None or event.kind != "formed"):
            self._print(event.time, text)

    def refresh(self, history: RunHistory) -> None:
        """Announce new reservations about the model and update the status, unless that was done very recently."""
        now = time.monotonic()
        progress = history.progress
        if self.page is not None:
            self.page.refresh(history, now)
        if now - self._announced_at >= _REFRESH_EVERY_S:
            self._announced_at = now
            for message in self._scheduler_messages.due(time.time()):
                self.say(message)
            for message in self._announcer.new_messages(history.record):
                self._print(time.time(), message, _MODEL_STYLE)
        if now - self._shown_at < (_REFRESH_EVERY_S if self._live is not None else _PLAIN_LINE_EVERY_S):
            return
        if self._live is not None:
            self._shown_at = now
            status = Text("\n").join(self._status(history))
            if codes := labels_of(one.as_json() for one in known_so_far(history.record)):
                status.append(f"\nreservations about the model: {first_few(codes)}", _MODEL_STYLE)
            self._printer.submit(partial(self._live.update, status, refresh=True), len(status))
        elif progress.step and not all(group.done for group in progress.included.values()):
            self._shown_at = now
            self._print(time.time(), "; ".join(line.plain for line in self._status(history)))

    def _status(self, history: RunHistory) -> list[Text]:
        """Return one line for the run, one for the trainer's figures, and one for each state in which groups differ."""
        progress = history.progress
        training = [group for group in progress.replicas.values() if not self._difference(group, progress)]
        steps = self._steps
        if history.steps_wanted and (self._unit.is_sync or not steps):
            steps = self._unit.steps(history.steps_wanted)
        # Only the record's step goes back.
        record = history.record
        step = record.step if record.total_losses else progress.step
        if record.open_loss is not None:
            step, _ = record.open_loss
        done = self._unit.steps(step)
        # A trainer's plan is an estimate, which Lightning's min_steps or a callback can exceed.
        parts = [f"step {done}/{steps}" if steps and done <= steps else f"step {done}"]
        if losses := [group.loss for group in training if group.loss is not None]:
            parts.append(f"loss {sum(losses) / len(losses):.4f}")
        states = (self._difference(group, progress) for group in progress.included.values())
        parts.append(head_count(state or Activity.TRAINING.value for state in states))
        others: dict[tuple[Activity, str], list[str]] = {}
        for replica in progress.included.values():
            if state := self._difference(replica, progress):
                others.setdefault((replica.state, state), []).append(replica.replica_id)
        figures = "" if self._figures is None else self._figures.line(history, time.time())
        return [
            Text(", ".join(parts + _notes(history))),
            *([Text(figures)] if figures else []),
            *(
                Text(
                    f"{first_few(names)}: {state}{_why_waiting(history, names[0])}",
                    style=_STYLES.get(activity, "yellow"),
                )
                for (activity, state), names in others.items()
            ),
        ]

    def _difference(self, replica: ReplicaProgress, progress: RunProgress) -> str:
        """Describe a group's state, or return an empty string if it is training with the others."""
        if replica.health.is_stuck and replica.state in (*CONNECTED, Activity.LOST):
            return "stuck"
        if replica.shown_state is Activity.TRAINING:
            return "waiting for other groups" if replica.health.waits else ""
        if replica.state is Activity.LEFT:
            if replica.is_out_of_data:
                how = "out of data"
            elif replica.done:
                how = "finished"
            else:
                how = "left"
            return f"{how} at step {self._unit.steps(replica.step)}"
        if replica.state is Activity.SUSPECT and (suspect := self._suspects.current.get(replica.replica_id)):
            return f"left out because of {suspect.cause}"
        return replica.shown_state.value

    def _time_label(self, moment: float) -> str:
        """Return the seconds since the start on a terminal. A log gets the local date and time, as in sacct and dmesg -T."""
        if self._live is not None:
            return f"{max(0.0, moment - self._began):7.2f} s"
        # An event's time comes from another host's clock, and may be out of any range.
        return datetime.fromtimestamp(min(max(0.0, moment), time.time())).isoformat(" ", "milliseconds")

    def _print(self, moment: float, text: str, style: str = "") -> None:
        gap = (
            f"--- {self._dropped} messages were dropped, because the output was blocked\n"
            if self._dropped
            else ""
        )
        line = Text(f"{gap}{self._time_label(moment)}  {text}", style)
        is_queued = self._printer.submit(partial(self._console.print, line, soft_wrap=True), len(line))
        self._dropped = 0 if is_queued else self._dropped + 1


class Refusals:
    """The reasons for which ranks have rejected their configuration before the run's first step.

    Every rank reports such a mistake, and the console shows it only once.
    """

    def __init__(self) -> None:
        self._reasons: set[str] = set()
        self._has_trained = False

    def __contains__(self, reason: str) -> bool:
        return _plain(reason) in self._reasons

    def add(self, event: Event) -> None:
        """Process an event from any log."""
        self._has_trained |= event.kind == "commit"
        if reason := self._reason_of(event):
            self._reasons.add(_plain(reason))

    def is_repeated_by(self, event: Event) -> bool:
        """Return whether an earlier event has given this event's reason."""
        reason = self._reason_of(event)
        return bool(reason) and reason in self

    def _reason_of(self, event: Event) -> str:
        if self._has_trained or event.integer("status") != exit_status.REFUSED:
            return ""
        if event.kind == "exit" and event.fields.get("first"):
            return event.text("last_line")
        return event.text("reason") if event.kind == "fatal" else ""


def _plain(reason: str) -> str:
    """Return a reason without the name of the rank that was the first to give it."""
    return shortened(re.sub(r"^rank \d+: ", "", reason))
