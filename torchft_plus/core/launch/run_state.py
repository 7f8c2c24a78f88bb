"""What the parts of the supervisor share, and what a launcher that adopts the run gets from the one before it."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import asdict

from lighthouse.common.events import EventLog
from lighthouse.history.bad_hosts import BadHost
from lighthouse.history.run import RunHistory
from lighthouse.history.shares import OwnShares
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.clock import LoopClock
from torchft_plus.core.launch.cluster.fleet import Fleet
from torchft_plus.core.launch.cluster.incarnations import Incarnations
from torchft_plus.core.launch.policy.host_status import Offer
from torchft_plus.core.launch.policy.interface import Limits, PolicyEvent
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy
from torchft_plus.core.launch.policy.snapshot import Snapshot
from torchft_plus.core.launch.workers import Workers

Decide = Callable[[PolicyEvent, float], None]
"""Passes an event and the time to the restart policy, and carries out its effects before it returns."""


class RunState:
    """The groups, workers and hosts of a run, and the decisions about them. Only the supervisor's thread uses it.

    Args:
        run: the run file.
        history: what the event logs say so far.
        saved: the result of ``read_handover``. If it is empty, running groups are adopted from ``history`` alone.
        fleet: the hosts.
        incarnations: an empty table, which gets the adopted incarnations.
        log: the launcher's event log.
        clock: the launcher's clock.
    """

    def __init__(
        self,
        run: RunFile,
        history: RunHistory,
        saved: Snapshot,
        fleet: Fleet,
        incarnations: Incarnations,
        log: EventLog,
        clock: LoopClock,
    ) -> None:
        self.run = run
        self.history = history
        self.fleet = fleet
        self.incarnations = incarnations
        self.log = log
        self.clock = clock
        self.bad_hosts: dict[str, BadHost] = {}
        """By node, the machines that were at fault in the training's earlier launches."""
        self.is_saved = False
        """Whether ``launcher.json`` is up to date. Whoever changes what ``save`` returns must reset it."""
        self._offset_ms = round(1000 * (time.time() - time.monotonic()))
        """The wall clock minus monotonic time. The file has the former, because the next launcher may run elsewhere."""
        self.began_s: float = saved.get("began", time.time()) - self._offset_ms / 1000
        """When the run's first launcher began. In monotonic time, because ``launch.deadline_s`` includes pauses.

        It moves on while the run waits in the scheduler's queue.
        """

        wanted = history.scale.texts("groups") if history.scale else run.replica_ids
        for spawn in () if saved else history.spawns.values():
            if spawn.subject in wanted:
                incarnations.adopt(spawn)
        self.workers = Workers(run, fleet, log, history, lambda: self.policy.is_stopping)
        self.policy = RestartPolicy(
            run.all_replica_ids,
            run.launch.ranks_per_replica,
            self.workers.group_hosts,
            _limits(run, fleet.offer),
            running={name: incarnation.hosts for name, incarnation in incarnations.current.items()},
            idle=set(run.all_replica_ids).difference(wanted),
        )
        self.policy.is_scaled = history.scale is not None
        if saved:
            self._restore(saved)

    def save(self) -> Snapshot:
        """Return the contents of ``launcher.json``."""
        return {
            "began": self.began_s + self._offset_ms / 1000,
            # The policy's times are on the loop's clock, which is behind by its pauses.
            "policy": self.policy.save(self._offset_ms + round(1000 * self.clock.paused_s)),
            "incarnations": self.incarnations.save(),
            "needed_groups": self.history.needed_groups,
            "fixed_split": self.history.fixed_split,
            "shares": asdict(self.history.record.shares),
            "min_replica_size": self.history.min_replica_size,
        }

    def _restore(self, saved: Snapshot) -> None:
        self.incarnations.restore(saved["incarnations"])
        self.policy.restore(saved["policy"], self._offset_ms, int(1000 * self.clock.now_s()))
        # The trainers log these facts when they start, and the logs may have been rotated since.
        history = self.history
        history.needed_groups = max(history.needed_groups, saved.get("needed_groups", 0))
        history.fixed_split = history.fixed_split or saved.get("fixed_split", "")
        history.record.shares.merge(OwnShares(**saved.get("shares", {})))
        history.min_replica_size = max(history.min_replica_size, saved.get("min_replica_size", 0))


def least_groups(run: RunFile) -> int:
    """Return the number of groups without which the run file allows no step."""
    return max(run.fault_tolerance.min_replica_size, run.lighthouse.min_replicas)


def groups_to_admit(run: RunFile) -> int:
    """Return how many groups a queue must admit before any of them is of use."""
    return run.launch.replicas if run.fault_tolerance.batching.batch == "wait" else least_groups(run)


def _limits(run: RunFile, offer: Offer) -> Limits:
    return Limits(
        restarts=run.launch.restarts,
        stop_grace_ms=round(1000 * run.launch.stop_grace_s),
        min_replicas=least_groups(run),
        busy_timeout_ms=run.fault_tolerance.busy_timeout_ms,
        standby_needs_memory=run.standby_memory == "none",
        hosts_per_replica=run.launch.cluster.hosts_per_replica,
        offer=offer,
    )
