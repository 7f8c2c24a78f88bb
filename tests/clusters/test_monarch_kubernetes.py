"""The shipped example for Monarch's ``KubernetesJob``, on real kubelets. ``kube/meshes.py`` stands in for the operator."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import constant_titan
import pytest
import yaml
from cluster_run import ROOT
from guide_commands import commands
from guide_shell import HOSTS
from kube.cluster import Cluster
from kube.meshes import MESHES, start_operator
from kube.nodes import DEVICE, NAMES
from kube.pods import Pod
from kube.terminal import Terminal
from monarch_cluster import PYTHON
from pod_run import PodRun, stage
from reference_experiment import KUBERNETES, Experiment
from support.shared_runs import SharedRuns
from test_kubernetes_pods import await_titans_return, check_that_roles_sufficed

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("kubernetes"),
]
EXAMPLE = "configs/monarch_kubernetes.yaml"


def edited_example() -> str:
    """Return the manifests for /data/run.toml, with Monarch's environment and the cluster's resources."""
    worker, *others, launcher = yaml.safe_load_all((ROOT / EXAMPLE).read_text())
    pods = [worker["template"]["spec"], launcher["spec"]["template"]["spec"]]
    for pod in pods:
        pod["containers"][0]["env"].append({"name": "PATH", "value": f"{Path(PYTHON).parent}:/usr/bin"})
    pods[0]["containers"][0]["resources"] = {"limits": {DEVICE: 1}}
    arguments = pods[1]["containers"][0]["args"]
    assert ROOT / arguments[0] == KUBERNETES
    arguments[0] = "/data/run.toml"
    pods[1]["containers"][0]["resources"] = {}
    pods[1]["nodeSelector"] = {"kubernetes.io/hostname": NAMES[0]}
    return yaml.safe_dump_all([worker, *others, launcher])


@dataclass
class Example:
    """The example's run, as ``reference_experiment`` needs to see it."""

    cluster: Cluster

    def launcher(self) -> Pod:
        return self.cluster.until(lambda: self.cluster.pods_named("my-run-launcher"), "the launcher's pod")[0]

    def workers(self, group: int) -> list[Pod]:
        return self.cluster.pods_named(f"group{group}x")

    def run_folder(self) -> Path:
        return self.cluster.data / "runs" / self.launcher().name

    def lose_host(self, host: str) -> None:
        self.workers(int(host.split("-")[1]))[-1].kill()

    def exit_status(self) -> int | None:
        return self.launcher().exit_status


def test_torchtitan_under_monarch_ends_with_the_stock_jobs_weights_after_a_deleted_pod_and_a_dead_node(
    cluster: Cluster, terminal: Terminal, shared: SharedRuns
) -> None:
    meshes = start_operator(cluster.server)
    example = Example(cluster)
    run = PodRun(cluster)
    run.use_torchtitan("evicted_timeout_s = 20")
    (terminal.folder / EXAMPLE).write_text(edited_example())
    apply, wait, follow, delete, delete_meshes = commands(HOSTS, "Monarch on Kubernetes")
    terminal.run(apply, wait)
    run.folder = example.run_folder()
    followed_log = terminal.leave_running(follow)
    run.await_step("replica_1", 0, groups=2)

    since = stage("A pod is deleted")
    [deleted] = example.workers(0)
    cluster.kubectl("delete", "pod", deleted.name, "--wait=false")
    await_titans_return(run, 0, since)
    assert [pod.name for pod in example.workers(0)] == [deleted.name] * 2, "its successor was used"
    assert len(meshes) == 2
    assert run.events("replica_0.0", "left", since), "the group had the time to leave"

    since = stage("A node fails")
    [stuck] = example.workers(1)
    cluster.nodes.cut_power(stuck.node)
    await_titans_return(run, 1, since)
    assert (stuck.exists, len(meshes)) == (True, 3), "the group has not waited for its old pod to go"
    assert not run.events("launcher", "spawn", since, replica_id="replica_0"), "the survivor trained on"

    constant_titan.hurry(run)
    cluster.until(lambda: example.exit_status() is not None, "the launcher's end", 900)
    assert example.exit_status() == 0
    assert constant_titan.check_against_stock(run, shared)["total_losses"] == []
    assert followed_log.read_text().splitlines()[-1].startswith("Exit status 0: ")
    assert not cluster.server.call("GET", MESHES)["items"]
    cluster.until(lambda: not (example.workers(0)[-1].exists or example.workers(1)[-1].exists), "free nodes")
    check_that_roles_sufficed(cluster)
    terminal.run(delete, delete_meshes)
    assert all(mesh["metadata"]["labels"] == {"torchft-plus/monarch": "my-run"} for mesh in meshes.values())


@pytest.mark.turn(1)
def test_the_reference_experiment_under_monarch_survives_a_restarted_container(cluster: Cluster) -> None:
    meshes = start_operator(cluster.server)
    example = Example(cluster)
    experiment = Experiment(cluster.data, KUBERNETES, mounted_at="/data", launch={"evicted_timeout_s": 20})
    cluster.kubectl("apply", "-f", "-", text=edited_example())
    experiment.run(example)
    assert (len(meshes), len(example.workers(1))) == (2, 1), "the group has returned in the same pod"
