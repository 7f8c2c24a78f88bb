"""The table of the values of ``launch.backend``. Other code asks for a trait, and never for a backend's name."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

_PACKAGE = "torchft_plus.core.launch.backends"


@dataclass(frozen=True, kw_only=True)
class BackendTraits:
    """What holds for every run of a backend. ``Backend.offer`` has what depends on the run."""

    factory: str = ""
    """The function that takes a ``BackendContext`` and returns the ``Backend``, as "module:name". Empty without hosts."""
    wrapper: str = ""
    """A function like ``tools.runs.run.launch``, if the launcher has work to do before it reads the run file."""
    keys: tuple[str, ...] = ()
    """The keys of ``[launch]`` that it reads, among those that not every backend does."""
    serves_several_runs: bool = False
    """Whether one launcher can start agents on the same hosts for one run after another, as a rehearsal does."""
    shares_run_folder: bool = False
    """Whether all hosts see the run folder at the launcher's path."""
    announces_run_folder: bool = False
    """Whether only the launcher knows the run folder's name, which the hosts may see all the same."""
    has_batch_jobs: bool = False
    """Whether a run may be a chain of batch jobs, each with a time limit and a run folder of its own."""
    user_starts_agents: bool = False
    """Whether the agents are started by hand, so that the launcher cannot pass them a token."""
    restarts_agents: bool = False
    """Whether the scheduler starts an agent again if it fails, and may do so while the last one is still saving."""
    log_command: str = ""
    """The command that shows the agents' standard output, if the scheduler keeps that and deletes a host's files with it.

    The agents then copy their logs there. ``$NAME`` stands for a variable of the launcher.
    """
    moves_launcher: bool = False
    """Whether SIGTERM means that the scheduler starts the launcher elsewhere, so that the groups must train on."""
    keeps_hosts_to_try_again: bool = False
    """Whether a run that ends with status 75 leaves its hosts to the ``wrapper``, which launches it again."""
    takes_host_mesh: bool = False
    """Whether it runs on the ``hosts`` that a caller passes to ``run_job``."""
    deploys_lighthouse: bool = False
    """Whether the Lighthouse that ``[lighthouse]`` describes runs apart from the launcher."""
    exclusion: tuple[str, ...] = ()
    """How a user keeps a run off some machines. ``{commas}``, ``{words}`` and ``{array}`` stand for their names."""


BackendName = Literal["local", "slurm", "ssh", "kubernetes", "monarch", "agents"]

BACKENDS: dict[BackendName, BackendTraits] = {
    "local": BackendTraits(serves_several_runs=True, shares_run_folder=True),
    "slurm": BackendTraits(
        factory=f"{_PACKAGE}.slurm:make",
        keys=("slurm_job", "srun_options", "host_python"),
        serves_several_runs=True,
        shares_run_folder=True,
        has_batch_jobs=True,
        exclusion=(
            "With torchft-plus slurm, add: --for-hosts=--exclude={commas}",
            "With your own sbatch or salloc, add: --exclude={commas}",
        ),
    ),
    "ssh": BackendTraits(
        factory=f"{_PACKAGE}.ssh:make",
        keys=("hosts", "ssh_command", "host_python"),
        serves_several_runs=True,
        exclusion=("In launch.hosts, replace or remove the entries of: {words}",),
    ),
    "kubernetes": BackendTraits(
        factory=f"{_PACKAGE}.kubernetes:make",
        wrapper="torchft_plus.tools.runs.kubernetes_launcher:launch",
        announces_run_folder=True,
        restarts_agents=True,
        log_command=(
            "kubectl logs --tail=-1 -l torchft-plus/run=$TORCHFT_PLUS_RUN,app.kubernetes.io/component=host"
        ),
        moves_launcher=True,
        keeps_hosts_to_try_again=True,
        deploys_lighthouse=True,
        exclusion=(
            "For all workloads, run: kubectl cordon {words}",
            "For this run only, put this into the file of --pod-patch:",
            "  host: {{spec: {{affinity: {{nodeAffinity: {{requiredDuringSchedulingIgnoredDuringExecution:"
            " {{nodeSelectorTerms: [{{matchExpressions:"
            " [{{key: kubernetes.io/hostname, operator: NotIn, values: {array}}}]}}]}}}}}}}}}}",
        ),
    ),
    "monarch": BackendTraits(
        factory=f"{_PACKAGE}.monarch:make",
        keys=("monarch_hosts", "host_python"),
        takes_host_mesh=True,
        exclusion=(
            'For a SlurmJob in launch.monarch_hosts, add to its slurm_args: "--exclude={commas}"',
            "For a KubernetesJob, run: kubectl cordon {words}",
            "For any other job or HostMesh, leave out: {array}",
        ),
    ),
    "agents": BackendTraits(
        factory=f"{_PACKAGE}.agents:make",
        user_starts_agents=True,
        exclusion=(
            "Start the agents of these hosts on other machines: {words}",
            "With SkyPilot, launch the job again on new machines. On Kubernetes, cordon their nodes first.",
        ),
    ),
}
