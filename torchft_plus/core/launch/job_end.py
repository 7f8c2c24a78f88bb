"""The launcher's decisions on the end of a job: whom it waits for, and whether the output was written. Pure.

A script may work for a long time after its last step, to save, evaluate or upload. The restart policy waits for such a
group, and does not restart one that has completed training. docs/protocol.md has the rules (E6 to E9).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from enum import Enum

from lighthouse.history.output import Claim, writer_failed
from lighthouse.history.progress import Activity, ReplicaProgress
from lighthouse.history.run import RunHistory
from torchft_plus.core.launch.cluster.incarnations import Incarnation
from torchft_plus.core.launch.display.start_watch import UNPATCHED
from torchft_plus.core.launch.policy.groups import ENDED, Phase, SupervisedGroup
from torchft_plus.core.launch.policy.incarnation import Work
from torchft_plus.core.launch.policy.interface import End, Finishing
from torchft_plus.core.launch.policy.scaling import names_of

FIRST_NOTICE_PAUSE_S = 30.0
"""A healthy script saves its model and exits within this time, so it causes no message."""
NOTICE_EVERY_S = 300.0


class Stage(Enum):
    """How close an incarnation is to the end of its script."""

    TRAINING = "is starting, or has steps to take"
    AT_END = "has no more steps to take"
    COMPLETED = "has shut its Manager down after the run's last step"


class JobEnd:
    """Follows the end of one run. It decides from the logs, so a launcher that adopts the run reaches the same verdict.

    Args:
        history: the run's history, which the caller keeps up to date.
        groups: the restart policy's groups.
        steps: the committed step at which the run ends, if the run file says so.
        limit_s: ``launch.finish_timeout_s``.
        is_patched: ``launch.patch_trainers``.
        is_stock_job: the program has no Manager, so only its exit status says how it has ended.
    """

    def __init__(
        self,
        history: RunHistory,
        groups: Mapping[str, SupervisedGroup],
        steps: int | None,
        limit_s: float,
        is_patched: bool = False,
        is_stock_job: bool = False,
    ) -> None:
        self._history = history
        self._groups = groups
        self._steps = steps
        self._limit_s = limit_s
        self._is_patched = is_patched
        self._is_stock_job = is_stock_job
        self._stages: dict[str, Stage] = {}
        """The stage of each incarnation that was not training at the last ``poll``, by its id."""
        self._last_writer = ""
        """The writer at the last ``poll``."""
        self._notice_at_s: float | None = None
        self._has_announced_seed = False

    @property
    def writer(self) -> str:
        """The group that writes the job's output, if that is known."""
        return self._history.record.output.writer

    @property
    def reason_without_quorum(self) -> str:
        """The reason with which the launcher stops a run that the Lighthouse has given up (rule L18)."""
        return f"The run ends: {self._history.gave_up}."

    def reason_without_storage(self, least_groups: int) -> str:
        """Return why the run must end, if too few groups are left that may be able to read their checkpoints."""
        if not (unknown := self._history.record.unknown_storage):
            return ""
        able = [
            name for name, group in self._groups.items() if group.phase not in ENDED and name not in unknown
        ]
        return "" if len(able) >= max(1, least_groups) else next(iter(unknown.values())).removesuffix(".")

    def poll(self, current: Mapping[str, Incarnation]) -> list[Finishing]:
        """Return the changes since the last call. Completions come last, since they stop the groups that are not at their end."""
        if self._history.record.output.is_seed:
            # No group has a step to take. The first to exit must not stop the writer, which may still be starting.
            new = [Finishing(name) for name, running in current.items() if running.id not in self._stages]
            self._stages = {running.id: Stage.AT_END for running in current.values()}
            return new
        replicas = self._history.progress.replicas
        is_reached = self._steps is not None and self._history.record.step >= self._steps
        if not (self._stages or is_reached or any(replica.done for replica in replicas.values())):
            return []
        logged = {
            running.id: replicas[name]
            for name, running in current.items()
            if name in replicas and replicas[name].logged_incarnation == running.id
        }
        is_over = is_reached or any(one.done and one.step >= self._last_step for one in logged.values())
        if is_over and self._history.record.output.claim is Claim.FIRST_GROUP and self.writer in current:
            # Nothing makes the other groups wait for this writer, which may not even have a Manager yet.
            logged[current[self.writer].id] = replicas[self.writer]
        stages = {incarnation: self._derive_stage(one, is_over) for incarnation, one in logged.items()}
        replaced = self._last_writer if is_over and self.writer not in ("", self._last_writer) else ""
        self._last_writer = self.writer
        changed = [
            (logged[incarnation].replica_id, stage)
            for incarnation, stage in stages.items()
            if stage is not self._stages.get(incarnation, Stage.TRAINING)
        ]
        self._stages = {one: stage for one, stage in stages.items() if stage is not Stage.TRAINING}
        at_end = [
            Finishing(name, at_end=False, is_replaced=name == replaced)
            if stage is Stage.TRAINING
            else Finishing(name)
            for name, stage in changed
            if not (stage is Stage.COMPLETED and self._groups[name].incarnation.completed)
        ]
        return at_end + [
            Finishing(name, completed=True) for name, stage in changed if stage is Stage.COMPLETED
        ]

    def is_at_end(self, incarnation: Incarnation) -> bool:
        """Return whether the incarnation has no more steps to take."""
        return incarnation.id in self._stages

    def is_done(self, incarnation: Incarnation) -> bool:
        """Return whether an exit with status 0 means that the group finished its work, rather than that it was made to leave."""
        replica = self._history.progress.replicas[incarnation.replica_id]
        if self._stages.get(incarnation.id) is Stage.COMPLETED or self._history.record.output.is_seed:
            return True
        if self._steps is not None:
            return replica.step >= self._steps
        has_left = replica.done is False or (incarnation.had_successor and replica.done is None)
        return not (incarnation.made_to_leave or incarnation.stop_requested or has_left)

    def may_hold_output(self, incarnation: Incarnation) -> bool:
        """Return whether the incarnation is at its end, and the job's output may still depend on it."""
        writer = self._groups.get(self.writer)
        is_written = self._any_has_written() if writer is None else self._has_written(writer)
        return self.is_at_end(incarnation) and not is_written

    def notice(self, now_s: float) -> str:
        """Return the message that says what the launcher is waiting for, if one is due."""
        if self._history.record.output.is_seed and not self._has_announced_seed:
            self._has_announced_seed = True
            return "This run takes no step: its first group writes a seed checkpoint."
        awaited = [
            group
            for group in self._groups.values()
            if group.phase is Phase.RUNNING and group.incarnation.finishing
        ]
        if not awaited:
            self._notice_at_s = None
            return ""
        if self._notice_at_s is None:
            self._notice_at_s = now_s + min(FIRST_NOTICE_PAUSE_S, self._limit_s / 2)
        if now_s < self._notice_at_s:
            return ""
        self._notice_at_s = now_s + NOTICE_EVERY_S
        text = (
            f"Waiting for the script of {names_of(awaited)} to end after its last step, for up to"
            f" launch.finish_timeout_s = {self._limit_s:g}."
        )
        if any(group.replica_id == self.writer for group in awaited):
            text += f" {self.writer} writes the job's output."
        return text

    def judge(self, end: End) -> End:
        """Return how the job has ended, given how its processes have according to the restart policy."""
        progress = self._history.progress
        if end.reason == self.reason_without_quorum and not (end.finished or end.status):
            return replace(end, status=self._history.gave_up_status)
        if self._is_stock_job or not end.finished:
            return end
        if (output := self._history.record.output).is_seed:
            return replace(end, lost_output="" if output.is_saved else "the seed checkpoint was not written")
        if not progress.step:
            advice = UNPATCHED if self._is_patched else "does it create a Manager?"
            return End(False, f"the program ended without a committed step: {advice}")
        if self._is_patched and not any(replica.done for replica in progress.replicas.values()):
            # A wrapper may hide that its child has died.
            return End(False, "the command exited with status 0 before its trainer had finished")
        return replace(end, lost_output=self._why_output_is_lost())

    @property
    def _last_step(self) -> int:
        """The step at which the run ends, as far as that is known."""
        return self._history.record.step if self._steps is None else self._steps

    def _derive_stage(self, replica: ReplicaProgress, is_over: bool) -> Stage:
        if replica.done and not replica.exiting:
            return Stage.COMPLETED if replica.step >= max(1, self._last_step) else Stage.AT_END
        return Stage.AT_END if is_over and self._holds_last_step(replica) else Stage.TRAINING

    def _holds_last_step(self, replica: ReplicaProgress) -> bool:
        if replica.replica_id == self.writer:
            return True
        if replica.committed or replica.done:
            return replica.step >= self._last_step
        # A group that resumed from the last step's checkpoint has nothing to commit.
        return replica.state is Activity.TRAINING

    def _has_written(self, group: SupervisedGroup) -> bool:
        return group.phase is Phase.FINISHED and not self._history.record.output.has_declined(
            group.replica_id
        )

    def _any_has_written(self) -> bool:
        output = self._history.record.output
        if output.is_seed:
            return output.is_saved
        return output.is_saved or any(
            self._has_written(group) and not output.has_arrived_late(name)
            for name, group in self._groups.items()
        )

    def _why_output_is_lost(self) -> str:
        """Return an empty string if the writer's script has succeeded on all its ranks.

        Without a writer, any group will do that has reached the saves of the last step.
        """
        writer = self._groups.get(self.writer)
        needed = list(self._groups.values()) if writer is None else [writer]
        finished = [group for group in needed if self._has_written(group)]
        if writer is None and finished and not self._any_has_written():
            return "the groups that took the last step did not run to their end"
        if finished:
            return ""
        why = "no group's script ran to its end" if writer is None else writer_failed(writer.replica_id)
        if any(group.incarnation.work is Work.OVERRAN for group in needed):
            why += f" within launch.finish_timeout_s = {self._limit_s:g}"
        return why
