"""Replaces the strategy of every Lightning ``Trainer`` with its fault-tolerant counterpart."""

from __future__ import annotations

import functools
import importlib
import inspect
import os
from typing import Any

from torchft_plus.autopatch.training_process import announce, claim_rank, refuse_command


def patch(module: Any) -> None:
    """Patch the ``accelerator_connector`` of either package. ``LightningCLI`` reads ``Trainer``'s own signature."""
    connector, package = module._AcceleratorConnector, module.__name__.partition(".trainer.")[0]
    initialize = connector.__init__
    signature = inspect.signature(initialize)

    @functools.wraps(initialize)
    def patched(self: Any, *args: Any, **kwargs: Any) -> None:
        claim_rank()
        bound = signature.bind(self, *args, **kwargs)
        bound.apply_defaults()
        options, per_host = bound.arguments, int(os.environ["LOCAL_WORLD_SIZE"])
        hosts = int(os.environ["WORLD_SIZE"]) // per_host
        options["strategy"] = _replace(options["strategy"], importlib.import_module(f"{package}.strategies"))
        if options["devices"] in ("auto", -1, "-1"):
            options["devices"] = per_host
        if options["num_nodes"] == 1:
            options["num_nodes"] = hosts
        initialize(*bound.args, **bound.kwargs)
        _check_size(options["num_nodes"], len(self.strategy.parallel_devices), hosts, per_host)

    connector.__init__ = patched


def _replace(strategy: Any, strategies: Any) -> Any:
    # These import Lightning, which is still being imported when this module is.
    from torchft_plus.integrations.common.support import refuse
    from torchft_plus.integrations.lightning import FaultTolerantModelParallelStrategy, FaultTolerantStrategy

    kind: Any = type(strategy)
    name, options = kind.__name__, None
    if isinstance(strategy, str):
        name, key = repr(strategy), "ddp" if strategy.lower() == "auto" else strategy.lower()
        if key not in strategies.StrategyRegistry:
            return strategy  # Lightning explains the mistake.
        kind, options = (strategies.StrategyRegistry[key][part] for part in ("strategy", "init_params"))
    if any(base.__module__.startswith("torchft_plus.") for base in getattr(kind, "__mro__", ())):
        return strategy
    counterparts: dict[object, Any] = {
        strategies.DDPStrategy: FaultTolerantStrategy,
        strategies.ModelParallelStrategy: FaultTolerantModelParallelStrategy,
    }
    refuse(
        {f"strategy={name} under --patch-trainers": kind not in counterparts},
        'Use "ddp", or Lightning\'s own DDPStrategy or ModelParallelStrategy',
    )
    replacement = counterparts[kind](**(_arguments_of(strategy) if options is None else options))
    announce(f"Lightning's strategy={name} is made fault tolerant")
    return replacement


def _arguments_of(strategy: Any) -> dict[str, Any]:
    """Return the constructor's arguments. Lightning keeps each under its name, with or without an underscore."""
    kept = vars(strategy)
    names = [
        parameter.name
        for parameter in inspect.signature(type(strategy)).parameters.values()
        if parameter.kind != parameter.VAR_KEYWORD
    ]
    named = {name: kept[f"_{name}"] if f"_{name}" in kept else kept[name] for name in names}
    return named | kept.get("_ddp_kwargs", {})


def _check_size(nodes: int, devices: int, hosts: int, per_host: int) -> None:
    if (nodes, devices) != (hosts, per_host):
        refuse_command(
            f"Lightning's Trainer has num_nodes={nodes} and devices={devices}, but they describe one group, which has"
            f" {hosts} and {per_host}: leave them out, or give torchft-plus the same --nnodes and --nproc-per-node"
        )
