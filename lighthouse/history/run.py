"""The history of one run, built from its events. Pure, with bounded memory."""

from __future__ import annotations

from lighthouse.common import exit_status
from lighthouse.common.event_schema import FORMAT
from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.charts import Charts
from lighthouse.history.event import Event
from lighthouse.history.model_reservations import reservations_in
from lighthouse.history.output import writer_failed
from lighthouse.history.progress import ReplicaProgress, RunProgress
from lighthouse.history.record import RunRecord
from lighthouse.history.summary import BY_TRAINER, End, Summary, summarise

MOST_GROUPS = 4_096
"""The oldest groups beyond this number are dropped, because an unnamed group gets a new name at every restart."""
NO_END = "no end is recorded: the run is still in progress, or its launcher has died"
NO_END_WITHOUT_LAUNCHER = "no end is recorded: the run is still in progress, or all of its groups were killed"


class RunHistory:
    """Accumulates the events of all logs, roughly in time order. Works with or without a launcher's events."""

    def __init__(self) -> None:
        self.record = RunRecord()
        self.progress = RunProgress()
        self.charts = Charts(self.progress)
        self.description: Event | None = None
        """The newest event "run" of a launcher."""
        self.over: Event | None = None
        self.scale: Event | None = None
        """The newest ``scale`` event."""
        self.ended_groups: tuple[str, ...] = ()
        """The groups that the launcher does not start again."""
        self.fixed_split = ""
        """Why the data cannot follow another number of groups, if a loader has said so."""
        self.needed_groups = 0
        """The number of groups that a loader waits for in every step, or 0."""
        self.min_replica_size = 0
        """The largest that a trainer has reported. A script may set its own."""
        self.gave_up = ""
        """Why the Lighthouse has given up on the run (rule L18), or an empty string."""
        self._was_alone = False
        """Whether the run has been scaled to one group, which has no other to compare its digests with."""
        self._hosts: dict[str, None] = {}
        self._planned_steps = 0
        """The last step according to a trainer, or 0. A launcher does not know the steps of a recipe."""
        self.spawns: dict[str, Event] = {}
        """The ``spawn`` event of each group's current incarnation."""

    @property
    def hosts(self) -> tuple[str, ...]:
        """The launcher's hosts; empty without a launcher."""
        return tuple(self._hosts)

    @property
    def steps_wanted(self) -> int | None:
        """Committed steps at which the run ends, if that is known.

        It comes from the launcher's ``training.steps`` or from a TorchTitan trainer. The time left needs it.
        """
        of_launcher = self.description.integer("steps_wanted") if self.description else 0
        return of_launcher or self._planned_steps or None

    def add(self, event: Event) -> None:
        """Process one event."""
        if event.format != FORMAT:
            self.record.unseen_events += 1
            return
        if event.replica_id == "launcher":
            self._of_launcher(event)
        elif event.kind in ("start", "commit", "quorum"):
            self._add_group(event.replica_id)
            self.min_replica_size = max(self.min_replica_size, event.integer("min_replica_size"))
        elif event.kind == "fixed_split":
            self.fixed_split = event.text("reason")
            self.needed_groups = max(self.needed_groups, event.integer("needed_groups"))
        elif event.kind == "plan":
            self._planned_steps = event.integer("steps_wanted")
        self._follow_giving_up(event)
        self.record.add(event)
        self.progress.apply(event)
        self.charts.add(event)

    def take_past(self, full: RunHistory) -> None:
        """Take over the record and the charts of a history of the same run that has seen more of its earlier events."""
        full.record.shares.merge(self.record.shares)
        self.record = full.record
        self.charts = full.charts
        self.charts.follow(self.progress)

    def eta_s(self, now_s: float) -> float | None:
        """Return the seconds left at the recent speed, or None if the number of steps is unknown or the run is over."""
        seconds = self.charts.recent_s(now_s)
        if self.steps_wanted is None or not seconds or self.end() is not None:
            return None
        return max(0, self.steps_wanted - self.record.step) * seconds / len(self.charts.recent)

    def end(self) -> End | None:
        """Return how the run ended according to its events, or None if it is still running."""
        if (over := self.over) is not None:
            return End(
                bool(over.fields.get("finished")),
                over.text("reason"),
                over.integer("status"),
                over.text("abandoned"),
                over.text("lost_output"),
                bool(over.fields.get("requested")),
            )
        if self.record.has_launcher:
            return None
        # Without a launcher a run has finished when a script has, and no step has followed.
        progress = self.progress
        if any(
            replica.done and not replica.failed and replica.step >= self.record.step
            for replica in progress.replicas.values()
        ):
            writer = progress.replicas.get(self.record.output.writer)
            lost = writer_failed(writer.replica_id) if writer is not None and writer.failed else ""
            return End(True, "the training script finished", lost_output=lost)
        if not progress.all_exited:
            return None
        failed = [replica for replica in progress.replicas.values() if replica.failed]
        status = next((replica.status for replica in failed if replica.status in BY_TRAINER), 0)
        if self.gave_up and not (status or progress.stopped):
            return End(False, self.gave_up, self.gave_up_status)
        reasons = ["an operator stopped the run"] if progress.stopped else []
        reasons += [f"{', '.join(replica.replica_id for replica in failed)} failed"] if failed else []
        return End(False, "; ".join(reasons) or "all groups have left", status, requested=not failed)

    def summary(self, end: End | None = None, signal: int = 0, ended_at: float = 0.0) -> Summary:
        """Return the summary and verdict. ``end`` defaults to the end that the events show. See ``summarise``."""
        has_digests = bool(self.description and self.description.fields.get("digests_expected"))
        has_digests = has_digests and not self.record.output.is_seed
        summary = summarise(
            self.record,
            end or self.end() or End(False, NO_END if self.record.has_launcher else NO_END_WITHOUT_LAUNCHER),
            steps_wanted=self.steps_wanted,
            # A run that has resumed from a checkpoint of its last step, and begun no step, has nothing to compare.
            digests_expected=has_digests and not (self._was_alone or self.record.output.resumed_at_end),
            signal=signal,
            ended_at=ended_at,
            stragglers=self.charts.stragglers,
        )
        if (
            end is None and self.over is not None
        ):  # The launcher has also seen what is rotated out of the logs.
            summary.exit_code = self.over.integer("exit_code")
            summary.stopped = bool(self.over.fields.get("stopped"))
            if "reservations" in self.over.fields:
                summary.set_reservations(reservations_in(self.over))
            else:
                summary.set_reservations(Reservation(Code.UNKNOWN, text) for text in summary.reservations)
        return summary

    @property
    def gave_up_status(self) -> int:
        """The exit status of the ranks that have left because of ``gave_up``."""
        return exit_status.REFUSED if self.record.halted_for else exit_status.TRY_AGAIN

    def _follow_giving_up(self, event: Event) -> None:
        if event.kind == "gave_up":
            # The first reason is the one that the launcher has acted on.
            self.gave_up = self.gave_up or event.text("reason")
        elif event.kind == "quorum" and not self.record.has_launcher:
            self.gave_up = ""  # A scheduler has started the groups again.

    def _of_launcher(self, event: Event) -> None:
        if event.kind == "run":
            self.description, self.over, self._hosts = event, None, dict.fromkeys(event.texts("hosts"))
            self.ended_groups = ()
            for name in event.texts("groups"):
                self._add_group(name)
        elif event.kind == "scale":
            self.scale = event
            self._was_alone |= len(event.texts("groups")) == 1
            for name in event.texts("groups"):
                self._add_group(name)
        elif event.kind == "host" and event.text("state") == "added":
            self._hosts[event.text("host")] = None
        elif event.kind == "host" and event.text("state") == "released":
            self._hosts.pop(event.text("host"), None)
        elif event.kind == "groups_ended":
            self.ended_groups = event.texts("groups")
        elif event.kind == "over":
            self.over = event
        elif event.kind == "spawn" and event.subject in self.progress.replicas:
            self.spawns[event.subject] = event

    def _add_group(self, name: str) -> None:
        replicas = self.progress.replicas
        if name not in replicas:
            if len(replicas) >= MOST_GROUPS:
                self.charts.forget(oldest := next(iter(replicas)))
                del replicas[oldest]
            replicas[name] = ReplicaProgress(name)
