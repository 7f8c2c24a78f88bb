"""Command and environment of one worker."""

from __future__ import annotations

from collections.abc import Mapping

from lighthouse.common.security import without_security
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.unused_keys import SET_BY_LAUNCHER
from torchft_plus.core.device.environment import VISIBLE, slice_devices
from torchft_plus.core.launch.host.rank_environment import loopback_defaults, with_own_python
from torchft_plus.pb import host_pb2 as pb


def worker_process(
    base: Mapping[str, str], run: RunFile, order: pb.StartWorker, lighthouse_address: str
) -> tuple[list[str], dict[str, str]]:
    """Return a worker's command and its environment, which has only the read-only token.

    Args:
        base: the agent's environment. ``launch.env`` overrides it, and the pool's ``env`` overrides both.
        run: the run file.
        order: names the worker and its slot.
        lighthouse_address: the address of the run's Lighthouse.

    Raises:
        ValueError: this host's run file lacks the pool, too few GPUs are visible, or the token cannot be read.
    """
    pool = next((pool for pool in run.launch.workers if pool.name == order.pool), None)
    if pool is None:
        raise ValueError(f"this host's run file has no [[launch.workers]] named {order.pool!r}")
    inherited = without_security({"OMP_NUM_THREADS": "1", **base, **run.launch.env, **pool.env})
    environment = {name: value for name, value in inherited.items() if name not in SET_BY_LAUNCHER}
    if pool.gpus:
        environment |= slice_devices(environment, run.worker_layout.first_gpu(pool, order.slot), pool.gpus)
    elif pool.gpus == 0:
        # HIP reads an empty list as no restriction.
        environment |= dict.fromkeys(VISIBLE[:2], "-1")
    return with_own_python(pool.command), {
        **loopback_defaults(run, environment),
        **environment,
        **run.settings_variables,
        **run.security.resolve(base).read_only().environment(),
        "PYTHONUNBUFFERED": "1",
        "TORCHFT_LIGHTHOUSE": lighthouse_address,
        "TORCHFT_PLUS_WORKER": f"{pool.name}_{order.index}",
        "TORCHFT_PLUS_WORKER_INDEX": str(order.index),
        "TORCHFT_PLUS_WORKER_COUNT": str(pool.count),
        "TORCHFT_PLUS_WORKER_LIFE": str(order.number),
    }
