"""What the launcher needs to know of a pod, a JobSet and a Workload of Kueue, and how it changes them. Pure."""

from __future__ import annotations

import re
import signal
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from lighthouse.common.kubernetes import DIGEST_LABEL, ON_DEMAND_LABEL
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.policy.host_status import HostPhase, HostStatus

Json = dict[str, Any]
RUN_LABEL = "torchft-plus/run"
GROUP_LABEL = "torchft-plus/group"
"""A group's number or a worker pool's name. In a JobSet of several groups, JobSet's Job index is used instead."""
HELD_ANNOTATION = "torchft-plus/deactivated"
"""Marks a Workload that the launcher has deactivated. It activates no other."""
_QUEUE_LABEL = "kueue.x-k8s.io/queue-name"
_JOB_INDEX = "jobset.sigs.k8s.io/job-index"
_POD_INDEX = "batch.kubernetes.io/job-completion-index"
_ORDINARY_WAITS = (None, "ContainerCreating", "PodInitializing")
_MESSAGE_CHARS = 300


@dataclass(frozen=True, slots=True)
class Write:
    """A call that changes an object."""

    method: str
    path: str
    body: Json | None
    purpose: str
    """Completes "The launcher cannot ..."."""
    note: str = ""
    """What to log once it has succeeded."""


@dataclass(frozen=True, slots=True)
class Paths:
    """Where the API server has the objects of the run ``name``."""

    namespace: str
    name: str
    digest: str
    """That of the run's manifests. An apply of others is refused, but may have added JobSets."""

    @property
    def _selector(self) -> str:
        return f"{RUN_LABEL}={self.name},{DIGEST_LABEL}={self.digest}"

    @property
    def pods(self) -> str:
        return f"/api/v1/namespaces/{self.namespace}/pods"

    @property
    def agent_pods(self) -> str:
        return f"{self.pods}?labelSelector={self._selector},app.kubernetes.io/component+in+(host,worker)"

    @property
    def job_sets(self) -> str:
        return f"/apis/jobset.x-k8s.io/v1alpha2/namespaces/{self.namespace}/jobsets"

    @property
    def own_job_sets(self) -> str:
        return f"{self.job_sets}?labelSelector={self._selector}"

    @property
    def workloads(self) -> list[str]:
        """One path for each version of Kueue's API, the newest first. Workloads do not carry the run's label."""
        selector = "labelSelector=kueue.x-k8s.io/job-uid"
        return [
            f"/apis/kueue.x-k8s.io/{version}/namespaces/{self.namespace}/workloads?{selector}"
            for version in ("v1beta2", "v1beta1")
        ]

    def is_own(self, job_set: JobSet) -> bool:
        """Return whether the manifests have made this JobSet. The user may have given another the run's label."""
        return re.fullmatch(rf"{re.escape(self.name)}-(groups|[gw]\d+)", job_set.name) is not None

    def events(self, kind: str, name: str) -> str:
        selector = f"involvedObject.kind={kind},involvedObject.name={name}"
        return f"/api/v1/namespaces/{self.namespace}/events?fieldSelector={selector}"


@dataclass(frozen=True, slots=True)
class Pod:
    """The pod of an agent."""

    uid: str
    name: str
    host: str
    node: str
    status: HostStatus
    """The state of its host, if this is the host's current pod."""
    is_ready: bool
    is_unaccepted: bool
    """Whether it is bound to a node whose kubelet has not taken it yet."""
    is_deleted: bool
    grace_s: float
    """The grace period of its deletion, or 0."""
    has_ended: bool
    has_succeeded: bool
    has_other_containers: bool
    """Whether it has containers besides the agent's that have not exited, and that the kubelet does not stop with it."""
    agent_runs: bool
    agent_exit: str
    """How the agent has exited, as a predicate. Empty if it has not."""
    is_exit_seen: bool
    """False if the kubelet has only lost track of the agent, which may still run."""
    eviction: str
    """Why the cluster ends it, as a predicate. Otherwise empty."""
    failure: str
    """How it has failed by itself, as a predicate. Otherwise empty."""

    @property
    def trouble(self) -> str:
        return self.eviction or self.failure

    @property
    def is_current(self) -> bool:
        """Whether its Job counts it as active, and so creates no other pod for its host."""
        return not (self.is_deleted or self.has_ended)


@dataclass(frozen=True, slots=True)
class JobSet:
    """A JobSet of agents. Each of its Jobs has the hosts of one group or worker pool."""

    uid: str
    name: str
    groups: tuple[str, ...]
    """For each Job, the G of its hosts' names "host-G-N"."""
    size: int
    """The number of pods in each Job."""
    is_shared: bool
    """Whether it is made for several groups, which then come and go together."""
    is_on_demand: bool
    has_queue: bool
    is_suspended: bool
    is_deleted: bool
    ending: str
    """Either "completed", "failed" or empty."""
    has_ttl: bool

    def job_name(self, group: str) -> str:
        return f"{self.name}-hosts-{self.groups.index(group)}"


@dataclass(frozen=True, slots=True)
class Workload:
    """Kueue's record of a job, which may belong to anybody in the namespace."""

    uid: str
    name: str
    path: str
    owner_uid: str
    is_active: bool
    is_held: bool
    """Whether it has ``HELD_ANNOTATION``."""
    is_finished: bool
    reason: str
    """Why it is not admitted, or was evicted."""
    version: str


def group_of(host: str) -> str:
    """Return the G of "host-G-N"."""
    return host.removeprefix("host-").rpartition("-")[0]


def read_pod(pod: Json, container: str = "agent") -> Pod:
    """Read the pod of an agent, which runs in ``container``."""
    metadata = pod["metadata"]
    status = pod.get("status", {})
    tags = metadata.get("annotations", {}) | metadata.get("labels", {})
    states = _container_states(status, "containerStatuses")
    agent = states.get(container, {})
    end = agent.get("terminated")
    node = pod["spec"].get("nodeName", "")
    return Pod(
        uid=metadata["uid"],
        name=metadata["name"],
        host=f"host-{tags.get(GROUP_LABEL, tags.get(_JOB_INDEX))}-{tags.get(_POD_INDEX)}",
        node=node,
        status=_host_status(pod, agent),
        is_ready=_condition(pod, "Ready", "True") is not None,
        # A kubelet sets ``startTime`` before it mounts volumes and pulls images.
        is_unaccepted=bool(node) and status.get("phase") == "Pending" and "startTime" not in status,
        is_deleted="deletionTimestamp" in metadata,
        grace_s=metadata.get("deletionGracePeriodSeconds", 0),
        has_ended=status.get("phase") in ("Succeeded", "Failed"),
        has_succeeded=status.get("phase") == "Succeeded",
        has_other_containers=any(
            name != container and "terminated" not in state for name, state in states.items()
        ),
        agent_runs="running" in agent,
        agent_exit="" if end is None else _exit_text(end),
        is_exit_seen=end is not None and end.get("reason") != "ContainerStatusUnknown",
        eviction=_eviction(pod),
        failure=_failure(pod, end),
    )


def read_job_set(job_set: Json) -> JobSet:
    """Read a JobSet of the run."""
    metadata = job_set["metadata"]
    labels = metadata.get("labels", {})
    replicated = job_set["spec"]["replicatedJobs"][0]
    job = replicated["template"]["spec"]
    group = job["template"].get("metadata", {}).get("labels", {}).get(GROUP_LABEL)
    endings = (kind.lower() for kind in ("Completed", "Failed") if _condition(job_set, kind, "True"))
    return JobSet(
        uid=metadata["uid"],
        name=metadata["name"],
        groups=tuple(map(str, range(replicated.get("replicas", 1)))) if group is None else (group,),
        size=job.get("parallelism", 1),
        is_shared=group is None,
        is_on_demand=ON_DEMAND_LABEL in labels,
        has_queue=_QUEUE_LABEL in labels,
        is_suspended=bool(job_set["spec"].get("suspend")),
        is_deleted="deletionTimestamp" in metadata,
        ending=next(endings, ""),
        has_ttl="ttlSecondsAfterFinished" in job_set["spec"],
    )


def read_workload(workload: Json) -> Workload:
    """Read a Workload, in either version of Kueue's API."""
    metadata = workload["metadata"]
    is_active = workload["spec"].get("active", True)
    evicted = _condition(workload, "Evicted", "True")
    pending = _condition(workload, "QuotaReserved", "False")
    finished = _condition(workload, "Finished", "True")
    checks = workload.get("status", {}).get("admissionChecks", ())
    causes = [finished, evicted, pending] if is_active else [evicted]
    causes += [check for check in checks if check.get("state") != "Ready"]
    messages = dict.fromkeys(_short(cause.get("message", "")) for cause in causes if cause)
    messages.pop("The workload is deactivated", None)  # It adds nothing, and outlasts the deactivation.
    return Workload(
        uid=metadata["uid"],
        name=metadata["name"],
        path=f"/apis/{workload['apiVersion']}/namespaces/{metadata['namespace']}/workloads/{metadata['name']}",
        owner_uid=next((owner["uid"] for owner in metadata.get("ownerReferences", ())), ""),
        is_active=is_active,
        is_held=HELD_ANNOTATION in metadata.get("annotations", {}),
        is_finished=finished is not None,
        reason="; ".join(filter(None, messages)),
        version=metadata["resourceVersion"],
    )


def newest_warning(events: Sequence[Json]) -> str:
    """Return the text of an object's last event if that is a warning. An earlier one may no longer apply."""

    def time_of(event: Json) -> tuple[str, bool]:
        observed = (event.get("series") or {}).get("lastObservedTime")
        time = observed or event.get("lastTimestamp") or event.get("eventTime") or ""
        return time[:19], event.get("type") == "Warning"  # Only some times have a fraction of a second.

    # The startup probe fails until the launcher has accepted the agent.
    event = max((one for one in events if one.get("reason") != "Unhealthy"), key=time_of, default={})
    return _explain(event) if event.get("type") == "Warning" else ""


def patch_job_set(paths: Paths, job_set: JobSet, purpose: str, **spec: object) -> Write:
    """Return the call that changes these fields. It fails if the JobSet has been created again."""
    body = {"metadata": {"uid": job_set.uid}, "spec": spec}
    return Write("PATCH", f"{paths.job_sets}/{job_set.name}", body, purpose)


def delete_pod(paths: Paths, name: str, uid: str, note: str = "", *, has_exited: bool = False) -> Write:
    """Return the call that deletes exactly this pod. Unless its agent ``has_exited``, that gets the time to save."""
    body: Json = {"preconditions": {"uid": uid}}
    if has_exited:
        body["gracePeriodSeconds"] = round(deadlines.OTHER_CONTAINERS_S)
    return Write("DELETE", f"{paths.pods}/{name}", body, "delete a pod", note)


def _host_status(pod: Json, agent: Json) -> HostStatus:
    uid = pod["metadata"]["uid"]
    if unscheduled := _condition(pod, "PodScheduled", "False"):
        return HostStatus(HostPhase.QUEUED, unscheduled.get("message", ""), instance=uid)
    node = pod["spec"].get("nodeName", "")
    if "running" in agent:
        return HostStatus(HostPhase.RUNNING, node=node, instance=uid)
    states = [*_container_states(pod.get("status", {}), "initContainerStatuses").values(), agent]
    waits = (state.get("waiting", {}) for state in states)
    reason = next((_explain(wait) for wait in waits if wait.get("reason") not in _ORDINARY_WAITS), "")
    return HostStatus(HostPhase.STARTING, reason, node, uid)


def _eviction(pod: Json) -> str:
    status = pod.get("status", {})
    has_failed = status.get("phase") == "Failed"
    is_deleted = "deletionTimestamp" in pod["metadata"]
    if has_failed and status.get("reason"):
        return f"was ended by its node ({_explain(status)})"
    # The condition is set before the deletion, which may then not happen.
    if (is_deleted or has_failed) and (disruption := _condition(pod, "DisruptionTarget", "True")):
        return f"was evicted ({_explain(disruption)})"
    return ""


def _failure(pod: Json, end: Json | None) -> str:
    status = pod.get("status", {})
    # containerd gives this reason to a container in which any process was killed, such as a rank that was restarted.
    if end is not None and end.get("reason") == "OOMKilled" and end.get("exitCode") == 128 + signal.SIGKILL:
        return "ran out of memory (OOMKilled)"
    if "deletionTimestamp" in pod["metadata"]:
        return ""
    if end is not None:
        return _exit_text(end) if end.get("exitCode") else ""
    for name, state in _container_states(status, "initContainerStatuses").items():
        if status.get("phase") == "Failed" and state.get("terminated", {}).get("exitCode"):
            return f"did not start, because its container {name} {_exit_text(state['terminated'])}"
    return ""


def _exit_text(end: Json) -> str:
    last_lines = end.get("message", "").strip().splitlines()[-1:]
    last_line = "".join(f": {line[-_MESSAGE_CHARS:]}" for line in last_lines)
    return f"exited ({end.get('reason')}, status {end.get('exitCode')}){last_line}"


def _container_states(status: Json, key: str) -> dict[str, Json]:
    return {container["name"]: container.get("state", {}) for container in status.get(key, ())}


def _condition(owner: Json, kind: str, value: str) -> Json | None:
    conditions = owner.get("status", {}).get("conditions") or ()
    return next((one for one in conditions if one["type"] == kind and one["status"] == value), None)


def _explain(cause: Json) -> str:
    return ": ".join(filter(None, (cause.get("reason"), _short(cause.get("message", "")))))


def _short(message: str) -> str:
    return " ".join(message.split())[:_MESSAGE_CHARS]
