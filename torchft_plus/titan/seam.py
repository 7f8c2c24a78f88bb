"""How the plugin makes its Manager, and what it asks the Lighthouse before."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch

from lighthouse.client import LighthouseRefused, LighthouseUnreachable, fetch_status
from torchft_plus.titan.config import TitanConfig


def gradient_reducer(parameters: Sequence[tuple[str, torch.nn.Parameter]]) -> Any:
    """What averages the gradients of ``parameters`` over the groups; a group whose own are not finite is left out."""
    from torchft_plus.reduce.reducer import GradientReducer

    return GradientReducer(parameters, check_finite=True)


def connect(config: TitanConfig) -> Any:
    """Make the Manager that ``[fault_tolerance]`` describes.

    Raises:
        SettingsError: torchrun's environment is missing.
    """
    from torchft_plus.manager.manager import Manager
    from torchft_plus.process_group.wrappers import ProcessGroupGloo, ProcessGroupNCCL

    table = config.fault_tolerance
    timeout = timedelta(milliseconds=table.timeout_ms)
    kind = (
        ProcessGroupGloo if table.process_group == "gloo" else ProcessGroupNCCL
    )  # rccl: nccl's name on ROCm
    return Manager(
        kind(timeout=timeout),
        min_replica_size=table.min_replica_size,
        timeout=timedelta(milliseconds=table.timeout_ms),
        outage_limit=timedelta(milliseconds=table.outage_limit_ms),
        busy_timeout=timedelta(milliseconds=table.busy_timeout_ms),
        max_nonfinite_steps=table.max_nonfinite_steps,
        lighthouse_addr=config.lighthouse,
        replica_id=config.replica_name,
        job_id=table.job_id,
        catch_up_max_steps=table.catch_up_max_steps,
        digest_every=table.digest_every,
        on_divergence=table.on_divergence,
        security=config.security,
    )


def peers_hold_state(config: TitanConfig, step: int) -> bool:
    """True if the Lighthouse knows another group that is there with the state of ``step`` or a later one."""
    try:
        reply = fetch_status(
            config.lighthouse, config.fault_tolerance.job_id, security=config.security, wait=False
        )
    except (LighthouseUnreachable, LighthouseRefused):
        return False
    return any(
        peer.connected
        and peer.process.replica_id != config.replica_name
        and any(member.contributor and member.process == peer.process for member in job.quorum.members)
        and max(job.quorum.base.step, peer.position.progress.step) >= step
        for job in reply.jobs
        for peer in job.peers
    )
