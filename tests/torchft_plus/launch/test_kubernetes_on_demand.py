"""How the launcher suspends and resumes the JobSets that run on demand."""

import threading

from launching import eventually

from lighthouse.common.kubernetes import ON_DEMAND_LABEL
from torchft_plus.core.launch.backends import kubernetes
from torchft_plus.core.launch.backends.kubernetes_pods import GROUP_LABEL
from torchft_plus.core.launch.policy.host_status import HostPhase


def job_set(group):
    pod = {"metadata": {"labels": {GROUP_LABEL: group}}}
    return {
        "metadata": {"name": f"demo-g{group}", "labels": {ON_DEMAND_LABEL: group}},
        "spec": {"suspend": False, "replicatedJobs": [{"template": {"spec": {"template": pod}}}]},
    }


class Api:
    namespace = "default"

    def __init__(self):
        self.job_sets = [job_set("0"), job_set("1")]
        self.suspensions = []
        self.lists_pods = threading.Event()

    def call(self, method, path, body=None, allowed=()):
        if "/pods?" in path:
            assert self.lists_pods.wait(60)
        elif method == "PATCH" and "/jobsets/" in path:
            self.job_sets[int(path[-1])]["spec"] |= body["spec"]
            self.suspensions.append((path[-2:], body["spec"]["suspend"]))
        return 200, {"items": self.job_sets if "/jobsets?" in path else []}


def test_a_job_set_that_is_requested_right_after_its_release_gets_new_pods(monkeypatch):
    api = Api()
    monkeypatch.setattr(kubernetes, "KubernetesApi", lambda: api)
    monkeypatch.setattr(kubernetes, "_POLL_S", 0.01)
    backend = kubernetes.KubernetesBackend(["host-0-0", "host-1-0"], "demo")
    try:
        backend.release(("host-1-0",))
        backend.request(("host-1-0",))
        api.lists_pods.set()
        eventually(lambda: len(api.suspensions) == 2)
        assert api.suspensions == [("g1", True), ("g1", False)]
        eventually(lambda: backend.observe()["host-1-0"].phase is HostPhase.STARTING)
    finally:
        backend.close(keep_agents=True)
