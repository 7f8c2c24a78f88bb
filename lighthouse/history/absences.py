"""Tracks which groups were absent, why, and how long the others stalled. Pure, with bounded memory."""

from __future__ import annotations

from collections import deque

from lighthouse.history.event import Event
from lighthouse.history.exits import death_of, is_end_of_data, is_order_to_reload, manner_of
from lighthouse.history.faults import injected_kind, is_planned_stop
from lighthouse.history.host_causes import HostCauses
from lighthouse.history.nodes import Nodes
from lighthouse.history.phases import OF_A_RECOVERY, Phases
from lighthouse.history.stalls import Stalls
from lighthouse.history.step_unit import StepUnit
from lighthouse.history.suspects import Suspects
from lighthouse.history.timeline import Failure, Timeline

KEPT = 1_000
"""The summary keeps this many recent entries of each kind, and the total count."""


def _plans_restart(event: Event) -> bool:
    """Return whether the launcher makes a group leave, to restart it elsewhere or on other code."""
    if event.kind == "migration":
        return event.text("state") == "leaving"
    return event.kind == "retired" or (event.kind == "slow" and event.text("action") == "replaced")


class Absences:
    """Derives failures and their timelines from events."""

    def __init__(self, unit: StepUnit, nodes: Nodes) -> None:
        self.failures: deque[Failure] = deque(maxlen=KEPT)
        self.failure_count = 0
        self.healed: deque[Failure] = deque(maxlen=KEPT)
        """Recovered failures, oldest first. The trace exporter consumes them."""
        self.stalls = Stalls()
        self.suspects = Suspects(nodes)
        self.longest_gap_s: float | None = None
        self.unit = unit
        self._step = self._quorum_id = 0
        self._has_launcher = False
        self._nodes = nodes
        self._host_causes = HostCauses(nodes)
        self._phases = Phases()
        self._stock_phases = Phases(ignored=OF_A_RECOVERY)
        self._own_hosts: dict[str, dict[int, str]] = {}
        """Without a launcher, the host that each rank of each group has logged."""
        self._timelines: dict[str, Timeline] = {}
        self._committed_at: dict[str, float] = {}
        """The time of each healthy group's last commit."""
        self._contributed: dict[str, bool] = {}
        self._last_steps: dict[str, int] = {}
        self._in_sync: set[str] = set()
        """The groups that have recovered the state and have not failed since."""
        self._ending: set[str] = set()
        self._orders: dict[str, str] = {}
        """The operator's order to each group's current incarnation: "drain" or "stop"."""
        self._leaving: set[str] = set()
        self._removed: set[str] = set()
        """The groups that the run no longer includes, because it was scaled down."""
        self._planned: set[str] = set()
        """The groups whose next start is no restart after a failure: the launcher has removed, moved or stopped them."""
        self._left_out: dict[str, Event] = {}
        """Healthy groups that are missing from the newest quorum, each with the event that showed it."""
        self._last_trouble = (float("-inf"), "")
        self._began: float | None = None
        """When the first quorum was adopted."""

    @property
    def without_effect(self) -> list[Failure]:
        """Injected faults whose target has contributed to every step since. They had no effect."""
        last_step = max(self._last_steps.values(), default=0)
        return [
            timeline.failure
            for timeline in self._timelines.values()
            if timeline.failure.injected
            and timeline.failure.step + 1 < last_step == timeline.unaffected_step
            and not any(map(timeline.has, ("detected", "restarted", "woken")))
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

    def cause_of(self, group: str) -> str:
        """Return why a group is absent, if the link tests, the scheduler or the kernel have said so."""
        if (suspect := self.suspects.current.get(group)) is not None:
            return suspect.cause
        if (timeline := self._open(group)) is not None:
            return self._host_causes.why_gone(group) or timeline.host_cause or timeline.memory_cause
        has_never_started = group not in self._host_causes.hosts
        return self._nodes.why_lacking(()) if has_never_started else ""

    def open_failure(self, group: str) -> Failure | None:
        """Return the failure or the planned absence from which a group has not returned."""
        timeline = self._open(group)
        return None if timeline is None else timeline.failure

    def open_failures(self) -> dict[str, Failure]:
        """Return ``open_failure`` for each group that has one."""
        return {group: failure for group in self._timelines if (failure := self.open_failure(group))}

    def _not_contributing(self) -> set[str]:
        failed = {
            name
            for name, timeline in self._timelines.items()
            if timeline.healed_step is None and not timeline.busy
        }
        last_step = max(self._last_steps.values(), default=0)
        failed -= {failure.replica_id for failure in self.without_effect}
        failed |= {name for name, step in self._last_steps.items() if step < last_step}
        return (failed | {name for name, ever in self._contributed.items() if not ever}) - self._removed

    def add(self, event: Event) -> None:
        """Process one event."""
        group = event.subject
        self._phases.add(event)
        self._stock_phases.add(event)
        self.suspects.add(event)
        self._has_launcher |= event.replica_id == "launcher"
        if event.kind == "in_sync":
            self._in_sync.add(group)
        elif event.kind in ("start", "catching_up") and event.group_rank == 0:
            self._in_sync.discard(group)
        if event.kind == "start" and not self._has_launcher:
            self._note_own_host(event)
        if event.kind == "commit":
            self._commit(event)
        elif event.kind == "quorum":
            self._quorum(event)
        elif event.kind == "scale":
            self._scale(set(event.texts("groups")))
        elif _plans_restart(event):
            self._planned.add(group)
        elif group != "lighthouse" and not self._track_orders(event, group):
            self._detect_absence(event, group)
        self._host_causes.add(event)
        for timeline in self._timelines.values():
            was_open = timeline.healed_step is None
            timeline.add(event)
            if was_open and timeline.healed_step is not None and not timeline.busy:
                self.healed.append(timeline.failure)

    def _note_own_host(self, start: Event) -> None:
        hosts = self._own_hosts.setdefault(start.subject, {})
        hosts[start.group_rank] = next(iter(start.texts("hosts")), "")
        if len(self._own_hosts) > KEPT:  # An unnamed group gets a new name at every restart.
            del self._own_hosts[next(iter(self._own_hosts))]

    def _only_host(self, group: str) -> str:
        hosts = set(self._host_causes.hosts.get(group) or self._own_hosts.get(group, {}).values())
        return hosts.pop() if len(hosts) == 1 else ""

    def _locate(self, group: str, host: str) -> None:
        """Name the host of the group's failure. A later event may replace it, like the cause, with a more specific one."""
        if host:
            self._timelines[group].failure.host = self._nodes.machine(host)

    def _scale(self, wanted: set[str]) -> None:
        removed = self._contributed.keys() - wanted
        for group in removed - self._removed:
            self._timelines.pop(group, None)
            self._planned.add(group)
        for group in (wanted - self._contributed.keys()) | (wanted & self._removed):
            self._contributed[group] = False
        self._removed = removed

    def _track_orders(self, event: Event, group: str) -> bool:
        """Track operator orders. Return True if the event is an ordered exit or the end of the data, which is not a failure."""
        if event.kind == "ordered":
            self._orders[group] = event.text("order")
        elif event.kind == "gave_up" and group != "lighthouse":
            self._orders[group] = "stop"
        elif is_planned_stop(event):
            self._orders[group] = "stop"
            self._planned.add(group)
            self._ending.add(group)
            return True
        elif is_end_of_data(event):
            self._ending.add(group)
            return True
        elif is_order_to_reload(event):
            return True
        elif event.kind in ("spawn", "start"):
            self._orders.pop(group, None)
            self._leaving.discard(group)
        elif event.kind == "left" or (event.kind == "lost" and event.fields.get("left")):
            self._leaving.add(group)
        elif event.kind == "end" and group in self._orders:
            if self._orders[group] == "drain" and self._open(group) is None:
                self._begin(event, f"{group} was drained", runs_on=True, is_planned=True)
            return True
        return False

    def _detect_absence(self, event: Event, group: str) -> None:
        kind = event.kind
        absence = self._open(group)
        # A busy group may fall behind, but its exit is still a failure.
        present = absence is None or (absence.busy and kind == "end")
        healthy = self._contributed.get(group) and present and group not in self._ending
        if kind == "spawn" and event.integer("life") == 1 and group in self._ending:
            self._contributed.setdefault(group, False)  # A forked rank's events can overtake this one.
        elif kind == "spawn":
            if group in self._planned:
                self._planned.remove(group)
                self._contributed[group] = False
            elif group in self._ending and self._open(group) is None:
                self._fail(event, f"{group} exited before training finished", runs_on=False)
            self._contributed.setdefault(group, False)
            self._ending.discard(group)
        elif kind == "start" and not self._has_launcher:
            self._ending.discard(group)
        elif kind in ("fatal", "crashed") and not self._has_launcher:
            self._crash(event, group)
        elif kind == "stopping" or (kind == "end" and event.fields.get("done")):
            self._ending.add(group)
        elif (injected := injected_kind(event)) and injected.effect != "passes":
            self._fail(event, f"{event.text('target')} {injected.participle}", runs_on=False)
        elif kind == "suspect" and self.suspects.concerns_group(event) and group not in self._ending:
            self._suspect(event, group)
        elif kind == "killing" and event.text("cause") == "suspect":
            pass  # A repair is part of the absence.
        elif kind == "killing" or (kind == "exit" and event.fields.get("first")):
            self._exit(event, group)
        elif kind == "exit" and event.fields.get("out_of_memory"):
            self._later_out_of_memory(event, group)
        elif kind == "host" and group != event.replica_id and group not in self._ending:
            self._lose_host(event, group)
        elif kind == "busy":
            self._last_trouble = (event.time, f"{group} was busy")
        elif kind == "fault":
            self._last_trouble = (event.time, f"{group} reported a fault: {event.text('reason')}")
        elif kind == "away" and healthy:
            self._begin(event, f"{group} was {event.text('activity')}", runs_on=True, is_planned=True)
        elif kind == "lost" and healthy and not event.fields.get("left"):
            self._fail(event, f"{group} was evicted ({event.text('reason')})", runs_on=True)
        elif kind == "announce" and healthy and event.text("cause") == "failed_together":
            self._fail(event, f"{group} was evicted after repeated failures of its quorum", runs_on=True)
        elif kind in ("catching_up", "end") and healthy:
            self._fail(
                event,
                f"{group} was {'left behind' if kind == 'catching_up' else 'asked to leave'}",
                runs_on=True,
                has_left=kind == "end",
            )
            self._timelines[group].comes_first = False
        if kind in ("start", "busy", "catching_up"):
            self._committed_at.pop(group, None)

    def _suspect(self, event: Event, group: str) -> None:
        """Start a failure at the first failed test. Further tests, and those after a repair, only add to it."""
        suspect = self.suspects.current[group]
        what = f"{group} was left out ({suspect.cause})"
        timeline = self._open(group)
        # An eviction or a missed quorum may have been logged first.
        is_vague = (
            timeline is not None and timeline.runs_on and not (timeline.busy or timeline.has("program up"))
        )
        if timeline is None or not (timeline.is_suspect or is_vague):
            self._fail(event, what, runs_on=True)
        timeline = self._timelines[group]
        timeline.is_suspect = True
        timeline.describe(what)
        timeline.failure.evidence = suspect.evidence
        self._locate(group, suspect.nodes[0] if len(suspect.nodes) == 1 else "")

    def _exit(self, event: Event, group: str) -> None:
        """Attach an exit to the incarnation's open failure, replacing a less specific cause, or start a new failure."""
        what = death_of(event)
        timeline = self._open(group)
        if event.kind == "killing":
            what = f"{group} {'hung and ' * (event.text('cause') == 'hung')}was killed by the launcher"
        if timeline is None or timeline.has("restarted") or timeline.busy or timeline.is_suspect:
            self._fail(event, what, runs_on=False)
        elif timeline.runs_on:
            timeline.describe(what)
        timeline = self._timelines[group]
        timeline.names_rank = timeline.failure.what == what
        timeline.has_left = False
        self._locate(group, event.text("host"))
        timeline.failure.message = event.text("last_line") or event.text("reason")
        if event.fields.get("out_of_memory"):
            timeline.memory_cause = manner_of(event)

    def _later_out_of_memory(self, event: Event, group: str) -> None:
        """The ranks that lose the victim may be reported before it."""
        timeline = self._open(group)
        if (
            timeline is not None
            and timeline.names_rank
            and not (timeline.memory_cause or timeline.has("restarted"))
        ):
            timeline.describe(death_of(event))
            self._locate(group, event.text("host"))
            timeline.memory_cause = manner_of(event)

    def _crash(self, event: Event, group: str) -> None:
        """Without a launcher, the ranks' own events stand in for ``exit``. The first rank to fail is the cause."""
        status = event.integer("status")
        timeline = self._open(group)
        what = f"{group}.{event.group_rank} failed" + (f" (exit status {status})" if status else "")
        if timeline is None or timeline.has("program up") or timeline.busy or timeline.is_suspect:
            self._fail(event, what, runs_on=True)
        if not (failure := self._timelines[group].failure).message:
            failure.what, failure.message = what, event.text("reason")
            self._locate(group, self._own_hosts.get(group, {}).get(event.group_rank, ""))

    def _quorum(self, event: Event) -> None:
        """Record the groups missing from a new quorum. The Lighthouse's events say why, but they may not be in this log."""
        self._began = self._began or event.time
        if event.integer("quorum_id") > self._quorum_id:
            self._quorum_id, members = event.integer("quorum_id"), set(event.texts("members"))
            missing = [name for name in self._committed_at if members and name not in members]
            self._left_out = dict.fromkeys(missing, event)

    def _fail_left_out(self) -> None:
        """The other groups have committed a step without these groups, and no event explains why."""
        left_out = self._left_out
        self._left_out = {}
        for group, quorum in left_out.items():
            is_leaving = group in self._leaving or group in self._ending or group in self._orders
            if self._open(group) is None and not is_leaving:
                sign = Event(group, 0, quorum.time, "")
                self._fail(sign, f"{group} dropped out of the quorum", runs_on=True)
                self._timelines[group].add(quorum)

    def _lose_host(self, event: Event, group: str) -> None:
        """Record a lost host. It replaces the less specific cause if the Lighthouse has already evicted the group."""
        what = f"{group} lost its host {self._nodes.label(event.text('host'))}"
        timeline = self._open(group)
        if timeline is None or timeline.busy or timeline.is_suspect:
            self._fail(event, what, runs_on=False)
        elif timeline.runs_on:
            timeline.describe(what)
            timeline.names_rank = False
        if not self._timelines[group].names_rank:
            self._locate(group, event.text("host"))

    def _open(self, group: str) -> Timeline | None:
        timeline = self._timelines.get(group)
        return timeline if timeline is not None and timeline.healed_step is None else None

    def _fail(self, event: Event, what: str, runs_on: bool, has_left: bool = False) -> None:
        self.failures.append(self._begin(event, what, runs_on))
        self.failure_count += 1
        self._timelines[event.subject].has_left = has_left
        self._host_causes.watch(self._timelines[event.subject])

    def _begin(self, event: Event, what: str, runs_on: bool, is_planned: bool = False) -> Failure:
        group = event.subject
        if (before := self._open(group)) is not None:
            before.failure.failed_again = True
        is_injected = event.kind == "chaos" or (runs_on and group in self.suspects.injected)
        failure = Failure(
            group, what, self._step, event.time, is_injected, normal_step_s=self.stalls.normal_s
        )
        self._timelines[group] = Timeline(failure, self.unit, self._nodes, runs_on, busy=is_planned)
        self._locate(group, self._only_host(group))
        self._committed_at.pop(group, None)
        self._in_sync.discard(group)
        return failure

    def _commit(self, event: Event) -> None:
        group = event.replica_id
        step = event.integer("step")
        if self._left_out and event.integer("quorum_id") >= self._quorum_id:
            self._fail_left_out()
        # A slow first step is normal, because it compiles. One that had to be repeated counts like any other.
        if not self._last_steps and self._began is not None and event.integer("retries"):
            self._gap(step, self._began, event.time - self._began)
        self._step = self._last_steps[group] = step
        self._timelines = {
            name: timeline
            for name, timeline in self._timelines.items()
            if (timeline.healed_step or step) >= step
        }
        since = self._committed_at.pop(group, None)
        if event.did_its_part:
            self._contributed[group] = True
        if since is not None or (event.did_its_part and self._open(group) is None):
            self._committed_at[group] = event.time
        if since is not None:
            self._gap(step, since, event.time - since)

    def _gap(self, step: int, since: float, gap_s: float) -> None:
        failures = [timeline.failure for timeline in self._timelines.values()]
        self.longest_gap_s = max(self.longest_gap_s or 0.0, gap_s)
        trouble = self._last_trouble[1] if self._last_trouble[0] >= since else ""
        cause = "; ".join(failure.what for failure in failures) or trouble
        if failures:
            recovery_s = gap_s - self._stock_phases.seconds(since, since + gap_s)
            for failure in failures:
                failure.gap_s = max(failure.gap_s or 0.0, recovery_s)
            if not all(timeline.busy for timeline in self._timelines.values()):
                self.stalls.note_recovery(step, recovery_s, cause)
        self.stalls.add(step, gap_s - self._phases.seconds(since, since + gap_s), cause)
