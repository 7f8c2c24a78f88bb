"""``torchft-plus skypilot``: the task of a run (docs/clusters/hosts.md)."""

from __future__ import annotations

import re
import shlex
from typing import Any

from lighthouse.common.security import TOKEN_VARIABLE
from torchft_plus.core.config import RunFile, secret_arguments
from torchft_plus.tools.render import LAUNCHER_PORT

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
_RUN = """\
if [ -e {environment} ]; then source {environment}/bin/activate; fi
first=$(echo "$SKYPILOT_NODE_IPS" | head -n 1)
run_file=({run_file} --launch.backend agents)
hosts=({hosts})
host=${{hosts[$SKYPILOT_NODE_RANK]}}
# A managed job keeps its task ID when it recovers, so each further attempt gets a numbered run folder.
folder={folder}/$SKYPILOT_TASK_ID attempt=1
while [ -e "$folder/hosts/$host" ] || {{ [ "$SKYPILOT_NODE_RANK" -eq 0 ] && [ -e "$folder/events" ]; }}; do
  folder={folder}/$SKYPILOT_TASK_ID.$((attempt += 1))
done
agent() {{  # Restart the agent until it exits by itself. Never fail: SkyPilot would cancel all other nodes.
  trap 'kill $! 2>/dev/null; wait; exit 0' TERM
  while :; do
    python -m torchft_plus agent "${{run_file[@]}}" --launcher "$first:{port}" --folder "$folder" --host "$host" &
    wait $! && status=0 || status=$?
    if [ $status -le 3 ]; then echo "The agent exited with status $status."; return 0; fi
    sleep 1
  done
}}
if [ "$SKYPILOT_NODE_RANK" -gt 0 ]; then agent; exit; fi
agent &
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
python -m torchft_plus run "${{run_file[@]}}" --launch.bind "0.0.0.0:{port}" --launch.address {address} --launch.folder "$folder"
"""


def default_setup(run: RunFile, accelerator: str) -> str:
    """Return the commands that install Python, this package, and a build of torch for the GPUs."""
    is_amd = run.fault_tolerance.process_group.endswith("rccl") or re.match(
        r"(?i)amd|radeon|mi\d", accelerator
    )
    return _ROCM_SETUP if is_amd else SETUP


def task(
    run: RunFile,
    name: str,
    setup: str,
    accelerator: str,
    port: int = LAUNCHER_PORT,
    network_tier: str | None = None,
) -> dict[str, Any]:
    """Return a task with one node per host. The first node also runs the launcher and the Lighthouse.

    Args:
        run: The run file. Its path is relative to the working directory, which SkyPilot copies to the nodes.
        name: The task's name.
        setup: The commands that install torch and this package.
        accelerator: The GPU type, such as "H100", or empty for none.
        port: The port on which the launcher listens.
        network_tier: SkyPilot's setting of that name, or None to leave it out.
    """
    launch = run.launch
    layout = run.worker_layout
    size = run.launch.cluster.hosts_per_replica
    groups = range(-(-launch.host_count // size))
    hosts = [f"host-{group}-{number}" for group in groups for number in range(size)] + layout.host_names
    gpus = layout.most_gpus or launch.ranks_per_host
    beside = sum(map(layout.slots, layout.beside_groups))
    cpus = max([2 * launch.ranks_per_host + beside, *map(layout.slots, layout.dedicated)])
    resources = {"accelerators": f"{accelerator}:{gpus}"} if accelerator else {"cpus": f"{cpus}+"}
    if network_tier is not None:
        resources["network_tier"] = network_tier
    return {
        "name": name,
        "num_nodes": len(hosts),
        "resources": resources,
        "workdir": ".",
        "secrets": dict.fromkeys([TOKEN_VARIABLE, *[secret_arguments.VARIABLE] * bool(run.secret_arguments)]),
        "setup": setup,
        "run": _RUN.format(
            folder=shlex.quote(launch.folder or f"outputs/{name}"),
            run_file=shlex.join([str(run.path), *run.trainer_arguments]),
            environment=_ENVIRONMENT,
            port=port,
            address=shlex.quote(launch.cluster.address) if launch.cluster.address else '"$first"',
            hosts=" ".join(hosts),
        ),
    }
