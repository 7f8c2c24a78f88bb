"""The manifests against Kubernetes's schemas, the chart against the manifests, and our calls against a real API server."""

from __future__ import annotations

import contextlib
import copy
import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from cluster_run import PROGRAM, ROOT, TOKEN, ClusterRun, kill, read_events
from daemons import PORTS, ApiServer, Etcd, eventually

from lighthouse.cli import COMMANDS
from torchft_plus.cli import main
from torchft_plus.launch.backends.kubernetes import KubernetesBackend
from torchft_plus.launch.cluster.fleet import Loss

FILE = str(ROOT / "configs/llama3_debug_cpu_fsdp.toml")
PATCHES = ROOT / "configs/kubernetes"
PODS = "/api/v1/namespaces/default/pods"
JOB_SETS = "/apis/jobset.x-k8s.io/v1alpha2/namespaces/default/jobsets"
PLAIN = "--name demo --image example.org/train:1"
VARIANTS = {
    "plain": PLAIN,
    "one": f"{PLAIN} --one-job-set --token-secret mine --lighthouse-replicas 2 --run-claim runs --launch.max_replicas 3"
    f" --pod-patch {Path(__file__).with_name('pod_patch.yaml')}",
    "workers": f"{PLAIN} --queue q --pod-patch {Path(__file__).with_name('pod_patch.yaml')} --launch.gpus_per_rank 1"
    ' --launch.workers [{name="judge",count=2,gpus=1,command=["true"]},'
    '{name="roll_out",count=5,hosts=2,gpus=2,command=["true"]}]',
    "restricted": f"{PLAIN} --pod-patch {PATCHES}/restricted.yaml --launch.max_replicas 4",
    "all": f"{PLAIN} --tls-secret tls --data-claim data --queue q --topology example.org/rack --launch.gpus_per_rank 4"
    " --launch.hosts_per_replica 2 --launch.spare_hosts 1 --fault_tolerance.process_group rccl"
    " --job.description $(HOST)$$ --optimizer.lr 3e-4 --checkpoint.enable --job.dump_folder /data/run"
    f" --pod-patch {PATCHES}/rdma.yaml",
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
    # This is a rule of JobSet's webhook.
    assert len(pod) <= 63


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        VARIANTS["all"],
        *(pytest.param(VARIANTS[k], marks=pytest.mark.long) for k in ("plain", "workers", "one")),
    ],
)
def test_every_object_fits_its_schema_and_a_misspelled_field_does_not(render: Render, options: str) -> None:
    objects = render(options.replace("demo", "d" * 36))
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
        "limits": {"amd.com/gpu": 4, "rdma/rdma_shared_device_a": 1},
    }
    assert (
        objects["JobSet"]["metadata"]["name"] == "demo-g2"
        and objects["PodDisruptionBudget"]["spec"]["minAvailable"] == 4
    )
    arguments = objects["Deployment"]["spec"]["template"]["spec"]["containers"][0]["args"]
    assert COMMANDS["lighthouse"].parser().read(arguments[1:]).expected_replicas == 2
    launcher = objects["Job"]["spec"]["template"]["spec"]["containers"][0]["args"]
    from torchft_plus.config import RunFile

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
        "limits": {"nvidia.com/gpu": 6},
    }
    assert pod["nodeSelector"] == {"example.org/pool": "rollout"} and "hostNetwork" not in pod
    (values,) = render(f"{VARIANTS['workers']} --values")
    assert (values["gpusPerHost"], values["hostCpus"], values["hostMemory"]) == (3, 3, "24Gi")


def test_a_patch_merges_appends_and_deletes(render: Render) -> None:
    objects = {made["kind"]: made for made in render(VARIANTS["one"])}
    hosts = objects["JobSet"]["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]
    agent, sidecar = hosts["containers"]
    assert agent["resources"] == {"requests": {"cpu": "96"}} and sidecar["name"] == "exporter"
    assert {one["mountPath"] for one in agent["volumeMounts"]} >= {"/dev/shm", "/a", "/b"}
    assert {"name": "shm", "emptyDir": {"medium": "Memory", "sizeLimit": "64Gi"}} in hosts["volumes"]
    assert [one.get("tolerationSeconds") for one in hosts["tolerations"]] == [0, 1800, *[None] * 4]
    assert [(one["value"], one["effect"]) for one in hosts["tolerations"][3:]] == [
        ("gpu", "NoSchedule"),
        ("gpu", "NoExecute"),
        ("training", "NoSchedule"),
    ]
    assert hosts["dnsPolicy"] == "ClusterFirstWithHostNet"
    assert {"port": "grpc"} in objects["NetworkPolicy"]["spec"]["ingress"][1]["ports"]
    lighthouse = objects["Deployment"]["spec"]["template"]["spec"]
    assert lighthouse["imagePullSecrets"] == hosts["imagePullSecrets"] and "hostNetwork" not in lighthouse
    assert lighthouse["containers"][0]["env"][-1] == {"name": "OTEL_SDK_DISABLED", "value": "no"}
    assert "PersistentVolumeClaim" not in objects


needs_helm = pytest.mark.skipif(
    shutil.which("helm") is None, reason="helm not found: conda-forge has it as kubernetes-helm"
)


def helm(values: dict[str, Any], folder: Path) -> subprocess.CompletedProcess[str]:
    (folder / "values.yaml").write_text(json.dumps(values))
    command = ["helm", "template", "demo", ROOT / "configs/helm", "-f", folder / "values.yaml"]
    return subprocess.run([*command, "--kube-version", "1.34.0"], capture_output=True, text=True, timeout=60)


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
        ("s3://bucket", {"podPatches": [{"hosts": {}}]}, "unknown key"),
    ],
)
def test_the_chart_refuses_wrong_values(
    folder: str, values: dict[str, Any], error: str, tmp_path: Path
) -> None:
    text = f'[job]\ndump_folder = "{folder}"\n[checkpoint]\nenable = true\n'
    done = helm({"image": "x", "runFile": text, **values}, tmp_path)
    assert bool(done.returncode) == bool(error) and error in done.stderr, done.stderr


@needs_helm
@pytest.mark.parametrize("options", VARIANTS.values(), ids=VARIANTS)
def test_the_chart_renders_the_same_objects_as_the_command(
    render: Render, options: str, tmp_path: Path
) -> None:
    ours, (values,) = render(options), render(f"{options} --values")
    token = next((made["stringData"]["token"] for made in ours if made["kind"] == "Secret"), "")
    assert values.keys() == yaml.safe_load((ROOT / "configs/helm/values.yaml").read_text()).keys()
    done = helm(values | {"token": token}, tmp_path)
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
    server.patch(f"{PODS}/{name}/status", {"status": {"containerStatuses": [status]}})


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ApiServer]:
    """An API server that stores JobSets. ``JOBSET_CRD`` may name their real definition, which also validates them."""
    if not all(map(shutil.which, ("kube-apiserver", "kube-controller-manager", "kubectl", "etcd"))):
        pytest.skip("needs conda-forge's kubernetes-server and kubernetes-client, and etcd")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "jobsets.jobset.x-k8s.io"},
        "spec": {
            "group": "jobset.x-k8s.io",
            "scope": "Namespaced",
            "names": {"plural": "jobsets", "kind": "JobSet"},
            "versions": [{"name": "v1alpha2", "served": True, "storage": True, "schema": schema}],
        },
    }
    if path := os.environ.get("JOBSET_CRD"):  # It is in config/components/crd/bases of JobSet's repository.
        definition = yaml.safe_load(Path(path).read_text())
    with (
        contextlib.closing(Etcd(tmp_path, 1)) as etcd,
        contextlib.closing(ApiServer(tmp_path, etcd)) as server,
    ):
        eventually(lambda: server.call("GET", "/api/v1/namespaces/default"))
        server.create(definition)
        eventually(lambda: server.call("GET", JOB_SETS))
        yield server


def apply(server: ApiServer, run: ClusterRun, *words: str) -> None:
    """Give what the command prints to kubectl, and create each JobSet's Job as its controller would."""
    rendered = subprocess.check_output([*PROGRAM, "kubernetes", *words], cwd=run.directory, timeout=120)
    kubectl = ["kubectl", f"--kubeconfig={server.kubeconfig()}", f"--cache-dir={run.directory}/cache"]
    subprocess.run([*kubectl, "apply", "-f", "-"], input=rendered, check=True, timeout=120)
    name = words[words.index("--name") + 1]
    for job_set in server.call("GET", f"{JOB_SETS}?labelSelector=torchft-plus/run={name}")["items"]:
        owner = {key: (job_set | job_set["metadata"])[key] for key in ("apiVersion", "kind", "name", "uid")}
        metadata = {"name": f"{owner['name']}-hosts-0", "ownerReferences": [owner]}
        template = job_set["spec"]["replicatedJobs"][0]["template"]
        server.create({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, **template})


@pytest.mark.long
@pytest.mark.timeout(400)
def test_a_real_api_server_accepts_the_objects_and_their_roles_allow_our_calls(
    server: ApiServer, make_run: Callable[..., ClusterRun], monkeypatch: pytest.MonkeyPatch
) -> None:
    run = make_run(0)
    for name, options in VARIANTS.items():
        apply(server, run, FILE, "--no-check", *options.replace("demo", name).split())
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
    for name, value in server.pod_variables("all-launcher").items():
        monkeypatch.setenv(name, value)
    check_backend(server)
    check_worker_pods(server, jobs["workers-w0-hosts-0"], monkeypatch)
    check_leases(run, server.pod_variables("plain-lighthouse"))

    def is_admitted(template: dict[str, Any]) -> bool:
        pod = {"metadata": {"name": "trial"}, "spec": template["spec"]}
        return server.call("POST", f"{PODS}?dryRun=All", pod, allowed=(403,)) is not None

    level = {"pod-security.kubernetes.io/enforce": "restricted"}
    server.patch("/api/v1/namespaces/default", {"metadata": {"labels": level}})
    eventually(lambda: not is_admitted(jobs["plain-launcher"]))
    assert is_admitted(jobs["restricted-launcher"]) and is_admitted(jobs["restricted-g0-hosts-0"])


class Nodes:
    """Stands in for the scheduler and the kubelets: it sends heartbeats, and starts and ends pods without running them."""

    def __init__(self, server: ApiServer) -> None:
        self._server, self.alive, self._closing = server, ["a", "b", "c"], threading.Event()
        for name in self.alive:
            server.create({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def pods(self, job: str) -> list[Any]:
        return self._server.call("GET", f"{PODS}?labelSelector=job-name={job}")["items"]

    def running(self, job: str) -> list[Any]:
        pods = [pod for pod in self.pods(job) if "deletionTimestamp" not in pod["metadata"]]
        return [
            pod
            for pod in pods
            if pod["status"]["phase"] == "Running" and pod["spec"]["nodeName"] in self.alive
        ]

    def set_phase(self, pod: Any, phase: str, **state: object) -> None:
        name = pod["spec"]["containers"][0]["name"]
        status = {
            "name": name,
            "state": state,
            "image": "x",
            "imageID": "x",
            "ready": False,
            "restartCount": 0,
        }
        path = f"{PODS}/{pod['metadata']['name']}/status"
        self._server.patch(path, {"status": {"phase": phase, "containerStatuses": [status]}})

    def close(self) -> None:
        self._closing.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._closing.wait(0.5):
            ready = {
                "type": "Ready",
                "status": "True",
                "lastHeartbeatTime": time.strftime("%FT%TZ", time.gmtime()),
            }
            for name in list(self.alive):
                self._server.patch(f"/api/v1/nodes/{name}/status", {"status": {"conditions": [ready]}})
            for pod in self._server.call("GET", PODS)["items"]:
                name, node = pod["metadata"]["name"], pod["spec"].get("nodeName")
                if node is None:
                    target = "b" if "-g1-" in name else self.alive[0]
                    binding = {"metadata": {"name": name}, "target": {"name": target}}
                    self._server.call("POST", f"{PODS}/{name}/binding", binding, (404, 409))
                    self.set_phase(pod, "Running", running={})
                elif node in self.alive and "deletionTimestamp" in pod["metadata"]:
                    self._server.call("DELETE", f"{PODS}/{name}?gracePeriodSeconds=0", allowed=(404,))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_pods_on_a_dead_node_are_replaced_and_a_run_that_ends_frees_its_hosts(
    server: ApiServer, make_run: Callable[..., ClusterRun]
) -> None:
    def launch(pod: Any, *overrides: str) -> subprocess.Popen[bytes]:
        """Run the pod's command here, with this machine's addresses and paths."""
        name = pod["metadata"]["labels"]["torchft-plus/run"]
        _, _, *arguments, folder = pod["spec"]["containers"][0]["args"]
        here = [f"--launch.bind=127.0.0.1:{PORTS.pick()}", "--launch.address=127.0.0.1"]
        here += [f"--fault_tolerance.lighthouse={lighthouse}", *overrides, folder.replace("/data/", "")]
        variables = server.pod_variables(f"{name}-launcher") | {"TORCHFT_PLUS_RUN": name}
        return run.start(name, [*PROGRAM, "run", "run.toml", *arguments, *here], **variables)

    def check_the_end(pod: Any, status: int) -> None:
        name = pod["metadata"]["labels"]["torchft-plus/run"]
        eventually(lambda: not nodes.pods(f"{name}-g1-hosts-0"))
        assert nodes.running(f"{name}-launcher"), "its log is kept"
        nodes.set_phase(pod, "Failed", terminated={"exitCode": status})
        path = f"/apis/batch/v1/namespaces/default/jobs/{name}-launcher"
        eventually(lambda: server.call("GET", path)["status"].get("conditions"))
        assert server.call("GET", path)["status"]["conditions"][0]["reason"] == "BackoffLimitExceeded"
        assert not nodes.running(f"{name}-launcher")

    run, lighthouse = make_run(2), f"127.0.0.1:{PORTS.pick()}"
    run.environment["TORCHFT_PLUS_TOKEN"] = TOKEN
    run.start(
        "lighthouse", [*PROGRAM, "lighthouse", "--store=memory", "--http-bind=off", "--bind", lighthouse]
    )
    server.start_controllers()
    with contextlib.closing(Nodes(server)) as nodes:
        apply(server, run, "run.toml", "--name", "demo", "--image", "x", "--data-claim", "data")
        jobs = ("demo-launcher", "demo-g0-hosts-0", "demo-g1-hosts-0")
        eventually(lambda: all(map(nodes.running, jobs)))
        (host,) = nodes.running("demo-g0-hosts-0")
        nodes.alive.remove("a")
        # As the launcher does once the others train without this host.
        server.call("DELETE", f"/api/v1/namespaces/default/pods/{host['metadata']['name']}")
        since = time.monotonic()
        eventually(lambda: all(map(nodes.running, jobs)), 200)
        print(f"both pods are replaced after {time.monotonic() - since:.0f} s")
        assert [len(nodes.pods(job)) for job in jobs] == [2, 2, 1], "the old ones are still terminating"

        (pod,) = nodes.running("demo-launcher")
        assert launch(pod, '--launch.command=["python", "missing.py"]').wait(120) == 2
        assert len(server.call("GET", JOB_SETS)["items"]) == 2, "a successor's refusal ends no run"
        for name in ("demo-g0", "demo-g1"):
            server.patch(f"{JOB_SETS}/{name}", {"spec": {"suspend": True}})
        launcher = launch(pod, "--launch.host_wait_s=1")
        run.until(lambda: "are suspended" in (run.directory / "demo.out").read_text(), "the queue")
        uid = server.call("GET", "/api/v1/namespaces/default/configmaps/demo-run")["metadata"]["uid"]
        assert (folder := run.directory / f"runs/demo-{uid}").exists()
        assert not (folder / "launcher.address").exists(), "no clock runs yet"
        server.patch(f"{JOB_SETS}/demo-g0", {"spec": {"suspend": False}})
        assert launcher.wait(120) == 1, "no agent comes"
        assert launch(pod).wait(120) == 1, "a successor repeats the verdict"
        check_the_end(pod, 1)

        apply(server, run, "run.toml", "--name", "refused", "--image", "x", "--data-claim", "data")
        (pod,) = eventually(lambda: nodes.running("refused-g1-hosts-0") and nodes.running("refused-launcher"))
        assert launch(pod, '--launch.command=["python", "missing.py"]').wait(120) == 2
        check_the_end(pod, 2)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_scale_resumes_and_suspends_job_sets(server: ApiServer, make_run: Callable[..., ClusterRun]) -> None:
    run, lighthouse, bind = make_run(1, "max_replicas = 3"), *(f"127.0.0.1:{PORTS.pick()}" for _ in range(2))
    run.environment["TORCHFT_PLUS_TOKEN"] = TOKEN
    apply(server, run, "run.toml", "--name", "demo", "--image", "x")
    own = ["lighthouse", "--store=memory", "--http-bind=off", "--expected-replicas=1", "--bind", lighthouse]
    run.start("lighthouse", [*PROGRAM, *own], TORCHFT_PLUS_MARK="")
    common = ["--launch.backend=kubernetes", f"--fault_tolerance.lighthouse={lighthouse}"]
    agents: dict[str, subprocess.Popen[bytes]] = {}

    def launch() -> None:
        variables = server.pod_variables("demo-launcher") | {"TORCHFT_PLUS_RUN": "demo"}
        run.launch(*common, f"--launch.bind={bind}", "--launch.adopt=true", **variables)

    def settle(count: int) -> None:
        """Wait for ``count`` running JobSets, and stand in for their controller and the kubelets."""

        def running() -> set[str]:
            items = server.call("GET", JOB_SETS)["items"]
            return {f"host-{one['metadata']['name'][-1]}-0" for one in items if not one["spec"]["suspend"]}

        run.until(lambda: len(running()) == count, f"{count} JobSets to run")
        for host in agents.keys() - running():
            assert agents[host].poll() is None, "an agent that exits with 0 would complete its Job for good"
            agents.pop(host).terminate()
        for host in running() - agents.keys():
            words = ["agent", "run.toml", *common, f"--launcher={bind}", "--folder=pod", f"--host={host}"]
            agents[host] = run.start(host, [*PROGRAM, *words])
        run.names = [f"replica_{index}" for index in range(count)]
        run.await_all(time.time())
        budget = server.call("GET", "/apis/policy/v1/namespaces/default/poddisruptionbudgets/demo-hosts")
        assert budget["spec"]["minAvailable"] == count - 1

    launch()
    settle(1)
    for count in (3, 2):
        run.tool("scale", str(count), "--address", lighthouse)
        settle(count)
    since = kill([run.launcher.pid])
    launch()
    run.until(lambda: len(run.events("launcher", "host", since, state="up")) == 2, "the agents")
    settle(2)
    run.tool("scale", "3", "--address", lighthouse)
    settle(3)
    assert run.finish()["failures"] == [] and not run.events("launcher", "host", state="lost")


def check_backend(server: ApiServer) -> None:
    backend, losses = KubernetesBackend([], "all"), []
    backend.replace("host-2-0")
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


def check_worker_pods(server: ApiServer, template: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    metadata = {"name": "worker", "annotations": {"batch.kubernetes.io/job-completion-index": "1"}}
    server.create(
        {"apiVersion": "v1", "kind": "Pod", **template, "metadata": template["metadata"] | metadata}
    )
    set_state(server, "worker", running={})
    for name, value in server.pod_variables("workers-launcher").items():
        monkeypatch.setenv(name, value)
    for name in ("workers-g0", "workers-g1"):
        server.patch(f"{JOB_SETS}/{name}", {"spec": {"suspend": True}})
    pauses = []

    def admit(seconds: float) -> None:
        pauses.append(server.patch(f"{JOB_SETS}/workers-g0", {"spec": {"suspend": False}}))

    with monkeypatch.context() as patch:
        patch.setattr("torchft_plus.launch.backends.kubernetes.time", SimpleNamespace(sleep=admit))
        backend, losses = KubernetesBackend([], "workers"), []
    assert len(pauses) == 1, "the run is still queued while only its workers are admitted"
    backend.replace("host-roll_out-1")
    eventually(lambda: losses.extend(backend.poll()) or losses)
    backend.close(keep_agents=True)
    assert losses == [Loss("host-roll_out-1", "its pod worker was deleted", certain=False)]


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
