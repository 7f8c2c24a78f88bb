"""Trains a run file with one Monarch ``KubernetesJob`` for each replica group (docs/clusters/hosts.md).

    python monarch_kubernetes.py WORKER_TEMPLATE my_run.toml [--section.key=value ...]

It runs in the pod that monarch_kubernetes.yaml starts. That file also has the PodTemplate which WORKER_TEMPLATE names.
A failed process is restarted in its pod. A lost pod or node is replaced, while the other groups train on.
"""

import sys
from pathlib import Path

from kubernetes import client, config
from monarch.job.kubernetes import KubernetesJob

from torchft_plus import run_job

NODES_PER_GROUP = 1

if __name__ == "__main__":
    template_name, file, *overrides = sys.argv[1:]
    namespace = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace").read_text()
    config.load_incluster_config()
    worker = client.CoreV1Api().read_namespaced_pod_template(template_name, namespace)

    def job_for(group: int) -> KubernetesJob:
        """Return a new job. The launcher adds a random suffix to the mesh's name."""
        job = KubernetesJob(namespace)
        labels = worker.metadata.labels
        job.add_mesh(f"group{group}x", NODES_PER_GROUP, pod_template=worker.template, labels=labels)
        return job

    verdict = run_job(file, [f"--launch.hosts_per_replica={NODES_PER_GROUP}", *overrides], hosts=job_for)
    sys.exit(verdict.exit_code)
