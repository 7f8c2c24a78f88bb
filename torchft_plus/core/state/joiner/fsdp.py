"""Keeps FSDP2 from computing with gathered copies of weights that a fetch or a replay has replaced."""

from __future__ import annotations

import sys
from typing import Any


def reshard_all() -> None:
    """Free the gathered parameters of every FSDP2 module of this process, so that the next forward gathers them again.

    After a forward without a backward, FSDP2 keeps the root's parameters gathered. This runs no collective, but all ranks
    of a group must call it at the same place, because it decides whether their next forward runs one.
    """
    for module in fsdp_modules():
        module.reshard()


def fsdp_modules() -> list[Any]:
    """Return every module of this process that ``fully_shard`` was applied to."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None:
        return []
    # torch's own table also has the modules that are registered through callables or only by their parameters.
    modules = list(sys.modules["torch.distributed._composable_state"]._module_state_mapping)
    return [module for module in modules if isinstance(module, fsdp.FSDPModule)]
