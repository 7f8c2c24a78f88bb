"""Runs from the rendered manifests and the Helm chart. ``kube/__init__.py`` says which parts of the cluster are real."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import constant_titan
import forks
import pytest
import trustme
from cluster_run import ROOT, read_events
from forked_run import ForkedRun
from kube.cluster import Cluster
from kube.control_plane import PODS
from reference_experiment import KUBERNETES, Experiment

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]
PATCHES = ROOT / "configs/kubernetes"
LOOP = str(Path(__file__).with_name("constant_loop.py"))


class PodRun(ForkedRun):
    """A run whose directory is the data claim. ``install`` starts ``constant_loop.py``."""

    def __init__(self, kubernetes: Cluster) -> None:
        super().__init__(kubernetes.data, 2)
        self._cluster = kubernetes

    def install(self, *options: str) -> None:
        self._cluster.install(
            self.directory / "run.toml",
            f"--launch.command={json.dumps(['python', LOOP, '/data'])}",
            f"--pod-patch={PATCHES}/outputs.yaml",
            *options,
        )
        self.folder = self._cluster.run_folder()

    def until(self, condition: Callable[[], object], what: str, timeout_s: float = 400) -> None:
        self._cluster.until(lambda: condition() or (self.folder / "summary.json").exists(), what, timeout_s)
        assert condition(), f"the run ended before {what}"

    def await_launcher(self, since: float) -> None:
        """Wait until a new launcher sees all groups train."""
        self.until(lambda: self.events("launcher", "run", since), "the next launcher")
        self.await_all(time.time())

    def await_unsaved_steps(self) -> None:
        """Wait until the newest checkpoint is a few steps old, and the next is not near."""

        def age() -> int:
            step = self.events("replica_0.0", "commit")[-1]["step"]
            return step % 50 if step > 50 else 0

        self.until(lambda: 5 < age() < 25, "steps that no checkpoint has")

    def finish_as_stock(self) -> dict[str, Any]:
        """Let the run finish, compare its weights with the stock job's, and return its summary."""
        import torch

        self.order_end()
        status = self._cluster.await_end()
        torchrun = ["python", forks.TORCHRUN, "--standalone", "--nproc-per-node=2", LOOP, "."]
        forks.run(torchrun, preload=forks.TORCH, cwd=self.directory, check=True, timeout=400)
        ours, stock = (torch.load(self.directory / f"{name}.pt") for name in ("outputs/ours", "stock"))
        print("distance from stock:", max((ours[name] - stock[name]).abs().max().item() for name in stock))
        torch.testing.assert_close(ours, stock, rtol=0, atol=1e-12)
        summary = json.loads((self.folder / "summary.json").read_text())
        assert summary["exit_code"] == status
        assert summary["digests"]["compared"] > 20 and not summary["digests"]["unequal"]
        return summary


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


@pytest.mark.long
def test_a_restricted_helm_release_loses_no_step_when_each_pod_and_then_all_are_deleted(
    cluster: Cluster,
) -> None:
    def epoch() -> int:
        (job,) = cluster.until(lambda: json.loads(cluster.tool("status", "--json"))["jobs"], "the job")
        return int(job["epoch"])

    level = {"pod-security.kubernetes.io/enforce": "restricted"}
    cluster.server.patch("/api/v1/namespaces/default", {"metadata": {"labels": level}})
    create_tls_secret(cluster)
    run = PodRun(cluster)
    run.install(
        f"--pod-patch={PATCHES}/restricted.yaml",
        "--tls-secret=tls",
        "--lighthouse-replicas=2",
    )
    run.await_all()

    since = time.time()
    first, second = map(cluster.ready, ("g0", "g1"))
    run.until(lambda: cluster.evict(first), "the eviction")
    assert not cluster.evict(second), "the disruption budget keeps one group"
    run.await_life("replica_0", since)
    assert first.process.returncode == 143, "it has left within its grace period"
    assert len(cluster.pods("g0")) == 2, "the replacement was left alone"

    since = time.time()
    cluster.kill(cluster.ready("launcher"))
    run.await_launcher(since)
    assert not run.events("launcher", "spawn", since), "no group was restarted"

    active = cluster.ready("lighthouse")
    (standby,) = (pod for pod in cluster.running("lighthouse") if not pod.is_ready)
    first_epoch = epoch()
    since = time.time()
    cluster.kill(active)
    assert cluster.ready("lighthouse") is standby and epoch() > first_epoch
    run.await_all(time.time())
    assert not any(run.events(f"{name}.0", "catching_up", since) for name in run.names), "none was evicted"

    def is_waiting() -> bool:
        logs = (pod.log.read_text() for pod in cluster.running("g") if pod not in hosts)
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
    assert "Traceback" not in launcher.log.read_text()
    cluster.server.patch(deployment, {"spec": {"replicas": 1}})
    run.await_launcher(since)
    summary = run.finish_as_stock()
    assert (summary["exit_code"], summary["total_losses"], summary["lost_steps"]) == (0, [], [])


@pytest.mark.long
def test_torchtitan_loses_no_step_to_a_drain_a_preemption_and_the_deletion_of_its_job(
    cluster: Cluster,
) -> None:
    run = PodRun(cluster)
    constant_titan.prepare(run)
    paths = {"name": "PYTHONPATH", "value": run.environment["PYTHONPATH"]}
    pod = {"container": {"workingDir": "/data", "env": [paths]}}
    (patch := run.directory / "patch.yaml").write_text(json.dumps({"host": pod, "launcher": pod}))
    manifests = cluster.render(run.directory / "run.toml", f"--pod-patch={patch}", "--no-check")

    def apply() -> None:
        cluster.server.client("kubectl", "apply", "-f", "-", text=manifests)
        run.folder = cluster.run_folder()

    def await_step(name: str, since: float, groups: int) -> None:
        run.until(
            lambda: run.events(f"{name}.0", "commit", since, contributors=groups), f"a step of {name}", 900
        )

    apply()
    await_step("replica_1", 0, groups=2)
    for index, remove in enumerate((cluster.drain, cluster.preempt)):
        since = time.time()
        remove(removed := cluster.ready(f"g{index}"))
        await_step(run.names[1 - index], since, groups=1)
        (run.directory / "crawl").touch()
        started = run.events_of_start(run.names[index], since)
        (run.directory / "crawl").unlink()
        await_step(run.names[index], started, groups=2)
        assert removed.process.returncode == 143, "it has left within its grace period"
        assert run.events(f"{run.names[index]}.0", "fetched", started), "its state came from the survivor"
    assert len(run.events("launcher", "spawn")) == 4, "the survivors were not restarted"

    cluster.server.client("kubectl", "delete", "-f", "-", text=manifests)
    cluster.until(lambda: not cluster.running(), "all pods to end")
    cluster.server.client("kubectl", "delete", "leases", "-l", "torchft-plus/store=demo")
    # The launcher has ended first, so only the hosts' own logs have the last steps.
    logs = cluster.server.folder.glob("pods/*/volumes/**/replica_?.0.jsonl")
    last_step = max(event["step"] for log in logs for event in read_events(log, "commit"))
    assert last_step < constant_titan.STEPS
    assert (run.directory / f"ours/checkpoints/step-{last_step}/.metadata").exists()

    constant_titan.hurry(run)
    apply()
    assert cluster.await_end(900) == 0
    assert constant_titan.check_against_stock(run)["first_step"] == last_step


def test_the_reference_experiment_survives_a_dead_node(cluster: Cluster) -> None:
    experiment = Experiment(cluster.data, KUBERNETES, mounted_at="/data", launch={"evicted_timeout_s": 20})
    cluster.apply(experiment.file, f"--pod-patch={PATCHES}/rdma.yaml", "--no-check")
    experiment.run(cluster)
    assert len(cluster.pods("g1")) == 2
    assert (cluster.run_folder() / "shelter/known").exists(), "the launcher could remove a lost pod's links"
    assert not list(cluster.data.rglob(".torchft_plus-*"))
