"""The pod templates of a run. ``configs/helm/templates/_pods.tpl`` makes the same."""

from __future__ import annotations

import copy
from typing import Any

from lighthouse.common.deadlines import START_S
from lighthouse.common.kubernetes import (
    ADMITTED_FILE,
    DIGEST_LABEL,
    DIGEST_VARIABLE,
    POD_UID_VARIABLE,
    RUN_UID,
    RUN_VARIABLE,
)
from lighthouse.common.security import TOKEN_VARIABLE, VARIABLES
from lighthouse.rpc import DEFAULT_PORT
from torchft_plus.core.config import secret_arguments
from torchft_plus.tools.render import LAUNCHER_PORT
from torchft_plus.tools.render.kubernetes_values import Object, Values
from torchft_plus.tools.render.pod_patch import apply_patches

_HOST_POD_S = START_S
"""The wait for the unreachable node of a host's pod, unless the others train without its group. Then Kubernetes replaces the
pod.
"""
_SERVICE_POD_S = 15.0
"""The wait for the unreachable node of a pod that runs no host. Then Kubernetes replaces the pod."""
DATA = "/data"
MAX_INT32 = 2**31 - 1
_COMMAND = ["python", "-m", "torchft_plus"]
_RUN_FILE = "/etc/torchft-plus/run/run.toml"
_FOLDER = "/var/lib/torchft-plus"
_TLS = "/etc/torchft-plus/tls"
_NODE = "kubernetes.io/hostname"
_IS_ADMITTED = [
    "python",
    "-S",
    "-c",
    f"import os; raise SystemExit(not os.path.exists('{_FOLDER}/{ADMITTED_FILE}'))",
]
"""The probe of an agent's pod. An image need not have any program but Python."""


def lighthouse_pod(values: Values) -> Object:
    """Return the pod template of the Lighthouse and its standbys."""
    # gRPC probes do not support TLS.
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
    # The other groups cannot go on without a lost group until a Lighthouse says so, so one node must not take both.
    # The scheduler also applies these terms to a host that it places later. Under Kueue's topologies they change nothing.
    terms = [_avoid(values, "host", weight=100), _avoid(values, "lighthouse", weight=25)]
    affinity = {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}
    account = f"{values.name}-lighthouse"
    return _pod(values, "lighthouse", container, {}, serviceAccountName=account, affinity=affinity)


def _avoid(values: Values, component: str, weight: int) -> Object:
    term = {"labelSelector": {"matchLabels": values.labels(component)}, "topologyKey": _NODE}
    return {"weight": weight, "podAffinityTerm": term}


def launcher_pod(values: Values) -> Object:
    """Return the pod template of the launcher."""
    name = f"{values.name}-launcher"
    volumes = _run_volumes(values)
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
    return _pod(values, "launcher", container, volumes, serviceAccountName=name, restartPolicy="Never")


def host_pod(values: Values, group: int | None) -> Object:
    """Return the pod template of a group's hosts, or of those in the JobSet NAME-groups if ``group`` is None."""
    pod = _agent_pod(values, "host", group, values.host_cpus, values.host_memory, values.gpus_per_host)
    # Small hosts that avoid the Lighthouse would otherwise gather on one node, whose failure takes all groups.
    spread = {
        "maxSkew": 1,
        "topologyKey": _NODE,
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": values.labels("host")},
    }
    pod["spec"].setdefault("topologySpreadConstraints", [spread])
    if values.topology:
        annotations = pod["metadata"].setdefault("annotations", {})
        annotations["kueue.x-k8s.io/podset-preferred-topology"] = values.topology
        if group is None:
            # Kueue sees the hosts of all these groups as one set. It cuts that into slices in the order of the Jobs.
            annotations["kueue.x-k8s.io/podset-slice-required-topology"] = values.topology
            annotations["kueue.x-k8s.io/podset-slice-size"] = str(values.hosts_per_group)
    return pod


def worker_pod(values: Values, pool: Object) -> Object:
    """Return the pod template of a worker pool's hosts."""
    return _agent_pod(values, "worker", pool["name"], pool["cpus"], pool["memory"], pool["gpus"])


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
            "exec": {"command": _IS_ADMITTED},
            "periodSeconds": 2,
            "timeoutSeconds": 10,
            "failureThreshold": MAX_INT32,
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


def _pod(
    values: Values, component: str, container: Object, volumes: dict[str, tuple[str, Object]], **spec: Any
) -> Object:
    """Return a pod template with the user's patches applied. ``volumes`` maps names to a mount path and a source."""
    token = {"secretKeyRef": {"name": values.token_secret or f"{values.name}-token", "key": "token"}}
    environment: list[Object] = [{"name": TOKEN_VARIABLE, "valueFrom": token}]
    # The API server cannot refuse an object that does not exist yet. If that comes from other manifests than the
    # run's, this key is missing, and the kubelet does not start the container.
    digest = {"configMapKeyRef": {"name": f"{values.name}-run", "key": values.digest_key}}
    environment.append({"name": DIGEST_VARIABLE, "valueFrom": digest})
    if values.secret_arguments and "run" in volumes:
        arguments = {"secretKeyRef": {"name": f"{values.name}-run", "key": "arguments"}}
        environment.append({"name": secret_arguments.VARIABLE, "valueFrom": arguments})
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
    patience_s = _HOST_POD_S if component == "host" else _SERVICE_POD_S
    tolerations = [
        {
            "key": f"node.kubernetes.io/{key}",
            "operator": "Exists",
            "effect": "NoExecute",
            "tolerationSeconds": round(patience_s),
        }
        for key in ("unreachable", "not-ready")
    ]
    listed = [{"name": name, **source} for name, (_, source) in volumes.items()]
    spec |= {"volumes": listed, "tolerations": tolerations}
    # A mesh's injected proxy may outlive the main container, and would carry the gradients.
    metadata = {
        "labels": values.labels(component)
        | {DIGEST_LABEL: values.digest, "sidecar.istio.io/inject": "false"},
        "annotations": {"linkerd.io/inject": "disabled"},
    }
    pod = apply_patches(
        {"metadata": metadata, "spec": spec, "container": container}, values.pod_patches, component
    )
    # The kubelet stops native sidecars once the main container has exited. An ordinary one would keep the pod running.
    sidecars = [sidecar | {"restartPolicy": "Always"} for sidecar in pod["spec"].get("containers", [])]
    if sidecars:
        pod["spec"]["initContainers"] = [*pod["spec"].get("initContainers", []), *sidecars]
    pod["spec"]["containers"] = [pod.pop("container")]
    for key in pod["spec"].keys() & {"initContainers", "containers"}:
        pod["spec"][key] = [_with_quantities_as_text(container) for container in pod["spec"][key]]
    if pod["spec"].get("hostNetwork"):  # Otherwise the names of the Services would not resolve.
        pod["spec"].setdefault("dnsPolicy", "ClusterFirstWithHostNet")
    return pod


def _with_quantities_as_text(container: Object) -> Object:
    """Kueue turns 8 into "8" when it admits a JobSet. A later server-side apply of the number would conflict with that."""
    container = copy.deepcopy(container)  # Parts of it belong to the user's patches.
    for kind in ("requests", "limits"):
        quantities = (container.get("resources") or {}).get(kind) or {}
        quantities.update({name: str(number) for name, number in quantities.items() if type(number) is int})
    return container


def _run_volumes(values: Values) -> dict[str, tuple[str, Object]]:
    name = f"{values.name}-run"
    source = {"secret": {"secretName": name}} if values.has_secrets else {"configMap": {"name": name}}
    volumes = {"run": (_RUN_FILE.rpartition("/")[0], source)}
    if values.data_claim:
        volumes["data"] = (DATA, {"persistentVolumeClaim": {"claimName": values.data_claim}})
    return volumes


def _run_arguments(values: Values) -> list[str]:
    lighthouse = f"--fault_tolerance.lighthouse={values.name}-lighthouse:{DEFAULT_PORT}"
    # Kubernetes replaces $(NAME) in a container's arguments by a variable, and $$ by $.
    arguments = [word.replace("$", "$$") for word in values.arguments]
    return [_RUN_FILE, *arguments, "--launch.backend=kubernetes", lighthouse]


def _field(name: str, path: str) -> Object:
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}
