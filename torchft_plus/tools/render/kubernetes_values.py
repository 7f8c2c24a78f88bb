"""The settings from which a run's Kubernetes manifests are made. They are also the values of the Helm chart."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import Any

from lighthouse import __version__
from torchft_plus.core.config.secret_arguments import mentions_env

Object = dict[str, Any]
MAX_NAME_CHARS = 36
"""A pod's name has at most 63 characters, and JobSet appends to the run's name."""
_NOT_IN_DIGEST = ("lighthouseReplicas", "token")
"""Standbys may come and go during a run. The token is secret, and its own Secret is immutable."""


def digest_of(value: object) -> str:
    """Return a short hash of JSON data. The chart's template "digestOf" gives the same."""
    text = _compact_json(value)
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:10]


def _compact_json(value: object) -> str:
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False)


@dataclass(frozen=True)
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
    secret_arguments: Sequence[str] = ()

    @property
    def has_secrets(self) -> bool:
        """Whether the run may set variables. Its file is then in the Secret NAME-run, instead of the ConfigMap."""
        return bool(self.secret_arguments) or mentions_env(self.run_file)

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

    def for_helm(self) -> Object:
        """Return the chart's values. The name is that of the release."""
        return {_camel_case(key): value for key, value in asdict(self).items() if key != "name"}

    @cached_property
    def digests(self) -> str:
        """JSON with a hash of each setting that is fixed during a run, from which the chart tells what has changed."""
        # Another release may print other objects from the same settings.
        settings = self.for_helm() | {"appVersion": __version__}
        return _compact_json(
            {key: digest_of(value) for key, value in settings.items() if key not in _NOT_IN_DIGEST}
        )

    @property
    def digest(self) -> str:
        """A hash of all settings that are fixed during a run."""
        return digest_of(self.digests)

    @property
    def digest_key(self) -> str:
        """A key that the run's ConfigMap has only if it was made from these settings."""
        return f"settings-{self.digest}"

    def labels(self, component: str = "") -> dict[str, str]:
        """Return the labels of the run's objects, or of those of one component."""
        labels = {"torchft-plus/run": self.name}
        if component:
            labels["app.kubernetes.io/component"] = component
        return labels


def _camel_case(key: str) -> str:
    return re.sub("_(.)", lambda found: found[1].upper(), key)
