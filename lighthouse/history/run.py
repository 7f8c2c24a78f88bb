"""All that is kept of one run, folded from its events in bounded memory. Pure."""

from __future__ import annotations

from lighthouse.common.event_schema import FORMAT
from lighthouse.history.charts import Charts
from lighthouse.history.event import Event
from lighthouse.history.progress import ReplicaProgress, RunProgress
from lighthouse.history.record import RunRecord
from lighthouse.history.summary import BY_TRAINER, End, Summary, summarise

MOST_GROUPS = 4_096
"""Groups without a name of their own get a new one in each life. Beyond this number the oldest are forgotten."""
NO_END = "no end is recorded: it is still running, or its launcher has died"
NO_END_WITHOUT_LAUNCHER = "no end is recorded: it is still running, or all of its groups were killed"


class RunHistory:
    """Takes the events of all logs, about in order of time. It needs none of a launcher's."""

    def __init__(self) -> None:
        self.record = RunRecord()
        self.progress = RunProgress()
        self.charts = Charts(self.progress)
        self.description: Event | None = None
        """The newest event "run" of a launcher."""
        self.over: Event | None = None
        self.spawns: dict[str, Event] = {}
        """The event that began the present life of each group."""

    @property
    def hosts(self) -> tuple[str, ...]:
        """Those that the launcher has had, if there is one."""
        return () if self.description is None else self.description.texts("hosts")

    @property
    def steps_wanted(self) -> int | None:
        """Committed steps at which the run ends, if that is known."""
        return (self.description and self.description.integer("steps_wanted")) or None

    def add(self, event: Event) -> None:
        """Fold one event in."""
        if event.format != FORMAT:
            self.record.unseen_events += 1
            return
        if event.replica_id == "launcher":
            self._of_launcher(event)
        elif event.kind in ("start", "commit", "quorum"):
            self._know(event.replica_id)
        self.record.add(event)
        self.progress.apply(event)
        self.charts.add(event)

    def eta_s(self, now_s: float) -> float | None:
        """The time that is left at the speed of the last steps, if the length of the run is known."""
        seconds = self.charts.recent_s(now_s)
        if self.steps_wanted is None or not seconds or self.end() is not None:
            return None
        return max(0, self.steps_wanted - self.record.step) * seconds / len(self.charts.recent)

    def end(self) -> End | None:
        """How the run has ended, as far as its events tell; None if it has not."""
        if (over := self.over) is not None:
            return End(bool(over.fields.get("finished")), over.text("reason"), over.integer("status"))
        if self.record.has_launcher:
            return None
        # Without a launcher a run has finished when a script has, and no step has followed.
        progress = self.progress
        if any(
            one.done and not one.failed and one.step >= self.record.step for one in progress.replicas.values()
        ):
            return End(True, "its script has come to its end")
        if not progress.all_exited:
            return None
        failed = [one for one in progress.replicas.values() if one.failed]
        status = next((one.status for one in failed if one.status in BY_TRAINER), 0)
        reasons = ["an operator stopped it"] if progress.stopped else []
        reasons += [f"{', '.join(one.replica_id for one in failed)} failed"] if failed else []
        return End(False, "; ".join(reasons) or "all groups have left", status)

    def summary(self, end: End | None = None, signal: int = 0) -> Summary:
        """The verdict, by default with the end that the events tell."""
        summary = summarise(
            self.record,
            end or self.end() or End(False, NO_END if self.record.has_launcher else NO_END_WITHOUT_LAUNCHER),
            steps_wanted=self.steps_wanted,
            digests_expected=bool(self.description and self.description.fields.get("digests_expected")),
            signal=signal,
            stragglers=self.charts.stragglers,
        )
        if (
            end is None and self.over is not None
        ):  # The launcher has also seen what is rotated out of the logs.
            summary.exit_code = self.over.integer("exit_code")
        return summary

    def _of_launcher(self, event: Event) -> None:
        if event.kind == "run":
            self.description, self.over = event, None
            self.record.count_in(max(1, event.integer("steps_per_commit")))
            for name in event.texts("groups"):
                self._know(name)
        elif event.kind == "over":
            self.over = event
        elif event.kind == "spawn" and event.subject in self.progress.replicas:
            self.spawns[event.subject] = event

    def _know(self, name: str) -> None:
        replicas = self.progress.replicas
        if name not in replicas:
            if len(replicas) >= MOST_GROUPS:
                self.charts.forget(oldest := next(iter(replicas)))
                del replicas[oldest]
            replicas[name] = ReplicaProgress(name)
