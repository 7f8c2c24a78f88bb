"""Kubernetes objects as an API server returns them, and a server in memory. tests/clusters has the real one."""

import copy
import queue
import threading
from urllib.parse import parse_qs

from lighthouse.common.kubernetes import ON_DEMAND_LABEL
from lighthouse.common.web_api import ApiError
from torchft_plus.core.launch.backends.kubernetes_objects import GROUP_LABEL, HELD_ANNOTATION


def containers(phase, **states):
    listed = [{"name": name, "state": state} for name, state in states.items()]
    return {"phase": phase, "startTime": "now", "containerStatuses": listed}


def exited(status, reason="Error"):
    return {"terminated": {"exitCode": status, "reason": reason}}


def condition(kind, value="True", **fields):
    return {"type": kind, "status": value, **fields}


RUNS = {"running": {}}
RUNNING = containers("Running", agent=RUNS) | {"conditions": [condition("Ready")]}
PULLING = containers("Pending", agent={"waiting": {"reason": "ContainerCreating"}})
UNACCEPTED = {"phase": "Pending"}
DELETED = {"deletionTimestamp": "now", "deletionGracePeriodSeconds": 1845}


def pod(name, status=RUNNING, host="0-0", **metadata):
    group, _, index = host.rpartition("-")
    labels = {GROUP_LABEL: group, "batch.kubernetes.io/job-completion-index": index}
    metadata |= {"name": name, "uid": name, "labels": labels}
    return {"metadata": metadata, "spec": {"nodeName": "a"}, "status": status}


def job_set(group, *, size=1, suspend=False, queue=False, on_demand=False, ttl=True, ending="", uid=""):
    """``group`` is a group or a pool, or the range of the groups that share the JobSet."""
    is_shared = isinstance(group, range)
    name = "demo-groups" if is_shared else "demo-w0" if isinstance(group, str) else f"demo-g{group}"
    labels = {"kueue.x-k8s.io/queue-name": "gpus"} if queue else {}
    labels |= {ON_DEMAND_LABEL: str(group)} if on_demand else {}
    template = {"metadata": {"labels": {} if is_shared else {GROUP_LABEL: str(group)}}}
    job = {"spec": {"parallelism": size, "template": template}}
    spec = {
        "suspend": suspend,
        "replicatedJobs": [{"replicas": len(group) if is_shared else 1, "template": job}],
    }
    return {
        "metadata": {"name": name, "uid": uid or name, "labels": labels},
        "spec": spec | ({"ttlSecondsAfterFinished": 0} if ttl else {}),
        "status": {"conditions": [condition(ending)] if ending else []},
    }


def workload(owner, *conditions, active=True, held=False, version="v1beta2"):
    metadata = {
        "name": f"jobset-{owner}",
        "uid": f"jobset-{owner}",
        "namespace": "default",
        "resourceVersion": "1",
        "ownerReferences": [{"uid": owner}],
        "annotations": {HELD_ANNOTATION: "by the launcher"} if held else {},
    }
    return {
        "apiVersion": f"kueue.x-k8s.io/{version}",
        "metadata": metadata,
        "spec": {"active": active},
        "status": {"conditions": list(conditions)},
    }


class Kueue:
    """Plays ``waitForPodsReady`` of Kueue 0.21 for JobSets of one pod each, with room for all of them.

    Kueue evicts a Workload whose pods are not all ready 30 minutes after its admission, or after one has failed. It queues
    that again after 60 s, and after twice as long each further time. Beyond ``backoffLimitCount`` it deactivates it.
    """

    TIMEOUT_S = 1800

    def __init__(self, job_sets, block_admission=False, backoff_limit=None):
        self.job_sets = job_sets
        self.workloads = [workload(one["metadata"]["uid"]) for one in job_sets]
        self._block_admission = block_admission
        self._backoff_limit = backoff_limit
        self.evictions = [0] * len(job_sets)
        self._requeue_at_s = [0] * len(job_sets)
        self._unready_since_s = {}

    def apply(self, write):
        """Take the launcher's patch of a Workload."""
        (target,) = (one for one in self.workloads if write.path.endswith(f"/{one['metadata']['name']}"))
        _merge(target, write.body)

    def turn(self, now_s, is_ready):
        """Evict and admit. ``is_ready`` gets the index of an admitted JobSet."""
        for index, (spec, own) in enumerate(
            zip((one["spec"] for one in self.job_sets), self.workloads, strict=True)
        ):
            if spec["suspend"] or not own["spec"]["active"] or is_ready(index):
                self._unready_since_s.pop(index, None)
                spec["suspend"] |= not own["spec"]["active"]
            elif now_s - self._unready_since_s.setdefault(index, now_s) >= self.TIMEOUT_S:
                self._evict(index, now_s)
        for index, own in enumerate(self.workloads):
            is_due = own["spec"]["active"] and now_s >= self._requeue_at_s[index]
            is_blocked = self._block_admission and self._unready_since_s
            if self.job_sets[index]["spec"]["suspend"] and is_due and not is_blocked:
                self.job_sets[index]["spec"]["suspend"] = False
                own["status"]["conditions"] = [condition("QuotaReserved")]
                self._unready_since_s[index] = now_s

    def _evict(self, index, now_s):
        own = self.workloads[index]
        message = f"Exceeded the PodsReady timeout default/{own['metadata']['name']}"
        if self.evictions[index] == self._backoff_limit:
            own["spec"]["active"] = False
            message = "The workload is deactivated due to exceeding the maximum number of re-queuing retries"
        own["status"]["conditions"] = [
            condition("Evicted", message=message),
            condition("QuotaReserved", "False"),
        ]
        self.job_sets[index]["spec"]["suspend"] = True
        self._requeue_at_s[index] = now_s + min(60 * 2 ** self.evictions[index], 3600)
        self.evictions[index] += 1
        del self._unready_since_s[index]


def _merge(target, patch):
    for key, value in patch.items():
        if value is None:
            target.pop(key, None)
        elif isinstance(value, dict):
            _merge(target.setdefault(key, {}), value)
        else:
            target[key] = value


class Api:
    """Stands in for ``KubernetesApi``. It ignores selectors, and runs no controller."""

    namespace = "default"

    def __init__(self, **objects):
        self.objects = {kind: {} for kind in ("pods", "jobsets", "workloads", "events", "jobs", "configmaps")}
        self.calls = []
        self.sent_objects = 0
        self.refusals = {}
        """The status with which every path that contains a key is refused."""
        self._changes = []
        self._watches = []
        self._lock = threading.RLock()
        self.put("jobs", {"metadata": {"name": "demo-launcher"}, "spec": {"backoffLimit": 6}})
        for kind, items in objects.items():
            for item in items:
                self.put(kind, item)

    @property
    def writes(self):
        return [call for call in self.calls if call[0] not in ("GET", "WATCH")]

    def put(self, kind, item, change="MODIFIED"):
        with self._lock:
            item = copy.deepcopy(item)
            item["metadata"]["resourceVersion"] = str(len(self._changes) + 1)
            self.objects[kind][item["metadata"]["name"]] = item
            if change == "DELETED":
                del self.objects[kind][item["metadata"]["name"]]
            event = {"type": change, "object": copy.deepcopy(item)}
            self._changes.append((kind, event))
            self.notify(kind, event)

    def notify(self, kind, event):
        """Send an event or an exception to the open watches. None ends them."""
        with self._lock:
            for watched, events in self._watches:
                if watched == kind:
                    events.put(event)

    def call(self, method, path, body=None, allowed=()):
        with self._lock:
            self.calls.append((method, path, body))
            kind, name, query = self._parse(path)
            if kind not in self.objects:
                return 200, {}
            if name and name not in self.objects[kind]:
                return 404, None
            if method == "GET":
                return 200, copy.deepcopy(self.objects[kind][name]) if name else self._page(kind, query)
            for item in [self.objects[kind][name]] if name else list(self.objects[kind].values()):
                if method == "PATCH":
                    _merge(item, body)
                self.put(kind, item, "DELETED" if method == "DELETE" else "MODIFIED")
            return 200, {}

    def stream(self, path, silence_s):
        events = queue.SimpleQueue()
        with self._lock:
            self.calls.append(("WATCH", path, None))
            kind, _, query = self._parse(path)
            self._watches.append((kind, events))
            for changed, event in self._changes[int(query["resourceVersion"][0]) :]:
                if changed == kind:
                    events.put(event)
        while (event := events.get()) is not None:
            if isinstance(event, Exception):
                raise event
            self.sent_objects += 1
            yield event

    def end_watches(self):
        for kind in self.objects:
            self.notify(kind, None)

    def _parse(self, path):
        for part, status in self.refusals.items():
            if part in path:
                raise refusal(status)
        place, _, query = path.partition("?")
        kind, name, *_ = [*place.partition("/namespaces/default/")[2].split("/"), ""]
        return kind, name, parse_qs(query)

    def _page(self, kind, query):
        items = list(self.objects[kind].values())
        first = int(query.get("continue", [0])[0])
        end = first + int(query.get("limit", [len(items)])[0])
        self.sent_objects += len(items[first:end])
        metadata = {
            "resourceVersion": str(len(self._changes)),
            "continue": str(end) if end < len(items) else "",
        }
        return {"metadata": metadata, "items": copy.deepcopy(items[first:end])}


def refusal(status):
    error = ApiError(f"refused with {status}")
    error.status = status
    return error
