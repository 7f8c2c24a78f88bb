"""What the pods of a ``KubernetesJob`` mean for its hosts, and how its submission meets the API server's errors."""

import sys
import threading
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from torchft_plus.core.launch.backends import monarch_job, monarch_kubernetes
from torchft_plus.core.launch.backends.monarch_kubernetes import KubernetesSubmission
from torchft_plus.core.launch.backends.monarch_pods import MeshPods, read_worker_pod
from torchft_plus.core.launch.policy.host_status import Cause, HostPhase

RUNNING = {"running": {"startedAt": "now"}}
EXITED = {"terminated": {"exitCode": 137, "reason": "Error"}}
BACKING_OFF = {"waiting": {"reason": "CrashLoopBackOff"}}


def pod(uid="a", rank=0, *, state=RUNNING, restarts=0, deleted=False, node="n1", is_lost=False, probe=True):
    """``state`` is None until a kubelet has taken the pod. With ``is_lost``, the control plane has marked it."""
    is_ready = state is RUNNING and probe
    status = {"phase": "Pending"}
    if state is not None:
        status = {
            "phase": "Running",
            "podIP": f"10.0.0.{rank}",
            "conditions": [{"type": "Ready", "status": str(is_ready and not is_lost)}],
            "containerStatuses": [{"name": "w", "state": state, "restartCount": restarts, "ready": is_ready}],
        }
    deletion = {"deletionTimestamp": "soon", "deletionGracePeriodSeconds": 100} if deleted else {}
    container = {"name": "w", "env": [{"name": "MONARCH_PORT", "value": "7"}]}
    return {
        "metadata": {"uid": uid, "name": f"mesh-{rank}", "labels": {"rank": str(rank)}, **deletion},
        "spec": {"nodeName": node, "containers": [container]},
        "status": status,
    }


def followed(*listings, size=1):
    """Take one listing every 100 s. Return the phase of the hosts after each, and the follower."""
    mesh = MeshPods("mesh", size)
    phases = []
    for number, listing in enumerate(listings):
        mesh.take([read_worker_pod(one, "rank") for one in listing], 100.0 * number)
        [phase] = {status.phase.value for status in mesh.statuses}
        assert len(mesh.workers) == (size if phase == "running" else 0)
        phases.append(phase)
    return " ".join(phases), mesh


STORIES = {
    "a long queue": ([[], *[[pod(state=None, node="")]] * 3, [pod()]], "queued " * 4 + "running"),
    "a slow probe": ([[pod(probe=False)], [pod()]], "starting running"),
    "a successor": (
        [[pod()], [pod(deleted=True)], [pod(deleted=True, state=EXITED)], [], [pod("b")]],
        "running queued queued queued running",
    ),
    "an overlap": ([[pod()], [pod("b"), pod(deleted=True)]], "running running"),
    "a restart": ([[pod()], [pod(state=EXITED)], [pod(restarts=1)]], "running starting running"),
    "a crash loop": ([[pod(state=BACKING_OFF, restarts=count)] for count in (1, 3)], "starting gone"),
    "a silent kubelet": ([[pod()], *[[pod(is_lost=True)]] * 3], "running running running running"),
    "a dead node": ([[pod()], [pod(is_lost=True, deleted=True)]], "running gone"),
    "a probe that fails in the end": ([[pod()], [pod(probe=False, deleted=True)]], "running queued"),
    "a deletion that hangs": ([[pod(deleted=True, state=EXITED)]] * 3, "queued queued gone"),
    "a node that takes no pod": ([[pod(state=None)]] * 2, "starting gone"),
}


@pytest.mark.parametrize(("listings", "phases"), STORIES.values(), ids=STORIES)
def test_a_job_is_gone_only_if_its_pod_will_not_return(listings, phases):
    assert followed(*listings)[0] == phases


def test_each_start_of_a_worker_is_another_instance():
    meshes = [followed([one])[1] for one in (pod(), pod(restarts=1), pod("b"))]
    assert len({mesh.statuses[0].instance for mesh in meshes}) == len({mesh.workers for mesh in meshes}) == 3
    assert {(mesh.workers[0].ip, mesh.workers[0].port) for mesh in meshes} == {("10.0.0.0", 7)}


def test_a_host_keeps_its_instance_while_it_waits_for_another_pod_of_its_mesh():
    phases, mesh = followed([pod("b", 1), pod()], [pod()], [pod("c", 1), pod()], size=2)
    assert phases == "running queued running"
    assert [status.instance for status in mesh.statuses] == ["a.0", "c.0"]
    assert [worker.name for worker in mesh.workers] == ["mesh-0", "mesh-1"]


class ApiException(Exception):
    def __init__(self, status):
        self.status = status


@pytest.fixture
def kubernetes(monkeypatch):
    """The package, which only Monarch's environment has."""
    package = MagicMock()
    package.client.ApiException = ApiException
    package.client.ApiClient().__enter__().sanitize_for_serialization = lambda listing: listing
    package.client.ApiClient().__exit__.return_value = False
    package.watch.Watch().stream = lambda *_, **__: (change for change in ())
    monkeypatch.setitem(sys.modules, "kubernetes", package)
    monkeypatch.setattr(monarch_kubernetes, "ClientAgents", MagicMock())
    monkeypatch.setattr(monarch_kubernetes, "POLL_S", 0)
    monkeypatch.setattr(monarch_kubernetes, "_POLL_AFTER_ERROR_S", 0)
    return package


def submission_of(name="group0", *, provisioned=True):
    mesh = {"label_selector": f"mesh={name}", "num_replicas": 1, "pod_rank_label": "rank"}
    job = MagicMock(_meshes={name: mesh | {"provisioned": provisioned}}, active=False)
    return KubernetesSubmission(job, ("h",), SimpleNamespace(guard=MagicMock(), start_s=1))


@pytest.mark.parametrize("name", ["group0", "g" * 63])
def test_no_two_submissions_create_the_same_pods(kubernetes, name):
    meshes = submission_of(name).job._meshes | submission_of(name).job._meshes
    assert len(meshes) == 2
    for unique, mesh in meshes.items():
        assert mesh["label_selector"] == f"mesh={unique}"
        assert unique.isalnum() and unique.startswith(name[:40]) and len(unique) <= 52
    assert list(submission_of(name, provisioned=False).job._meshes) == [name]


def test_the_wait_for_pods_outlasts_errors_but_not_the_deletion_of_the_mesh(kubernetes):
    empty = {"items": [], "metadata": {"resourceVersion": "1"}}
    answers = [ApiException(504), empty, ApiException(403), OSError(), ApiException(410), empty, empty]
    list_pods = kubernetes.client.CoreV1Api().list_namespaced_pod
    list_pods.side_effect = answers
    get_mesh = kubernetes.client.CustomObjectsApi().get_namespaced_custom_object
    get_mesh.side_effect = [{}, ApiException(500), ApiException(404)]
    submission = submission_of()
    submission._watch_job()
    status = submission.statuses({})["h"]
    assert (status.phase, status.cause, list_pods.call_count) == (HostPhase.GONE, Cause.CANCELLED, 7)


def test_an_account_that_may_not_list_pods_fails_the_job(kubernetes):
    kubernetes.client.CoreV1Api().list_namespaced_pod.side_effect = ApiException(403)
    submission = submission_of()
    submission._watch_job()
    assert "may not list the pods" in submission.statuses({})["h"].reason


@pytest.mark.parametrize(
    ("error", "deletions"),
    [(ApiException(504), 1), (OSError(), 1), (ApiException(403), 0), (RuntimeError("no cluster"), 0)],
)
def test_a_mesh_is_deleted_if_only_the_answer_to_its_creation_may_have_been_lost(
    kubernetes, error, deletions
):
    submission = submission_of()
    submission.job.apply.side_effect = error
    submission._serve()
    assert submission.statuses({})["h"].phase is HostPhase.GONE
    assert submission.job._kill.call_count == deletions


def test_a_creation_that_hangs_fails_the_job_and_deletes_its_mesh(kubernetes, monkeypatch):
    monkeypatch.setattr(monarch_kubernetes, "_WRITE_S", 0.1)
    answered = threading.Event()
    submission = submission_of()
    submission.job.apply = answered.wait
    submission.job._kill = answered.set
    submission._serve()
    assert "does not answer" in submission.statuses({})["h"].reason
    assert answered.wait(60)


def test_a_mesh_whose_creation_is_under_way_at_the_end_is_deleted(kubernetes, monkeypatch):
    monkeypatch.setattr(monarch_job, "pickled", lambda _: b"")
    submission = submission_of()
    has_begun = threading.Event()
    submission.job.apply = lambda: (has_begun.set(), submission._is_over.wait(60))
    submission.submit()
    has_begun.wait(60)
    submission.retire()
    submission.await_submission()
    assert submission.job._kill.call_count == 1
