"""Chooses between the two Monarch backends (docs/clusters/hosts.md). They need the ``monarch`` extra."""

from __future__ import annotations

import importlib
import importlib.util
import pkgutil
from typing import Any

from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.backends.base import Backend, BackendContext, numbered_hosts
from torchft_plus.core.launch.backends.monarch_function import JobFunction, is_a
from torchft_plus.core.launch.backends.monarch_jobs import JobsBackend
from torchft_plus.core.launch.backends.monarch_mesh import MeshBackend


def make(context: BackendContext) -> Backend:
    """Create the backend for a fixed mesh, by default this machine's, or for a function's jobs. Raises ConfigError."""
    if importlib.util.find_spec("monarch") is None:
        raise ConfigError(
            'launch.backend is "monarch", which is not installed: pip install "torchft-plus[monarch]". '
            "On Python 3.14, that needs Monarch 0.8.1 or newer."
        )
    monarch: Any = importlib.import_module("monarch.actor")
    run = context.run
    hosts = numbered_hosts(run) + run.worker_layout.host_names
    if run.host_mesh is None and not run.launch.cluster.monarch_hosts:
        return MeshBackend(hosts, monarch.this_host(), context)
    mesh: Any = run.host_mesh
    source = "hosts"
    if (function := _function_of(run)) is not None:
        mesh = function.call(0)
        source = f"the result of {function.name}"
        if function.group_parameter() is not None or not isinstance(mesh, monarch.HostMesh):
            return JobsBackend(function, mesh, context)
    if not isinstance(mesh, monarch.HostMesh):
        remedy = ": the launcher needs a new job for each group" if is_a(mesh, "JobTrait") else ""
        raise ConfigError(
            f"hosts is a {type(mesh).__name__}, expected a Monarch HostMesh or a function that returns a job{remedy}."
        )
    if mesh.size() < len(hosts):
        raise ConfigError(
            f"{source} has {mesh.size()} hosts, but the run needs {len(hosts)}: allocate more hosts."
        )
    return MeshBackend(hosts, mesh, context)


def _function_of(run: RunFile) -> JobFunction | None:
    """Return the function that provides the run's hosts, if it has one. Raises ConfigError."""
    cluster = run.launch.cluster
    if callable(run.host_mesh):
        return JobFunction(run.host_mesh, "the function in hosts", cluster.hosts_per_replica)
    if run.host_mesh is not None:
        return None
    try:
        function = pkgutil.resolve_name(cluster.monarch_hosts)
    except (ImportError, AttributeError, TypeError, ValueError) as error:
        raise ConfigError(
            f"launch.monarch_hosts is {cluster.monarch_hosts!r}, which cannot be imported: {error}."
        ) from error
    if not callable(function):
        raise ConfigError(f"launch.monarch_hosts is {cluster.monarch_hosts!r}, which is not a function.")
    return JobFunction(function, "launch.monarch_hosts", cluster.hosts_per_replica)
