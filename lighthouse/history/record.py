"""Collects the facts for a run's verdict from its event logs. Pure, with bounded memory."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, replace

from lighthouse.common import exit_status
from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.absences import KEPT, Absences
from lighthouse.history.communicator_failures import CommunicatorFailures
from lighthouse.history.contributions import Contributions
from lighthouse.history.digests import Digests
from lighthouse.history.event import Event
from lighthouse.history.faults import injected_kind, is_crash_while_leaving
from lighthouse.history.output import Output
from lighthouse.history.programs import Programs
from lighthouse.history.saves import Saves
from lighthouse.history.shares import OwnShares
from lighthouse.history.stack_text import REQUESTED, Finding, finding_of
from lighthouse.history.step_unit import StepUnit
from lighthouse.history.stock_comparison import StockComparison
from lighthouse.history.stragglers import slow_message
from lighthouse.history.workers import WorkerRecords

_KEPT_STACKS = 5
_NAMED_SPIKES = 10
_INCIDENTS = {
    "skip": "skipped: {reason}",
    "nonfinite": "{group} had non-finite gradients and dropped its batch",
    "busy": "{group} was {activity}",
    "away": "{group} left the quorum while it was {activity}",
    "not_compared": "the state of {group} was not compared: {reason}",
    "not_saved": "{text}",
    "samples_lost": "{group}: {text}",
    "warning": "{text}",
    "own_counter": "{text}",
    "replay_rejected": "{group} did not replay the recorded steps exactly, and fetched the state again",
}


@dataclass(slots=True)
class Incident:
    """A notable event and how often it occurred. ``kind`` is the event kind."""

    kind: str
    text: str
    first_step: int
    last_step: int
    count: int = 0


class RunRecord:
    """Accumulates the events of all logs, which must arrive roughly in time order.

    Args:
        steps_per_commit: training steps per committed step; more than 1 with DiLoCo or LocalSGD.
    """

    def __init__(self, steps_per_commit: int = 1) -> None:
        self.unit = StepUnit(steps_per_commit)
        self.absences = Absences(self.unit)
        self.communicator_failures = CommunicatorFailures()
        self.contributions = Contributions()
        self.digests = Digests()
        self.workers = WorkerRecords()
        self.shares = OwnShares()
        self.programs = Programs()
        self.stock_comparison: StockComparison | None = None
        self.saves = Saves()
        self.output = Output()
        self.incidents: dict[str, Incident] = {}
        self.hangs: deque[Finding] = deque(maxlen=KEPT)
        """The odd one out of each collection of stacks that no operator has asked for."""
        self.recent_stacks: deque[Event] = deque(maxlen=_KEPT_STACKS)
        self.groups: set[str] = set()
        self.step = 0
        self.first_step: int | None = None
        """The step from which the run began, which is 0 unless it has resumed. None until it has committed a step."""
        self.last_commit: Event | None = None
        self.seconds = 0.0
        self.lost_steps: deque[tuple[str, int, str]] = deque(maxlen=KEPT)
        self.lost_step_count = 0
        self.forked_steps: deque[int] = deque(maxlen=KEPT)
        self.total_losses: deque[str] = deque(maxlen=KEPT)
        self.unrepaired_losses = 0
        """The total losses after which the job did not resume by itself, or with steps that may differ."""
        self.autosave_folders: deque[Event] = deque(maxlen=KEPT)
        """The ``autosaving`` events."""
        self._autoresumed_step: int | None = None
        """The step from which a group has last resumed by itself, with steps that are exactly the lost ones."""
        self.ignored_checkpoint = ""
        """Describes a checkpoint that the run has written, and that is newer than the step to which it fell back."""
        self.rolled_back_steps = 0
        """Committed steps that total losses have undone, as far as that is known."""
        self.unfired_chaos: dict[int, str] = {}
        """The ``[[chaos]]`` entries that have not fired, by their index."""
        self.fired_chaos: Counter[int] = Counter()
        """How often each ``[[chaos]]`` entry has fired, by its index."""
        self.fatal_messages: dict[int, str] = {}
        """The last error message that a trainer logged for each exit status."""
        self.kept_out: dict[str, str] = {}
        """The groups whose script keeps them from returning, each with the reason."""
        self.spikes: Counter[str] = Counter()
        """The number of gradient spikes by their ``action``."""
        self.applied_outliers: set[str] = set()
        """The groups with a spike that reached the model while most others had none. Their hosts may be faulty."""
        self.reservations: dict[Reservation, None] = {}
        """What the warnings ask the verdict to say, in the order of their first occurrence."""
        self.has_short_steps = False
        self.unseen_events = 0
        self.skipped_samples = 0
        """The samples in the batches of absent groups, as far as their loaders know the size of a batch."""
        self._skipped_step = 0
        self._began: float | None = None
        self._open_loss: tuple[int, int] | None = None
        """From a total loss until the next quorum: the last step before it, and the lost steps counted so far."""
        self._writers: set[str] = set()
        """Which of "launcher" and "lighthouse" have logged anything."""
        self._asked_to_leave: set[str] = set()
        self._wanted: set[str] = set()
        self._surviving: set[str] = set()
        self._quorum_of_step: OrderedDict[int, int] = OrderedDict()

    @property
    def has_launcher(self) -> bool:
        """Whether any event came from a launcher."""
        return "launcher" in self._writers

    @property
    def unsaved(self) -> bool:
        """Whether a final save was requested, and no group has completed it."""
        return self.saves.final_is_missing(self.step)

    def add(self, event: Event) -> None:
        """Process one event."""
        self.unit = self.absences.unit = self.unit.after(event)
        event = self.unit.reworded(event)
        if event.replica_id in ("launcher", "lighthouse"):
            self._writers.add(event.replica_id)
        if event.replica_id != "lighthouse":  # The Lighthouse may run long before and after the job.
            self._began = event.time if self._began is None else self._began
            self.seconds = max(self.seconds, event.time - self._began)
        if not self.workers.add(event):
            self.absences.add(event)
        self.communicator_failures.add(event, self.step)
        if self.unit.is_sync or event.kind != "commit":
            self.contributions.add(event)
        self.digests.add(event)
        self.shares.add(event)
        self.saves.add(event)
        self.output.add(event)
        if difference := self.programs.add(event):
            self._count(event, difference)
        self._follow_survivors(event)
        self._follow_leavers(event)
        if event.kind == "chaos":
            self.unfired_chaos.pop(event.integer("entry", -1), None)
            self.fired_chaos[event.integer("entry", -1)] += 1
        match event.kind:
            case "commit":
                self._commit(event)
            case "end":
                self.step = max(self.step, event.integer("step"))
            case "announce" if event.text("cause") == "total_loss":
                self._total_loss(event.text("text"), event.integer("lost_steps"))
            case "announce" if event.text("cause") == "failed_together":
                self._count(event, event.text("text"))
            case "quorum" if event.fields.get("reload") and "lighthouse" not in self._writers:
                self._reload(event)
            case "stock_comparison":
                self.stock_comparison = StockComparison.read(event)
            case "autosaving":
                self.autosave_folders.append(event)
            case "autoresumed":
                self._autoresumed_step = event.integer("step") if event.fields.get("exact") else None
            case "formed":
                self._resume(event.integer("base_step"))
            case "fatal":
                self.fatal_messages[event.integer("status")] = event.text("reason")
                if event.integer("status") == exit_status.NOT_REPRODUCIBLE:
                    self.kept_out[event.replica_id] = "its results differed after a restart"
            case "kept_out":
                self.kept_out[event.subject] = event.text("reason")
            case "exit" if event.fields.get("first") and event.text("last_line"):
                self.fatal_messages.setdefault(event.integer("status"), event.text("last_line"))
            case "killing" if event.text("cause") == "unfinished":
                self._count(
                    replace(event, kind="unfinished"), f"{event.subject} was killed: {event.text('reason')}"
                )
            case "batches_skipped" if event.integer("step") > self._skipped_step:  # Every group logs them.
                self._skipped_step = event.integer("step")
                self.skipped_samples += event.integer("samples")
                self._count(event, "the batch of an absent group was skipped", event.integer("groups"))
            case "took_over":
                self._count(
                    event, f"{event.replica_id} took over as the writer from {event.text('previous')}"
                )
            case "dropped":
                self.unseen_events += event.integer("unseen")
                self._count(event, "a line could not be written to the event logs", event.integer("lines"))
            case "exit" if event.subject == "lighthouse":
                self._count(event, "the Lighthouse died and was restarted")
            case "chaos" if event.subject == "lighthouse" and event.text("action") == "stop":
                self._count(event, "the Lighthouse was frozen")
            case "chaos" if (kind := injected_kind(event)) and kind.effect == "passes":
                self._count(event, f"{event.text('target')} {kind.participle}, injected")
            case "chaos" if event.subject in self.workers and event.text("action") == "stop":
                self._count(event, f"worker {event.subject} was frozen")
            case "worker" if event.text("failure"):
                self._count(event, f"worker {event.text('name')} {event.text('failure')}")
            case "migration" if event.text("state") not in ("notice", "started"):
                self._count(event, event.text("text"))
            case "ordered" if event.text("order") == "drain":
                self._count(event, f"{event.replica_id} was drained by an operator")
            case "scale" if set(event.texts("groups")) != self._wanted:  # A launcher repeats the event.
                self._wanted = set(event.texts("groups"))
                groups = f"{len(self._wanted)} group{'s' * (len(self._wanted) != 1)}"
                self._count(event, f"the run was scaled to {groups} {event.text('reason')}")
            case "update" if event.text("state") in ("completed", "reverted", "failed"):
                self._count(event, event.text("text").rstrip("."))
            case "stacks":
                self.recent_stacks.append(event)
                self.hangs.extend([finding_of(event)] * (event.text("cause") != REQUESTED))
            case "warning" if event.text("reservation") and len(self.reservations) < KEPT:
                code = Code.read(event.text("code"))
                is_guess = bool(event.fields.get("guess"))
                self.reservations[Reservation(code, event.text("reservation"), is_guess)] = None
            case "spike":
                self._spike(event)
            case "slow":
                self._count(event, slow_message(event))
            case "host_check" if not event.fields.get("passed"):
                self._count(
                    event, f"host {event.text('host')} failed launch.host_check: {event.text('reason')}"
                )
            case "run" if event.fields.get("adopted"):
                self._count(event, "a new launcher took the run over")
            case "run":
                self.unfired_chaos = dict(enumerate(event.texts("chaos")))
            case "over" if (
                "unfired" in event.fields
            ):  # A restarted Lighthouse has missed earlier "chaos" events.
                unfired = event.texts("unfired")
                self.unfired_chaos = {n: text for n, text in self.unfired_chaos.items() if str(n) in unfired}
            case "host" if event.text("state") == "lost":
                self._count(event, f"host {event.text('host')} was lost: {event.text('reason')}")
            case _:
                pass
        if event.kind in _INCIDENTS and event.fields.get("activity") != "":
            fields = {name: event.text(name) for name in ("reason", "activity", "text")}
            self._count(event, _INCIDENTS[event.kind].format(group=event.replica_id, **fields))

    def _spike(self, event: Event) -> None:
        action = event.text("action")
        self.spikes[action] += 1
        is_named = self.spikes.total() <= _NAMED_SPIKES
        self._count(
            event, f"{event.replica_id}: {event.text('text')}" if is_named else "a further gradient spike"
        )
        if action != "applied":
            self._surviving.discard(event.subject)
        elif event.fields.get("alone"):
            self.applied_outliers.add(event.replica_id)

    def _total_loss(self, text: str, lost_steps: int) -> None:
        self.total_losses.append(text)
        self.unrepaired_losses += self._open_loss is None
        self._skipped_step = 0
        step, counted = self._open_loss or (self.step, 0)
        self.rolled_back_steps += max(0, lost_steps - counted)
        self._open_loss, self.step = (step, max(lost_steps, counted)), 0

    def _resume(self, base_step: int) -> None:
        """The Lighthouse counts lost steps from heartbeats, which lag. The commits in the logs may show more."""
        if self._open_loss is not None:
            (step, counted), self._open_loss = self._open_loss, None
            self.step = max(self.step, base_step)
            self.unrepaired_losses -= base_step == self._autoresumed_step
            if base_step < self.saves.resumable_step:
                name = f" ({self.saves.resumable_name})" if self.saves.resumable_name else ""
                self.ignored_checkpoint = (
                    f"the run fell back to step {self.unit.steps(base_step)} beside its checkpoint of step "
                    f"{self.unit.steps(self.saves.resumable_step)}{name}"
                )
            if (lost_steps := step - base_step) > counted:
                self.rolled_back_steps += lost_steps - counted
                self.total_losses[-1] = (
                    f"total loss: no group had the state of step {self.unit.steps(step)} any more;"
                    f" training resumes from step {self.unit.steps(base_step)},"
                    f" {self.unit.steps(lost_steps)} steps are lost"
                )

    def _reload(self, quorum: Event) -> None:
        """The log of an external Lighthouse is unavailable, so infer a total loss from a quorum that reloads an older state."""
        base_step, last = quorum.integer("base_step"), self.last_commit
        if (
            last is not None
            and base_step < self.step
            and quorum.integer("quorum_id") > last.integer("quorum_id")
        ):
            self._total_loss("", 0)
            self.output.roll_back()
            self._resume(base_step)

    def _follow_leavers(self, event: Event) -> None:
        """A rank that fails after it was asked to leave has not left gracefully, whatever it logged before."""
        group, kind, status = event.subject, event.kind, event.integer("status")
        if kind in ("spawn", "start"):
            self._asked_to_leave.discard(group)
        elif kind in ("ordered", "stopping") or (kind == "chaos" and event.text("action") == "terminate"):
            self._asked_to_leave.add(group)
        elif group in self._asked_to_leave and kind == ("exit" if self.has_launcher else "crashed"):
            signal, message = event.text("signal"), event.text("last_line") or event.text("reason")
            if is_crash_while_leaving(status, signal):
                rank, how = event.integer("rank", event.group_rank), signal or f"exit status {status}"
                text = f"{group}.{rank} crashed while leaving ({how})" + (f": {message}" if message else "")
                self._count(replace(event, kind="crashed"), text)

    def _count(self, event: Event, text: str, times: int = 1) -> None:
        if text not in self.incidents and len(self.incidents) >= KEPT:
            text = f"another event {event.kind!r}"
        # The step of a save is the trainer's own.
        is_in_steps = self.unit.is_sync and event.kind == "not_saved"
        step = event.integer("commit" if is_in_steps else "step", self.step)
        incident = self.incidents.setdefault(text, Incident(event.kind, text, step, step))
        # Every group logs the same skip, and one save may consist of several busy blocks.
        if not (event.kind in ("skip", "busy") and incident.count and incident.last_step == step):
            incident.count, incident.last_step = incident.count + times, step

    def _commit(self, event: Event) -> None:
        step, quorum_id = event.integer("step"), event.integer("quorum_id")
        self.groups.add(event.replica_id)
        self.has_short_steps |= bool(event.fields.get("short"))
        self.first_step = step - 1 if self.first_step is None else min(self.first_step, step - 1)
        if step >= self.step:
            self.step, self.last_commit = step, event
        # A step that is too old to be remembered is committed again if a newer quorum commits it.
        oldest = next(iter(self._quorum_of_step.items()), (0, 0))
        again = step < oldest[0] and quorum_id > oldest[1]
        if (
            again or self._quorum_of_step.setdefault(step, quorum_id) != quorum_id
        ) and step not in self.forked_steps:
            self.forked_steps.append(step)
        if len(self._quorum_of_step) > KEPT:
            self._quorum_of_step.popitem(last=False)

    def _follow_survivors(self, event: Event) -> None:
        """Count the steps that survivors computed but could not commit. A survivor has contributed and not failed
        since.
        """
        group, kind = event.subject, event.kind
        if kind in (
            "chaos",
            "host",
            "killing",
            "exit",
            "spawn",
            "start",
            "catching_up",
            "away",
            "nonfinite",
            "lost",
        ):
            self._surviving.discard(group)
        elif kind == "divergence":
            self._surviving -= set(event.texts("condemned"))
        elif kind == "commit" and event.fields.get("contributed"):
            self._surviving.add(group)
        elif group in self._surviving and (kind == "refused" or (kind == "commit" and self.unit.is_sync)):
            self.lost_steps.append(
                (group, event.integer("step"), event.text("reason") or "its window did not count")
            )
            self.lost_step_count += 1
