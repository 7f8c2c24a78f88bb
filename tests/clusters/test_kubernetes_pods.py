"""Runs from the rendered manifests and the Helm chart, on real kubelets. ``kube/__init__.py`` describes the cluster.

Each ``stage`` plays a row of the manual's table of failures. The runs with a ``terminal`` take their commands from the guide.
"""

from __future__ import annotations

import json
import re
import shutil
import time
from collections.abc import Callable
from typing import Any

import constant_titan
import pytest
import trustme
import yaml
from cluster_run import ROOT
from guide_commands import blocks, commands
from kube.cluster import Cluster
from kube.control_plane import PODS
from kube.images import IMAGE
from kube.job_sets import JOB_SETS
from kube.pods import Pod
from kube.terminal import GUIDE, Terminal
from pod_run import LOOP_FILE, MOST_WRITES_PER_MINUTE, PATCHES, PodRun, stage
from reference_experiment import KUBERNETES, Experiment
from support.shared_runs import SharedRuns

# With several clusters at once, pods need minutes to import torch.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800), pytest.mark.xdist_group("kubernetes")]
IDLE = ("sleep", "9999")
"""The command of a group that needs no torch."""


def create_tls_secret(cluster: Cluster) -> None:
    authority = trustme.CA()
    certificate = authority.issue_cert("torchft-plus")
    files = {
        "ca.crt": authority.cert_pem,
        "tls.crt": certificate.cert_chain_pems[0],
        "tls.key": certificate.private_key_pem,
    }
    texts = {name: blob.bytes().decode() for name, blob in files.items()}
    cluster.server.create(
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "tls"}, "stringData": texts}
    )


def await_titans_return(
    run: PodRun, index: int, since: float, meanwhile: Callable[[], None] = lambda: None
) -> None:
    """Wait until the other group has trained alone, and until this one has joined it again."""
    run.await_step(run.names[1 - index], since, groups=1)
    (run.directory / "crawl").touch()
    meanwhile()
    started = run.events_of_start(run.names[index], since)
    (run.directory / "crawl").unlink()
    run.await_step(run.names[index], started, groups=2)
    assert run.events(f"{run.names[index]}.0", "fetched", started), "its state came from the survivor"


def check_that_applying_changes_nothing(cluster: Cluster) -> None:
    def specs() -> dict[str, Any]:
        items = json.loads(cluster.kubectl("get", "jobsets,jobs,deployments,pdb", "-o", "json"))["items"]
        return {one["metadata"]["uid"]: one["spec"] for one in items}

    before = specs()
    cluster.apply_again()
    assert specs() == before


def check_that_roles_sufficed(cluster: Cluster) -> None:
    refused = [one for one in cluster.server.requests() if one["responseStatus"]["code"] == 403]
    assert not {(one["verb"], one["requestURI"]) for one in refused}


def watch_as_printed(cluster: Cluster, terminal: Terminal) -> None:
    status, logs, dashboard, forward = commands(GUIDE, "Watch the run")
    assert "replica_1" in terminal.run(status)
    assert "[replica_0.0]" in terminal.run(logs)
    address, _, token = terminal.run(dashboard).strip().partition("#token=")
    output = terminal.leave_running(forward)
    cluster.until(lambda: "Forwarding from" in output.read_text(), "the forwarded port")
    assert "replica_1" in terminal.run(f"curl -fsS -H 'Authorization: Bearer {token}' {address}api/report")


def remove_as_printed(cluster: Cluster, terminal: Terminal, *, is_release: bool) -> None:
    delete, uninstall, clean_up = blocks(GUIDE, "Remove it")
    terminal.run(uninstall if is_release else delete, clean_up)
    assert not cluster.kubectl("get", "pods,leases,jobsets", "-o", "name").replace("pod/urgent\n", "")


def stop_as_printed(cluster: Cluster, terminal: Terminal) -> int:
    """Return the step that the launcher's log names as saved."""
    terminal.run(*commands(GUIDE, "End a run"))
    assert cluster.await_end() == 10
    (printed,) = blocks(GUIDE, "End a run", "text")
    log = cluster.kubectl("logs", "job/demo-launcher")
    found = re.search(re.escape(printed).replace("57", r"(\d+)"), log)
    assert found, log
    return int(found[1])


def test_torchtitan_ends_with_the_stock_jobs_weights_after_a_drain_and_a_dead_node(
    cluster: Cluster, terminal: Terminal, shared: SharedRuns
) -> None:
    def check_survivor_is_protected() -> None:
        assert not cluster.evict(survivor, dry_run=True), (
            "a drain must wait until the other group trains again"
        )

    run = PodRun(cluster)
    run.use_torchtitan("evicted_timeout_s = 20")
    followed_log = run.start_as_printed(terminal)
    run.await_step("replica_1", 0, groups=2)
    watch_as_printed(cluster, terminal)

    since = stage("A group's node is drained")
    drained = cluster.ready("g0")
    survivor = cluster.ready("g1")
    terminal.run(*commands(GUIDE, "Drain a node"))
    await_titans_return(run, 0, since, meanwhile=check_survivor_is_protected)
    assert drained.exit_status == 143, "it has left within its grace period"

    since = stage("A node fails")
    cluster.nodes.cut_power(survivor.node)
    await_titans_return(run, 1, since)
    assert len(run.events("launcher", "spawn")) == 4, "the survivors were not restarted"

    constant_titan.hurry(run)
    assert cluster.await_end(900) == 0
    assert constant_titan.check_against_stock(run, shared)["total_losses"] == []
    assert followed_log.read_text().splitlines()[-1].startswith("Exit status 0: ")
    assert f"step: {constant_titan.STEPS}" in cluster.pods("g0")[-1].log, (
        "kubectl logs shows the trainer's output"
    )
    assert cluster.server.call("GET", JOB_SETS)["items"], "an apply would create deleted JobSets again"
    check_that_roles_sufficed(cluster)


@pytest.mark.long
@pytest.mark.turn(2)
def test_torchtitan_loses_no_step_to_a_preemption_and_the_deletion_of_its_job(
    cluster: Cluster, terminal: Terminal, shared: SharedRuns
) -> None:
    run = PodRun(cluster)
    run.use_torchtitan()
    run.start_as_printed(terminal)
    run.await_step("replica_1", 0, groups=2)

    since = stage("A group's pod is preempted")
    preempted = cluster.ready("g1")
    cluster.preempt(preempted)
    await_titans_return(run, 1, since)
    assert preempted.exit_status == 143, "it has left within its grace period"
    assert len(run.events("launcher", "spawn")) == 3, "the survivor was not restarted"

    remove_as_printed(cluster, terminal, is_release=False)
    # The launcher has ended first, so only the hosts' own logs have the last steps.
    last_step = max(int(step) for pod in cluster.pods("g") for step in re.findall(r"step: +(\d+)", pod.log))
    assert last_step < constant_titan.STEPS
    assert (run.directory / f"ours/checkpoints/step-{last_step}/.metadata").exists()

    constant_titan.hurry(run)
    run.start_as_printed(terminal)
    assert cluster.await_end(900) == 0
    assert constant_titan.check_against_stock(run, shared)["first_step"] == last_step


@pytest.mark.long
@pytest.mark.turn(0)
def test_the_reference_experiment_survives_a_dead_node(cluster: Cluster) -> None:
    experiment = Experiment(cluster.data, KUBERNETES, mounted_at="/data", launch={"evicted_timeout_s": 20})
    cluster.apply(experiment.file, f"--pod-patch={PATCHES}/rdma.yaml", "--no-check")
    experiment.run(cluster)
    assert len(cluster.pods("g1")) == 2
    assert (cluster.run_folder() / "shelter/known").exists(), "the launcher could remove a lost pod's links"
    assert not list(cluster.data.rglob(".torchft_plus-*"))


@pytest.mark.long
@pytest.mark.turn(1)
def test_a_restricted_helm_release_loses_no_step_when_each_pod_and_then_all_are_deleted(
    cluster: Cluster, terminal: Terminal
) -> None:
    def install() -> None:
        run.install_as_printed(terminal, "restricted.yaml", tlsSecret="tls", lighthouseReplicas=2)

    def epoch(lighthouse: Pod) -> int:
        status = ("python", "-m", "torchft_plus", "status", "--json")
        (job,) = cluster.until(lambda: json.loads(lighthouse.execute(*status))["jobs"], "the job")
        return int(job["epoch"])

    def is_active(pod: Pod) -> bool:
        """On a busy machine a standby may take over unasked. The other then restarts in its pod, as the standby."""
        return "job opened" in pod.log.rpartition("this one stops")[2]

    def active_and_standby() -> list[Pod]:
        lighthouses = sorted(cluster.running("lighthouse"), key=is_active, reverse=True)
        return lighthouses if list(map(is_active, lighthouses)) == [True, False] else []

    cluster.nodes.offer_devices(2)  # A new pod can start while its predecessor still saves.
    level = {"pod-security.kubernetes.io/enforce": "restricted"}
    cluster.server.patch("/api/v1/namespaces/default", {"metadata": {"labels": level}})
    create_tls_secret(cluster)
    run = PodRun(cluster)
    install()
    run.await_all()

    since = time.time()
    first, second = map(cluster.ready, ("g0", "g1"))
    run.until(lambda: cluster.evict(first), "the eviction")
    assert not cluster.evict(second), "the disruption budget keeps one group"
    run.await_life("replica_0", since)
    assert first.exit_status == 143, "it has left within its grace period"
    assert len(cluster.pods("g0")) == 2, "the replacement was left alone"

    since = stage("The launcher's pod fails")
    cluster.ready("launcher").kill()
    run.await_launcher(since)
    assert not run.events("launcher", "spawn", since), "no group was restarted"

    since = stage("The Lighthouse's pod fails")
    active, standby = cluster.until(active_and_standby, "one active Lighthouse and its standby")
    first_epoch = epoch(standby)  # It forwards the call.
    active.kill()
    cluster.kubectl("delete", "pod", active.name, "--force")
    cluster.until(lambda: is_active(standby), "the standby to take over")
    assert epoch(standby) > first_epoch
    run.await_all(time.time())
    assert not any(run.events(f"{name}.0", "catching_up", since) for name in run.names), "none was evicted"

    def is_waiting() -> bool:
        logs = (pod.log for pod in cluster.running("g") if pod not in hosts)
        return any("the launcher ended the stream" in log for log in logs)

    hosts = cluster.running("g")
    launcher = cluster.ready("launcher")
    # When a release is removed, the Lighthouse may end first.
    deployment = "/apis/apps/v1/namespaces/default/deployments/demo-lighthouse"
    cluster.server.patch(deployment, {"spec": {"replicas": 0}})
    run.until(lambda: not cluster.running("lighthouse"), "the Lighthouses to end")
    run.await_unsaved_steps()
    (run.directory / "slow storage").touch()
    since = time.time()
    cluster.server.call("DELETE", PODS)
    run.until(is_waiting, "a new pod to wait for the save of its predecessor")
    (run.directory / "slow storage").unlink()
    run.until(lambda: run.events("replica_0.0", "saved", since), "the save")
    assert not (run.folder / "summary.json").exists(), "the run has not ended with its first launcher"
    assert "Traceback" not in launcher.log
    cluster.server.patch(deployment, {"spec": {"replicas": 1}})
    run.await_launcher(since)

    saved_step = stop_as_printed(cluster, terminal)
    stopped = json.loads((run.folder / "summary.json").read_text())
    assert (stopped["total_losses"], stopped["lost_steps"], stopped["digests"]["unequal"]) == ([], [], 0)
    remove_as_printed(cluster, terminal, is_release=True)
    install()
    run.await_all()
    summary = run.finish_as_stock()
    assert summary["first_step"] == saved_step
    assert (summary["exit_code"], summary["total_losses"], summary["lost_steps"]) == (0, [], [])


@pytest.mark.long
@pytest.mark.turn(0)
def test_a_loop_ends_as_the_stock_job_after_an_apply_and_the_failures_of_its_pods(cluster: Cluster) -> None:
    run = PodRun(cluster)
    run.apply(cluster.patch_option({"host": {"container": {"resources": {"limits": {"memory": "2Gi"}}}}}))
    run.await_all()

    since = stage("The same manifests are applied again during the run")
    check_that_applying_changes_nothing(cluster)
    run.await_all(time.time())
    assert not run.events("launcher", "spawn", since) and len(cluster.pods()) == 4

    since = stage("A host's pod fails")
    cluster.ready("g0").kill()
    run.await_life("replica_0", since)
    assert len(cluster.pods("g0")) == 2 and len(run.events("launcher", "spawn", since)) == 1

    since = stage("A rank exceeds its pod's memory limit")
    cluster.ready("g1").execute("touch", "leak")
    run.await_life("replica_1", since)
    assert re.search("memory|OOM", cluster.ready("launcher").log)
    assert "the loop has done step" in cluster.kubectl("logs", cluster.ready("g1").name)

    stage("The [budgets](../restarts.md#restart-budgets) exclude a host")
    broken = cluster.ready("g1")
    broken.execute("touch", "broken")
    run.until(lambda: not broken.exists, "the deletion of the pod")
    run.await_life("replica_1", time.time())
    assert re.search(f"{broken.node}.*the launcher replaces it", cluster.ready("launcher").log)

    run.await_unsaved_steps()
    stage("All pods fail")
    for pod in cluster.running():
        pod.kill()
    since = time.time()
    newest = run.saved_steps()[-1]
    run.await_launcher(since)
    assert min(run.events(f"{name}.0", "commit", since)[0]["step"] for name in run.names) == newest + 1
    run.finish_as_stock()
    for named in re.findall(r"/data/([^\s),]+)", cluster.pods("launcher")[-1].log):
        assert (cluster.data / named.rstrip(".")).exists(), "the launcher's log names this file"

    stage("The same manifests are applied again after the end")
    pods = cluster.pods()
    check_that_applying_changes_nothing(cluster)
    assert cluster.writes_per_minute() <= MOST_WRITES_PER_MINUTE
    assert cluster.pods() == pods
    check_that_roles_sufficed(cluster)


@pytest.mark.long
@pytest.mark.turn(2)
def test_a_loop_loses_no_step_without_its_launcher(cluster: Cluster) -> None:
    run = PodRun(cluster, "", "outage_limit_ms = 90000")
    run.apply()
    run.await_all()

    since = stage("The launcher's Job is deleted")
    cluster.kubectl("delete", "job", "demo-launcher", "--cascade=foreground")
    cluster.apply_again()
    run.await_launcher(since)
    assert not run.events("launcher", "spawn", since), "no group was restarted"

    since = stage("There is no launcher for `outage_limit_ms`")
    hosts = cluster.running("g")
    cluster.kubectl("delete", "job", "demo-launcher", "--cascade=foreground")
    cluster.until(lambda: not cluster.occupying(), "the agents to exit")
    assert [pod.exit_status for pod in hosts] == [0, 0]
    last_step = max(int(step) for pod in hosts for step in re.findall(r"has done step (\d+)", pod.log))
    assert run.saved_steps()[-1] == last_step
    cluster.until(
        lambda: not cluster.server.call("GET", JOB_SETS)["items"], "the completed JobSets to vanish"
    )
    since = time.time()
    cluster.apply_again()
    run.await_launcher(since)
    assert min(run.events(f"{name}.0", "commit", since)[0]["step"] for name in run.names) == last_step + 1
    summary = run.finish_as_stock()
    assert (summary["exit_code"], summary["lost_steps"]) == (0, [])


@pytest.mark.long
@pytest.mark.turn(0)
def test_a_loop_is_tried_again_after_status_75(cluster: Cluster) -> None:
    run = PodRun(cluster, "", "outage_limit_ms = 60000")
    run.apply()
    run.await_all()
    run.await_unsaved_steps()

    stage("The run ends with [status 75](restart-rules.md#when-no-usable-quorum-exists)")
    deployment = "/apis/apps/v1/namespaces/default/deployments/demo-lighthouse"
    cluster.server.patch(deployment, {"spec": {"replicas": 0}})
    run.until(lambda: not cluster.running("lighthouse"), "the Lighthouse to end")
    cluster.ready("g1").kill()  # The other group now needs a new quorum.
    (first,) = cluster.until(lambda: run.events("launcher", "over"), "the end of the first try")
    assert first["exit_code"] == 75
    last_step = run.events("replica_0.0", "commit")[-1]["step"]
    (first_launch,) = run.events("launcher", "run")
    cluster.server.patch(deployment, {"spec": {"replicas": 1}})
    run.folder = run.folder.with_name(f"{run.folder.name}-try-2")
    run.await_launcher(first["time"])
    assert min(run.events(f"{name}.0", "commit")[0]["step"] for name in run.names) == last_step + 1
    assert run.events("launcher", "run")[0]["run_id"] == first_launch["run_id"] != ""
    assert (len(cluster.pods("g0")), len(cluster.pods("launcher"))) == (2, 1)
    summary = run.finish_as_stock()
    assert (summary["exit_code"], summary["lost_steps"]) == (0, [])
    check_that_roles_sufficed(cluster)


@pytest.mark.long
@pytest.mark.turn(1)
def test_idle_pods_write_little_and_are_replaced_whatever_else_runs_in_them(cluster: Cluster) -> None:
    def await_replacement(pod: Pod, part: str) -> None:
        cluster.until(lambda: not pod.holds_resources, f"the end of {pod.name}")
        cluster.until(lambda: cluster.ready(part) is not pod, f"a replacement of {pod.name}")

    side = {"name": "side", "image": IMAGE, "command": ["sh", "-c", "trap exit TERM; sleep 9999 & wait"]}
    run = PodRun(cluster, "zygote = false", command=IDLE)
    objects = list(
        yaml.safe_load_all(run.render(cluster.patch_option({"all": {"spec": {"containers": [side]}}})))
    )
    # A service mesh's webhook adds its container where the manifests cannot make it a native sidecar.
    (job,) = next(one for one in objects if one["metadata"]["name"] == "demo-g0")["spec"]["replicatedJobs"]
    job["template"]["spec"]["template"]["spec"]["containers"].append(side | {"name": "injected"})
    run.apply_text(yaml.safe_dump_all(objects))
    run.await_spawns(2)
    host = cluster.ready("g0")
    assert cluster.writes_per_minute() <= MOST_WRITES_PER_MINUTE

    since = stage("A second container outlives the agent")
    host.kill()
    await_replacement(host, "g0")
    run.await_spawns(1, since)

    since = stage("A second container outlives the launcher")
    launcher = cluster.ready("launcher")
    launcher.kill()
    await_replacement(launcher, "launcher")
    run.until(lambda: run.events("launcher", "run", since), "the next launcher")
    check_that_roles_sufficed(cluster)


@pytest.mark.long
@pytest.mark.turn(1)
def test_the_launcher_says_why_a_pod_cannot_be_scheduled(cluster: Cluster) -> None:
    stage("A pod cannot be scheduled")
    run = PodRun(cluster, "zygote = false", command=IDLE)
    run.apply(cluster.patch_option({"host": {"container": {"resources": {"limits": {"amd.com/gpu": 8}}}}}))
    cluster.until(lambda: cluster.pods("launcher"), "the launcher's pod")
    run.await_log("Insufficient amd.com/gpu")

    # The pods have stayed in the scheduler's queue, and start when a node has room.
    room = {"status": {"capacity": {"amd.com/gpu": "8"}, "allocatable": {"amd.com/gpu": "8"}}}
    for node in ("node1", "node2"):
        cluster.server.patch(f"/api/v1/nodes/{node}/status", room)
    run.await_spawns(2)
    assert len(cluster.pods("g")) == 2


@pytest.mark.long
def test_the_manifests_of_0_7_0_run_with_this_image(cluster: Cluster) -> None:
    run = PodRun(cluster)
    shutil.copy(LOOP_FILE, cluster.data / "train.py")
    run.apply_text((ROOT / "tests/compat/fixtures/0.7.0/kubernetes_manifests.yaml").read_text())
    run.await_all()

    since = time.time()
    evicted = cluster.ready("g0")
    run.until(lambda: cluster.evict(evicted), "the eviction")
    run.await_life("replica_0", since)

    since = time.time()
    cluster.ready("launcher").kill()
    run.await_launcher(since)
    assert not run.events("launcher", "spawn", since), "no group was restarted"

    since = time.time()
    cluster.tool("scale", "3")
    run.await_step("replica_2", since, groups=3)
    # The batch is that of max_replicas groups, and this run file does not compare the weights in every step.
    summary = run.finish_as_stock(stock_ranks=3, least_comparisons=1)
    assert (summary["exit_code"], summary["lost_steps"]) == (0, [])
