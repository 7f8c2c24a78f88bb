"""Keeps the run's PodDisruptionBudget in step with the groups that train.

A budget can only count ready pods that match a label selector. So the launcher selects the Jobs that have a protected
host, and asks for all of their pods, or all but one. The manifests set neither field, so applying them changes neither.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from typing import Any

from lighthouse.common.kubernetes import KubernetesApi
from torchft_plus.core.launch.policy.host_status import Protection

_JOB_NAME = "batch.kubernetes.io/job-name"
_REWRITE_EVERY_S = 60.0
"""Somebody may have replaced the budget, which the launcher does not watch."""


def budget_spec(protection: Protection, job_of: Mapping[str, str], ready: Collection[str]) -> dict[str, Any]:
    """Return the launcher's part of the budget's ``spec``.

    Args:
        protection: What the budget must express.
        job_of: The name of each host's Job.
        ready: The hosts whose pod is ready and not being deleted.
    """
    jobs = {job_of[host] for host in protection.hosts if host in job_of}
    if not jobs:
        return {"selector": None, "minAvailable": 0}
    selected = {host for host, job in job_of.items() if job in jobs}
    least = len(selected)
    if protection.may_take_one:
        # A protected pod counts even if it is not ready, because it may be the one that was just evicted.
        least = len(selected.intersection({*ready, *protection.hosts})) - 1
    in_jobs = {"key": _JOB_NAME, "operator": "In", "values": sorted(jobs)}
    return {"selector": {"matchExpressions": [in_jobs]}, "minAvailable": least}


class DisruptionBudget:
    """The budget of the run ``name``."""

    def __init__(self, api: KubernetesApi, name: str) -> None:
        self._api = api
        self._path = f"/apis/policy/v1/namespaces/{api.namespace}/poddisruptionbudgets/{name}-hosts"
        self._written: dict[str, Any] | None = None
        self._written_s = 0.0

    def keep(self, protection: Protection, job_of: Mapping[str, str], ready: Collection[str]) -> None:
        """Write the result of ``budget_spec`` if it has changed, and once a minute. Raises ApiError."""
        spec = budget_spec(protection, job_of, ready)
        now_s = time.monotonic()
        if spec == self._written and now_s - self._written_s < _REWRITE_EVERY_S:
            return
        self._api.call("PATCH", self._path, {"spec": spec}, allowed=(404,))
        self._written = spec
        self._written_s = now_s
