"""Logs the exits of the groups' ranks, standbys and successors, and tells the restart policy what each one means."""

from __future__ import annotations

import socket
from collections.abc import Iterator

from lighthouse.common import exit_status
from lighthouse.history.exits import is_order_to_reload
from lighthouse.history.faults import is_crash_while_leaving
from lighthouse.history.incarnation_health import IncarnationHealth
from lighthouse.history.progress import RunProgress
from torchft_plus.core.launch.cluster.exit_cause import cause_of, is_own_error
from torchft_plus.core.launch.cluster.incarnations import (
    Incarnation,
    Incarnations,
    describe_exit,
    signal_name,
)
from torchft_plus.core.launch.job_end import JobEnd
from torchft_plus.core.launch.policy.faults import Fault, StartFault, fault_of_exit
from torchft_plus.core.launch.policy.interface import (
    GroupGone,
    PolicyEvent,
    PredecessorGone,
    RankExited,
    StandbyExited,
    SuccessorExited,
    TookOver,
    Unwound,
)
from torchft_plus.core.launch.run_state import Decide, RunState
from torchft_plus.core.launch.updates.updater import Updater
from torchft_plus.pb import host_pb2 as pb


class ExitWatch:
    """Turns the hosts' reports about incarnations into the policy's events.

    Args:
        state: the run.
        job_end: knows whether a group has done its work.
        updater: may blame an exit on a new version of the program.
        decide: passes an event to the policy.
    """

    def __init__(self, state: RunState, job_end: JobEnd, updater: Updater | None, decide: Decide) -> None:
        self._state = state
        self._job_end = job_end
        self._updater = updater
        self._decide = decide
        self._successors = SuccessorWatch(
            state.incarnations, state.history.progress, state.run.fault_tolerance.busy_timeout_ms / 1000
        )
        self.last_lines: dict[str, list[str]] = {}
        """The last output of the ranks that failed unexpectedly, by the name of their log."""
        self._reloaded_at: dict[str, tuple[int, str]] = {}
        """For each group's last exit by order: the number of the run's failures until then, and the incarnation."""

    def poll(self, now_s: float) -> None:
        """Handle what has changed since the last call. Each decision may replace the incarnations that are left to do."""
        incarnations = self._state.incarnations
        for change in self._successors.poll(now_s):
            if isinstance(change, SuccessorExited):
                self._lose_replacement(
                    incarnations.successors[change.replica_id], change, change.reason, now_s
                )
            else:
                self._decide(change, now_s)
        # Check the standbys first, so that a dead one is not promoted.
        for standby in list(incarnations.standbys.values()):
            if standby is incarnations.standbys.get(standby.replica_id):  # A revert drops several.
                self._watch_standby(standby, now_s)
        for incarnation in incarnations.take_changed():
            if incarnation.number:  # Otherwise it is a standby.
                self._on_change(incarnation, now_s)

    def _on_change(self, incarnation: Incarnation, now_s: float) -> None:
        """Tell the policy of an incarnation's new exits, and then whether it has unwound or is gone."""
        self._state.is_saved = False
        exits = incarnation.take_exits()
        for exit_ in exits:
            self._on_exit(incarnation, exit_, alone=len(exits) == 1 and not incarnation.doomed, now_s=now_s)
        if incarnation is not self._state.incarnations.current[incarnation.replica_id]:
            return  # The policy has already replaced a rank, or promoted the standby.
        if incarnation.origin == "rank" and incarnation.is_ready and incarnation.once("unwound"):
            self._decide(Unwound(incarnation.replica_id), now_s)
        if incarnation.is_gone and incarnation.once("gone"):
            self._decide(GroupGone(incarnation.replica_id, incarnation.injected), now_s)

    def _on_exit(self, incarnation: Incarnation, exit_: pb.RankExit, alone: bool, now_s: float) -> None:
        """Log a rank's exit, and pass it to the policy with all that the run's history says about it."""
        history = self._state.history
        cause = cause_of(exit_.rank, exit_.status, incarnation.errors, exit_.last_lines)
        must_reload = self._excuse_reload(incarnation)
        self._log_exit(incarnation, exit_, cause)
        if self._state.incarnations.current[incarnation.replica_id] is not incarnation:
            return  # Another rank's exit has already promoted the standby.
        description = describe_exit(exit_.status, cause)
        fault = self._fault_of(incarnation, exit_, description)
        status = self._announced_status(incarnation, exit_) or exit_.status
        # The rank has left as told. A failure would get the others killed, which may still be saving.
        has_obeyed = status == history.gave_up_status and bool(history.gave_up) and not incarnation.errors
        exited = RankExited(
            incarnation.replica_id,
            exit_.rank,
            status=0 if has_obeyed else status,
            finished=self._job_end.is_done(incarnation) and fault is None and not has_obeyed,
            injected=incarnation.injected,
            alone=alone,
            is_behind=history.progress.replicas[incarnation.replica_id].step < history.record.step,
            fault=fault,
            has_lost_folder=bool(history.record.lost_folder),
            must_reload=must_reload,
        )
        if self._updater is not None and not must_reload:
            exited = self._updater.judge_exit(incarnation, exited, description)
        self._decide(exited, now_s)

    def _excuse_reload(self, incarnation: Incarnation) -> bool:
        """Return whether the incarnation exits by order after a total loss. If so, none of its exits is a failure.

        Each such exit needs a new failure in the run, or a script that never loads a state would be restarted forever.
        """
        if not any(map(is_order_to_reload, incarnation.errors)):
            return False
        failures = self._state.history.record.absences.failure_count
        earlier_failures, earlier_id = self._reloaded_at.get(incarnation.replica_id, (-1, ""))
        if earlier_id != incarnation.id and (incarnation.failed or failures == earlier_failures):
            return False
        self._reloaded_at[incarnation.replica_id] = (failures, incarnation.id)
        incarnation.failed = True
        return True

    def _log_exit(self, incarnation: Incarnation, exit_: pb.RankExit, cause: str) -> None:
        """Log the event "exit", and keep the last output of a rank that explains a failure."""
        launch = self._state.run.launch
        status = exit_.status
        host = incarnation.hosts[exit_.rank // launch.ranks_per_host]
        if incarnation.stop_requested or self._state.history.gave_up:
            is_halted = bool(self._state.history.record.halted_for)
            is_failure = is_crash_while_leaving(max(status, 0), signal_name(status), is_halted)
        else:
            is_failure = status != 0
        is_cause = is_failure and not incarnation.failed
        if is_failure:
            incarnation.failed = True
        node = socket.gethostname() if launch.is_local else self._state.history.record.nodes.names.get(host)
        memory = {"out_of_memory": True, "memory_limit_bytes": exit_.memory_limit_bytes or None}
        self._state.log.emit(
            "exit",
            replica_id=incarnation.replica_id,
            rank=exit_.rank,
            incarnation=incarnation.id,
            host=host,
            status=max(status, 0),
            signal=signal_name(status),
            injected=incarnation.injected,
            first=is_cause,
            last_line=cause,
            node=node,
            **(memory if exit_.out_of_memory else {}),
        )
        # The rank with the traceback may exit after those that have lost it.
        crashed = next((error.group_rank for error in incarnation.errors if is_own_error(error)), None)
        needs_explaining = not incarnation.injected and status != exit_status.OUT_OF_DATA
        has_traceback = is_failure and exit_.rank == crashed
        if needs_explaining and (is_cause or has_traceback):
            place = "" if launch.is_local else f"hosts/{host}/"
            self.last_lines[f"{place}logs/{incarnation.replica_id}.{exit_.rank}"] = list(exit_.last_lines)

    def _announced_status(self, incarnation: Incarnation, exit_: pb.RankExit) -> int:
        """Return the status with which the group has said that it would exit, or 0."""
        announced = self._state.history.progress.replicas[incarnation.replica_id].status
        if announced or exit_.status <= 0 or not self._state.run.launch.patch_trainers:
            return announced
        # The command may be a wrapper, which replaces its child's status.
        return next(
            (error.integer("status") for error in incarnation.errors if error.group_rank == exit_.rank), 0
        )

    def _fault_of(self, incarnation: Incarnation, exit_: pb.RankExit, description: str) -> Fault | None:
        """Return the program's own fault that explains this exit, if there is one."""
        progress = self._state.history.progress
        replica = progress.replicas[incarnation.replica_id]
        has_manager = replica.logged_incarnation == incarnation.id
        has_left = replica.done is False and not any(error.kind == "fatal" for error in incarnation.errors)
        if has_left or incarnation.made_to_leave:
            return None
        if exit_.status == 0:
            return None if has_manager else self._fault_of_early_return(incarnation)
        statuses = [other.status for part in incarnation.parts.values() for other in part.exits]
        statuses += [error.integer("status", 1) for error in incarnation.errors if is_own_error(error)]
        health = replica.health if has_manager else IncarnationHealth()
        return fault_of_exit(statuses, health, progress.step, description, exit_.last_lines)

    def _fault_of_early_return(self, incarnation: Incarnation) -> Fault | None:
        """Return the fault of a script that has exited with status 0 before it had a Manager, if that is one."""
        policy = self._state.policy
        if policy.is_ending or not policy.groups[incarnation.replica_id].has_trained:
            return None
        trains_on = any(group.trains and not group.incarnation.finishing for group in policy.groups.values())
        has_ended = any(other.done for other in self._state.history.progress.replicas.values())
        if has_ended and not trains_on:
            return None  # The script may be right that nothing is left to do.
        # A restarted script that returns at once has probably taken the run's files for a finished job.
        return StartFault("it exited with status 0 before training", refuses_output=True)

    def _watch_standby(self, standby: Incarnation, now_s: float) -> None:
        fields = {"replica_id": standby.replica_id, "pids": standby.pids}
        if why := standby.take_failure():
            self._state.log.emit("standby", **fields, state="lost", reason=why)
            self._state.incarnations.kill_standby(standby.replica_id)
            self._lose_replacement(standby, StandbyExited(standby.replica_id), why, now_s)
        elif standby.is_ready and standby.once("ready"):
            self._state.log.emit("standby", **fields, state="ready")

    def _lose_replacement(
        self, incarnation: Incarnation, event: StandbyExited | SuccessorExited, why: str, now_s: float
    ) -> None:
        self._decide(event, now_s)
        if self._updater is not None:
            self._updater.replacement_failed(incarnation, why)


class SuccessorWatch:
    """Derives the policy's events about the incarnations that overlap with a current one: successors and predecessors.

    Args:
        incarnations: the groups' incarnations.
        progress: the run's progress. A successor writes to its group's event log once it has taken over.
        exit_s: how long a predecessor may take to exit. It may be saving.
    """

    def __init__(self, incarnations: Incarnations, progress: RunProgress, exit_s: float) -> None:
        self._incarnations = incarnations
        self._progress = progress
        self._exit_s = exit_s
        self._until_s: dict[str, float] = {}

    def poll(self, now_s: float) -> Iterator[PolicyEvent]:
        """Yield the changes since the last call. Each must be decided on before the next is taken."""
        incarnations = self._incarnations
        for name, incarnation in list(incarnations.successors.items()):
            if incarnations.successors.get(name) is not incarnation:
                continue
            if self._progress.replicas[name].logged_incarnation == incarnation.id:
                yield TookOver(name)
            elif why := incarnation.take_failure():
                yield SuccessorExited(name, why)
        for name, incarnation in list(incarnations.predecessors.items()):
            if incarnation.is_gone or now_s >= self._until_s.setdefault(incarnation.id, now_s + self._exit_s):
                self._until_s.pop(incarnation.id, None)
                incarnations.kill_predecessor(name)
                yield PredecessorGone(name)
