"""Carries out ``torchft-plus update``: takes requests from the run folder, and connects the rollout to the restart policy."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

from lighthouse.common import exit_status, ownership
from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.background_io import BackgroundPoller
from torchft_plus.core.launch.cluster.incarnations import Incarnation, Incarnations
from torchft_plus.core.launch.policy.budgets import HostState
from torchft_plus.core.launch.policy.crashes import Crash, Crashes, is_crash
from torchft_plus.core.launch.policy.groups import ACTIVE, ENDED, Phase
from torchft_plus.core.launch.policy.incarnation import Departure
from torchft_plus.core.launch.policy.interface import PolicyEvent, Prepare, RankExited, SuccessorExited
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy
from torchft_plus.core.launch.policy.rollout import Action, GroupState, Report, Rollout
from torchft_plus.core.launch.updates import versions

logger = logging.getLogger(__name__)

_LOOK_S = 0.25


class Updater:
    """Runs the updates of a run with ``launch.copy_code``.

    Args:
        folder: the run folder's ``versions``.
        least: the run file's least number of groups.
        window_s: ``launch.failure_window_s``.
        decide: passes an event to the policy.
        emit: logs an event ``update`` with these fields, and shows its text.
        after_events: queues a call on the thread that writes the event log.
    """

    def __init__(
        self,
        folder: Path,
        least: int,
        window_s: float,
        history: RunHistory,
        policy: RestartPolicy,
        incarnations: Incarnations,
        decide: Callable[[PolicyEvent], None],
        emit: Callable[..., None],
        after_events: Callable[[Callable[[], None]], None],
    ) -> None:
        self._folder = folder
        self._least = least
        self._history = history
        self._policy = policy
        self._incarnations = incarnations
        self._decide = decide
        self._emit = emit
        self._saved = versions.read(folder / versions.STATE) or {}
        self._rollout = Rollout(**self._saved)
        self._crashes = Crashes(window_s)
        self._lines: list[str] = []
        self._after_events = after_events
        self._requests = BackgroundPoller("update requests", self._take_request, _LOOK_S)
        self._has_warned = False
        self._apply([])

    def feed(self, event: Event) -> None:
        """Note that an incarnation has passed its checks. Call after the history has the event."""
        incarnation = self._incarnations.current.get(event.replica_id)
        if (
            event.kind == "commit"
            and incarnation is not None
            and event.did_its_part
            and not event.fields.get("on_trial")
        ):
            incarnation.proven |= (
                self._history.progress.replicas[incarnation.replica_id].logged_incarnation == incarnation.id
            )

    def judge_exit(self, incarnation: Incarnation, event: RankExited, cause: str) -> RankExited:
        """Revert if the new version is at fault, and return the exit as the policy should see it.

        Such an exit must not end the run, or count against the group or its host.
        """
        rollout = self._rollout
        if self._policy.groups[event.replica_id].phase is not Phase.RUNNING or self._policy.is_ending:
            return event
        disagrees = event.status in (exit_status.FAILED_AUDIT, exit_status.NOT_REPRODUCIBLE)
        is_new = incarnation.version > rollout.stable
        if is_new and (disagrees or not incarnation.proven):
            self._fail(incarnation, "failed", cause)
        elif self._has_crashed(incarnation, event) and incarnation.version == rollout.revertible:
            if not self._count_crash(incarnation, event):
                return event
            self._fail(incarnation, "crashed again", cause)
        elif rollout.reverted and event.status == exit_status.FAILED_AUDIT and not incarnation.proven:
            return replace(event, status=exit_status.TRY_AGAIN)  # Its files are at fault, and not its hosts.
        elif not (is_new and self._has_crashed(incarnation, event)):
            return event
        # The policy charges nothing for an injected fault, and TRY_AGAIN never ends the run.
        return replace(event, status=exit_status.TRY_AGAIN, finished=False, injected=True)

    def _has_crashed(self, incarnation: Incarnation, event: RankExited) -> bool:
        """Return whether the program has failed before its end. A rank that has lost the crashed one may exit first."""
        if event.injected or not event.status or self._policy.groups[event.replica_id].incarnation.completed:
            return False
        return is_crash(event.status) or any(error.kind == "crashed" for error in incarnation.errors)

    def _count_crash(self, incarnation: Incarnation, event: RankExited) -> bool:
        """Count a crash, and return whether its version must be reverted."""
        step = max(replica.furthest_step for replica in self._history.progress.replicas.values())
        crash = Crash(event.replica_id, incarnation.id, incarnation.version, step, time.time())
        self._crashes.add(crash, [running.id for running in self._incarnations.current.values()])
        others = [
            group
            for name, group in self._policy.groups.items()
            if name != event.replica_id and group.phase not in ENDED
        ]
        # The policy would not restart them.
        all_refuse = event.status == exit_status.REFUSED and all(group.refused for group in others)
        return all_refuse or self._crashes.blames_version(self._rollout.changed_s, 1 + len(others))

    def replacement_failed(self, incarnation: Incarnation, cause: str) -> None:
        """Revert if a standby or successor that has ended ran the new version."""
        if incarnation.version > self._rollout.stable:
            self._fail(incarnation, "failed", cause)

    def tick(self, now_s: float) -> None:
        """Take a request, and advance the update."""
        rollout = self._rollout
        now_ms = int(1000 * now_s)
        if (request := self._requests.poll(now_s)) is not None:
            self._begin(request, now_ms)
        if rollout.stage and self._policy.is_ending:
            self._apply(rollout.abandon("the run is ending"))
        elif rollout.stage:
            self._apply(rollout.advance(self._groups(now_ms), self._least_groups(), time.time()))

    def choose_version(self, replica_id: str, overlaps: bool) -> tuple[int, bool]:
        """Return a new incarnation's version and whether it is audited. Report a due audit that no group could give."""
        rollout = self._rollout
        number, needs_audit = rollout.version_for(replica_id, overlaps)
        training = [
            incarnation.version
            for name, incarnation in self._incarnations.current.items()
            if incarnation.proven and self._policy.groups[name].phase is Phase.RUNNING
        ]
        if not needs_audit or number != rollout.stable or rollout.can_audit(training, self._least_groups()):
            return number, needs_audit
        text = f"{replica_id} starts on version {number} without an audit, because too few groups could check it."
        self._emit(version=rollout.reverted, state="unaudited", step=self._history.progress.step, text=text)
        return number, False

    def _least_groups(self) -> int:
        return max(1, self._least, self._history.min_replica_size, self._history.needed_groups)

    def _groups(self, now_ms: int) -> dict[str, GroupState]:
        progress = self._history.progress
        found = dict[str, GroupState]()
        out_of_sync = progress.out_of_sync
        for name, group in self._policy.groups.items():
            incarnation = self._incarnations.current.get(name)
            standby = self._incarnations.standbys.get(name)
            successor = self._incarnations.successors.get(name)
            if group.is_live and incarnation is not None and name in progress.replicas:
                # After an adoption, a standby that is ordered before the agents have reconnected would count as lost.
                is_reachable = all(host.state is HostState.UP for host in group.hosts)
                found[name] = GroupState(
                    version=incarnation.version if group.phase in ACTIVE else 0,
                    trains=is_reachable
                    and group.trains
                    and incarnation.proven
                    and not (group.incarnation.departs(Departure.DRAINED) or name in out_of_sync),
                    step=progress.replicas[name].furthest_step,
                    standby=standby.version if standby else 0,
                    standby_is_ready=standby is not None and standby.is_ready,
                    is_on_trial=group.phase is Phase.RUNNING and not incarnation.proven,
                    successor=successor.version if successor else 0,
                    may_renew=self._policy.may_renew(name, now_ms),
                    is_vacating=bool(group.vacated),
                )
        return found

    def _take_request(self) -> dict[str, Any] | None:
        """Read and remove the request, if there is one. Runs on the poller's thread."""
        try:
            request = versions.read(self._folder / versions.REQUEST)
        except ConfigError as error:  # The run continues, and the command withdraws its request.
            if not self._has_warned:
                logger.warning("The launcher refuses an update: %s", error)
            self._has_warned = True
            return None
        self._has_warned = False
        if request is None:
            return None
        try:
            if not ownership.remove_own(self._folder / versions.REQUEST, within=self._folder):
                return None  # The command has withdrawn it.
        except OSError:
            return None
        return request

    def _begin(self, request: dict[str, Any], now_ms: int) -> None:
        if refusal := self._refusal(now_ms):
            self._answer(request["version"], "refused", [f"nothing was changed, because {refusal}"])
            return
        self._lines = []
        self._apply(
            self._rollout.begin(request["version"], request["audits"], request["timeout_s"], time.time())
        )

    def _refusal(self, now_ms: int) -> str:
        least = self._least_groups()
        count = sum(group.is_live for group in self._policy.groups.values())
        if self._policy.is_ending:
            return "the run is ending"
        if self._rollout.stage:
            return f"the update to version {self._rollout.target} is in progress"
        if not self._history.progress.step:
            return "the run has not committed a step yet: try again when it has"
        if count <= least and not any(self._policy.may_renew(name, now_ms) for name in self._policy.groups):
            return f"the run has {count} and needs {least} of its groups while one is replaced: add a group or a spare host"
        return ""

    def _fail(self, incarnation: Incarnation, how: str, cause: str) -> None:
        if incarnation.version != self._rollout.revertible:
            return
        reason = f"{incarnation.replica_id} {how} on version {incarnation.version}: {cause}"
        self._apply(self._rollout.fail(reason.rstrip("."), time.time()))

    def _apply(self, actions: list[Action]) -> None:
        rollout = self._rollout
        if (state := asdict(rollout)) != self._saved:
            self._saved = state
            self._after_events(partial(_write, self._folder / versions.STATE, state))
        for action in actions:
            if isinstance(action, Report):
                step = self._history.progress.step
                self._emit(version=rollout.target, state=action.state, step=step, text=action.text)
                self._lines.append(action.text)
                self._answer(rollout.target, action.state, self._lines)
                self._drop_outdated(action.state)
            else:
                self._decide(action)

    def _drop_outdated(self, state: str) -> None:
        """Kill the standbys and successors of the wrong version, and at a revert all standbys, since they have no audit."""
        for name, standby in list(self._incarnations.standbys.items()):
            if state == "reverting" or standby.version != self._rollout.version_for(name, False)[0]:
                self._decide(Prepare(name, starts=False))
        for name, successor in list(self._incarnations.successors.items()):
            if self._rollout.stage == "reverting" and successor.version != self._rollout.stable:
                self._decide(SuccessorExited(name, "its version is being reverted"))

    def _answer(self, number: int, state: str, lines: list[str]) -> None:
        status = {"state": state, "lines": list(lines)}
        self._after_events(partial(_write, self._folder / str(number) / versions.STATUS, status))


def _write(path: Path, values: dict[str, Any]) -> None:
    try:
        versions.write(path, values)
    except OSError as error:
        logger.warning("The launcher cannot save the update's state: %s.", error)
