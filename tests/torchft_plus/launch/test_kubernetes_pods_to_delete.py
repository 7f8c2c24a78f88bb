"""Which of a host's pods the launcher deletes."""

import pytest

from torchft_plus.core.launch.backends.kubernetes_pods import HostPods

HOST = "host-0-0"
RUNNING = {"phase": "Running", "containerStatuses": [{"name": "agent", "state": {"running": {}}}]}
PULLING = {"phase": "Pending", "startTime": "now"}
UNACCEPTED = {"phase": "Pending"}


def pod(name, status=RUNNING, **metadata):
    labels = {"torchft-plus/group": "0", "batch.kubernetes.io/job-completion-index": "0"}
    metadata |= {"name": name, "uid": name, "labels": labels}
    return {"metadata": metadata, "spec": {"nodeName": "a"}, "status": status}


@pytest.mark.parametrize("reported", [RUNNING, PULLING])
@pytest.mark.parametrize("remains", [[], [pod("old", deletionTimestamp="now")]])
def test_only_the_pod_of_the_silent_agent_is_deleted(reported, remains):
    pods = HostPods()
    pods.update([pod("old", reported)], 0)
    pods.give_up(HOST, pods.status_of(HOST).instance)
    assert pods.to_delete(0) == [pod("old", reported)]

    pods.update([pod("new"), *remains], 1)
    pods.give_up(HOST, "old")
    assert pods.to_delete(1000) == [], "its agent is still importing"
    pods.give_up(HOST, pods.status_of(HOST).instance)
    assert pods.to_delete(1000) == [pod("new")]


@pytest.mark.parametrize(("status", "is_deleted"), [(UNACCEPTED, True), (PULLING, False), (RUNNING, False)])
def test_a_pod_may_wait_for_a_node_and_for_its_image_but_not_for_its_kubelet(status, is_deleted):
    pods = HostPods()
    pods.update([pod("new", UNACCEPTED) | {"spec": {}}], 0)
    assert pods.to_delete(1000) == []
    pods.update([pod("new", UNACCEPTED)], 1000)
    assert pods.to_delete(1059) == []
    pods.update([pod("new", status)], 1061)
    assert bool(pods.to_delete(1061)) == is_deleted
