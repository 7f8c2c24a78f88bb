"""Collects the facts for a run's verdict from its event logs. Pure, with bounded memory."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, replace

from lighthouse.common import exit_status
from lighthouse.common.event_schema import Cause, Refusal, StoreState
from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.absences import KEPT, Absences
from lighthouse.history.communicator_failures import CommunicatorFailures
from lighthouse.history.contributions import Contributions
from lighthouse.history.digests import Digests
from lighthouse.history.event import Event
from lighthouse.history.exits import death_of
from lighthouse.history.faults import injected_kind, is_crash_while_leaving
from lighthouse.history.nodes import Nodes
from lighthouse.history.output import Output
from lighthouse.history.programs import Programs
from lighthouse.history.saves import Saves
from lighthouse.history.shares import OwnShares
from lighthouse.history.stack_text import REQUESTED, Finding, finding_of
from lighthouse.history.standstills import Standstills
from lighthouse.history.step_unit import StepUnit
from lighthouse.history.stock_comparison import StockComparison
from lighthouse.history.stragglers import slow_message
from lighthouse.history.units import count_of, first_few
from lighthouse.history.whole_batch import WholeBatch
from lighthouse.history.workers import WorkerRecords

_KEPT_STACKS = 5
_NAMED_SPIKES = 10
_ORDERS_TO_LEAVE = ("ordered", "gave_up", "stopping")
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


def _names_cause(exit_: Event) -> bool:
    """Whether this is the exit with which a group's failure began, and has the rank's last output."""
    return bool(exit_.fields.get("first") and exit_.text("last_line"))


class RunRecord:
    """Accumulates the events of all logs, which must arrive roughly in time order.

    Args:
        steps_per_commit: training steps per committed step; more than 1 with DiLoCo or LocalSGD.
    """

    def __init__(self, steps_per_commit: int = 1) -> None:
        self.unit = StepUnit(steps_per_commit)
        self.nodes = Nodes()
        self.absences = Absences(self.unit, self.nodes)
        self.standstills = Standstills(self.absences, self.nodes)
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
        """The total losses after which the job did not resume by itself, or with steps that may differ. One that has
        undone no step does not count."""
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
        self.lost_folder = ""
        """If another launch has the checkpoint folder, the ``Refusal`` of the first rank that has noticed."""
        self.unknown_storage: dict[str, str] = {}
        """The groups that have ended since the last commit because their storage showed no answer, each with its message."""
        self.kept_out: dict[str, str] = {}
        """The groups whose script keeps them from returning, each with the reason."""
        self.spikes: Counter[str] = Counter()
        """The number of gradient spikes by their ``action``."""
        self.reservations: dict[Reservation, None] = {}
        """What the warnings ask the verdict to say, in the order of their first occurrence."""
        self.accepted: set[Code] | None = None
        """The differences that the user accepts. None if no event says, as in the logs of 0.7.0, which had no policy."""
        self.halted_for = ""
        """The code of the difference that has stopped the run, if one has."""
        self.has_dropped_nonfinite = False
        """Whether a batch was lost because its gradients were not finite."""
        self.has_short_steps = False
        self._whole_batch = WholeBatch()
        self.unseen_events = 0
        self.skipped_samples = 0
        """The samples in the batches of absent groups, as far as their loaders know the size of a batch."""
        self._skipped_step = 0
        self._began: float | None = None
        self.open_loss: tuple[int, int] | None = None
        """From a total loss until the next quorum: the last step before it, and the lost steps counted so far."""
        self._has_heard_no_loss = False
        """The Lighthouse has counted the steps that the last total loss has undone, and found none."""
        self._committed: dict[str, int] = {}
        """The last step that each group has committed."""
        self._left_after: dict[str, int] = {}
        """The step after which each group has last left in order."""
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
    def last_time(self) -> float:
        """The time of the newest event, other than the Lighthouse's."""
        return (self._began or 0.0) + self.seconds

    @property
    def unsaved(self) -> bool:
        """Whether a final save was requested, and no group has completed it."""
        return self.saves.final_is_missing(self.step)

    @property
    def last_leavers(self) -> set[str]:
        """The groups that have left in order after the newest step."""
        return {name for name, step in self._left_after.items() if step == self.step}

    def add(self, event: Event) -> None:
        """Process one event."""
        self.unit = self.absences.unit = self.unit.after(event)
        event = self.unit.reworded(event)
        if event.replica_id in ("launcher", "lighthouse"):
            self._writers.add(event.replica_id)
        if event.replica_id != "lighthouse":  # The Lighthouse may run long before and after the job.
            self._began = event.time if self._began is None else self._began
            self.seconds = max(self.seconds, event.time - self._began)
        self._feed_parts(event)  # They need ``step`` as it was before the event.
        self._follow_survivors(event)
        self._follow_leavers(event)
        self._follow_steps(event)
        self._follow_chaos(event)
        self._keep_facts(event)
        if (text := self._incident_text(event)) is not None:
            self._count(event, text)

    def _feed_parts(self, event: Event) -> None:
        self.nodes.add(event)
        if not self.workers.add(event):  # A worker takes no steps, so it cannot be absent from one.
            self.absences.add(event)
            self.standstills.add(event)
        self.communicator_failures.add(event, self.step)
        if self.unit.is_sync or event.kind != "commit":
            self.contributions.add(event)
        self.digests.add(event)
        self.shares.add(event)
        self.saves.add(event)
        self.output.add(event)
        if difference := self.programs.add(event):
            self._count(event, difference)

    def _follow_steps(self, event: Event) -> None:
        """Keep ``step`` current. Only a total loss sets it back, and the next quorum shows how far."""
        match event.kind:
            case "commit":
                self._commit(event)
            case "left" if event.replica_id in self._committed:
                self._left_after[event.replica_id] = self._committed[event.replica_id]
            case "end":
                self.step = max(self.step, event.integer("step"))
            case "announce" if event.text("cause") == "total_loss":
                self._total_loss(event.text("text"), event.integer("lost_steps"))
                self._has_heard_no_loss = event.fields.get("lost_steps") == 0
            case "quorum" if event.fields.get("reload") and "lighthouse" not in self._writers:
                self._reload(event)
            case "autoresumed":
                self._autoresumed_step = event.integer("step") if event.fields.get("exact") else None
            case "formed":
                self._resume(event.integer("base_step"))
            case _:
                pass

    def _follow_chaos(self, event: Event) -> None:
        """Track which ``[[chaos]]`` entries have fired. A launcher that adopts the run does not arm them anew."""
        if event.kind == "run" and not event.fields.get("adopted"):
            self.unfired_chaos = dict(enumerate(event.texts("chaos")))
        elif event.kind == "chaos":
            self.unfired_chaos.pop(event.integer("entry", -1), None)
            self.fired_chaos[event.integer("entry", -1)] += 1
        elif event.kind == "over" and "unfired" in event.fields:
            # A restarted Lighthouse has missed earlier "chaos" events, so the launcher has the last word.
            unfired = event.texts("unfired")
            self.unfired_chaos = {n: text for n, text in self.unfired_chaos.items() if str(n) in unfired}

    def _keep_facts(self, event: Event) -> None:
        """Keep what the verdict quotes, and count the incidents that need more than ``_incident_text``."""
        if event.text("cause") in (Refusal.FOLDER_IN_USE, Refusal.FOLDER_TAKEN_OVER):
            self.lost_folder = self.lost_folder or event.text("cause")
        match event.kind:
            case "stock_comparison":
                self.stock_comparison = StockComparison.read(event)
            case "run" | "quorum" if "accepted" in event.fields:
                self.accepted = {*(self.accepted or ()), *map(Code.read, event.texts("accepted"))}
            case "gave_up":
                self.halted_for = self.halted_for or event.text("code")
            case "autosaving":
                self.autosave_folders.append(event)
            case "fatal" if event.text("cause") == Cause.STORAGE_UNKNOWN:
                self.unknown_storage[event.replica_id] = event.text("reason")
            case "fatal":
                self.fatal_messages[event.integer("status")] = event.text("reason")
                if event.integer("status") == exit_status.NOT_REPRODUCIBLE:
                    self.kept_out[event.replica_id] = "its program, data or results differed after a restart"
            case "kept_out":
                self.kept_out[event.subject] = event.text("reason")
            case "exit" if _names_cause(event):  # A trainer's own "fatal" message takes precedence.
                self.fatal_messages.setdefault(event.integer("status"), event.text("last_line"))
            case "killing" if event.text("cause") == "unfinished":
                self._count(
                    replace(event, kind="unfinished"), f"{event.subject} was killed: {event.text('reason')}"
                )
            case "batches_skipped" if event.integer("step") > self._skipped_step:  # Every group logs them.
                self._skipped_step = event.integer("step")
                self.skipped_samples += event.integer("samples")
                self._count(event, "the batch of an absent group was skipped", event.integer("groups"))
            case "dropped":
                self.unseen_events += event.integer("unseen")
                self._count(event, "a line could not be written to the event logs", event.integer("lines"))
            case "scale" if set(event.texts("groups")) != self._wanted:  # A launcher repeats the event.
                self._wanted = set(event.texts("groups"))
                self._whole_batch.scale(len(self._wanted))
                groups = count_of(len(self._wanted), "group")
                self._count(event, f"the run was scaled to {groups} {event.text('reason')}")
            case "stacks":
                self.recent_stacks.append(event)
                self.hangs.extend([finding_of(event, self.nodes)] * (event.text("cause") != REQUESTED))
            case "warning" if event.text("reservation"):
                reservation = Reservation(
                    Code.read(event.text("code")),
                    event.text("reservation"),
                    is_guess=bool(event.fields.get("guess")),
                    is_known=bool(event.fields.get("known")),
                )
                self._keep_reservation(reservation)
            case "nonfinite" if event.text("outcome") in ("", "dropped"):
                self.has_dropped_nonfinite = True
            case "spike":
                self._spike(event)
            case _:
                pass

    def _keep_reservation(self, new: Reservation) -> None:
        """The exit status depends on the first of each kind, so that is kept even beyond the limit."""
        kinds = ((one.code, one.certainty) for one in self.reservations)
        if len(self.reservations) < KEPT or (new.code, new.certainty) not in kinds:
            self.reservations[new] = None

    def _incident_text(self, event: Event) -> str | None:
        """Return the verdict's line for an event that is only counted, or None. Equal texts share one line."""
        match event.kind:
            case "announce" if event.text("cause") == "failed_together":
                return event.text("text")
            case "took_over":
                return f"{event.replica_id} took over as the writer from {event.text('previous')}"
            case "exit" if event.subject == "lighthouse" and not _names_cause(event):
                cause = event.text("last_line")
                return "the Lighthouse died and was restarted" + (f": {cause}" if cause else "")
            case "store" if event.text("state") == StoreState.DROPPED:
                return f"the Lighthouse continued without its store: {event.text('reason')}"
            case "chaos" if event.subject == "lighthouse" and event.text("action") == "stop":
                return "the Lighthouse was frozen"
            case "chaos" if (kind := injected_kind(event)) and kind.effect == "passes":
                return f"{event.text('target')} {kind.participle}, injected"
            case "chaos" if event.subject in self.workers and event.text("action") == "stop":
                return f"worker {event.subject} was frozen"
            case "worker" if event.text("failure"):
                return f"worker {event.text('name')} {event.text('failure')}"
            case "migration" if event.text("state") not in ("notice", "started"):
                return event.text("text")
            case "ordered" if event.text("order") == "drain":
                return f"{event.replica_id} was drained by an operator"
            case "update" if event.text("state") in ("completed", "reverted", "failed"):
                return event.text("text").rstrip(".")
            case "slow":
                return slow_message(event)
            case "host_check" if not event.fields.get("passed"):
                return f"host {self.nodes.label(event.text('host'))} failed launch.host_check: {event.text('reason')}"
            case "run" if event.fields.get("adopted"):
                return "a new launcher took the run over"
            case "host" if event.text("state") == "lost":
                return f"host {self.nodes.label(event.text('host'))} was lost: {event.text('reason')}"
            case "scheduler" if event.text("phase") == "gone" and event.text("reason"):
                hosts = first_few([self.nodes.label(host) for host in event.texts("hosts")])
                return f"the scheduler reported {hosts} as gone: {event.text('reason')}"
            case "exit" if event.fields.get("out_of_memory") and not event.fields.get("first"):
                return death_of(event)
            case "nonfinite" if event.text("outcome") not in ("", "dropped"):
                return f"{event.replica_id}: {event.text('text')}"
            case kind if kind in _INCIDENTS and event.fields.get("activity") != "":  # "" ends a busy block.
                fields = {name: event.text(name) for name in ("reason", "activity", "text")}
                return _INCIDENTS[kind].format(group=event.replica_id, **fields)
            case _:
                return None

    def _spike(self, event: Event) -> None:
        action = event.text("action")
        self.spikes[action] += 1
        is_named = self.spikes.total() <= _NAMED_SPIKES
        self._count(
            event, f"{event.replica_id}: {event.text('text')}" if is_named else "a further gradient spike"
        )
        if action != "applied":
            self._surviving.discard(event.subject)

    def _total_loss(self, text: str, lost_steps: int) -> None:
        """Open a total loss, which ``_resume`` closes. If one is still open, this is further news of it."""
        if self.open_loss is not None:
            self.total_losses.pop()
        self.total_losses.append(text)
        self.unrepaired_losses += self.open_loss is None
        self._skipped_step = 0
        step, counted = self.open_loss or (self.step, 0)
        self.rolled_back_steps += max(0, lost_steps - counted)
        self.open_loss = (step, max(lost_steps, counted))
        self.step = 0

    def _resume(self, base_step: int) -> None:
        """The Lighthouse counts lost steps from heartbeats, which lag. The commits in the logs may show more."""
        if self.open_loss is not None:
            (step, counted), self.open_loss = self.open_loss, None
            self.step = max(self.step, base_step)
            if self._has_heard_no_loss and counted == 0 and base_step >= step:
                self.unrepaired_losses -= 1
                # The Lighthouse cannot recognise an orderly exit that it has missed, or that ends an earlier launch.
                if self._have_all_left_at(step) or (self.has_launcher and self.last_commit is None):
                    self.total_losses.pop()
                return
            self.unrepaired_losses -= base_step == self._autoresumed_step
            if base_step < self.saves.resumable.step:
                newest = self.saves.resumable.checkpoints[0]
                name = f" ({newest.name})" if newest.name else ""
                self.ignored_checkpoint = (
                    f"the run fell back to step {self.unit.steps(base_step)} beside its checkpoint of step "
                    f"{self.unit.steps(newest.commit)}{name}"
                )
            if (lost_steps := step - base_step) > counted:
                self.rolled_back_steps += lost_steps - counted
                self.total_losses[-1] = (
                    f"total loss: no group had the state of step {self.unit.steps(step)} any more;"
                    f" training resumes from step {self.unit.steps(base_step)},"
                    f" {count_of(self.unit.steps(lost_steps), 'step is', 'steps are')} lost"
                )

    def _have_all_left_at(self, step: int) -> bool:
        """Return whether every contributor to ``step`` has left after it, so that none can have taken an unlogged step."""
        if self.last_commit is None:
            return False
        leavers = sum(last == step for last in self._left_after.values())
        return leavers >= max(1, self.last_commit.integer("contributors"))

    def _reload(self, quorum: Event) -> None:
        """The log of an external Lighthouse is unavailable, so infer a total loss from a quorum that reloads an older state."""
        base_step = quorum.integer("base_step")
        last = self.last_commit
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
        group = event.subject
        kind = event.kind
        status = event.integer("status")
        if kind in ("spawn", "start"):
            self._asked_to_leave.discard(group)
        elif kind in _ORDERS_TO_LEAVE or (kind == "chaos" and event.text("action") == "terminate"):
            self._asked_to_leave.add(group)
        elif group in self._asked_to_leave and kind == ("exit" if self.has_launcher else "crashed"):
            signal = event.text("signal")
            message = event.text("last_line") or event.text("reason")
            if is_crash_while_leaving(status, signal, bool(self.halted_for)):
                rank = event.integer("rank", event.group_rank)
                how = signal or f"exit status {status}"
                text = f"{group}.{rank} crashed while leaving ({how})" + (f": {message}" if message else "")
                self._count(replace(event, kind="crashed"), text)

    def _count(self, event: Event, text: str, times: int = 1) -> None:
        # Texts may contain anything, so beyond the limit they are merged by kind to bound the memory.
        if text not in self.incidents and len(self.incidents) >= KEPT:
            text = f"another event {event.kind!r}"
        # The step of a save is the trainer's own.
        is_in_steps = self.unit.is_sync and event.kind == "not_saved"
        step = event.integer("commit" if is_in_steps else "step", self.step)
        incident = self.incidents.setdefault(text, Incident(event.kind, text, step, step))
        # Every group logs the same skip, and one save may consist of several busy blocks.
        is_repeat = event.kind in ("skip", "busy") and incident.count and incident.last_step == step
        if not is_repeat:
            incident.count = incident.count + times
            incident.last_step = step

    def _commit(self, event: Event) -> None:
        step = event.integer("step")
        quorum_id = event.integer("quorum_id")
        self.groups.add(event.replica_id)
        self.unknown_storage.clear()
        self._committed[event.replica_id] = step
        self._follow_batch(event)
        self.first_step = step - 1 if self.first_step is None else min(self.first_step, step - 1)
        if step >= self.step:
            self.step = step
            self.last_commit = event
        # A step is forked if two quorums commit it. If it is too old to be remembered, a newer quorum shows that.
        oldest_step, oldest_quorum_id = next(iter(self._quorum_of_step.items()), (0, 0))
        is_old_fork = step < oldest_step and quorum_id > oldest_quorum_id
        is_fork = is_old_fork or self._quorum_of_step.setdefault(step, quorum_id) != quorum_id
        if is_fork and step not in self.forked_steps:
            self.forked_steps.append(step)
        if len(self._quorum_of_step) > KEPT:
            self._quorum_of_step.popitem(last=False)

    def _follow_batch(self, commit: Event) -> None:
        """Note a step that lacks a part of the batch. Unless the batch is constant, each group has one part."""
        self.has_short_steps |= bool(commit.fields.get("short"))
        contributors = commit.integer("contributors")
        if "micro_batches" in commit.fields or self.unit.is_sync or not contributors:
            return
        self.has_short_steps |= not self._whole_batch.agrees(commit.integer("step"), contributors)

    def _follow_survivors(self, event: Event) -> None:
        """Count the steps that survivors computed but could not commit. A survivor has contributed and not failed
        since.
        """
        group = event.subject
        kind = event.kind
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
            if kind == "nonfinite":
                self._forgive_step(group, event.integer("step"))
        elif kind == "divergence":
            self._surviving -= set(event.texts("condemned"))
        elif kind == "commit" and event.fields.get("contributed"):
            self._surviving.add(group)
        elif group in self._surviving and (kind == "refused" or (kind == "commit" and self.unit.is_sync)):
            self.lost_steps.append(
                (group, event.integer("step"), event.text("reason") or "its window did not count")
            )
            self.lost_step_count += 1

    def _forgive_step(self, group: str, step: int) -> None:
        """A group may have given up a step in order to repeat it, because its gradients were not finite."""
        for lost in [lost for lost in self.lost_steps if lost[:2] == (group, step)]:
            self.lost_steps.remove(lost)
            self.lost_step_count -= 1
