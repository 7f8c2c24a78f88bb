"""Gives the restart policy its reasons to change the number of groups: an operator's order, or a slow group."""

from __future__ import annotations

from dataclasses import replace

from torchft_plus.core.launch.policy.interface import Scale, Slow
from torchft_plus.core.launch.run_state import Decide, RunState
from torchft_plus.core.launch.watch.slow_watch import SlowWatch

_NO_EFFECT = (
    "launch.on_slow has no effect, because this run's batch is not elastic: remove it, or set"
    ' fault_tolerance.batch = "elastic"'
)


class Scaler:
    """Adds to each reason what only the event logs say, such as the trainers' own least number of groups.

    Args:
        state: the run.
        decide: passes an event to the policy.
        follows_plan: whether the run belongs to ``torchft-plus chaos``.
    """

    def __init__(self, state: RunState, decide: Decide, follows_plan: bool) -> None:
        self._history = state.history
        self._policy = state.policy
        self._decide = decide
        self._follows_plan = follows_plan
        self.slow_watch = SlowWatch(state.run.launch.restarts.slow_after_s)
        self._log = state.log
        self._may_warn = state.run.launch.restarts.on_slow != "report"

    def scale(self, order_id: str, replicas: int, now_s: float) -> None:
        """Pass on an operator's order."""
        order = Scale(order_id, replicas, warning=self._history.record.shares.warning(replicas))
        self._pass_on(order, now_s)

    def watch_slow(self, now_s: float) -> None:
        """Report a group that has been slow for long enough."""
        if self._may_warn and self.slow_watch.is_balanced:
            self._may_warn = False
            self._log.emit("warning", text=_NO_EFFECT)
        slow = self.slow_watch.poll(self._history, self._policy.is_calm(), now_s)
        if slow and slow.replica_id in self._policy.groups:  # A script may create Managers with other names.
            self._pass_on(slow, now_s)

    def _pass_on(self, event: Scale | Slow, now_s: float) -> None:
        event = replace(
            event,
            blocker=self._blocker(),
            least=self._history.min_replica_size,
            out_of_sync=self._history.progress.out_of_sync,
        )
        self._decide(event, now_s)

    def _blocker(self) -> str:
        if self._follows_plan:
            return "torchft-plus chaos needs all of its groups"
        if not self._history.progress.step:  # By then each data loader has said whether it can follow.
            return "the run has not committed a step yet: try again when it has"
        return self._history.fixed_split
