"""Calls the user's function for a group's Monarch job, and checks the result."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from torchft_plus.core.config import ConfigError

_VARIABLE = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


@dataclass(frozen=True, slots=True)
class JobFunction:
    """The function that ``run_job`` has got as ``hosts``, or that ``launch.monarch_hosts`` names."""

    function: Callable[..., object]
    name: str
    """How messages refer to it."""
    hosts_per_replica: int

    def group_parameter(self) -> inspect.Parameter | None:
        """Return the parameter that takes the group's number. Raises ConfigError."""
        try:
            parameters = list(inspect.signature(self.function).parameters.values())
        except ValueError:  # Some built-in functions have no signature.
            return None
        required = [one for one in parameters if one.default is one.empty and one.kind not in _VARIABLE]
        if len(required) > 1:
            raise ConfigError(
                f"{self.name} needs {len(required)} arguments, expected a function that takes none, or the group's number."
            )
        # Any other optional parameter has a meaning of its own, such as a number of nodes.
        named = [one for one in parameters if one.name == "group" and one.kind not in _VARIABLE]
        return next(iter(required or named), None)

    def call(self, group: int) -> object:
        """Return the function's result. Raises ConfigError."""
        parameter = self.group_parameter()
        try:
            if parameter is None:
                return self.function()
            if parameter.kind is parameter.POSITIONAL_ONLY:
                return self.function(group)
            return self.function(**{parameter.name: group})
        except Exception as error:
            raise ConfigError(
                f"{self.name} has raised {type(error).__name__}: {str(error).rstrip('.')}."
            ) from error

    def checked(self, result: object, others: Sequence[Any]) -> Any:
        """Return ``result`` if it is a new job for one group, apart from the ``others``. Raises ConfigError."""
        if not is_a(result, "JobTrait"):
            raise ConfigError(
                f"{self.name} has returned a {type(result).__name__}, expected a Monarch job for one group, such as a"
                " SlurmJob. Only a function without parameters may return a HostMesh."
            )
        job: Any = result
        if any(job is other for other in others):
            raise ConfigError(f"{self.name} has returned the same job twice: create a new one in each call.")
        if job.active:
            raise ConfigError(
                f"{self.name} has returned a job that is submitted already: end it, and leave apply() and state() to the"
                " launcher."
            )
        if (sizes := _requested_sizes(job)) is not None:
            self.check_sizes(sizes)
        if is_a(job, "KubernetesJob") and any(_share_pods(job, other) for other in others):
            raise ConfigError(
                f"{self.name} has returned two KubernetesJobs that attach to the same pods: give it a parameter for the"
                " group's number, and put that into the mesh's name or label_selector."
            )
        return job

    def check_sizes(self, sizes: Sequence[int]) -> None:
        """Raise ConfigError unless a job whose meshes have these sizes fits one group."""
        if len(sizes) != 1:
            raise ConfigError(f"{self.name} has returned a job with {len(sizes)} meshes, expected one.")
        if sizes[0] != self.hosts_per_replica:
            raise ConfigError(
                f"{self.name} has returned a job of {sizes[0]} hosts, but launch.hosts_per_replica is"
                f" {self.hosts_per_replica}: return a job for one group."
            )


def is_a(job: object, kind: str) -> bool:
    """Return whether ``job`` is of Monarch's class ``kind``. Importing KubernetesJob would need another package."""
    return any(
        one.__name__ == kind and one.__module__.partition(".")[0] == "monarch" for one in type(job).__mro__
    )


def pickled(job: object) -> bytes:
    """Serialize a job for another process, which cannot import a class of the user's script."""
    return importlib.import_module("cloudpickle").dumps(job)


def _requested_sizes(job: Any) -> list[int] | None:
    """Return the sizes of the job's meshes, or None if only the running job can tell."""
    if is_a(job, "SlurmJob") or is_a(job, "ProcessJob"):
        return list(job._meshes.values())
    if is_a(job, "KubernetesJob"):
        return [mesh["num_replicas"] for mesh in job._meshes.values()]
    if is_a(job, "LoginJob"):
        return [len(hosts) for hosts in job._meshes.values()]
    return None


def _share_pods(job: Any, other: Any) -> bool:
    def pods(one: Any) -> list[tuple[str, str]]:
        attached = (mesh for mesh in one._meshes.values() if not mesh["provisioned"])
        return [(one._namespace, mesh["label_selector"]) for mesh in attached]

    return is_a(other, "KubernetesJob") and any(selected in pods(other) for selected in pods(job))
