"""Who was absent, why, and how long the others stood still: folded from the event logs in bounded memory. Pure."""

from __future__ import annotations

from collections import deque

from lighthouse.history.event import Event
from lighthouse.history.faults import injected_kind
from lighthouse.history.stalls import Stalls
from lighthouse.history.timeline import Failure, Timeline

KEPT = 1_000
"""Of each kind of entry the summary has the last so many, and the number of all."""


class Absences:
    """See the module's docstring. ``unit``: what a committed step is, "step" or "sync"."""

    def __init__(self, unit: str) -> None:
        self.failures: deque[Failure] = deque(maxlen=KEPT)
        self.failure_count = 0
        self.healed: deque[Failure] = deque(maxlen=KEPT)
        """In the order of their ends, for whoever takes them out."""
        self.stalls = Stalls()
        self.longest_gap_s: float | None = None
        self.unit = unit
        self._step = self._quorum_id = 0
        self._has_launcher = False
        self._timelines: dict[str, Timeline] = {}
        self._committed_at: dict[str, float] = {}
        """Of the groups that are well."""
        self._contributed: dict[str, bool] = {}
        self._last_steps: dict[str, int] = {}
        self._in_sync: set[str] = set()
        """The groups that have got the others' state and have not failed since."""
        self._ending: set[str] = set()
        self._orders: dict[str, str] = {}
        """What an operator has told the present life of a group: "drain" or "stop"."""
        self._leaving: set[str] = set()
        self._left_out: dict[str, Event] = {}
        """Healthy groups that are missing from the newest quorum, each with the event that showed it."""
        self._last_trouble = (float("-inf"), "")
        self._began: float | None = None
        """When the first quorum was adopted."""

    @property
    def without_effect(self) -> list[Failure]:
        """Injected faults whose target has contributed to every step since. They were ordered, but did not strike."""
        last_step = max(self._last_steps.values(), default=0)
        return [
            one.failure
            for one in self._timelines.values()
            if one.failure.injected
            and one.failure.step + 1 < last_step == one.unaffected_step
            and not any(map(one.has, ("detected", "restarted", "woken")))
        ]

    @property
    def absent(self) -> list[str]:
        """The groups that had no part in the last step, or lacked the state at the end."""
        return sorted(self._not_contributing().difference(self.not_yet_counted))

    @property
    def not_yet_counted(self) -> list[str]:
        """The groups that were in sync and committed the last step, but have not contributed since they joined."""
        last_step = max(self._last_steps.values(), default=0)
        present = {name for name in self._in_sync if self._last_steps.get(name) == last_step}
        return sorted(present & self._not_contributing())

    def _not_contributing(self) -> set[str]:
        failed = {name for name, one in self._timelines.items() if one.healed_step is None and not one.busy}
        last_step = max(self._last_steps.values(), default=0)
        failed -= {failure.replica_id for failure in self.without_effect}
        failed |= {name for name, step in self._last_steps.items() if step < last_step}
        return failed | {name for name, ever in self._contributed.items() if not ever}

    def add(self, event: Event) -> None:
        """Fold one event in."""
        who = event.subject
        self._has_launcher |= event.replica_id == "launcher"
        if event.kind == "in_sync":
            self._in_sync.add(who)
        elif event.kind in ("start", "catching_up") and event.group_rank == 0:
            self._in_sync.discard(who)
        if event.kind == "commit":
            self._commit(event)
        elif event.kind == "quorum":
            self._quorum(event)
        elif who != "lighthouse" and not self._obeys(event, who):
            self._notice(event, who)
        for timeline in self._timelines.values():
            was_open = timeline.healed_step is None
            timeline.add(event)
            if was_open and timeline.healed_step is not None and not timeline.busy:
                self.healed.append(timeline.failure)

    def _obeys(self, event: Event, who: str) -> bool:
        """Follow an operator's orders. Returns True for the end of a life that was told to leave, which is no failure."""
        if event.kind == "ordered":
            self._orders[who] = event.text("order")
        elif event.kind in ("spawn", "start"):
            self._orders.pop(who, None)
            self._leaving.discard(who)
        elif event.kind == "left" or (event.kind == "lost" and event.fields.get("left")):
            self._leaving.add(who)
        elif event.kind == "end" and who in self._orders:
            if self._orders[who] == "drain" and self._open(who) is None:
                self._begin(event, f"{who} was drained", runs_on=True, is_planned=True)
            return True
        return False

    def _notice(self, event: Event, who: str) -> None:
        kind, absence = event.kind, self._open(who)
        # It is no failure that a busy group falls behind, but it is one that it ends.
        present = absence is None or (absence.busy and kind == "end")
        well = self._contributed.get(who) and present and who not in self._ending
        if kind == "spawn":
            if who in self._ending and self._open(who) is None:
                self._fail(event, f"{who} ended before its work was done", runs_on=False)
            self._contributed.setdefault(who, False)
            self._ending.discard(who)
        elif kind == "start" and not self._has_launcher:
            self._ending.discard(who)
        elif kind in ("fatal", "crashed") and not self._has_launcher:
            self._crash(event, who)
        elif kind == "stopping" or (kind == "end" and event.fields.get("done")):
            self._ending.add(who)
        elif (injected := injected_kind(event)) and injected.effect != "passes":
            self._fail(event, f"{event.text('target')} {injected.participle}", runs_on=False)
        elif kind == "exit" and event.fields.get("first"):
            self._exit(event, who)
        elif kind == "host" and who != event.replica_id and who not in self._ending:
            self._lose_host(event, who)
        elif kind == "busy":
            self._last_trouble = (event.time, f"{who} was busy")
        elif kind == "fault":
            self._last_trouble = (event.time, f"{who} reported a fault: {event.text('reason')}")
        elif kind == "away" and well:
            self._begin(event, f"{who} was {event.text('activity')}", runs_on=True, is_planned=True)
        elif kind == "lost" and well and not event.fields.get("left"):
            self._fail(event, f"{who} was counted out ({event.text('reason')})", runs_on=True)
        elif kind == "announce" and well and event.text("cause") == "failed_together":
            self._fail(event, f"{who} was evicted after repeated failures of its quorum", runs_on=True)
        elif kind in ("catching_up", "end") and well:
            self._fail(
                event,
                f"{who} was {'left behind' if kind == 'catching_up' else 'told to leave'}",
                runs_on=True,
            )
            self._timelines[who].comes_first = False
        if kind in ("start", "busy", "catching_up"):
            self._committed_at.pop(who, None)

    def _exit(self, event: Event, who: str) -> None:
        """An exit belongs to the failure that this life has not got over; it is the better reason if that was only a sign."""
        how = event.text("signal") or f"exit status {event.integer('status')}"
        what, timeline = f"{who}.{event.integer('rank')} died ({how})", self._open(who)
        if timeline is None or timeline.has("restarted") or timeline.busy:
            self._fail(event, what, runs_on=False)
        elif timeline.runs_on:
            timeline.failure.what = what
        self._timelines[who].failure.message = event.text("last_line")

    def _crash(self, event: Event, who: str) -> None:
        """Without a launcher, the ranks' own events stand in for ``exit``. The first rank to fail is the cause."""
        status, timeline = event.integer("status"), self._open(who)
        what = f"{who}.{event.group_rank} failed" + (f" (exit status {status})" if status else "")
        if timeline is None or timeline.has("program up") or timeline.busy:
            self._fail(event, what, runs_on=True)
        if not (failure := self._timelines[who].failure).message:
            failure.what, failure.message = what, event.text("reason")

    def _quorum(self, event: Event) -> None:
        """Note who is missing from a new quorum. The Lighthouse's events say why, but they may not be in this log."""
        self._began = self._began or event.time
        if event.integer("quorum_id") > self._quorum_id:
            self._quorum_id, members = event.integer("quorum_id"), set(event.texts("members"))
            missing = [name for name in self._committed_at if members and name not in members]
            self._left_out = dict.fromkeys(missing, event)

    def _fail_left_out(self) -> None:
        """The others have committed a step without these groups, and no event has explained it."""
        left_out, self._left_out = self._left_out, {}
        for who, quorum in left_out.items():
            is_leaving = who in self._leaving or who in self._ending or who in self._orders
            if self._open(who) is None and not is_leaving:
                sign = Event(who, 0, quorum.time, "")
                self._fail(sign, f"{who} dropped out of the quorum", runs_on=True)
                self._timelines[who].add(quorum)

    def _lose_host(self, event: Event, who: str) -> None:
        """The Lighthouse has mostly counted the group out before, and the host is the better reason."""
        what, timeline = f"{who} lost its host {event.text('host')}", self._open(who)
        if timeline is None or timeline.busy:
            self._fail(event, what, runs_on=False)
        elif timeline.runs_on:
            timeline.failure.what = what

    def _open(self, who: str) -> Timeline | None:
        timeline = self._timelines.get(who)
        return timeline if timeline is not None and timeline.healed_step is None else None

    def _fail(self, event: Event, what: str, runs_on: bool) -> None:
        self.failures.append(self._begin(event, what, runs_on))
        self.failure_count += 1

    def _begin(self, event: Event, what: str, runs_on: bool, is_planned: bool = False) -> Failure:
        who = event.subject
        if (before := self._open(who)) is not None:
            before.failure.failed_again = True
        failure = Failure(
            who, what, self._step, event.time, event.kind == "chaos", normal_step_s=self.stalls.normal_s
        )
        self._timelines[who] = Timeline(failure, self.unit, runs_on, busy=is_planned)
        self._committed_at.pop(who, None)
        self._in_sync.discard(who)
        return failure

    def _commit(self, event: Event) -> None:
        who, step = event.replica_id, event.integer("step")
        if self._left_out and event.integer("quorum_id") >= self._quorum_id:
            self._fail_left_out()
        # A slow first step is normal, because it compiles. One that had to be repeated counts like any other.
        if not self._last_steps and self._began is not None and event.integer("retries"):
            self._gap(step, self._began, event.time - self._began)
        self._step = self._last_steps[who] = step
        self._timelines = {
            name: one for name, one in self._timelines.items() if (one.healed_step or step) >= step
        }
        since = self._committed_at.pop(who, None)
        if event.did_its_part:
            self._contributed[who] = True
        if since is not None or (event.did_its_part and self._open(who) is None):
            self._committed_at[who] = event.time
        if since is not None:
            self._gap(step, since, event.time - since)

    def _gap(self, step: int, since: float, gap_s: float) -> None:
        failures = [timeline.failure for timeline in self._timelines.values()]
        for failure in failures:
            failure.gap_s = max(failure.gap_s or 0.0, gap_s)
        self.longest_gap_s = max(self.longest_gap_s or 0.0, gap_s)
        trouble = self._last_trouble[1] if self._last_trouble[0] >= since else ""
        self.stalls.add(step, gap_s, "; ".join(failure.what for failure in failures) or trouble)
