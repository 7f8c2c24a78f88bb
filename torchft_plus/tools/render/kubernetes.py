"""``torchft-plus kubernetes``: the manifests of a run (docs/clusters/kubernetes.md).

The chart in ``configs/helm`` creates the same objects from the same values. A test compares the two.

Applying them again changes nothing, because the fields that the launcher writes are left out. ``kubectl apply`` goes on
after an object is refused, so each object that depends on the settings has them, or their digest, in an immutable field.
"""

from __future__ import annotations

from typing import Any

from lighthouse.common.kubernetes import DIGEST_LABEL, ON_DEMAND_LABEL
from lighthouse.rpc import DEFAULT_PORT
from torchft_plus.core.config import secret_arguments
from torchft_plus.tools.render import LAUNCHER_PORT
from torchft_plus.tools.render.kubernetes_pods import (
    MAX_INT32,
    host_pod,
    launcher_pod,
    lighthouse_pod,
    worker_pod,
)
from torchft_plus.tools.render.kubernetes_values import Object, Values, digest_of


def manifests(values: Values) -> list[Object]:
    """Return all objects of a run, in the order in which they can be applied."""
    own_groups = range(values.joint_groups, values.all_groups)
    job_sets = [
        *([_job_set(values, None)] if values.joint_groups else []),
        *(_job_set(values, group) for group in own_groups),
        *(_worker_job_set(values, index, pool) for index, pool in enumerate(values.worker_pools)),
    ]
    launcher_rules = _launcher_rules(values, [job_set["metadata"]["name"] for job_set in job_sets])
    return [
        *([] if values.token_secret else [_secret(values)]),
        *([_run_secret(values)] if values.has_secrets else []),
        _config_map(values),
        *_account(values, "lighthouse", [_rule("coordination.k8s.io", "leases", "get", "create", "update")]),
        *_account(values, "launcher", launcher_rules),
        *_network_policies(values),
        _service(values, "lighthouse", {"grpc": DEFAULT_PORT, "http": DEFAULT_PORT + 1}),
        _lighthouse(values),
        _service(values, "launcher", {"grpc": LAUNCHER_PORT}),
        *([] if values.run_claim or values.data_claim else [_claim(values)]),
        _launcher(values),
        _disruption_budget(values),
        *job_sets,
    ]


def _secret(values: Values) -> Object:
    """Return the token's Secret."""
    body = {"type": "torchft-plus/token", "immutable": True, "stringData": {"token": values.token}}
    return _object(values, "v1", "Secret", "token", **body)


def _run_secret(values: Values) -> Object:
    data = {"run.toml": values.run_file, "arguments": secret_arguments.encoded(values.secret_arguments)}
    return _object(values, "v1", "Secret", "run", type="torchft-plus/run", immutable=True, stringData=data)


def _config_map(values: Values) -> Object:
    run_file = {} if values.has_secrets else {"run.toml": values.run_file}
    data = run_file | {"digests": values.digests, values.digest_key: values.digest}
    return _object(values, "v1", "ConfigMap", "run", immutable=True, data=data)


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


def _object(values: Values, version: str, kind: str, suffix: str, **body: Any) -> Object:
    metadata = {"name": f"{values.name}-{suffix}", "labels": values.labels()}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **body}


def _rule(group: str, resource: str, *verbs: str) -> Object:
    return {"apiGroups": [group], "resources": [resource], "verbs": list(verbs)}


def _account(values: Values, component: str, rules: list[Object]) -> list[Object]:
    """Return a service account with these rules. Other rules make another Role, which the binding cannot switch to."""
    rbac = "rbac.authorization.k8s.io"
    role = _object(values, f"{rbac}/v1", "Role", f"{component}-{digest_of(rules)}", rules=rules)
    binding = {
        "roleRef": {"apiGroup": rbac, "kind": "Role", "name": role["metadata"]["name"]},
        "subjects": [{"kind": "ServiceAccount", "name": f"{values.name}-{component}"}],
    }
    return [
        _object(values, "v1", "ServiceAccount", component),
        role,
        _object(values, f"{rbac}/v1", "RoleBinding", component, **binding),
    ]


def _network_policies(values: Values) -> list[Object]:
    """Admit only the run's own pods, because gradient traffic is unauthenticated. The named ports need the token."""
    own = {"matchLabels": values.labels()}

    def policy(suffix: str, *ingress: Object) -> Object:
        spec = {"podSelector": own, "policyTypes": ["Ingress"], "ingress": list(ingress)}
        return _object(values, "networking.k8s.io/v1", "NetworkPolicy", suffix, spec=spec)

    # A rule is replaced as a whole, so without the default protocol it would differ from the stored one.
    policies = [
        policy("own-pods", {"from": [{"podSelector": own}]}, {"ports": [{"port": "http", "protocol": "TCP"}]})
    ]
    if host_pod(values, 0)["spec"].get("hostNetwork"):
        # A pod selector does not match these hosts. In a policy of its own, other manifests cannot remove the rule.
        policies.append(policy("host-network", {"ports": [{"port": "grpc", "protocol": "TCP"}]}))
    return policies


def _service(values: Values, component: str, ports: dict[str, int]) -> Object:
    listed = [{"name": name, "port": port} for name, port in ports.items()]
    return _object(
        values, "v1", "Service", component, spec={"selector": values.labels(component), "ports": listed}
    )


def _claim(values: Values) -> Object:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "4Gi"}}}
    return _object(values, "v1", "PersistentVolumeClaim", "launcher", spec=spec)


def _disruption_budget(values: Values) -> Object:
    """Return a budget that selects no pod. The launcher sets ``selector`` and ``minAvailable`` as groups train."""
    spec = {"unhealthyPodEvictionPolicy": "AlwaysAllow"}
    return _object(values, "policy/v1", "PodDisruptionBudget", "hosts", spec=spec)


def _lighthouse(values: Values) -> Object:
    # The selector is immutable, so its digest keeps the pods from rolling to another image or other arguments.
    selector = values.labels("lighthouse") | {DIGEST_LABEL: values.digest}
    spec = {
        "replicas": values.lighthouse_replicas,
        "strategy": {"type": "Recreate"},
        "selector": {"matchLabels": selector},
        "template": lighthouse_pod(values),
    }
    return _object(values, "apps/v1", "Deployment", "lighthouse", spec=spec)


def _launcher(values: Values) -> Object:
    """Return the launcher's Job. Each new pod adopts the groups, until a launcher ends the Job with a verdict."""
    return _object(values, "batch/v1", "Job", "launcher", spec=_job(launcher_pod(values)))


def _job(pod: Object, **spec: Any) -> Object:
    """Return the spec of a Job that replaces a pod as soon as it is evicted.

    A ``podFailurePolicy`` would make it wait for the phase Failed, which a pod on a dead node never reaches.
    """
    return {
        **spec,
        "podReplacementPolicy": "TerminatingOrFailed",
        "template": pod,
    }


def _job_set(values: Values, group: int | None) -> Object:
    """Return the JobSet of one group, or that of the ``joint_groups`` if ``group`` is None."""
    suffix, jobs = ("groups", values.joint_groups) if group is None else (f"g{group}", 1)
    job_set = _agents(values, suffix, host_pod(values, group), jobs, values.hosts_per_group)
    if group is not None and values.is_on_demand:
        job_set["metadata"]["labels"][ON_DEMAND_LABEL] = str(group)
        if group >= values.groups:
            job_set["spec"]["suspend"] = True
    return job_set


def _worker_job_set(values: Values, index: int, pool: Object) -> Object:
    job_set = _agents(values, f"w{index}", worker_pod(values, pool), 1, pool["hosts"])
    job_set["metadata"]["labels"] |= values.labels("worker")
    return job_set


def _agents(values: Values, suffix: str, pod: Object, jobs: int, size: int) -> Object:
    """Return a JobSet of ``jobs`` Jobs with ``size`` pods each.

    Its Jobs replace their own pods and never fail. JobSet could not restart a failed Job while a pod is stuck on a dead
    node, because it deletes the old Job in the foreground.
    """
    job = _job(pod, backoffLimit=MAX_INT32, completionMode="Indexed", completions=size, parallelism=size)
    # JobSet's webhook adds the empty metadata, so a second apply without it would be a change.
    template = {"metadata": {}, "spec": job}
    spec = {"replicatedJobs": [{"name": "hosts", "replicas": jobs, "template": template}]}
    job_set = _object(values, "jobset.x-k8s.io/v1alpha2", "JobSet", suffix, spec=spec)
    job_set["metadata"]["labels"][DIGEST_LABEL] = values.digest
    if values.queue:
        job_set["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] = values.queue
    return job_set
