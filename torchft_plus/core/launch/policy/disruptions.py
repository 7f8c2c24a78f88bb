"""Decides which hosts planned maintenance must spare, so that a drain takes one group at a time. Pure.

The hosts of the groups that train are protected. One of them may be taken, unless another group is on its way back.
Nothing may block a cluster's maintenance for ever, so a group that has no prospect of training holds up no drain:

    the group                                     holds up the next drain
    has its hosts, and loads or catches up        until it trains, or the restart policy gives it up
    has a node, on which no agent runs yet        for ``launch.host_wait_s``, because an image can take long to pull
    has lost its node, and waits for another      for ``launch.host_start_s``, because one may be booting
    has never run, or waits for its admission     not at all
    is left out because it fails its link tests   not at all
    cannot train, because too many are queued     not at all
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from torchft_plus.core.launch.policy.groups import Phase, SupervisedGroup
from torchft_plus.core.launch.policy.host_status import HostPhase, HostStatus, Protection

_NO_STATUS = HostStatus(HostPhase.RUNNING)


class Disruptions:
    """Computes the ``Protection`` of one run. The arguments are the keys of ``[launch]`` with these names."""

    def __init__(self, host_start_s: float, host_wait_s: float) -> None:
        self._host_start_s = host_start_s
        self._host_wait_s = host_wait_s
        self._absent_since_s: dict[str, float] = {}
        """For each group that is meant to train and does not."""

    def protection(
        self,
        groups: Collection[SupervisedGroup],
        statuses: Mapping[str, HostStatus],
        now_s: float,
        *,
        least_groups: int = 1,
        has_checkpoint: bool = True,
    ) -> Protection:
        """Return what must be spared now.

        Args:
            groups: All groups of the run.
            statuses: The scheduler's last report.
            now_s: The time.
            least_groups: The number of groups without which no step is taken.
            has_checkpoint: Whether the run could resume from storage.
        """
        hosts_of = {
            group.replica_id: [statuses.get(host, _NO_STATUS) for host in group.host_names]
            for group in groups
        }
        # An evicted group is still running while it leaves, but its host is not.
        running = [
            group for group in groups if group.phase is Phase.RUNNING and _all_run(hosts_of[group.replica_id])
        ]
        # Before the first step, the groups that run have the most work to lose.
        training = [group for group in running if group.trains]
        protected = training or running
        names = {group.replica_id for group in protected}
        absent = [group for group in groups if group.is_live and group.replica_id not in names]
        self._absent_since_s = {
            group.replica_id: self._absent_since_s.get(group.replica_id, now_s) for group in absent
        }
        returning = [
            group for group in absent if self._is_returning(group, hosts_of[group.replica_id], now_s)
        ]
        can_train_again = len(protected) + len(returning) >= least_groups
        return Protection(
            hosts=frozenset(host for group in protected for host in group.host_names),
            may_take_one=not (returning and can_train_again),
            has_only_copy=bool(training) and not has_checkpoint,
        )

    def _is_returning(self, group: SupervisedGroup, hosts: list[HostStatus], now_s: float) -> bool:
        if group.is_left_out or not group.has_started or not hosts:
            return False
        if _all_run(hosts):
            return True
        absent_s = now_s - self._absent_since_s[group.replica_id]
        if all(host.has_node for host in hosts):
            return absent_s < self._host_wait_s
        # A host without an instance has not even got a place in the queue for nodes.
        is_admitted = all(host.has_node or (host.is_held and host.instance) for host in hosts)
        return is_admitted and absent_s < self._host_start_s


def _all_run(hosts: list[HostStatus]) -> bool:
    return all(host.phase is HostPhase.RUNNING for host in hosts)
