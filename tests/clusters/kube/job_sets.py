"""Stands in for the JobSet controller: it creates each JobSet's Jobs, and suspends them with it."""

from __future__ import annotations

import copy
import os
from pathlib import Path
from typing import Any

import yaml
from daemons import eventually

from kube.control_plane import JOBS, ControlPlane

JOB_SETS = "/apis/jobset.x-k8s.io/v1alpha2/namespaces/default/jobsets"


def define(server: ControlPlane) -> None:
    """Let the server store JobSets. ``JOBSET_CRD`` may name their real definition, which also validates them."""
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
    server.create(definition)
    eventually(lambda: server.call("GET", JOB_SETS))


def reconcile(server: ControlPlane, job_set: Any) -> None:
    owner = {key: (job_set | job_set["metadata"])[key] for key in ("apiVersion", "kind", "name", "uid")}
    suspension = {"suspend": job_set["spec"].get("suspend", False)}
    for replicated in job_set["spec"]["replicatedJobs"]:
        for index in range(replicated["replicas"]):
            name = f"{owner['name']}-{replicated['name']}-{index}"
            if server.patch(f"{JOBS}/{name}", {"spec": suspension}):
                continue
            spec = copy.deepcopy(replicated["template"]["spec"]) | suspension
            for tags in ("labels", "annotations"):
                spec["template"]["metadata"].setdefault(tags, {})["jobset.sigs.k8s.io/job-index"] = str(index)
            metadata = {"name": name, "ownerReferences": [owner]}
            server.create({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})
