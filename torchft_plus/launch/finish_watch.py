"""Follows the end of a run: which groups have finished training, and whether the job's output was written. Pure.

A script may work for a long time after its last step, to save, evaluate or upload. The policy waits for such a group,
and does not restart one that has completed training.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from lighthouse.history.output import writer_failed
from lighthouse.history.progress import Activity, ReplicaProgress
from lighthouse.history.run import RunHistory
from torchft_plus.launch.incarnations import Incarnation
from torchft_plus.launch.policy.groups import Phase, SupervisedGroup
from torchft_plus.launch.policy.interface import End, Finishing
from torchft_plus.launch.policy.scaling import names_of

FIRST_NOTICE_PAUSE_S, NOTICE_EVERY_S = 3.0, 300.0


class FinishWatch:
    """Derives ``Finishing`` events from the history, so that a launcher that adopts the run reaches the same result.

    Args:
        history: the run's history, which the caller keeps up to date.
        steps: the committed step at which the run ends, if the run file says so.
        limit_s: ``launch.finish_timeout_s``.
    """

    def __init__(self, history: RunHistory, steps: int | None, limit_s: float) -> None:
        self._history, self._steps, self._limit_s = history, steps, limit_s
        self._told: dict[str, Finishing] = {}
        """The last event for each incarnation that is at its end, by the incarnation's id."""
        self._notice_at_s: float | None = None

    def poll(self, current: Mapping[str, Incarnation]) -> list[Finishing]:
        """Return the changes since the last call. Groups that completed come last, since they may end the others."""
        replicas, step = self._history.progress.replicas, self._history.record.step
        last_step = step if self._steps is None else self._steps
        is_reached = self._steps is not None and step >= self._steps
        if not (self._told or is_reached or any(replica.done for replica in replicas.values())):
            return []
        logged = {
            running.id: replicas[name]
            for name, running in current.items()
            if name in replicas and replicas[name].logged_incarnation == running.id
        }
        is_over = is_reached or any(replica.done and replica.step >= last_step for replica in logged.values())
        if is_over and self._history.record.output.resumed_at_end and self._writer in current:
            # Nothing makes the other groups wait for the writer, which may not even have a Manager yet.
            logged[current[self._writer].id] = replicas[self._writer]
        before, self._told = self._told, {}
        changes: list[Finishing] = []
        for incarnation, replica in logged.items():
            has_shut_down = bool(replica.done) and not replica.exiting
            at_end = has_shut_down or (is_over and self._holds_last_step(replica, last_step))
            event = Finishing(replica.replica_id, at_end, has_shut_down and replica.step >= max(1, last_step))
            if at_end:
                self._told[incarnation] = event
            if self._told.get(incarnation) != before.get(incarnation):
                changes.append(event)
        return sorted(changes, key=lambda event: event.completed)

    def is_at_end(self, incarnation: Incarnation) -> bool:
        """Return whether the incarnation has no more steps to take."""
        return incarnation.id in self._told

    def has_completed(self, incarnation: Incarnation) -> bool:
        """Return whether the incarnation has shut its Manager down after the run's last step."""
        return self.is_at_end(incarnation) and self._told[incarnation.id].completed

    def may_hold_output(self, incarnation: Incarnation, groups: Mapping[str, SupervisedGroup]) -> bool:
        """Return whether the incarnation is at its end, and the job's output may still depend on it."""
        writer = groups.get(self._writer)
        is_written = (
            self._history.record.output.is_saved
            or any(one.phase is Phase.FINISHED for one in groups.values())
            if writer is None
            else writer.phase is Phase.FINISHED
        )
        return self.is_at_end(incarnation) and not is_written

    def notice(self, groups: Mapping[str, SupervisedGroup], now_s: float) -> str:
        """Return the message that says what the launcher is waiting for, if one is due."""
        awaited = [
            group for group in groups.values() if group.phase is Phase.RUNNING and group.incarnation.finishing
        ]
        if not awaited or self._notice_at_s is None:
            self._notice_at_s = now_s + min(FIRST_NOTICE_PAUSE_S, self._limit_s / 2) if awaited else None
        if self._notice_at_s is None or now_s < self._notice_at_s:
            return ""
        self._notice_at_s, writer = now_s + NOTICE_EVERY_S, self._writer
        writes = f" {writer} writes the job's output." * any(group.replica_id == writer for group in awaited)
        return (
            f"Waiting for the script of {names_of(awaited)} to end after its last step, for up to"
            f" launch.finish_timeout_s = {self._limit_s:g}.{writes}"
        )

    def judge(self, end: End, groups: Mapping[str, SupervisedGroup]) -> End:
        """Add the reason why the output may be missing, unless the writer's script has succeeded on all its ranks.

        If the groups named no writer, any group will do.
        """
        writer = groups.get(self._writer)
        needed = list(groups.values()) if writer is None else [writer]
        if not end.finished or any(group.phase is Phase.FINISHED for group in needed):
            return end
        why = "no group's script ran to its end" if writer is None else writer_failed(writer.replica_id)
        limit = f" within launch.finish_timeout_s = {self._limit_s:g}"
        return replace(end, lost_output=why + limit * any(group.incarnation.overran for group in needed))

    @property
    def _writer(self) -> str:
        """The group that writes the job's output, if that is known. Without a step to elect one, it is the first."""
        output = self._history.record.output
        return next(iter(self._history.progress.replicas)) if output.resumed_at_end else output.writer

    def _holds_last_step(self, replica: ReplicaProgress, last_step: int) -> bool:
        if replica.replica_id == self._writer:
            return True
        # A group that resumed from the last step's checkpoint has nothing to commit.
        return (
            replica.step >= last_step
            if replica.committed or replica.done
            else replica.state is Activity.TRAINING
        )
