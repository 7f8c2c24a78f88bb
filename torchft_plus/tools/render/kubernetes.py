"""``torchft-plus kubernetes``: the manifests of a run (docs/clusters/kubernetes.md).

The chart in ``configs/helm`` creates the same objects from the same values. A test compares the two.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath
from posixpath import join, normpath
from typing import Any, Literal

from lighthouse.common.deadlines import launcher as deadlines
from lighthouse.common.kubernetes import (
    ADMITTED_FILE,
    ON_DEMAND_LABEL,
    POD_UID_VARIABLE,
    RUN_UID,
    RUN_VARIABLE,
)
from lighthouse.common.security import TOKEN_VARIABLE, VARIABLES
from lighthouse.rpc import DEFAULT_PORT
from torchft_plus.tools.render import LAUNCHER_PORT
from torchft_plus.tools.render.pod_patch import apply_patches

Object = dict[str, Any]
MAX_NAME_CHARS = 36
"""A pod's name has at most 63 characters, and JobSet appends to the run's name."""
DATA = "/data"
_POD_LOCAL = {"emptyDir", "ephemeral", "configMap", "secret", "projected", "downwardAPI", "image"}
_SHARED = {"persistentVolumeClaim", "nfs", "cephfs", "azureFile"}
_MAX_INT32 = 2**31 - 1
_COMMAND = ["python", "-m", "torchft_plus"]
_RUN_FILE, _FOLDER, _TLS = "/etc/torchft-plus/run/run.toml", "/var/lib/torchft-plus", "/etc/torchft-plus/tls"


@dataclass(frozen=True, slots=True)
class Values:
    """The settings of the manifests. ``configs/helm/values.yaml`` documents them."""

    name: str
    image: str
    run_file: str
    arguments: Sequence[str]
    groups: int
    min_groups: int
    max_groups: int
    hosts_per_group: int
    gpus_per_host: int
    gpu_resource: str
    host_cpus: int
    host_memory: str
    host_grace_seconds: int
    lighthouse_arguments: Sequence[str]
    lighthouse_replicas: int
    token: str
    token_secret: str
    tls_secret: str
    data_claim: str
    run_claim: str
    restart_job: bool
    queue: str
    topology: str
    pod_patches: Sequence[Object]
    worker_pools: Sequence[Object] = ()

    @property
    def all_groups(self) -> int:
        """The number of groups of hosts that the run can have."""
        return max(self.groups, self.max_groups)

    @property
    def is_on_demand(self) -> bool:
        """Whether the launcher suspends and resumes the JobSets. Under Kueue, only Kueue may do that."""
        return bool(self.max_groups) and not (self.queue or self.restart_job)

    @property
    def joint_groups(self) -> int:
        """The number of groups, from group 0 on, that share the JobSet NAME-groups."""
        if self.restart_job:
            return self.all_groups
        # Kueue admits each JobSet alone, and too few groups would hold quota with which they cannot train.
        if self.queue and self.min_groups > 1:
            return min(self.min_groups, self.all_groups)
        return 0


def manifests(values: Values) -> list[Object]:
    """Return all objects of a run, in the order in which they can be applied."""
    secret = _object(values, "v1", "Secret", "token", stringData={"token": values.token})
    own_groups = range(values.joint_groups, values.all_groups)
    job_sets = [
        *([_job_set(values, None)] if values.joint_groups else []),
        *(_job_set(values, group) for group in own_groups),
        *(_worker_job_set(values, index, pool) for index, pool in enumerate(values.worker_pools)),
    ]
    launcher_rules = _launcher_rules(values, [job_set["metadata"]["name"] for job_set in job_sets])
    return [
        *([] if values.token_secret else [secret]),
        _object(values, "v1", "ConfigMap", "run", data={"run.toml": values.run_file}),
        *_account(values, "lighthouse", [_rule("coordination.k8s.io", "leases", "get", "create", "update")]),
        *_account(values, "launcher", launcher_rules),
        _network_policy(values),
        _service(values, "lighthouse", {"grpc": DEFAULT_PORT, "http": DEFAULT_PORT + 1}),
        _lighthouse(values),
        _service(values, "launcher", {"grpc": LAUNCHER_PORT}),
        *([] if values.run_claim or values.data_claim else [_claim(values)]),
        _launcher(values),
        _disruption_budget(values),
        *job_sets,
    ]


def _launcher_rules(values: Values, job_sets: list[str]) -> list[Object]:
    """Return the launcher's permissions. RBAC cannot restrict those on pods and Workloads, whose names are generated."""
    rules = [
        _rule("", "pods", "list", "watch", "delete"),
        _rule("", "events", "list"),
        _rule("jobset.x-k8s.io", "jobsets", "list", "watch"),
        _rule("jobset.x-k8s.io", "jobsets", "patch") | {"resourceNames": job_sets},
        _rule("jobset.x-k8s.io", "jobsets/status", "patch") | {"resourceNames": job_sets},
        _rule("batch", "jobs", "get", "patch") | {"resourceNames": [f"{values.name}-launcher"]},
        _rule("", "configmaps", "get") | {"resourceNames": [f"{values.name}-run"]},
        _rule("policy", "poddisruptionbudgets", "patch") | {"resourceNames": [f"{values.name}-hosts"]},
    ]
    if values.queue:
        rules.append(_rule("kueue.x-k8s.io", "workloads", "list", "watch", "patch"))
    return rules


def _labels(values: Values, component: str = "") -> dict[str, str]:
    return {"torchft-plus/run": values.name} | (
        {"app.kubernetes.io/component": component} if component else {}
    )


def _object(values: Values, version: str, kind: str, suffix: str, **body: Any) -> Object:
    metadata = {"name": f"{values.name}-{suffix}", "labels": _labels(values)}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **body}


def _rule(group: str, resource: str, *verbs: str) -> Object:
    return {"apiGroups": [group], "resources": [resource], "verbs": list(verbs)}


def _account(values: Values, component: str, rules: list[Object]) -> list[Object]:
    rbac, name = "rbac.authorization.k8s.io", f"{values.name}-{component}"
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
    """Admit only the run's own pods, because gradient traffic is unauthenticated. The named ports need the token."""
    own = {"matchLabels": _labels(values)}
    # A pod selector does not match pods on the host's network.
    ports = ["http", "grpc"] if host_pod(values, 0)["spec"].get("hostNetwork") else ["http"]
    ingress = [{"from": [{"podSelector": own}]}, {"ports": [{"port": port} for port in ports]}]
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
    """Return a budget that selects no pod. The launcher sets ``selector`` and ``minAvailable`` as groups train."""
    spec = {"unhealthyPodEvictionPolicy": "AlwaysAllow"}
    return _object(values, "policy/v1", "PodDisruptionBudget", "hosts", spec=spec)


def _pod(
    values: Values, component: str, container: Object, volumes: dict[str, tuple[str, Object]], **spec: Any
) -> Object:
    """Return a pod template with the user's patches applied. ``volumes`` maps names to a mount path and a source."""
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
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "env": environment + container.get("env", []),
        "volumeMounts": [{"name": name, "mountPath": path} for name, (path, _) in volumes.items()],
    }
    # A host may hold the only state. The launcher deletes its pod earlier if the run does not need it.
    patience = deadlines.HOST_POD if component == "host" else deadlines.SERVICE_POD
    tolerations = [
        {
            "key": f"node.kubernetes.io/{key}",
            "operator": "Exists",
            "effect": "NoExecute",
            "tolerationSeconds": round(patience.s),
        }
        for key in ("unreachable", "not-ready")
    ]
    listed = [{"name": name, **source} for name, (_, source) in volumes.items()]
    spec |= {"volumes": listed, "tolerations": tolerations}
    metadata = {"labels": _labels(values, component)}
    pod = apply_patches(
        {"metadata": metadata, "spec": spec, "container": container}, values.pod_patches, component
    )
    pod["spec"]["containers"] = [pod.pop("container"), *pod["spec"].get("containers", [])]
    if pod["spec"].get("hostNetwork"):  # Otherwise the names of the Services would not resolve.
        pod["spec"].setdefault("dnsPolicy", "ClusterFirstWithHostNet")
    return pod


def _run_volumes(values: Values) -> dict[str, tuple[str, Object]]:
    volumes = {"run": (_RUN_FILE.rpartition("/")[0], {"configMap": {"name": f"{values.name}-run"}})}
    if values.data_claim:
        volumes["data"] = (DATA, {"persistentVolumeClaim": {"claimName": values.data_claim}})
    return volumes


def _run_arguments(values: Values) -> list[str]:
    lighthouse = f"--fault_tolerance.lighthouse={values.name}-lighthouse:{DEFAULT_PORT}"
    # Kubernetes replaces $(NAME) in a container's arguments by a variable, and $$ by $.
    arguments = [word.replace("$", "$$") for word in values.arguments]
    return [_RUN_FILE, *arguments, "--launch.backend=kubernetes", lighthouse]


def _lighthouse(values: Values) -> Object:
    """Return the Deployment. It has no liveness probe, because a standby does not listen. gRPC probes do not support TLS."""
    probe = {"tcpSocket" if values.tls_secret else "grpc": {"port": DEFAULT_PORT}, "periodSeconds": 1}
    container = {
        "name": "lighthouse",
        "args": ["lighthouse", f"--store=kubernetes://{values.name}", *values.lighthouse_arguments],
        "ports": [
            {"name": "grpc", "containerPort": DEFAULT_PORT},
            {"name": "http", "containerPort": DEFAULT_PORT + 1},
        ],
        "readinessProbe": probe,
        "resources": {"requests": {"cpu": "500m", "memory": "512Mi"}},
    }
    spec = {
        "replicas": values.lighthouse_replicas,
        "strategy": {"type": "Recreate"},
        "selector": {"matchLabels": _labels(values, "lighthouse")},
        "template": _pod(values, "lighthouse", container, {}, serviceAccountName=f"{values.name}-lighthouse"),
    }
    return _object(values, "apps/v1", "Deployment", "lighthouse", spec=spec)


def _job(pod: Object, **spec: Any) -> Object:
    """Return the spec of a Job that replaces a pod as soon as it is evicted.

    A ``podFailurePolicy`` would make it wait for the phase Failed, which a pod on a dead node never reaches.
    """
    return {
        **spec,
        "podReplacementPolicy": "TerminatingOrFailed",
        "template": pod,
    }


def _field(name: str, path: str) -> Object:
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}


def _launcher(values: Values) -> Object:
    """Return the launcher's Job. Each new pod adopts the groups, until a launcher ends the Job with a verdict."""
    name, volumes = f"{values.name}-launcher", _run_volumes(values)
    root = DATA if values.data_claim and values.run_claim in ("", values.data_claim) else _FOLDER
    if root == _FOLDER:
        volumes["folder"] = (_FOLDER, {"persistentVolumeClaim": {"claimName": values.run_claim or name}})
    # The user's claim outlives the run, so a later run of the same name needs another folder.
    folder = f"runs/{values.name}-{RUN_UID}" if values.run_claim or values.data_claim else "run"
    own = [f"--launch.bind=0.0.0.0:{LAUNCHER_PORT}", f"--launch.address={name}", "--launch.adopt=true"]
    container = {
        "name": "launcher",
        "args": ["run", *_run_arguments(values), *own, f"--launch.folder={root}/{folder}"],
        "env": [{"name": RUN_VARIABLE, "value": values.name}],
        "ports": [{"name": "grpc", "containerPort": LAUNCHER_PORT}],
        "resources": {"requests": {"cpu": "1", "memory": "1Gi"}},
    }
    pod = _pod(values, "launcher", container, volumes, serviceAccountName=name, restartPolicy="Never")
    return _object(values, "batch/v1", "Job", "launcher", spec=_job(pod))


def host_pod(values: Values, group: int | None) -> Object:
    """Return the pod template of a group's hosts, or of all groups' if ``group`` is None."""
    pod = _agent_pod(values, "host", group, values.host_cpus, values.host_memory, values.gpus_per_host)
    if values.topology:
        pod["metadata"].setdefault("annotations", {})["kueue.x-k8s.io/podset-preferred-topology"] = (
            values.topology
        )
    return pod


def _agent_pod(
    values: Values, component: str, group: int | str | None, cpus: int, memory: str, gpus: int
) -> Object:
    """Return the pod template of an agent. ``group`` is the middle of its host's name: a group's number or a pool's name."""
    index = _field("GROUP", "metadata.annotations['jobset.sigs.k8s.io/job-index']")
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
            _field("HOST", "metadata.annotations['batch.kubernetes.io/job-completion-index']"),
            _field(POD_UID_VARIABLE, "metadata.uid"),
        ],
        # The pod is ready once a launcher has accepted its agent. That wait has no limit, so the probe never gives up.
        "startupProbe": {
            "exec": {"command": ["test", "-e", f"{_FOLDER}/{ADMITTED_FILE}"]},
            "periodSeconds": 2,
            "timeoutSeconds": 10,
            "failureThreshold": _MAX_INT32,
        },
        "resources": {"requests": {"cpu": str(cpus), "memory": memory}},
    }
    if gpus:
        container["resources"]["limits"] = {values.gpu_resource: gpus}
    volumes = _run_volumes(values) | {
        "folder": (_FOLDER, {"emptyDir": {}}),
        "shm": ("/dev/shm", {"emptyDir": {"medium": "Memory"}}),
    }
    pod = _pod(
        values,
        component,
        container,
        volumes,
        automountServiceAccountToken=False,
        restartPolicy="Never",
        terminationGracePeriodSeconds=values.host_grace_seconds,
    )
    pod["metadata"]["labels"] |= {} if group is None else {"torchft-plus/group": str(group)}
    return pod


def storage_of(values: Values, path: str) -> Literal["shared", "pod", "unknown"]:
    """Return where a host's writes to ``path`` go. A hostPath volume, for one, may be a local disk or a shared mount."""
    if "://" in path:
        return "shared"
    spec = host_pod(values, 0)["spec"]
    container = spec["containers"][0]
    place = PurePosixPath(normpath(join(container.get("workingDir", ""), path)))
    mounts = [
        candidate
        for candidate in container.get("volumeMounts", ())
        if place.is_relative_to(str(candidate.get("mountPath")))
    ]
    if not mounts:
        return "pod"
    mount = max(mounts, key=lambda mount: len(mount["mountPath"]))
    volume = next(
        (candidate for candidate in spec.get("volumes", ()) if candidate.get("name") == mount.get("name")),
        None,
    )
    if not volume or mount.get("readOnly") or _POD_LOCAL.intersection(volume):
        return "pod"
    return "shared" if _SHARED.intersection(volume) else "unknown"


def lasting_mounts(values: Values) -> list[str]:
    """Return the folders of a host whose files outlast its pod."""
    container = host_pod(values, 0)["spec"]["containers"][0]
    paths = (str(mount.get("mountPath")) for mount in container.get("volumeMounts", ()))
    return [path for path in paths if storage_of(values, path) != "pod"]


def _job_set(values: Values, group: int | None) -> Object:
    """Return the JobSet of one group, or of all groups if ``group`` is None."""
    suffix, jobs = ("groups", values.joint_groups) if group is None else (f"g{group}", 1)
    job_set = _agents(values, suffix, host_pod(values, group), jobs, values.hosts_per_group)
    if group is not None and values.is_on_demand:
        job_set["metadata"]["labels"][ON_DEMAND_LABEL] = str(group)
        if group >= values.groups:
            job_set["spec"]["suspend"] = True
    return job_set


def _worker_job_set(values: Values, index: int, pool: Object) -> Object:
    pod = _agent_pod(values, "worker", pool["name"], pool["cpus"], pool["memory"], pool["gpus"])
    job_set = _agents(values, f"w{index}", pod, 1, pool["hosts"])
    job_set["metadata"]["labels"] |= _labels(values, "worker")
    return job_set


def _agents(values: Values, suffix: str, pod: Object, jobs: int, size: int) -> Object:
    """Return a JobSet of ``jobs`` Jobs with ``size`` pods each.

    Its Jobs replace their own pods and never fail. JobSet could not restart a failed Job while a pod is stuck on a dead
    node, because it deletes the old Job in the foreground.
    """
    job = _job(pod, backoffLimit=_MAX_INT32, completionMode="Indexed", completions=size, parallelism=size)
    spec = {"replicatedJobs": [{"name": "hosts", "replicas": jobs, "template": {"spec": job}}]}
    job_set = _object(values, "jobset.x-k8s.io/v1alpha2", "JobSet", suffix, spec=spec)
    job_set["metadata"]["labels"] |= {"kueue.x-k8s.io/queue-name": values.queue} if values.queue else {}
    return job_set
