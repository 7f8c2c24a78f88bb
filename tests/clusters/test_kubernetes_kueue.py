"""Runs in a queue of the real Kueue. conftest.py collects this file only where the tools folder has that controller."""

from __future__ import annotations

import json
import re
import time
from typing import Any

import pytest
from kube.add_ons import KUEUE
from kube.cluster import Cluster
from kube.images import IMAGE
from kube.nodes import DEVICE
from pod_run import MOST_WRITES_PER_MINUTE, PodRun, stage

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("kubernetes"),
]
_HOST_WAIT_S = 20


def create(cluster: Cluster, kind: str, name: str, **fields: Any) -> None:
    made = {"apiVersion": "kueue.x-k8s.io/v1beta2", "kind": kind, "metadata": {"name": name}, **fields}
    cluster.kubectl("apply", "-f", "-", text=json.dumps(made))


def set_quota(cluster: Cluster, hosts: int) -> None:
    """Give the queue "gpus" room for this many hosts."""
    quota = {"cpu": 99, "memory": "99Gi", DEVICE: hosts}
    flavor = {"name": "any", "resources": [{"name": key, "nominalQuota": one} for key, one in quota.items()]}
    spec = {
        "namespaceSelector": {},
        "resourceGroups": [{"coveredResources": list(quota), "flavors": [flavor]}],
        "preemption": {"withinClusterQueue": "LowerPriority"},
    }
    create(cluster, "ClusterQueue", "gpus", spec=spec)


def submit_urgent_job(cluster: Cluster, devices: int) -> None:
    """Take this much of the quota until the Job "urgent" is deleted."""
    main = {
        "name": "main",
        "image": IMAGE,
        "command": ["sleep", "9999"],
        "resources": {"limits": {DEVICE: 1}},
    }
    pod = {"restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [main]}
    labels = {"kueue.x-k8s.io/queue-name": "gpus", "kueue.x-k8s.io/priority-class": "urgent"}
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "urgent", "labels": labels}}
    cluster.server.create(job | {"spec": {"parallelism": devices, "template": {"spec": pod}}})


def admitted_workloads(cluster: Cluster) -> int:
    queue = cluster.server.call("GET", "/apis/kueue.x-k8s.io/v1beta2/clusterqueues/gpus")
    return queue["status"]["admittedWorkloads"]


def test_a_late_group_joins_and_a_preempted_run_saves_waits_and_continues(cluster: Cluster) -> None:
    KUEUE.define(cluster.server)
    KUEUE.start(cluster.server)
    create(cluster, "ResourceFlavor", "any")
    create(cluster, "WorkloadPriorityClass", "urgent", value=100)
    set_quota(cluster, 1)
    create(cluster, "LocalQueue", "gpus", spec={"clusterQueue": "gpus"})
    run = PodRun(cluster, f"host_wait_s = {_HOST_WAIT_S}")
    run.apply("--queue=gpus")
    run.until(lambda: any(run.events(f"{name}.0", "commit") for name in run.names), "one group to train")
    set_quota(cluster, 2)
    run.await_all()

    stage("Kueue preempts the run")
    hosts = cluster.running("g")
    submit_urgent_job(cluster, 2)
    run.until(lambda: not cluster.occupying(), "the hosts to be freed")
    last_step = max(int(step) for pod in hosts for step in re.findall(r"has done step (\d+)", pod.log))
    assert run.saved_steps()[-1] == last_step
    queued = time.time()
    assert cluster.writes_per_minute() <= MOST_WRITES_PER_MINUTE
    assert time.time() > queued + _HOST_WAIT_S and not cluster.result(), "a queue has no deadline"
    cluster.kubectl("delete", "job", "urgent")
    run.await_all(queued)

    summary = run.finish_as_stock()
    assert (summary["exit_code"], summary["lost_steps"]) == (0, [])
    # A client-side apply would remove what Kueue has added to the pod template, which JobSet refuses.
    cluster.apply_again("--server-side")
    cluster.until(lambda: admitted_workloads(cluster) == 0, "the quota to be free")
    assert not cluster.occupying()
