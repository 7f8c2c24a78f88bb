"""Builds the timeline of each failure from the event logs. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from lighthouse.common.state_ways import COMMUNICATOR, describe_way
from lighthouse.history.event import Event
from lighthouse.history.nodes import Nodes
from lighthouse.history.step_unit import StepUnit
from lighthouse.history.suspects import LINK_TESTS, repair_text
from lighthouse.history.units import transfer

HEALED = "joiner's first commit"
_NO_SURVIVOR = "no group had kept the state"
_LABELS = {
    "detected": "failure detected",
    "revoked": "old quorum ended",
    "new quorum": "new quorum formed",
    "survivors' first commit": "survivors continued training",
    "continued": "new quorum committed",
    "killed": "group killed by the launcher",
    "restarted": "group restarted",
    "woken": "group resumed",
    "program up": "trainer started",
    "cleared": "group no longer a suspect",
    "in a quorum": "group rejoined the quorum",
    "state fetched": "state received from peers",
    "in sync": "group caught up",
    HEALED: "group contributed again",
}
_STARTS = {
    "zygote": "forked from a preloaded process",
    "warm": "from a preloaded process",
    "standby": "a standby process took over",
    "rank": "one rank was replaced",
    "cold": "cold start",
}


@dataclass(frozen=True, slots=True)
class TimelineEntry:
    """One entry of a failure's timeline. Programs match ``name``; users see ``label`` and ``detail``."""

    name: str
    after_s: float
    note: str = ""

    @property
    def is_restart(self) -> bool:
        """Whether this is the other groups' first commit, and they too had to load an older state."""
        return self.note.endswith(_NO_SURVIVOR)

    @property
    def label(self) -> str:
        """What happened, for display."""
        return "training started again" if self.is_restart else _LABELS.get(self.name, self.name)

    @property
    def detail(self) -> str:
        """The note, for display."""
        return _STARTS.get(self.note, self.note)


@dataclass(slots=True)
class Failure:
    """A failure of a group or a communicator, injected or real, or a period in which a group was busy."""

    replica_id: str
    what: str
    step: int
    """The last step that was committed before the failure."""
    time: float
    injected: bool
    failed_again: bool = False
    """The same group failed again later: the timeline ends there."""
    moments: list[TimelineEntry] = field(default_factory=list[TimelineEntry])
    gap_s: float | None = None
    """Longest time between two commits of a survivor, from the failure until the group has contributed again.

    It leaves out the phases that the job would also have had without the failure, such as an evaluation.
    """
    normal_step_s: float | None = None
    """Median time between two commits of the survivors before the failure."""
    message: str = ""
    """The exception or last line of output of the rank that failed, if there is one."""
    evidence: str = ""
    """If the group was left out because it failed the link tests, what those have shown."""
    repairs: list[str] = field(default_factory=list[str])
    """What the launcher has done about that."""
    host: str = ""
    """The machine that was lost, or whose rank failed first. Empty if the group has several and no event tells which."""

    def after(self, name: str) -> float | None:
        """Return the seconds from the failure to the named moment, or None if it has not occurred."""
        return next((m.after_s for m in self.moments if m.name == name), None)

    @property
    def healed(self) -> bool:
        """The group came back and contributed to a committed step."""
        return self.after(HEALED) is not None


class Timeline:
    """Fills in one ``Failure`` from the events that follow it.

    Args:
        failure: The failure to fill in.
        unit: What a commit stands for.
        nodes: The nodes of the run's hosts.
        runs_on: Whether the process may return by itself. Otherwise the launcher must resume or restart it.
        busy: Whether the absence is planned: the group is saving, is validating or was drained.
    """

    def __init__(self, failure: Failure, unit: StepUnit, nodes: Nodes, runs_on: bool, busy: bool) -> None:
        self.busy = busy
        self.failure = failure
        self.runs_on = runs_on
        self.comes_first = True
        """False if the other groups had already continued when the absence was logged."""
        self.is_suspect = False
        """Whether the group is absent because it has failed the link tests."""
        self.host_cause = ""
        """The scheduler's reason for taking one of the group's hosts away."""
        self.names_rank = False
        """Whether ``failure.what`` says how a rank has died or was killed."""
        self.has_left = False
        """Whether the group was asked to leave, and no rank has failed since."""
        self.memory_cause = ""
        """Says where a rank has run out of memory, if one has."""
        self.healed_step: int | None = None
        self.unaffected_step = failure.step
        """The group has contributed to every step up to this one, with no sign that the failure has reached it."""
        self._unit = unit
        self._nodes = nodes
        self._exited = ""
        """The incarnation whose exit the launcher has logged."""
        self._quorum_id: int | None = None
        self._fetched: list[Event] = []
        self._has_survivors = True

    def add(self, event: Event) -> None:
        """Process one event."""
        victim = self.failure.replica_id
        if event.kind in (*LINK_TESTS, "repair", "moved"):
            if event.subject == victim and self.is_suspect:
                self._of_suspect(event)
        elif event.replica_id == "launcher":
            if event.subject == victim:
                self._of_launcher(event)
        elif event.replica_id != victim:
            if self.comes_first:
                self._of_others(event)
        elif self.runs_on or self.has("woken") or self.has("restarted"):
            self._of_victim(event)
        elif event.kind == "start" and self._exited not in ("", event.text("incarnation")):
            # The launcher logs "spawn" when a host reports the process, which a forked rank can overtake.
            self._mark("restarted", event)
            self._of_victim(event)
        elif event.kind == "commit" and event.did_its_part and not self.has("detected"):
            self.unaffected_step += event.integer("step") == self.unaffected_step + 1

    def has(self, name: str) -> bool:
        """Return whether the named moment has occurred."""
        return self.failure.after(name) is not None

    def describe(self, what: str) -> None:
        """Replace a less specific cause. None is more specific than the scheduler's."""
        if not self.host_cause:
            self.failure.what = what

    def blame_host(self, label: str, reason: str) -> None:
        """Add that the scheduler has taken away the host with this label."""
        failure = self.failure
        # The rank may have failed first, for a reason of its own.
        subject = f"{failure.what}, and {failure.replica_id}" if self.names_rank else failure.replica_id
        verb = "was asked to leave" if self.has_left and not self.has("restarted") else "lost"
        failure.what = f"{subject} {verb} its host {label}, because {reason}"
        self.host_cause = reason

    def _of_suspect(self, event: Event) -> None:
        if event.kind in LINK_TESTS:
            self._mark("detected" if event.kind == "suspect" else "cleared", event)
            return
        moved = f"it has moved from {self._nodes.label(event.text('left'))} to {self._nodes.label(event.text('host'))}"
        text = repair_text(event) if event.kind == "repair" else moved
        if text not in self.failure.repairs:
            self.failure.repairs.append(text)

    def _of_launcher(self, event: Event) -> None:
        if event.kind == "killing":
            self._exited, evicted_s = event.text("incarnation"), self.failure.after("revoked")
            if evicted_s is not None and not self.has("detected"):
                self.failure.moments.insert(0, TimelineEntry("detected", evicted_s))
            self._mark("detected", event)
            self._mark("killed", event)
        elif event.kind == "exit" and event.fields.get("first"):
            self._exited = event.text("incarnation")
            self._mark("detected", event)
        elif event.kind == "host":
            self._mark("detected", event, f"host {self._nodes.label(event.text('host'))}")
        elif event.kind == "spawn":
            self._mark("restarted", event)
            self.failure.moments = [
                replace(moment, note=moment.note or event.text("start"))
                if moment.name == "restarted"
                else moment
                for moment in self.failure.moments
            ]
        elif event.text("action") == "resume":
            self._mark("woken", event)

    def _of_others(self, event: Event) -> None:
        if (event.kind == "quorum" and event.fields.get("reload")) or event.text("cause") == "total_loss":
            self._has_survivors = False
        if event.kind in ("revoked", "revoke", "fault"):
            self._mark("revoked", event)
        elif event.kind == "quorum" and self._quorum_id is None:
            self._quorum_id = event.integer("quorum_id")
            self._mark("new quorum", event)
        elif (
            event.kind == "commit"
            and self._quorum_id is not None
            and event.integer("quorum_id") >= self._quorum_id
        ):
            how = "all-reduce retried" if event.integer("retries") else "no retry needed"
            how = how if self._has_survivors else _NO_SURVIVOR
            step = self._unit.steps(event.integer("step"))
            self._mark("survivors' first commit", event, f"step {step}, {how}")

    def _of_victim(self, event: Event) -> None:
        names = {"start": "program up", "quorum": "in a quorum", "in_sync": "in sync"}
        # A resumed group may first log a late commit of its old quorum, which does not count as a return.
        is_belated = event.integer("quorum_id") < (self._quorum_id or 0)
        is_back = not is_belated and (not self.runs_on or self.has("in a quorum"))
        if event.kind in names:
            self._mark(names[event.kind], event)
        elif event.kind == "fetched":
            self._mark_fetch(event)
        elif event.kind == "commit" and event.did_its_part and is_back and self.healed_step is None:
            self.healed_step = event.integer("step")
            self._mark(HEALED, event)

    def _mark_fetch(self, event: Event) -> None:
        """Combine the transfers of all ranks into one moment."""
        step = event.integer("step")
        parts = self._fetched = [*(e for e in self._fetched if e.integer("step") == step), event]
        size = sum(e.number("size_bytes") for e in parts)
        seconds = max(e.number("seconds") for e in parts)
        self.failure.moments = [moment for moment in self.failure.moments if moment.name != "state fetched"]
        note = f"step {self._unit.steps(step)}, {transfer(size, seconds)}"
        if event.text("way") == COMMUNICATOR:
            note += f", {describe_way(COMMUNICATOR, '')}"
        self._mark("state fetched", event, note)

    def _mark(self, name: str, event: Event, note: str = "") -> None:
        if not self.has(name):
            self.failure.moments.append(TimelineEntry(name, event.time - self.failure.time, note))
