"""What the launcher concludes from a host's pods, and which of them it deletes."""

import pytest
from kubernetes_stand_ins import (
    DELETED,
    PULLING,
    RUNNING,
    RUNS,
    UNACCEPTED,
    condition,
    containers,
    exited,
    pod,
)

from torchft_plus.core.launch.backends.kubernetes_objects import Paths, newest_warning, read_pod
from torchft_plus.core.launch.backends.kubernetes_pods import HostPods
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.policy.host_status import HostPhase, HostStatus

HOST = "host-0-0"


def following(*listed):
    pods = HostPods(Paths("default", "demo", "abc"))
    update(pods, listed, 0)
    return pods


def update(pods, listed, now_s):
    pods.take_all([read_pod(one) for one in listed], now_s)


def deleted(pods, now_s):
    return [write.body["preconditions"]["uid"] for write in pods.deletions({HOST}, now_s)]


@pytest.mark.parametrize("reported", [RUNNING, PULLING])
@pytest.mark.parametrize("remains", [[], [pod("old", **DELETED)]])
def test_only_the_pod_of_the_silent_agent_is_deleted(reported, remains):
    pods = following(pod("old", reported))
    pods.give_up(HOST, "old")
    assert deleted(pods, 0) == ["old"]
    assert "gracePeriodSeconds" not in pods.deletions({HOST}, 0)[0].body, "its ranks may have to save"

    update(pods, [pod("new"), *remains], 1)
    pods.give_up(HOST, "old")
    assert deleted(pods, 1000) == [], "its agent is still importing"
    pods.give_up(HOST, "new")
    assert deleted(pods, 1000) == ["new"]


@pytest.mark.parametrize(("status", "is_deleted"), [(UNACCEPTED, True), (PULLING, False), (RUNNING, False)])
def test_a_pod_may_wait_for_a_node_and_for_its_image_but_not_for_its_kubelet(status, is_deleted):
    pods = following(pod("new", UNACCEPTED) | {"spec": {}})
    assert deleted(pods, 1000) == []
    update(pods, [pod("new", UNACCEPTED)], 1000)
    assert deleted(pods, 1059) == []
    update(pods, [pod("new", status)], 1061)
    assert bool(deleted(pods, 1061)) == bool(deleted(pods, 1e6)) == is_deleted


@pytest.mark.parametrize(
    ("listed", "is_deleted"),
    [
        (pod("p", containers("Running", agent=exited(137), side=RUNS)), True),
        (pod("p", containers("Running", agent=exited(0), side=RUNS)), True),
        (pod("p", containers("Running", agent=exited(143), side=RUNS), **DELETED), True),
        (
            pod(
                "p",
                containers("Running", agent=exited(143), side=RUNS),
                **DELETED | {"deletionGracePeriodSeconds": 30},
            ),
            False,
        ),
        (pod("p", containers("Running", agent=RUNS, side=RUNS), **DELETED), False),  # It is saving.
        (pod("p", containers("Running", agent=RUNS, side=exited(1))), False),
        (pod("p", containers("Running", agent=exited(1))), False),  # It fails by itself, and keeps its log.
        (pod("p", containers("Running", agent=exited(0), side=RUNS), host="9-0"), False),
    ],
)
def test_other_containers_do_not_keep_the_pod_of_an_exited_agent(listed, is_deleted):
    writes = following(listed).deletions({HOST}, 0)
    expected = {"preconditions": {"uid": "p"}, "gracePeriodSeconds": 30}
    assert [write.body for write in writes] == [expected] * is_deleted


PREEMPTED = condition("DisruptionTarget", reason="PreemptionByScheduler", message="for urgent")


@pytest.mark.parametrize(
    ("ended", "note", "loss"),
    [
        (
            pod("p", containers("Failed", agent=exited(137, "OOMKilled"))),
            "ran out of memory (OOMKilled)",
            "exited (OOMKilled, status 137)",
        ),
        (
            pod(
                "p",
                containers("Failed", agent=exited(137)) | {"reason": "Evicted", "message": "low on\ndisk"},
            ),
            "was ended by its node (Evicted: low on disk)",
            "was ended by its node (Evicted: low on disk)",
        ),
        (
            pod("p", containers("Failed", agent=exited(143)) | {"conditions": [PREEMPTED]}, **DELETED),
            "was evicted (PreemptionByScheduler: for urgent)",
            "was evicted (PreemptionByScheduler: for urgent)",
        ),
        (pod("p", containers("Failed", agent=exited(143)), **DELETED), "", "exited (Error, status 143)"),
    ],
)
def test_the_end_of_a_pod_is_explained_once(ended, note, loss):
    pods = following(pod("p"))
    for listed in ([ended], [ended], []):
        update(pods, listed, 1)
    assert pods.take_notes() == [f"The pod p on a {note}"] * bool(note)
    assert pods.take_losses() == [Loss(HOST, f"its pod p {loss}", certain=True)]
    earlier = following(ended)
    assert earlier.take_notes() == earlier.take_losses() == []


@pytest.mark.parametrize(
    ("status", "text"),
    [
        ({"phase": "Failed", "reason": "OutOfcpu"}, "was ended by its node (OutOfcpu)"),
        (
            {"phase": "Failed", "initContainerStatuses": [{"name": "fetch", "state": exited(2)}]},
            "did not start, because its container fetch exited (Error, status 2)",
        ),
        (containers("Failed", agent=exited(1)), "exited (Error, status 1)"),
    ],
)
def test_a_pod_that_fails_at_its_start_proves_no_loss(status, text):
    pods = following(pod("p", PULLING))
    update(pods, [pod("p", status)], 1)
    assert pods.take_losses() == [Loss(HOST, f"its pod p {text}", certain=False)]


def test_the_end_of_an_earlier_pod_is_no_loss_of_its_successor():
    pods = following(pod("old", **DELETED))
    update(pods, [pod("old", containers("Failed", agent=exited(143)), **DELETED), pod("new")], 1)
    assert pods.take_losses() == []
    assert pods.is_deleted("old") and not pods.is_deleted("new") and not pods.is_deleted("unknown")
    update(pods, [], 2)
    assert pods.take_losses() == [Loss(HOST, "its pod new was deleted", certain=False)]


@pytest.mark.parametrize("key", ["containerStatuses", "initContainerStatuses"])
@pytest.mark.parametrize("reason", ["ErrImagePull", "CreateContainerConfigError"])
def test_the_kubelet_says_why_a_host_does_not_start(key, reason):
    waiting = {"name": "agent", "state": {"waiting": {"reason": reason, "message": "x not found"}}}
    status = read_pod(pod("p", PULLING | {key: [waiting]})).status
    assert status == HostStatus(HostPhase.STARTING, f"{reason}: x not found", "a", "p")


def test_a_warning_counts_until_a_later_event():
    failed = {
        "type": "Warning",
        "reason": "FailedMount",
        "message": "no",
        "lastTimestamp": "2027-01-01T00:00:05Z",
    }
    scheduled = {"type": "Normal", "lastTimestamp": None, "eventTime": "2027-01-01T00:00:05.123456Z"}
    pulling = {"type": "Normal", "lastTimestamp": "2027-01-01T00:00:06Z"}
    assert newest_warning([failed, scheduled]) == "FailedMount: no"
    assert newest_warning([failed, pulling, scheduled]) == newest_warning([]) == ""
    assert newest_warning([failed | {"reason": "Unhealthy"}]) == ""


def test_an_agent_that_has_outlived_a_ranks_oom_kill_has_not_failed():
    assert not read_pod(pod("p", containers("Succeeded", agent=exited(0, "OOMKilled")))).failure


def test_only_the_objects_of_the_runs_own_manifests_are_listed():
    paths = Paths("default", "demo", "abc")
    for path in (paths.agent_pods, paths.own_job_sets):
        assert "labelSelector=torchft-plus/run=demo,torchft-plus/digest=abc" in path
