"""Tells ``Conditions`` what the launcher knows, and passes its alerts to the command."""

from __future__ import annotations

import math
import time

from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.alerts.command import AlertCommand
from torchft_plus.core.launch.alerts.conditions import Conditions, Observation
from torchft_plus.core.launch.policy.groups import ACTIVE, Phase, SupervisedGroup
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy

_LOOK_S = 0.5


class AlertWatch:
    """One of the supervisor's parts. It only reads ``history`` and ``policy``."""

    def __init__(
        self, run: RunFile, history: RunHistory, policy: RestartPolicy, command: AlertCommand
    ) -> None:
        self._history = history
        self._policy = policy
        self._command = command
        table = run.fault_tolerance
        self._conditions = Conditions(
            table.timeout_ms / 1000, table.busy_timeout_ms / 1000, history.record.step, self._given_up()
        )
        self._looked_s = -math.inf

    def feed(self, event: Event) -> None:
        """Process an event from any log."""
        self._conditions.feed(event)

    def tick(self, now_s: float) -> None:
        """Send the alerts that are due. Never blocks."""
        if now_s < self._looked_s + _LOOK_S:
            return
        self._looked_s = now_s
        record = self._history.record
        groups = self._policy.groups.values()
        standstill = record.standstills.ongoing(time.time())
        seen = Observation(
            record.step,
            record.unit,
            record.absences.stalls.normal_s,
            is_working=any(map(self._is_working, groups)),
            is_ending=self._policy.is_ending or self._is_past_last_step(),
            given_up=self._given_up(),
            cause="" if standstill is None else standstill.cause,
        )
        for alert in self._conditions.look(seen, now_s):
            self._command.send(alert)

    def _is_past_last_step(self) -> bool:
        wanted = self._history.steps_wanted
        if wanted is not None and self._history.record.step >= wanted:
            return True
        return any(group.incarnation.finishing for group in self._policy.groups.values())

    def _is_working(self, group: SupervisedGroup) -> bool:
        if group.phase not in ACTIVE or group.is_left_out:
            return False
        replica = self._history.progress.replicas.get(group.replica_id)
        if replica is None:
            return True
        health = replica.health
        has_manager = replica.logged_incarnation == replica.incarnation
        if has_manager and (health.is_stuck or health.is_evicted):
            return False
        return not group.incarnation.progressed or health.is_busy or health.is_in_phase

    def _given_up(self) -> dict[str, str]:
        return {
            name: "no host was found" if group.lacks_hosts else group.fault_cause
            for name, group in self._policy.groups.items()
            if group.phase is Phase.GIVEN_UP
        }
