"""The manifests against Kubernetes's schemas, the chart against the manifests, and our calls against a real API server."""

from __future__ import annotations

import copy
import json
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml
from cluster_run import ROOT
from daemons import eventually
from guide_commands import blocks
from kube.control_plane import PODS, ControlPlane
from kube.job_sets import JOB_SETS, reconcile
from kube.terminal import GUIDE

from lighthouse.cli import COMMANDS
from lighthouse.common.kubernetes import DIGEST_LABEL, DIGEST_VARIABLE
from torchft_plus.cli import main
from torchft_plus.core.launch.backends.kubernetes import KubernetesBackend
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.policy.host_status import HostPhase, HostStatus, Protection

FILE = str(ROOT / "configs/llama3_debug_cpu_fsdp.toml")
PATCHES = ROOT / "configs/kubernetes"
NAMES = "--name demo --image example.org/train:1"
PLAIN = f"{NAMES} --job.dump_folder s3://bucket/run"  # Without a volume, saves need a bucket.
VARIANTS = {
    "plain": PLAIN,
    "one": f"{PLAIN} --one-job-set --token-secret mine --lighthouse-replicas 2 --run-claim runs --launch.max_replicas 3"
    f" --pod-patch {Path(__file__).with_name('pod_patch.yaml')}",
    "workers": f"{PLAIN} --queue q --pod-patch {Path(__file__).with_name('pod_patch.yaml')} --launch.gpus_per_rank 1"
    ' --launch.workers [{name="judge",count=2,gpus=1,command=["true"]},'
    '{name="roll_out",count=5,hosts=2,gpus=2,command=["true"]}]',
    "least": f"{PLAIN} --queue q --topology example.org/rack --launch.replicas 3 --fault_tolerance.min_replica_size 2"
    " --launch.hosts_per_replica 2 --job.description <größer&>",
    "restricted": f"{PLAIN} --pod-patch {PATCHES}/restricted.yaml --launch.max_replicas 4"
    ' --launch.env.KEY <a&"b">$$',
    "all": f"{NAMES} --tls-secret tls --data-claim data --queue q --topology example.org/rack --launch.gpus_per_rank 4"
    " --launch.hosts_per_replica 2 --launch.spare_hosts 1 --fault_tolerance.process_group rccl"
    " --job.description $(HOST)$$ --optimizer.lr 3e-4 --checkpoint.enable --job.dump_folder /data/run"
    f" --pod-patch {PATCHES}/rdma.yaml",
}
Render = Callable[[str], list[dict[str, Any]]]


@pytest.fixture
def render(capsys: pytest.CaptureFixture[str]) -> Render:
    def documents(options: str) -> list[dict[str, Any]]:
        assert main(["kubernetes", FILE, "--no-check", *options.split()]) == 0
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
    # This is a rule of JobSet's webhook.
    assert len(pod) <= 63


@pytest.mark.slow
def test_every_object_fits_its_schema_and_a_misspelled_field_does_not(render: Render) -> None:
    """The other variants are checked by the real API server."""
    objects = render(VARIANTS["all"].replace("demo", "d" * 36))
    for made in objects:
        validate(made)
    for spoil in (
        lambda spec: spec["replicatedJobs"][0],
        lambda spec: spec["replicatedJobs"][0]["template"]["spec"],
    ):
        spoil((wrong := copy.deepcopy(objects[-1]))["spec"])["restartPolice"] = 1
        with pytest.raises(Exception, match=r"assert|restartPolice"):
            validate(wrong)


def test_the_pod_commands_are_valid_for_our_command_line(render: Render) -> None:
    objects = {made["kind"]: made for made in render(VARIANTS["all"])}
    hosts = objects["JobSet"]["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]
    assert hosts["containers"][0]["resources"] == {
        "requests": {"cpu": "1", "memory": "32Gi"},
        "limits": {"amd.com/gpu": "4", "rdma/rdma_shared_device_a": "1"},
    }
    assert objects["JobSet"]["metadata"]["name"] == "demo-g2"
    arguments = objects["Deployment"]["spec"]["template"]["spec"]["containers"][0]["args"]
    assert COMMANDS["lighthouse"].parser().read(arguments[1:]).expected_replicas == 2
    launcher = objects["Job"]["spec"]["template"]["spec"]["containers"][0]["args"]
    from torchft_plus.core.config import RunFile

    assert RunFile.load(Path(FILE), launcher[2:]).launch.cluster.adopt


def test_workers_are_requested_beside_the_groups_or_in_their_own_job_set(render: Render) -> None:
    jobs = {
        made["metadata"]["name"]: made["spec"]["replicatedJobs"][0]["template"]["spec"]
        for made in render(VARIANTS["workers"])
        if made["kind"] == "JobSet"
    }
    assert list(jobs) == ["demo-g0", "demo-g1", "demo-w0"] and jobs["demo-w0"]["completions"] == 2
    pod = jobs["demo-w0"]["template"]["spec"]
    assert pod["containers"][0]["resources"] == {
        "requests": {"cpu": "3", "memory": "48Gi"},
        "limits": {"nvidia.com/gpu": "6"},
    }
    assert pod["nodeSelector"] == {"example.org/pool": "rollout"} and "hostNetwork" not in pod
    (values,) = render(f"{VARIANTS['workers']} --values")
    assert (values["gpusPerHost"], values["hostCpus"], values["hostMemory"]) == (3, 3, "24Gi")


def test_a_patch_merges_appends_and_deletes(render: Render) -> None:
    objects = {made["kind"]: made for made in render(VARIANTS["one"])}
    hosts = objects["JobSet"]["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]
    (agent,) = hosts["containers"]
    assert agent["resources"] == {"requests": {"cpu": "96"}}
    assert hosts["initContainers"] == [
        {"name": "setup", "image": "example.org/setup"},
        {"name": "exporter", "image": "example.org/exporter", "restartPolicy": "Always"},
    ]
    assert {one["mountPath"] for one in agent["volumeMounts"]} >= {"/dev/shm", "/a", "/b"}
    assert {"name": "shm", "emptyDir": {"medium": "Memory", "sizeLimit": "64Gi"}} in hosts["volumes"]
    assert [one.get("tolerationSeconds") for one in hosts["tolerations"]] == [0, 1800, *[None] * 4]
    assert [(one["value"], one["effect"]) for one in hosts["tolerations"][3:]] == [
        ("gpu", "NoSchedule"),
        ("gpu", "NoExecute"),
        ("training", "NoSchedule"),
    ]
    assert hosts["dnsPolicy"] == "ClusterFirstWithHostNet"
    assert objects["NetworkPolicy"]["spec"]["ingress"] == [{"ports": [{"port": "grpc", "protocol": "TCP"}]}]
    lighthouse = objects["Deployment"]["spec"]["template"]["spec"]
    assert lighthouse["imagePullSecrets"] == hosts["imagePullSecrets"] and "hostNetwork" not in lighthouse
    assert lighthouse["containers"][0]["env"][-1] == {"name": "OTEL_SDK_DISABLED", "value": "no"}
    assert "PersistentVolumeClaim" not in objects


def pod_templates(objects: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the pod templates by the names of their objects."""
    templates = {}
    for made in objects:
        if made["kind"] == "JobSet":
            templates[made["metadata"]["name"]] = made["spec"]["replicatedJobs"][0]["template"]["spec"][
                "template"
            ]
        elif made["kind"] in ("Job", "Deployment"):
            templates[made["metadata"]["name"]] = made["spec"]["template"]
    return templates


@pytest.mark.parametrize(
    ("options", "jobs"),
    [
        ("", {"demo-g0": 1, "demo-g1": 1, "demo-g2": 1}),
        ("--fault_tolerance.min_replica_size 2", {"demo-g0": 1, "demo-g1": 1, "demo-g2": 1}),
        ("--queue q", {"demo-g0": 1, "demo-g1": 1, "demo-g2": 1}),
        ("--queue q --fault_tolerance.min_replica_size 2", {"demo-groups": 2, "demo-g2": 1}),
        ("--queue q --lighthouse.min_replicas 3", {"demo-groups": 3}),
        ("--one-job-set", {"demo-groups": 3}),
    ],
)
def test_kueue_admits_the_least_number_of_groups_together(
    render: Render, options: str, jobs: dict[str, int]
) -> None:
    objects = render(f"{PLAIN} --launch.replicas 3 {options}")
    job_sets = {made["metadata"]["name"]: made["spec"] for made in objects if made["kind"] == "JobSet"}
    assert {name: spec["replicatedJobs"][0]["replicas"] for name, spec in job_sets.items()} == jobs
    rules = [rule for made in objects if made["kind"] == "Role" for rule in made["rules"]]
    changing = [
        rule for rule in rules if "jobsets" in rule["resources"][0] and rule["verbs"] != ["list", "watch"]
    ]
    assert [(rule["verbs"], rule["resourceNames"]) for rule in changing] == [(["patch"], list(jobs))] * 2


def test_each_group_of_a_shared_job_set_is_a_slice_of_the_topology(render: Render) -> None:
    pods = pod_templates(render(VARIANTS["least"]))
    own = {"linkerd.io/inject": "disabled", "kueue.x-k8s.io/podset-preferred-topology": "example.org/rack"}
    assert pods["demo-g2"]["metadata"]["annotations"] == own
    assert pods["demo-groups"]["metadata"]["annotations"] == own | {
        "kueue.x-k8s.io/podset-slice-required-topology": "example.org/rack",
        "kueue.x-k8s.io/podset-slice-size": "2",
    }


def test_the_guides_patch_raises_the_hosts_requests(render: Render, tmp_path: Path) -> None:
    (patch,) = blocks(GUIDE, "Fit the pods to your cluster", "yaml")
    (tmp_path / "patch.yaml").write_text(patch)
    pods = pod_templates(render(f"{PLAIN} --pod-patch {tmp_path}/patch.yaml"))
    assert pods["demo-g0"]["spec"]["containers"][0]["resources"]["requests"] == {"cpu": "96", "memory": "1Ti"}
    assert all(pod["spec"]["imagePullSecrets"] for pod in pods.values())


def test_the_pods_need_no_program_but_python(render: Render) -> None:
    for pod in pod_templates(render(VARIANTS["workers"])).values():
        (container,) = pod["spec"]["containers"]
        probes = [probe for key, probe in container.items() if key.endswith("Probe") and "exec" in probe]
        commands = [container["command"], *(probe["exec"]["command"] for probe in probes)]
        assert {command[0] for command in commands} == {"python"}


def test_pods_opt_out_of_meshes_unless_a_patch_opts_in(render: Render) -> None:
    choices = {
        name: (
            pod["metadata"]["labels"]["sidecar.istio.io/inject"],
            pod["metadata"]["annotations"].get("linkerd.io/inject"),
        )
        for name, pod in pod_templates(render(VARIANTS["workers"])).items()
    }
    assert choices.pop("demo-w0") == ("true", None)
    assert list(choices.values()) == [("false", "disabled")] * 4


def test_the_lighthouse_prefers_a_node_without_hosts_or_standbys(render: Render) -> None:
    pods = pod_templates(render(PLAIN))
    ((kind, terms),) = pods["demo-lighthouse"]["spec"]["affinity"]["podAntiAffinity"].items()
    assert kind.startswith("preferred"), "a cluster with few nodes must still run it"
    weights = {
        name: term["weight"]
        for term in terms
        for name, pod in pods.items()
        if term["podAffinityTerm"]["labelSelector"]["matchLabels"].items()
        <= pod["metadata"]["labels"].items()
    }
    assert weights == {"demo-g0": 100, "demo-g1": 100, "demo-lighthouse": 25}


def test_a_pod_of_other_manifests_lacks_its_key_in_the_runs_config_map(render: Render) -> None:
    def needed_keys(options: str) -> set[str]:
        return {
            variable["valueFrom"]["configMapKeyRef"]["key"]
            for pod in pod_templates(render(options)).values()
            for variable in pod["spec"]["containers"][0]["env"]
            if variable["name"] == "MANIFEST_DIGEST"
        }

    (data,) = (made["data"] for made in render(PLAIN) if made["kind"] == "ConfigMap")
    for same in ("", "--lighthouse-replicas 2"):
        (key,) = needed_keys(f"{PLAIN} {same}")
        assert key in data
    for other in ("--image other", "--optimizer.lr 1e-5", f"--pod-patch {PATCHES}/rdma.yaml"):
        (key,) = needed_keys(f"{PLAIN} {other}")
        assert key not in data


needs_helm = pytest.mark.skipif(
    shutil.which("helm") is None, reason="helm not found: conda-forge has it as kubernetes-helm"
)


def helm(values: dict[str, Any], folder: Path) -> subprocess.CompletedProcess[str]:
    (folder / "values.yaml").write_text(json.dumps(values))
    command = ["helm", "template", "demo", ROOT / "configs/helm", "-f", folder / "values.yaml"]
    return subprocess.run([*command, "--kube-version", "1.34.0"], capture_output=True, text=True, timeout=60)


@pytest.mark.slow
@needs_helm
@pytest.mark.parametrize(
    ("folder", "values", "error"),
    [
        ("outputs", {"dataClaim": "data"}, "inside a container"),
        ("/data/run", {}, "inside a container"),
        ("/data/run", {"dataClaim": "data"}, ""),
        ("x", {"dataClaim": "d", "podPatches": [{"host": {"container": {"workingDir": "/data"}}}]}, ""),
        ("x", {"dataClaim": "d", "podPatches": [{"host": {"container": {"workingDir": "/a"}}}]}, "inside a"),
        ("x", {"runFile": "[checkpoint]\nenable = true\nload_only = true"}, ""),
        ("s3://bucket", {}, ""),
        ("s3://bucket", {"arguments": ["--launch.env.KEY=value"]}, "move that to secretArguments"),
        ("s3://bucket", {"podPatches": [{"hosts": {}}]}, "unknown key"),
    ],
)
def test_the_chart_refuses_wrong_values(
    folder: str, values: dict[str, Any], error: str, tmp_path: Path
) -> None:
    text = f'[job]\ndump_folder = "{folder}"\n[checkpoint]\nenable = true\n'
    done = helm({"image": "x", "runFile": text, **values}, tmp_path)
    assert bool(done.returncode) == bool(error) and error in done.stderr, done.stderr


@pytest.mark.slow
@needs_helm
@pytest.mark.parametrize("options", VARIANTS.values(), ids=VARIANTS)
def test_the_chart_renders_the_same_objects_as_the_command(
    render: Render, options: str, tmp_path: Path, own_state_folder: Path
) -> None:
    ours, (values,) = render(options), render(f"{options} --values")
    token = next(
        (made["stringData"]["token"] for made in ours if made.get("type") == "torchft-plus/token"), ""
    )
    (private,) = own_state_folder.glob("torchft_plus/secrets/*.yaml")
    assert values.keys() == yaml.safe_load((ROOT / "configs/helm/values.yaml").read_text()).keys()
    assert "runFile is not set" in helm(values, tmp_path).stderr
    done = helm(values | yaml.safe_load(private.read_text()) | {"token": token}, tmp_path)
    assert done.returncode == 0, done.stderr

    def by_name(objects: Any) -> dict[tuple[str, str], Any]:
        return {(made["kind"], made["metadata"]["name"]): made for made in objects if made}

    assert by_name(yaml.safe_load_all(done.stdout)) == by_name(ours)


def set_state(server: ControlPlane, name: str, **state: object) -> None:
    status = {
        "name": "agent",
        "state": state,
        "image": "x",
        "imageID": "x",
        "ready": False,
        "restartCount": 0,
    }
    server.patch(f"{PODS}/{name}/status", {"status": {"containerStatuses": [status]}})


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_real_api_server_accepts_the_objects_and_their_roles_allow_our_calls(
    server: ControlPlane, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, options in VARIANTS.items():
        assert main(["kubernetes", FILE, "--no-check", *options.replace("demo", name).split()]) == 0
        server.client("kubectl", "apply", "-f", "-", text=capsys.readouterr().out)
    for job_set in server.call("GET", JOB_SETS)["items"]:
        reconcile(server, job_set)
    jobs = {
        job["metadata"]["name"]: job["spec"]["template"]
        for job in server.call("GET", "/apis/batch/v1/namespaces/default/jobs")["items"]
    }
    assert "3e-4" in jobs["all-launcher"]["spec"]["containers"][0]["args"]
    for index in range(3):
        template = jobs["all-g2-hosts-0"]
        metadata = {
            "name": f"pod{index}",
            "annotations": {"batch.kubernetes.io/job-completion-index": str(index)},
        }
        server.create(
            {"apiVersion": "v1", "kind": "Pod", **template, "metadata": template["metadata"] | metadata}
        )
        set_state(server, f"pod{index}", running={})
    act_as_launcher(server, "all", monkeypatch)
    with server.network.inside():
        check_backend(server)
        check_worker_pods(server, jobs["workers-w0-hosts-0"], monkeypatch)
        check_scaling(server, monkeypatch)

    def is_admitted(template: dict[str, Any]) -> bool:
        pod = {"metadata": {"name": "trial"}, "spec": template["spec"]}
        return server.call("POST", f"{PODS}?dryRun=All", pod, allowed=(403,)) is not None

    level = {"pod-security.kubernetes.io/enforce": "restricted"}
    server.patch("/api/v1/namespaces/default", {"metadata": {"labels": level}})
    eventually(lambda: not is_admitted(jobs["plain-launcher"]))
    assert is_admitted(jobs["restricted-launcher"]) and is_admitted(jobs["restricted-g0-hosts-0"])


def act_as_launcher(server: ControlPlane, run: str, monkeypatch: pytest.MonkeyPatch) -> None:
    job = server.call("GET", f"/apis/batch/v1/namespaces/default/jobs/{run}-launcher")
    monkeypatch.setenv(DIGEST_VARIABLE, job["spec"]["template"]["metadata"]["labels"][DIGEST_LABEL])
    for name, value in server.pod_variables(f"{run}-launcher").items():
        monkeypatch.setenv(name, value)


def replace(backend: KubernetesBackend, host: str) -> None:
    eventually(lambda: host in backend.observe() and backend.observe()[host].phase is HostPhase.RUNNING)
    backend.replace(host, backend.observe()[host].instance)


def check_backend(server: ControlPlane) -> None:
    backend, losses = KubernetesBackend(["host-2-0"], "all"), []
    replace(backend, "host-2-0")
    eventually(lambda: server.call("GET", "/api/v1/namespaces/default/pods/pod0", allowed=(404,)) is None)
    set_state(server, "pod1", terminated={"exitCode": 137, "reason": "OOMKilled", "message": "first\nlast\n"})
    set_state(server, "pod2", terminated={"exitCode": 137, "reason": "ContainerStatusUnknown"})
    eventually(lambda: losses.extend(backend.poll()) or len(losses) == 3)
    backend.close(keep_agents=True)
    assert sorted(losses, key=lambda loss: loss.host) == [
        Loss("host-2-0", "its pod pod0 was deleted", certain=False),
        Loss("host-2-1", "its pod pod1 exited (OOMKilled, status 137): last", certain=True),
        Loss("host-2-2", "its pod pod2 exited (ContainerStatusUnknown, status 137)", certain=False),
    ]


def check_worker_pods(
    server: ControlPlane, template: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    metadata = {"name": "worker", "annotations": {"batch.kubernetes.io/job-completion-index": "1"}}
    server.create(
        {"apiVersion": "v1", "kind": "Pod", **template, "metadata": template["metadata"] | metadata}
    )
    set_state(server, "worker", running={})
    act_as_launcher(server, "workers", monkeypatch)
    for name in ("workers-g0", "workers-g1"):
        server.patch(f"{JOB_SETS}/{name}", {"spec": {"suspend": True}})
    backend, losses = KubernetesBackend(["host-0-0", "host-roll_out-1"], "workers"), []
    replace(backend, "host-roll_out-1")
    assert backend.observe()["host-0-0"] == HostStatus(HostPhase.QUEUED, "the JobSet workers-g0 is suspended")
    eventually(lambda: losses.extend(backend.poll()) or losses)
    backend.close(keep_agents=True)
    assert losses == [Loss("host-roll_out-1", "its pod worker was deleted", certain=False)]


def check_scaling(server: ControlPlane, monkeypatch: pytest.MonkeyPatch) -> None:
    def job_sets() -> list[Any]:
        return [server.call("GET", f"{JOB_SETS}/restricted-g{index}") for index in range(4)]

    def await_groups(count: int) -> None:
        wanted = [index < count for index in range(4)]
        eventually(lambda: [not one["spec"].get("suspend") for one in job_sets()] == wanted)
        backend.protect(Protection(frozenset(hosts[:count]), may_take_one=True))
        budget = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/restricted-hosts"
        eventually(lambda: server.call("GET", budget)["spec"].get("minAvailable") == count - 1)

    act_as_launcher(server, "restricted", monkeypatch)
    hosts = [f"host-{index}-0" for index in range(4)]
    backend = KubernetesBackend(hosts, "restricted")
    assert list(backend.hosts) == hosts[:2]
    for allocation in backend.offer.allocations[2:]:
        backend.request(allocation)
    await_groups(4)
    backend.release((hosts[3],))
    await_groups(3)
    backend.close(keep_agents=False)
    assert [one["status"]["terminalState"] for one in job_sets()] == ["Completed"] * 4
