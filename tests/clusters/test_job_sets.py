"""What the product relies on in the JobSet controller. These tests hold the stand-in to the real one's behaviour.

There are no nodes, so the tests end the pods in a kubelet's place.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from kube import job_sets
from kube.cluster import running_control_plane
from kube.control_plane import CORE, JOBS, PODS, ControlPlane
from kube.job_sets import JOB_SETS, end_of

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]
PREFIX = "jobset.sigs.k8s.io"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with running_control_plane(tmp_path_factory.mktemp("kubernetes")) as control_plane:
        control_plane.start_controllers()
        job_sets.start_controller(control_plane)
        yield control_plane


class JobSet:
    """Creates a JobSet of two Jobs with one pod each."""

    def __init__(self, server: ControlPlane, name: str, **spec: object) -> None:
        self.path = f"{JOB_SETS}/{name}"
        self._server = server
        self._selector = f"?labelSelector={PREFIX}/jobset-name={name}"
        pod = {"restartPolicy": "Never", "containers": [{"name": "main", "image": "none"}]}
        template = {"metadata": {"labels": {"own": "label"}}, "spec": pod}
        job = {"completionMode": "Indexed", "completions": 1, "parallelism": 1, "backoffLimit": 0}
        spec["replicatedJobs"] = [
            {"name": "hosts", "replicas": 2, "template": {"spec": job | {"template": template}}}
        ]
        made = {"apiVersion": "jobset.x-k8s.io/v1alpha2", "kind": "JobSet", "metadata": {"name": name}}
        server.create(made | {"spec": spec})

    def get(self) -> Any:
        """Return the JobSet, or None once it is gone."""
        return self._server.call("GET", self.path, allowed=(404,))

    def own(self, path: str) -> list[Any]:
        return self._server.call("GET", path + self._selector)["items"]

    def await_count(self, path: str, count: int) -> list[Any]:
        self._server.until(lambda: len(self.own(path)) == count, f"{count} of {path}")
        return self.own(path)

    def await_condition(self, kind: str, status: str = "True") -> None:
        def has_it() -> bool:
            conditions = self.get().get("status", {}).get("conditions", ())
            return any((one["type"], one["status"]) == (kind, status) for one in conditions)

        self._server.until(has_it, f"{kind} to be {status}")

    def end_pod(self, index: int, phase: str) -> None:
        pod = self.await_count(PODS, 2)[index]
        self._server.patch(f"{PODS}/{pod['metadata']['name']}/status", {"status": {"phase": phase}})


def test_jobs_and_pods_get_their_names_labels_and_subdomain(server: ControlPlane) -> None:
    job_set = JobSet(server, "named")
    pods = job_set.await_count(PODS, 2)
    assert [job["metadata"]["name"] for job in job_set.own(JOBS)] == ["named-hosts-0", "named-hosts-1"]
    for index, pod in enumerate(pods):
        tags = {
            f"{PREFIX}/jobset-name": "named",
            f"{PREFIX}/jobset-uid": job_set.get()["metadata"]["uid"],
            f"{PREFIX}/replicatedjob-name": "hosts",
            f"{PREFIX}/job-index": str(index),
        }
        assert pod["metadata"]["annotations"].items() >= tags.items()
        assert pod["metadata"]["labels"].items() >= (tags | {"own": "label"}).items()
        assert (pod["spec"]["hostname"], pod["spec"]["subdomain"]) == (f"named-hosts-{index}-0", "named")
    assert server.call("GET", f"{CORE}/services/named")["spec"]["clusterIP"] == "None"


def test_a_job_set_has_pods_only_while_it_is_not_suspended(server: ControlPlane) -> None:
    job_set = JobSet(server, "suspended", suspend=True)
    job_set.await_condition("Suspended")
    assert [job["spec"]["suspend"] for job in job_set.await_count(JOBS, 2)] == [True, True]
    for suspend, pods in ((None, 2), (True, 0), (False, 2)):
        server.patch(job_set.path, {"spec": {"suspend": suspend}})
        job_set.await_count(PODS, pods)
        job_set.await_condition("Suspended", str(bool(suspend)))


def test_a_job_set_completes_with_its_last_job_and_stays_until_it_has_a_time_to_live(
    server: ControlPlane,
) -> None:
    job_set = JobSet(server, "completed")
    job_set.end_pod(0, "Succeeded")
    server.until(lambda: any(map(end_of, job_set.own(JOBS))), "one Job to complete")
    assert not end_of(job_set.get())
    job_set.end_pod(1, "Succeeded")
    job_set.await_condition("Completed")
    assert job_set.get()["status"]["terminalState"] == "Completed"
    assert len(job_set.own(JOBS)) == 2
    server.patch(job_set.path, {"spec": {"ttlSecondsAfterFinished": 0}})
    server.until(lambda: job_set.get() is None, "the JobSet to vanish")
    assert job_set.own(JOBS) == job_set.own(PODS) == []


def test_a_failed_job_fails_its_job_set_and_ends_the_other_job(server: ControlPlane) -> None:
    job_set = JobSet(server, "failed")
    job_set.end_pod(0, "Failed")
    job_set.await_condition("Failed")
    assert job_set.get()["status"]["terminalState"] == "Failed"
    assert [job["metadata"]["name"] for job in job_set.await_count(JOBS, 1)] == ["failed-hosts-0"]


def test_a_job_set_that_is_marked_as_completed_through_its_status_loses_its_jobs(
    server: ControlPlane,
) -> None:
    job_set = JobSet(server, "marked")
    job_set.await_count(PODS, 2)
    condition = {"type": "Completed", "status": "True", "reason": "Ended", "message": ""}
    status = {
        "conditions": [condition | {"lastTransitionTime": "2026-01-01T00:00:00Z"}],
        "terminalState": "Completed",
    }
    assert not end_of(server.patch(job_set.path, {"status": status})), "only the subresource takes a status"
    server.patch(f"{job_set.path}/status", {"status": status})
    job_set.await_count(JOBS, 0)
    assert job_set.own(PODS) == [] and end_of(job_set.get())
