"""Compares a run's Kubernetes objects with what the launcher wants, and returns the hosts' states and the calls to make. Pure.

No call is remembered. One that was lost, or that ``kubectl apply`` has undone, shows in the objects and is made again.

    the host's JobSet                         the host
    is not wanted                             released; the JobSet is suspended, or under Kueue its Workload deactivated
    is suspended                              queued, with Kueue's reason
    was never seen, or its agents have left   queued until the manifests are applied, for at most ``launch.host_wait_s``
    was deleted                               gone
    runs                                      as its pod is

Under Kueue, the JobSets of single groups and of workers stay out of the queue while too few groups are admitted for a step.
Otherwise they would hold quota idle, and might take the very quota for which the first groups wait. A group that has the
only copy of the model keeps its quota, because its program may be unable to save.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.kubernetes_events import EventQueries, Subject
from torchft_plus.core.launch.backends.kubernetes_objects import (
    HELD_ANNOTATION,
    JobSet,
    Json,
    Paths,
    Workload,
    Write,
    group_of,
    patch_job_set,
)
from torchft_plus.core.launch.backends.kubernetes_pods import HostPods
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.policy.host_status import Allocation, Cause, HostPhase, HostStatus, Protection

RELEASED = HostStatus(HostPhase.RELEASED)
REQUESTED = HostStatus(HostPhase.QUEUED)
_WITHOUT_POD = HostStatus(HostPhase.STARTING)
_APPLY = "apply the run's manifests again"


@dataclass(frozen=True, slots=True)
class Needs:
    """What the run file and the run folder say about the hosts."""

    least_groups: int = 1
    """The number of groups without which no step is taken."""
    reserve: Collection[str] = ()
    """The hosts that the run does not need at its start."""
    wait_s: float = float("inf")
    """``launch.host_wait_s``."""
    adopts: bool = False


@dataclass(frozen=True, slots=True)
class Plan:
    """The result of one comparison."""

    statuses: dict[str, HostStatus]
    writes: list[Write]
    """The most urgent first."""
    job_of: dict[str, str]
    """The name of each host's Job."""
    ready: set[str]
    """The hosts whose current pod is ready."""


class Reconciler:
    """The objects of one run, and their desired state.

    Args:
        hosts: All hosts that the run can have.
        paths: Where the objects are.
        needs: What the run needs.
    """

    def __init__(self, hosts: Sequence[str], paths: Paths, needs: Needs) -> None:
        self._paths = paths
        self._needs = needs
        self._hosts = frozenset(hosts)
        self._hosts_of: dict[str, list[str]] = {}
        """By group or worker pool, in the order of the pods' indexes."""
        for host in hosts:
            self._hosts_of.setdefault(group_of(host), []).append(host)
        self.pods = HostPods(paths)
        self.event_queries = EventQueries()
        self._job_sets: dict[str, JobSet] = {}
        """By group. One that has been removed stays here as deleted, until another takes its place."""
        self._workloads: dict[str, Workload] | None = None
        """By UID. None unless they can be read."""
        self._in_need_of_repair: set[str] = set()
        """The UIDs of the JobSets that will never give some host a pod. Deleting such a one cancels nothing."""
        self._unwanted: set[str] = set()
        self._with_only_copy: set[str] = set()
        self._to_empty: set[str] = set()
        """The groups that were released and still have their pods, which may be drained or faulty."""
        self._absent_since_s: dict[str, float] = {}
        """For each host that no Job will give a pod."""
        self._losses: list[Loss] = []

    # --- the objects ----------------------------------------------------------------------------------------

    def take_job_sets(self, job_sets: Sequence[JobSet]) -> None:
        """Take a listing of the run's JobSets."""
        listed = {job_set.uid for job_set in job_sets}
        for job_set in set(self._job_sets.values()):
            if job_set.uid not in listed:
                self.take_job_set(job_set, True)
        for job_set in job_sets:
            self.take_job_set(job_set, False)

    def take_job_set(self, job_set: JobSet, is_removed: bool) -> None:
        """Take a change of one JobSet."""
        if not self._paths.is_own(job_set):
            return
        if is_removed:
            job_set = replace(job_set, is_deleted=True)
        for group in job_set.groups:
            other = self._job_sets.get(group)
            is_superseded = job_set.is_deleted and other is not None and other.uid != job_set.uid
            if not is_superseded:
                self._job_sets[group] = job_set

    def take_workloads(self, workloads: Sequence[Workload]) -> None:
        """Take a listing of the namespace's Workloads."""
        self._workloads = {workload.uid: workload for workload in workloads}

    def take_workload(self, workload: Workload, is_removed: bool) -> None:
        """Take a change of one Workload."""
        assert self._workloads is not None
        if is_removed:
            self._workloads.pop(workload.uid, None)
        else:
            self._workloads[workload.uid] = workload

    @property
    def has_queue(self) -> bool:
        """Whether Kueue admits the run's JobSets."""
        return any(job_set.has_queue for job_set in self._job_sets.values())

    # --- the desired state ----------------------------------------------------------------------------------

    def choose_allocations(self) -> tuple[Allocation, ...]:
        """Return the groups of hosts that the launcher can request and release. Call it once, after the first listings."""
        allocations: list[Allocation] = []
        workloads = self._workloads_by_owner()
        # A JobSet that is yet to be applied is taken to be like the others.
        are_on_demand = bool(self._needs.reserve) or self._workloads is not None
        for group, hosts in self._hosts_of.items():
            job_set = self._job_sets.get(group)
            if not group.isdecimal() or not (are_on_demand if job_set is None else self._can_switch(job_set)):
                continue
            allocations.append(tuple(hosts))
            if job_set is not None and not job_set.has_queue:
                is_wanted = not job_set.is_suspended
            elif job_set is not None and self._needs.adopts:
                is_wanted = job_set.uid not in workloads or not workloads[job_set.uid].is_held
            else:
                is_wanted = hosts[0] not in self._needs.reserve
            if not is_wanted:
                self._unwanted.add(group)
        return tuple(allocations)

    def is_wanted(self, host: str) -> bool:
        """Return whether the host should have a pod."""
        return group_of(host) not in self._unwanted

    def request(self, allocation: Allocation) -> None:
        """Want these hosts."""
        self._unwanted.discard(group_of(allocation[0]))

    def release(self, allocation: Allocation) -> None:
        """Give these hosts back. They get new pods, even if they are requested again at once."""
        self._unwanted.add(group_of(allocation[0]))
        self._to_empty.add(group_of(allocation[0]))

    def protect(self, protection: Protection) -> None:
        """Note which groups must keep their quota."""
        self._with_only_copy = set(map(group_of, protection.hosts)) if protection.has_only_copy else set()

    # --- the comparison -------------------------------------------------------------------------------------

    def plan(self, now_s: float) -> Plan:
        """Compare the objects with the desired state."""
        workloads = self._workloads_by_owner()
        self._to_empty = {group for group in self._to_empty if self._awaits_emptying(group)}
        blocker = self._blocker(workloads)
        plan = Plan({}, self.pods.deletions(self._hosts, now_s), {}, set())
        stuck: list[Subject] = []
        for group, hosts in self._hosts_of.items():
            job_set = self._job_sets.get(group)
            if group in self._unwanted:
                plan.statuses.update(dict.fromkeys(hosts, RELEASED))
            elif job_set is None or job_set.is_deleted or job_set.ending:
                plan.statuses.update({host: self._without_job(host, job_set, now_s) for host in hosts})
            else:
                plan.job_of.update(dict.fromkeys(hosts, job_set.job_name(group)))
                self._add_hosts(plan, stuck, job_set, hosts, workloads.get(job_set.uid), blocker, now_s)
        self.event_queries.keep(stuck, now_s)
        job_sets = {one.uid: one for one in self._job_sets.values() if not one.is_deleted}.values()
        for job_set in job_sets:
            plan.writes.extend(self._switch(job_set, workloads.get(job_set.uid), blocker))
        for job_set in job_sets:
            plan.writes.extend(self._expire(job_set))
        return plan

    def take_losses(self) -> list[Loss]:
        """Return the losses since the last call."""
        losses = [*self.pods.take_losses(), *self._losses]
        self._losses.clear()
        return losses

    def _add_hosts(
        self,
        plan: Plan,
        stuck: list[Subject],
        job_set: JobSet,
        hosts: list[str],
        workload: Workload | None,
        blocker: str,
        now_s: float,
    ) -> None:
        """Add the hosts of one Job to ``plan``, and to ``stuck`` what only events can explain."""
        queued = self._queued_status(job_set, workload, blocker)
        for index, host in enumerate(hosts):
            pod = self.pods.current.get(host)
            if pod is None and index >= job_set.size:
                self._in_need_of_repair.add(job_set.uid)
                reason = f"the JobSet {job_set.name} has too few pods in each Job: delete it, and {_APPLY}"
                plan.statuses[host] = self._awaited(host, reason, now_s)
                continue
            if pod is None and self.pods.has_succeeded(host):
                self._in_need_of_repair.add(job_set.uid)
                reason = f"its agent has left for good: delete the JobSet {job_set.name}, and {_APPLY}"
                plan.statuses[host] = self._awaited(host, reason, now_s)
                continue
            self._absent_since_s.pop(host, None)
            status = queued or (_WITHOUT_POD if pod is None else pod.status)
            if status.phase is HostPhase.STARTING and not status.reason:
                subject = Subject("Job", plan.job_of[host]) if pod is None else Subject("Pod", pod.name)
                stuck.append(subject)
                if warning := self.event_queries.warning_of(subject):
                    status = replace(status, reason=warning)
            plan.statuses[host] = status
            if pod is not None and pod.is_ready:
                plan.ready.add(host)

    def _queued_status(self, job_set: JobSet, workload: Workload | None, blocker: str) -> HostStatus | None:
        """Return the state of all of the JobSet's hosts, if it is not meant to have pods now."""
        name = job_set.name
        is_inactive = workload is not None and not workload.is_active
        if not self._to_empty.isdisjoint(job_set.groups):
            return REQUESTED
        if not (job_set.is_suspended or is_inactive):
            return None
        if workload is None:
            return HostStatus(HostPhase.QUEUED, f"the JobSet {name} is suspended")
        if is_inactive and workload.is_held:
            reason = f"its JobSet stays out of Kueue's queue {blocker}" if blocker else ""
        elif is_inactive:
            cause = f" ({workload.reason})" if workload.reason else ""
            reason = f"the Workload {workload.name} was deactivated{cause}: set its spec.active to continue"
        elif workload.is_finished:
            self._in_need_of_repair.add(job_set.uid)
            reason = f"Kueue has given up the JobSet {name} ({workload.reason}): delete it, and {_APPLY}"
        else:
            reason = ": ".join(filter(None, (f"Kueue has not admitted the JobSet {name}", workload.reason)))
        return HostStatus(HostPhase.QUEUED, reason)

    def _without_job(self, host: str, job_set: JobSet | None, now_s: float) -> HostStatus:
        if job_set is None:
            return self._awaited(host, f"its JobSet does not exist: {_APPLY}", now_s)
        if job_set.ending:
            return self._awaited(host, f"the JobSet {job_set.name} has {job_set.ending}: {_APPLY}", now_s)
        reason = f"the JobSet {job_set.name} was deleted"
        if job_set.uid in self._in_need_of_repair:
            return self._awaited(host, f"{reason}: {_APPLY}", now_s)
        # The launcher cannot create it, so its further requests for these hosts fail.
        is_recent = now_s - self._absent_since_s.setdefault(host, now_s) < deadlines.CANCELLED_HOSTS_S
        is_cancelled = is_recent or not self._can_switch(job_set)
        return HostStatus(HostPhase.GONE, reason, cause=Cause.CANCELLED if is_cancelled else Cause.FAILED)

    def _awaited(self, host: str, reason: str, now_s: float) -> HostStatus:
        """Return the state of a host that only the user can bring back."""
        if host not in self._absent_since_s:
            self._absent_since_s[host] = now_s
            if (
                self._needs.adopts
            ):  # Otherwise the launcher would wait for the ranks that it believes to be there.
                self._losses.append(Loss(host, reason))
        if now_s - self._absent_since_s[host] < self._needs.wait_s:
            return HostStatus(HostPhase.QUEUED, reason)
        return HostStatus(HostPhase.GONE, reason.removesuffix(f": {_APPLY}"), cause=Cause.FAILED)

    def _blocker(self, workloads: dict[str, Workload]) -> str:
        """Return until when the run can use no further JobSet, as a clause. It is empty if enough groups are admitted."""
        admitted = 0
        shared: JobSet | None = None
        for group, job_set in self._job_sets.items():
            if group.isdecimal() and not (job_set.is_deleted or job_set.ending):
                workload = workloads.get(job_set.uid)
                admitted += not job_set.is_suspended and (workload is None or workload.is_active)
                shared = job_set if job_set.is_shared else shared
        if admitted >= self._needs.least_groups:
            return ""
        return "until enough groups are admitted" if shared is None else f"until {shared.name} is admitted"

    def _switch(self, job_set: JobSet, workload: Workload | None, blocker: str) -> list[Write]:
        """Return the call that starts or stops the JobSet, if it is not in the state that the launcher wants."""
        if job_set.ending or job_set.is_shared:
            return []
        (group,) = job_set.groups
        should_run = group not in self._unwanted and group not in self._to_empty
        if not job_set.has_queue:
            if job_set.is_on_demand and job_set.is_suspended == should_run:
                return [patch_job_set(self._paths, job_set, "scale the run", suspend=not should_run)]
            return []
        if workload is None or workload.is_finished:
            return []
        # Without a JobSet of the first groups, the single ones have to add up to enough.
        is_of_no_use = bool(blocker) and (not group.isdecimal() or self._has_shared_job_set())
        if is_of_no_use and group not in self._with_only_copy:
            should_run = False
        is_ours_to_change = workload.is_active or workload.is_held
        is_as_wanted = workload.is_active == should_run and workload.is_held != should_run
        if is_as_wanted or not is_ours_to_change:
            return []
        # With the version, the call fails if somebody else has deactivated the Workload in the meantime.
        annotations = {HELD_ANNOTATION: None if should_run else "by the launcher"}
        body: Json = {
            "metadata": {"resourceVersion": workload.version, "annotations": annotations},
            "spec": {"active": should_run},
        }
        return [Write("PATCH", workload.path, body, "request or release Kueue's quota")]

    def _expire(self, job_set: JobSet) -> list[Write]:
        """Make a JobSet vanish once its agents have left for want of a launcher, so that an apply creates it again."""
        if job_set.has_ttl:
            return []
        return [
            patch_job_set(self._paths, job_set, "have finished JobSets removed", ttlSecondsAfterFinished=0)
        ]

    def _has_shared_job_set(self) -> bool:
        first = self._job_sets.get("0")
        return first is not None and first.is_shared and not (first.is_deleted or first.ending)

    def _can_switch(self, job_set: JobSet) -> bool:
        """Return whether the launcher can turn this JobSet off and on.

        Under Kueue, only Kueue may suspend and resume a JobSet.
        """
        if job_set.is_shared:
            return False
        return self._workloads is not None if job_set.has_queue else job_set.is_on_demand

    def _awaits_emptying(self, group: str) -> bool:
        job_set = self._job_sets.get(group)
        if job_set is None or job_set.is_deleted or job_set.ending or not self._can_switch(job_set):
            return False
        return any(host in self.pods.current for host in self._hosts_of[group])

    def _workloads_by_owner(self) -> dict[str, Workload]:
        return {workload.owner_uid: workload for workload in (self._workloads or {}).values()}
