"""Injects the faults that a schedule chooses into groups, workers and the Lighthouse."""

from __future__ import annotations

import signal
from collections.abc import Callable

from torchft_plus.core.config.chaos import SIGNALS
from torchft_plus.core.launch.cluster.incarnations import Incarnation
from torchft_plus.core.launch.faults.chaos import ChaosSchedule, Injection, Schedule, is_past
from torchft_plus.core.launch.own_lighthouse.lighthouse_process import LighthouseProcess
from torchft_plus.core.launch.run_state import RunState
from torchft_plus.pb import host_pb2 as pb


class FaultInjector:
    """Carries out a ``Schedule``, and logs each fault as the event ``chaos``.

    Args:
        state: the run.
        plan: replaces the run file's ``[[chaos]]`` entries.
        lighthouse_process: owns the Lighthouse, unless that is an external one.
        say: shows a message.
    """

    def __init__(
        self,
        state: RunState,
        plan: Schedule | None,
        lighthouse_process: LighthouseProcess | None,
        say: Callable[[str], None],
    ) -> None:
        self._state = state
        self._lighthouse_process = lighthouse_process
        self._say = say
        self.entries = state.run.chaos if plan is None else ()
        self.schedule = plan or ChaosSchedule(
            self.entries,
            state.clock.now_s(),
            state.run.fault_tolerance.steps_per_commit,
            adopted=bool(state.incarnations.current),
            fired=state.history.record.fired_chaos,
            workers=state.workers.names,
            running_workers=state.workers.running,
        )

    def tick(self, now_s: float) -> None:
        """Inject the faults that are due."""
        state = self._state
        for injection in self.schedule.tick(now_s, state.history.progress.training):
            incarnation = state.incarnations.current.get(injection.replica_id)
            is_worker = injection.replica_id in state.workers.names
            is_group = not is_worker and injection.replica_id != "lighthouse"
            if is_group and (incarnation is None or incarnation.is_gone):
                self._say(
                    f"{injection.action} {injection.target} is skipped, because the target is not running."
                )
                continue
            state.log.emit(
                "chaos",
                action=injection.action,
                target=injection.target,
                step=injection.step,
                entry=injection.entry,
                **({"planned": True} if injection.is_planned else {}),
            )
            if is_worker:
                state.workers.inject(injection.replica_id, injection.action)
            elif incarnation is not None:
                self._hit_group(injection, incarnation)
            elif self._lighthouse_process is not None:
                self._lighthouse_process.signal(signal.Signals[SIGNALS[injection.action]])

    def excuse_past_faults(self) -> None:
        """Keep the entries that were for an earlier launch out of the verdict."""
        record = self._state.history.record
        resumed_step = (record.first_step or 0) * self._state.run.fault_tolerance.steps_per_commit
        for index, entry in enumerate(self.entries):
            if is_past(entry, resumed_step) and (text := record.unfired_chaos.pop(index, "")):
                self._say(
                    f"[[chaos]] entry {index + 1} ({text}) was skipped: the run resumed from step {resumed_step}."
                )

    def _hit_group(self, injection: Injection, incarnation: Incarnation) -> None:
        action = injection.action
        rank = injection.rank
        self._state.is_saved = False
        # The exits that follow must neither use up a restart budget, nor pass for the end of the group's work.
        incarnation.injected |= action in SIGNALS or injection.ends_target
        incarnation.made_to_leave |= injection.ends_target
        incarnation.doomed |= injection.ends_target and (rank is None or action == "kill_host")
        if action in SIGNALS:
            self._state.incarnations.signal(incarnation, SIGNALS[action], rank)
            return
        rank_host = incarnation.hosts[(rank or 0) // self._state.run.launch.ranks_per_host]
        if action == "notice":
            # The supervisor reads this event back, like the notice that an agent logs.
            self._state.log.emit("notice", host=rank_host, seconds=injection.for_s)
            return
        fault = pb.InjectFault(
            incarnation=incarnation.id,
            action=action,
            rank=rank,
            for_s=injection.for_s,
            factor=injection.factor,
        )
        hits_one_host = rank is not None or action == "kill_host"
        for host in [rank_host] if hits_one_host else incarnation.hosts:
            self._state.fleet.send(host, pb.HostOrder(inject=fault))
