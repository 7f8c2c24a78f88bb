"""The manifests against Kubernetes's schemas, the chart against the manifests, and our calls against a real API server."""

from __future__ import annotations

import contextlib
import copy
import json
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml
from cluster_run import PROGRAM, ROOT, TOKEN, ClusterRun, kill, read_events
from daemons import PORTS, ApiServer, Etcd, eventually

from lighthouse.cli import COMMANDS
from torchft_plus.cli import main
from torchft_plus.launch.backends.kubernetes import KubernetesBackend
from torchft_plus.launch.fleet import Loss

FILE = str(ROOT / "configs/llama3_debug_cpu_fsdp.toml")
PLAIN = "--name demo --image example.org/train:1"
VARIANTS = {
    "plain": PLAIN,
    "gated": f"{PLAIN} --restart-job --token-secret mine --lighthouse-replicas 2",
    "all": f"{PLAIN} --tls-secret tls --data-claim data --queue q --topology example.org/rack --launch.gpus_per_rank 4"
    " --launch.hosts_per_replica 2 --launch.spare_hosts 1 --fault_tolerance.process_group rccl"
    " --job.description $(HOST)$$ --optimizer.lr 3e-4",
}
Render = Callable[[str], list[dict[str, Any]]]


@pytest.fixture
def render(capsys: pytest.CaptureFixture[str]) -> Render:
    def documents(options: str) -> list[dict[str, Any]]:
        assert main(["kubernetes", FILE, *options.split()]) == 0
        return list(yaml.safe_load_all(capsys.readouterr().out))

    return documents


def validate(made: dict[str, Any]) -> None:
    """JobSet's types come with Kubeflow's models, which drop a field that they do not know."""
    from kubeflow_trainer_api.models import JobsetV1alpha2JobSetSpec
    from kubernetes_validate import validate as validate_core

    if made["kind"] != "JobSet":
        validate_core(made, "1.34", strict=True)
        return
    spec = copy.deepcopy(made["spec"])
    (job,) = spec["replicatedJobs"]
    validate_core(
        {"apiVersion": "batch/v1", "kind": "Job", "metadata": made["metadata"], **job["template"]},
        "1.34",
        strict=True,
    )
    pod = f"{made['metadata']['name']}-{job['name']}-{job['replicas'] - 1}-{job['template']['spec']['completions'] - 1}-abcde"
    job["template"] = {}
    assert JobsetV1alpha2JobSetSpec.from_dict(spec).to_dict() == spec
    # These are rules of JobSet's webhook.
    assert len(pod) <= 63 and all("-" not in rule["name"] for rule in spec["failurePolicy"]["rules"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [VARIANTS["all"], *(pytest.param(VARIANTS[k], marks=pytest.mark.long) for k in ("plain", "gated"))],
)
def test_every_object_fits_its_schema_and_a_mistake_would_not(render: Render, options: str) -> None:
    objects = render(options.replace("demo", "d" * 36))
    for made in objects:
        validate(made)
    for spoil in (
        lambda spec: spec["failurePolicy"],
        lambda spec: spec["replicatedJobs"][0]["template"]["spec"],
    ):
        spoil((wrong := copy.deepcopy(objects[-1]))["spec"])["restartPolice"] = 1
        with pytest.raises(Exception, match=r"assert|restartPolice"):
            validate(wrong)


def test_the_commands_in_the_pods_are_ours(render: Render) -> None:
    objects = {made["kind"]: made for made in render(VARIANTS["all"])}
    hosts = objects["JobSet"]["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]
    assert hosts["containers"][0]["resources"] == {"limits": {"amd.com/gpu": 4}}
    assert (
        objects["JobSet"]["metadata"]["name"] == "demo-g2"
        and objects["PodDisruptionBudget"]["spec"]["minAvailable"] == 4
    )
    arguments = objects["Deployment"]["spec"]["template"]["spec"]["containers"][0]["args"]
    assert COMMANDS["lighthouse"].parser().read(arguments[1:]).expected_replicas == 2
    launcher = objects["Job"]["spec"]["template"]["spec"]["containers"][0]["args"]
    from torchft_plus.config import RunFile

    assert RunFile.load(Path(FILE), launcher[2:]).launch.cluster.adopt


@pytest.mark.skipif(
    shutil.which("helm") is None, reason="helm not found: conda-forge has it as kubernetes-helm"
)
@pytest.mark.parametrize("options", VARIANTS.values(), ids=VARIANTS)
def test_the_chart_makes_the_same_objects(render: Render, options: str, tmp_path: Path) -> None:
    ours, (values,) = render(options), render(f"{options} --values")
    token = next((made["stringData"]["token"] for made in ours if made["kind"] == "Secret"), "")
    assert values.keys() == yaml.safe_load((ROOT / "configs/helm/values.yaml").read_text()).keys()
    (tmp_path / "values.yaml").write_text(json.dumps(values | {"token": token}))
    command = [
        "helm",
        "template",
        "demo",
        ROOT / "configs/helm",
        "-f",
        tmp_path / "values.yaml",
        "--kube-version",
        "1.34.0",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr

    def by_name(objects: Any) -> dict[tuple[str, str], Any]:
        return {(made["kind"], made["metadata"]["name"]): made for made in objects if made}

    assert by_name(yaml.safe_load_all(done.stdout)) == by_name(ours)


def set_state(server: ApiServer, name: str, **state: object) -> None:
    status = {
        "name": "agent",
        "state": state,
        "image": "x",
        "imageID": "x",
        "ready": False,
        "restartCount": 0,
    }
    path = f"/api/v1/namespaces/default/pods/{name}/status"
    server.call(
        "PATCH",
        path,
        {"status": {"containerStatuses": [status]}},
        **{"Content-Type": "application/merge-patch+json"},
    )


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.skipif(
    not (shutil.which("kube-apiserver") and shutil.which("etcd")),
    reason="needs conda-forge's kubernetes-server, and etcd",
)
def test_a_real_api_server_takes_the_objects_and_lets_their_accounts_do_what_we_do(
    render: Render, make_run: Callable[..., ClusterRun], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        contextlib.closing(Etcd(tmp_path, 1)) as etcd,
        contextlib.closing(ApiServer(tmp_path, etcd)) as server,
    ):
        eventually(lambda: server.call("GET", "/api/v1/namespaces/default"))
        if definition := os.environ.get(
            "JOBSET_CRD"
        ):  # It is in config/components/crd/bases of JobSet's repository.
            server.create(yaml.safe_load(Path(definition).read_text()))
            eventually(lambda: server.call("GET", "/apis/jobset.x-k8s.io/v1alpha2/jobsets"))
        objects = [
            made for name, options in VARIANTS.items() for made in render(options.replace("demo", name))
        ]
        for made in objects:
            if definition or made["kind"] != "JobSet":
                server.create(made)
        template = objects[-1]["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]
        for index in range(3):
            metadata = {
                "name": f"pod{index}",
                "annotations": {"batch.kubernetes.io/job-completion-index": str(index)},
            }
            server.create(
                {"apiVersion": "v1", "kind": "Pod", **template, "metadata": template["metadata"] | metadata}
            )
            set_state(server, f"pod{index}", running={})
        for name, value in server.pod_variables("all-launcher").items():
            monkeypatch.setenv(name, value)
        check_backend(server)
        check_leases(make_run(0), server.pod_variables("plain-lighthouse"))


def check_backend(server: ApiServer) -> None:
    backend, losses = KubernetesBackend([], "all"), []
    backend.replace("host-2-0")
    eventually(lambda: server.call("GET", "/api/v1/namespaces/default/pods/pod0", allowed=(404,)) is None)
    set_state(server, "pod1", terminated={"exitCode": 137, "reason": "OOMKilled"})
    set_state(server, "pod2", terminated={"exitCode": 137, "reason": "ContainerStatusUnknown"})
    eventually(lambda: losses.extend(backend.poll()) or len(losses) == 3)
    backend.close(keep_agents=False)
    assert sorted(losses, key=lambda loss: loss.host) == [
        Loss("host-2-0", "its pod pod0 is deleted", certain=False),
        Loss("host-2-1", "its pod pod1 has ended (OOMKilled, status 137)", certain=True),
        Loss("host-2-2", "its pod pod2 has ended (ContainerStatusUnknown, status 137)", certain=False),
    ]


def check_leases(run: ClusterRun, variables: dict[str, str]) -> None:
    from lighthouse.calls import fetch_status, tell_events
    from lighthouse.common.security import Security

    log, security = run.directory / "own/lighthouse.jsonl", Security(TOKEN)
    variables |= {"TORCHFT_PLUS_TOKEN": TOKEN, "TORCHFT_PLUS_EVENTS": str(log.parent)}
    command = [*PROGRAM, "lighthouse", "--store=kubernetes://plain", "--bind"]
    addresses = [f"127.0.0.1:{PORTS.pick()}" for _ in range(2)]
    both, epochs = {one: run.start("lighthouse", [*command, one], **variables) for one in addresses}, []
    run.until(lambda: "standing by" in (run.directory / "lighthouse.out").read_text(), "a standby")
    since = 0.0
    for _ in both:
        run.until(lambda: read_events(log, "listening", since), "a Lighthouse")  # noqa: B023
        (serving,) = read_events(log, "listening", since)
        print(f"a Lease is taken over after {serving['time'] - since:.2f} s" * bool(since))
        tell_events(",".join(addresses), "job", [b"{}"], timeout_s=10, security=security)
        epochs.append(fetch_status(",".join(addresses), security=security).jobs[0].epoch)
        since = kill([both[serving["address"]].pid])
    assert epochs[0] < epochs[1]
