"""``torchft-plus skypilot``: the task of a run (docs/clusters/README.md)."""

from __future__ import annotations

import shlex
from typing import Any

from lighthouse.common.security import TOKEN_VARIABLE
from torchft_plus.config import RunFile
from torchft_plus.render import LAUNCHER_PORT

_RUN = """\
first=$(echo "$SKYPILOT_NODE_IPS" | head -n 1)
folder={folder}/$SKYPILOT_TASK_ID
run_file=({run_file} --launch.backend agents)
agent() {{  # It is started again until it ends by itself: the run is over, or it cannot take part.
  while :; do
    python -m torchft_plus agent "${{run_file[@]}}" --launcher "$first:{port}" --folder "$folder" \\
      --host "host-$((SKYPILOT_NODE_RANK / {size}))-$((SKYPILOT_NODE_RANK % {size}))" && status=0 || status=$?
    if [ $status -le 3 ]; then return $status; fi
    sleep 1
  done
}}
if [ "$SKYPILOT_NODE_RANK" -gt 0 ]; then agent; exit; fi
agent &
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
python -m torchft_plus run "${{run_file[@]}}" --launch.bind "0.0.0.0:{port}" --launch.folder "$folder"
"""


def task(run: RunFile, name: str, setup: str, accelerator: str, port: int = LAUNCHER_PORT) -> dict[str, Any]:
    """A node for each host. The first one also runs the launcher and the Lighthouse.

    Args:
        run: whose path counts from the working directory, which SkyPilot copies to the nodes.
        name: of the task.
        setup: the commands that install torch and this package.
        accelerator: such as "H100"; empty for none.
        port: of the launcher.
    """
    launch, size = run.launch, run.launch.cluster.hosts_per_replica
    gpus = run.gpus_per_host or launch.ranks_per_host
    return {
        "name": name,
        "num_nodes": -(-launch.host_count // size) * size,
        "resources": {"accelerators": f"{accelerator}:{gpus}"}
        if accelerator
        else {"cpus": f"{2 * launch.ranks_per_host}+"},
        "workdir": ".",
        "secrets": {TOKEN_VARIABLE: None},
        "setup": setup,
        "run": _RUN.format(
            folder=shlex.quote(launch.folder or f"outputs/{name}"),
            run_file=shlex.join([str(run.path), *run.trainer_arguments]),
            port=port,
            size=size,
        ),
    }
