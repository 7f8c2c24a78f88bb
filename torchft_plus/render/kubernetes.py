"""``torchft-plus kubernetes``: the manifests of a run (docs/clusters/kubernetes.md).

The chart in ``configs/helm`` makes the same objects of the same values; a test holds the two together.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from lighthouse.common.security import TOKEN_VARIABLE, VARIABLES
from lighthouse.rpc import DEFAULT_PORT
from torchft_plus.render import LAUNCHER_PORT

Object = dict[str, Any]
MAX_NAME_CHARS = 36
"""A pod's name has 63 at most, and JobSet appends to that of the run."""
_COMMAND = ["python", "-m", "torchft_plus"]
_RUN_FILE, _FOLDER, _TLS = "/etc/torchft-plus/run/run.toml", "/var/lib/torchft-plus", "/etc/torchft-plus/tls"


@dataclass(frozen=True, slots=True)
class Values:
    """``configs/helm/values.yaml`` explains them."""

    name: str
    image: str
    run_file: str
    arguments: Sequence[str]
    groups: int
    hosts_per_group: int
    gpus_per_host: int
    gpu_resource: str
    lighthouse_arguments: Sequence[str]
    lighthouse_replicas: int
    token: str
    token_secret: str
    tls_secret: str
    data_claim: str
    restart_job: bool
    queue: str
    topology: str


def manifests(values: Values) -> list[Object]:
    """All objects of a run, in the order in which they can be applied."""
    secret = _object(values, "v1", "Secret", "token", stringData={"token": values.token})
    return [
        *([] if values.token_secret else [secret]),
        _object(values, "v1", "ConfigMap", "run", data={"run.toml": values.run_file}),
        *_account(values, "lighthouse", "coordination.k8s.io", "leases", ["get", "create", "update"]),
        *_account(values, "launcher", "", "pods", ["list", "delete"]),
        _network_policy(values),
        _service(values, "lighthouse", {"grpc": DEFAULT_PORT, "http": DEFAULT_PORT + 1}),
        _lighthouse(values),
        _service(values, "launcher", {"grpc": LAUNCHER_PORT}),
        _claim(values),
        _launcher(values),
        _disruption_budget(values),
        *(_job_set(values, group) for group in ([None] if values.restart_job else range(values.groups))),
    ]


def _labels(values: Values, component: str = "") -> dict[str, str]:
    return {"torchft-plus/run": values.name} | (
        {"app.kubernetes.io/component": component} if component else {}
    )


def _object(values: Values, version: str, kind: str, suffix: str, **body: Any) -> Object:
    metadata = {"name": f"{values.name}-{suffix}", "labels": _labels(values)}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **body}


def _account(values: Values, component: str, group: str, resource: str, verbs: list[str]) -> list[Object]:
    rbac, name = "rbac.authorization.k8s.io", f"{values.name}-{component}"
    rules = [{"apiGroups": [group], "resources": [resource], "verbs": verbs}]
    binding = {
        "roleRef": {"apiGroup": rbac, "kind": "Role", "name": name},
        "subjects": [{"kind": "ServiceAccount", "name": name}],
    }
    return [
        _object(values, "v1", "ServiceAccount", component),
        _object(values, f"{rbac}/v1", "Role", component, rules=rules),
        _object(values, f"{rbac}/v1", "RoleBinding", component, **binding),
    ]


def _network_policy(values: Values) -> Object:
    """Gradients and rendezvous have no token, so only the run's own pods reach them. The page has one."""
    own = {"matchLabels": _labels(values)}
    ingress = [{"from": [{"podSelector": own}]}, {"ports": [{"port": "http"}]}]
    spec = {"podSelector": own, "policyTypes": ["Ingress"], "ingress": ingress}
    return _object(values, "networking.k8s.io/v1", "NetworkPolicy", "own-pods", spec=spec)


def _service(values: Values, component: str, ports: dict[str, int]) -> Object:
    listed = [{"name": name, "port": port} for name, port in ports.items()]
    return _object(
        values, "v1", "Service", component, spec={"selector": _labels(values, component), "ports": listed}
    )


def _claim(values: Values) -> Object:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "4Gi"}}}
    return _object(values, "v1", "PersistentVolumeClaim", "launcher", spec=spec)


def _disruption_budget(values: Values) -> Object:
    """A drain takes one group at a time."""
    least = (values.groups - 1) * values.hosts_per_group
    spec = {"minAvailable": least, "selector": {"matchLabels": _labels(values, "host")}}
    return _object(values, "policy/v1", "PodDisruptionBudget", "hosts", spec=spec)


def _pod(
    values: Values, component: str, container: Object, volumes: dict[str, tuple[str, Object]], **spec: Any
) -> Object:
    """``volumes`` has the path and the source of each, by name."""
    token = {"secretKeyRef": {"name": values.token_secret or f"{values.name}-token", "key": "token"}}
    environment: list[Object] = [{"name": TOKEN_VARIABLE, "valueFrom": token}]
    if values.tls_secret:
        files = {"tls_cert": "tls.crt", "tls_key": "tls.key", "tls_ca": "ca.crt"}
        environment += [{"name": VARIABLES[key], "value": f"{_TLS}/{file}"} for key, file in files.items()]
        volumes = volumes | {
            "tls": (_TLS, {"secret": {"secretName": values.tls_secret, "defaultMode": 0o440}})
        }
    container = container | {
        "image": values.image,
        "command": _COMMAND,
        "env": environment + container.get("env", []),
        "volumeMounts": [{"name": name, "mountPath": path} for name, (path, _) in volumes.items()],
    }
    # By default a pod stays on a node that is out of reach for five minutes.
    tolerations = [
        {
            "key": f"node.kubernetes.io/{key}",
            "operator": "Exists",
            "effect": "NoExecute",
            "tolerationSeconds": 15,
        }
        for key in ("unreachable", "not-ready")
    ]
    listed = [{"name": name, **source} for name, (_, source) in volumes.items()]
    spec |= {"containers": [container], "volumes": listed, "tolerations": tolerations}
    return {"metadata": {"labels": _labels(values, component)}, "spec": spec}


def _of_the_run(values: Values) -> dict[str, tuple[str, Object]]:
    volumes = {"run": (_RUN_FILE.rpartition("/")[0], {"configMap": {"name": f"{values.name}-run"}})}
    if values.data_claim:
        volumes["data"] = ("/data", {"persistentVolumeClaim": {"claimName": values.data_claim}})
    return volumes


def _run_arguments(values: Values) -> list[str]:
    lighthouse = f"--fault_tolerance.lighthouse={values.name}-lighthouse:{DEFAULT_PORT}"
    # Kubernetes replaces $(NAME) in a container's arguments by a variable, and $$ by $.
    arguments = [word.replace("$", "$$") for word in values.arguments]
    return [_RUN_FILE, *arguments, "--launch.backend=kubernetes", lighthouse]


def _lighthouse(values: Values) -> Object:
    """It has no liveness probe, since one that stands by does not listen. gRPC probes know no TLS."""
    probe = {"tcpSocket" if values.tls_secret else "grpc": {"port": DEFAULT_PORT}, "periodSeconds": 1}
    container = {
        "name": "lighthouse",
        "args": ["lighthouse", f"--store=kubernetes://{values.name}", *values.lighthouse_arguments],
        "ports": [
            {"name": "grpc", "containerPort": DEFAULT_PORT},
            {"name": "http", "containerPort": DEFAULT_PORT + 1},
        ],
        "readinessProbe": probe,
    }
    spec = {
        "replicas": values.lighthouse_replicas,
        "strategy": {"type": "Recreate"},
        "selector": {"matchLabels": _labels(values, "lighthouse")},
        "template": _pod(values, "lighthouse", container, {}, serviceAccountName=f"{values.name}-lighthouse"),
    }
    return _object(values, "apps/v1", "Deployment", "lighthouse", spec=spec)


def _fails_on(container: str, statuses: Sequence[int]) -> Object:
    codes = {"containerName": container, "operator": "In", "values": list(statuses)}
    return {
        "podReplacementPolicy": "Failed",
        "podFailurePolicy": {"rules": [{"action": "FailJob", "onExitCodes": codes}]},
    }


def _launcher(values: Values) -> Object:
    """A verdict ends the Job. After any other end the next pod adopts the groups."""
    name = f"{values.name}-launcher"
    own = [f"--launch.bind=0.0.0.0:{LAUNCHER_PORT}", f"--launch.address={name}", "--launch.adopt=true"]
    container = {
        "name": "launcher",
        "args": ["run", *_run_arguments(values), *own, f"--launch.folder={_FOLDER}/run"],
        "env": [{"name": "TORCHFT_PLUS_RUN", "value": values.name}],
    }
    volumes = _of_the_run(values) | {"folder": (_FOLDER, {"persistentVolumeClaim": {"claimName": name}})}
    pod = _pod(values, "launcher", container, volumes, serviceAccountName=name, restartPolicy="Never")
    spec = {"backoffLimit": 100, **_fails_on("launcher", range(1, 9)), "template": pod}
    return _object(values, "batch/v1", "Job", "launcher", spec=spec)


def _host_pod(values: Values, group: int | None) -> Object:
    def annotation(name: str, key: str) -> Object:
        return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": f"metadata.annotations['{key}']"}}}

    index = annotation("GROUP", "jobset.sigs.k8s.io/job-index")
    own = [
        "--host=host-$(GROUP)-$(HOST)",
        f"--launcher={values.name}-launcher:{LAUNCHER_PORT}",
        f"--folder={_FOLDER}",
    ]
    container: Object = {
        "name": "agent",
        "args": ["agent", *_run_arguments(values), *own],
        "env": [
            index if group is None else {"name": "GROUP", "value": str(group)},
            annotation("HOST", "batch.kubernetes.io/job-completion-index"),
        ],
    }
    if values.gpus_per_host:
        container["resources"] = {"limits": {values.gpu_resource: values.gpus_per_host}}
    volumes = _of_the_run(values) | {
        "folder": (_FOLDER, {"emptyDir": {}}),
        "shm": ("/dev/shm", {"emptyDir": {"medium": "Memory"}}),
    }
    pod = _pod(values, "host", container, volumes, automountServiceAccountToken=False, restartPolicy="Never")
    pod["metadata"]["labels"] |= {} if group is None else {"torchft-plus/group": str(group)}
    if values.topology:
        pod["metadata"]["annotations"] = {"kueue.x-k8s.io/podset-preferred-topology": values.topology}
    return pod


def _job_set(values: Values, group: int | None) -> Object:
    """Of one group, or with None of all. Only JobSet's gated ``RestartJob`` restarts one of several Jobs alone."""
    size = values.hosts_per_group
    job = {"completionMode": "Indexed", "completions": size, "parallelism": size, "backoffLimit": 0}
    job |= {**_fails_on("agent", [2]), "template": _host_pod(values, group)}
    rules = [
        {"name": "refused", "action": "FailJobSet", "onJobFailureReasons": ["PodFailurePolicy"]},
        {"name": "again", "action": f"Restart{'Job' if group is None else 'JobSet'}AndIgnoreMaxRestarts"},
    ]
    spec = {
        "failurePolicy": {"rules": rules},
        "replicatedJobs": [
            {"name": "hosts", "replicas": values.groups if group is None else 1, "template": {"spec": job}}
        ],
    }
    job_set = _object(
        values, "jobset.x-k8s.io/v1alpha2", "JobSet", "groups" if group is None else f"g{group}", spec=spec
    )
    job_set["metadata"]["labels"] |= {"kueue.x-k8s.io/queue-name": values.queue} if values.queue else {}
    return job_set
