"""Lets a command start its workers through torchrun, as ``accelerate launch`` and some training CLIs do.

The launcher has already started the command once for each rank. So each torchrun becomes the one worker of its rank.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from torchft_plus.core.process.training_process import announce, refuse_command
from torchft_plus.core.process.verify_orders import stock_group_size


def patch(module: Any) -> None:
    """Patch ``torch.distributed.launcher.api``."""
    module.launch_agent = _become_worker


def _become_worker(config: Any, entrypoint: object, arguments: list[Any], *_: Any, **__: Any) -> None:
    per_host = int(os.environ["LOCAL_WORLD_SIZE"])
    hosts = int(os.environ["WORLD_SIZE"]) // per_host
    if not isinstance(entrypoint, str):
        refuse_command(
            "the command starts workers with torch's elastic_launch or torchrun's --run-path: call the training function"
            " directly, and set the number of processes with --ranks-per-replica"
        )
    elif not stock_group_size() and (config.nproc_per_node != per_host or config.min_nodes not in (1, hosts)):
        refuse_command(
            f"the command starts torchrun with --nnodes {config.min_nodes} and --nproc-per-node {config.nproc_per_node},"
            f" but a group has {hosts} and {per_host}: give torchft-plus the same numbers, or, if the command counts"
            " GPUs, add --gpus-per-rank 1 so that it sees only those of its group"
        )
    else:
        announce("the command's torchrun runs only this rank")
        sys.stdout.flush()
        words = [str(word).replace("${local_rank}", os.environ["LOCAL_RANK"]) for word in arguments]
        os.execvp(entrypoint, [entrypoint, *words])
