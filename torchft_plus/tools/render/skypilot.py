"""``torchft-plus skypilot``: the job of a run (docs/clusters/hosts.md). ``commands/skypilot_task.py`` runs on its nodes."""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass

from lighthouse.common.exit_status import TRY_AGAIN
from lighthouse.common.security import TOKEN_VARIABLE
from torchft_plus.core.config import RunFile, secret_arguments
from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.backends.base import numbered_hosts
from torchft_plus.core.launch.host.main import longest_shutdown_s
from torchft_plus.tools.render.pod_patch import Object, apply_patches

LAUNCHER_TASK = "launcher"
PATCH_SECTIONS = ("all", "host", "worker", "launcher")
_HOST_WAIT_S = 24 * 3600
"""The default of ``launch.host_wait_s`` in a job group, whose launcher cannot see that a task waits for nodes."""
_LONGEST_HOOK_S = 600
"""The most that SkyPilot grants a preemption hook."""
_FAILED = (1, 137)
"""The statuses of a failed setup, of SkyPilot's own wait for the other tasks' names, and of a killed node."""

_ENVIRONMENT = "~/.torchft-plus-venv"
# The images' own Python may be too old for this package, or too new for torchtitan.
_VENV = f"""\
set -e
exec 9>{_ENVIRONMENT}.lock; flock 9 || true  # Under SLURM, the nodes share their home.
command -v uv || pip install uv
uv venv --allow-existing --python 3.14 {_ENVIRONMENT}
source {_ENVIRONMENT}/bin/activate
"""
SETUP = f'{_VENV}uv pip install torch==2.16.0 ".[titan]"\n'
# The default build of torch is for CUDA. Each release has builds for two versions of ROCm, which uv does not know by name.
_ROCM_SETUP = f"""\
{_VENV}uv pip install torch==2.16.0 --index-url https://download.pytorch.org/whl/rocm10.0 ||
  uv pip install torch==2.16.0 --index-url https://download.pytorch.org/whl/rocm7.14
uv pip install ".[titan]"
python -c 'import sys, torch; torch.version.hip or sys.exit("torch is not built for ROCm: install one that is with --setup")'
"""
_ACTIVATE = f"if [ -e {_ENVIRONMENT}/bin/activate ]; then source {_ENVIRONMENT}/bin/activate; fi\n"
# SkyPilot appends its wait for the uploads to a task's commands, so they must neither exit nor replace the shell.
_FOREGROUND = "(echo $BASHPID $$ >{pids}; exec {command})\n"
_SINGLE = """\
if [ "$SKYPILOT_NODE_RANK" -gt 0 ]; then
  {other_host}
else
  {first_host} &
  trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
  {launcher}fi
"""
_HOOK = """\
read -r node shell <{pids} || exit 0
if grep -qs skypilot_task "/proc/$node/cmdline"; then kill "$node"; fi
while kill -0 "$shell" 2>/dev/null; do sleep 1; done
"""


@dataclass(frozen=True, kw_only=True)
class SkyPilotOptions:
    """What the run file does not say."""

    name: str
    printed: str
    """Differs between printed files."""
    setup: str
    """The commands that install torch and this package."""
    accelerator: str
    """The GPU type, such as "H100", or empty for none."""
    network_tier: str | None
    port: int
    """The port on which the launcher listens."""
    folder: str
    """The parent of the run folders."""
    is_folder_shared: bool
    """Whether all nodes see that folder, so that it outlasts them."""
    patches: Sequence[Object] = ()


def default_setup(run: RunFile, accelerator: str) -> str:
    """Return the commands that install Python, this package, and a build of torch for the GPUs."""
    is_amd = run.fault_tolerance.process_group.endswith("rccl") or re.match(
        r"(?i)amd|radeon|mi\d", accelerator
    )
    return _ROCM_SETUP if is_amd else SETUP


def host_names(run: RunFile) -> list[str]:
    """Return the hosts that get a node."""
    return numbered_hosts(run) + run.worker_layout.host_names


def job_group(run: RunFile, options: SkyPilotOptions) -> list[Object]:
    """Return the documents of a job group: its header, the launcher's task, and a task for each group and host of workers.

    Raises:
        ConfigError: a patch does not fit.
    """
    header = {
        "name": options.name,
        "execution": "parallel",
        "primary_tasks": [LAUNCHER_TASK],
        "termination_delay": "30s",  # SkyPilot collects the output only of the tasks that it has seen end.
        # With names, SkyPilot needs Kubernetes, and fails a recovered task if another has no node for five minutes.
        "inter_connection": not options.is_folder_shared,
    }
    has_default_wait = run.launch.restarts.host_wait_s == RestartOptions().host_wait_s
    wait = [f"--launch.host_wait_s={_HOST_WAIT_S}"] if has_default_wait else []
    commands = _in_foreground(LAUNCHER_TASK, _command(run, options, [], wait))
    resources = {"cpus": "2+", "memory": "4+", "job_recovery": {"recover_on_exit_codes": [TRY_AGAIN]}}
    launcher = _task(run, options, LAUNCHER_TASK, 1, resources, commands)
    documents = [header, apply_patches(launcher, options.patches, "launcher")]

    layout = run.worker_layout
    size = run.launch.cluster.hosts_per_replica
    hosts = numbered_hosts(run)
    for group, first in enumerate(range(0, len(hosts), size)):
        resources = _resources(
            options, layout.gpus_per_group_host or _default_gpus(run, options), _cpus_of_group_host(run)
        )
        documents.append(
            _hosts_task(run, options, f"group-{group}", hosts[first : first + size], resources, "host")
        )
    pools = (pool for pool in layout.dedicated for _ in range(pool.hosts))
    for host, pool in zip(layout.host_names, pools, strict=True):
        resources = _resources(options, layout.gpus_per_host(pool), layout.slots(pool))
        documents.append(_hosts_task(run, options, host, [host], resources, "worker"))
    return documents


def single_task(run: RunFile, options: SkyPilotOptions) -> Object:
    """Return a task with one node per host. The first node also runs the launcher and the Lighthouse.

    Raises:
        ConfigError: a patch does not fit.
    """
    layout = run.worker_layout
    hosts = host_names(run)
    cpus = max([_cpus_of_group_host(run), *map(layout.slots, layout.dedicated)])
    resources = _resources(options, layout.most_gpus or _default_gpus(run, options), cpus)
    resources["job_recovery"] = {"recover_on_exit_codes": [TRY_AGAIN]}
    of_hosts = ["--single", "--hosts", *hosts]
    commands = _SINGLE.format(
        other_host=_command(run, options, of_hosts),
        # The first node's shell waits for the launcher, which must not wait for that shell.
        first_host=_command(run, options, of_hosts, shell="$BASHPID"),
        launcher=_in_foreground(options.name, _command(run, options, ["--single"])),
    )
    task = _task(run, options, options.name, len(hosts), resources, commands)
    return apply_patches(task, options.patches, "host")


def _cpus_of_group_host(run: RunFile) -> int:
    layout = run.worker_layout
    return 2 * run.launch.ranks_per_host + sum(map(layout.slots, layout.beside_groups))


def _default_gpus(run: RunFile, options: SkyPilotOptions) -> int:
    """Return the GPUs of a group's host if only ``--accelerator`` shows that the run has any."""
    return run.launch.ranks_per_host if options.accelerator and not run.worker_layout.most_gpus else 0


def _resources(options: SkyPilotOptions, gpus: int, cpus: int) -> Object:
    resources: Object = {"accelerators": f"{options.accelerator}:{gpus}"} if gpus else {"cpus": f"{cpus}+"}
    if options.network_tier is not None:
        resources["network_tier"] = options.network_tier
    return resources


def _hosts_task(
    run: RunFile, options: SkyPilotOptions, name: str, hosts: Sequence[str], resources: Object, section: str
) -> Object:
    flags = ["--hosts", *hosts] if options.is_folder_shared else ["--by-name", "--hosts", *hosts]
    resources = resources | {"job_recovery": {"recover_on_exit_codes": [TRY_AGAIN, *_FAILED]}}
    commands = _in_foreground(name, _command(run, options, flags))
    return apply_patches(_task(run, options, name, len(hosts), resources, commands), options.patches, section)


def _task(
    run: RunFile, options: SkyPilotOptions, name: str, nodes: int, resources: Object, commands: str
) -> Object:
    hook = {
        "events": ["preemption", "down"],  # The groups also save if the job fails or is cancelled.
        "run": _HOOK.format(pids=_pids(name)),
        "timeout": min(_LONGEST_HOOK_S, math.ceil(longest_shutdown_s(run))),
    }
    return {
        "name": name,
        "num_nodes": nodes,
        "resources": resources,
        "workdir": ".",
        "secrets": dict.fromkeys([TOKEN_VARIABLE, *[secret_arguments.VARIABLE] * bool(run.secret_arguments)]),
        "config": {"hooks": [hook]},
        "setup": options.setup,
        "run": _ACTIVATE + commands,
    }


def _pids(task: str) -> str:
    """Return the file in which the hook finds a node's process and its shell. Nodes may share their home."""
    return f"~/.torchft-plus-{task}-$(uname -n).pids"


def _in_foreground(task: str, command: str) -> str:
    return _FOREGROUND.format(pids=_pids(task), command=command)


def _command(
    run: RunFile,
    options: SkyPilotOptions,
    flags: Sequence[str],
    overrides: Sequence[str] = (),
    shell: str = "$$",
) -> str:
    own = [f"--folder={options.folder}", f"--printed={options.printed}", f"--port={options.port}", *flags]
    of_run = [str(run.path), *run.trainer_arguments, "--launch.backend=agents", *overrides]
    return f"python -m torchft_plus.tools.commands.skypilot_task --shell={shell} {shlex.join([*own, '--', *of_run])}"
