"""Replaces the strategy of every Lightning ``Trainer`` with its fault-tolerant counterpart."""

from __future__ import annotations

import functools
import importlib
import inspect
import os
from typing import Any

from torchft_plus.core.manager.job import single_use
from torchft_plus.core.process.training_process import announce, claim_rank, refuse_command
from torchft_plus.integrations.common.public_sizes import SIZES

_BLOCKER = "_torchft_plus_obstacle"
"""On the connector of a ``Trainer`` that was left alone: why it cannot ``fit``."""
_OTHER_SIZE = (
    "Lightning's Trainer has num_nodes={} and devices={}, but they describe one group, which has {} and {}: leave them"
    " out, or give torchft-plus the same --nnodes and --nproc-per-node"
)


def patch(module: Any) -> None:
    """Patch ``trainer.trainer`` of either package. ``LightningCLI`` reads ``Trainer``'s own signature.

    A ``Trainer`` that cannot be part of the job is left alone, because it may only predict.
    """
    connector = module._AcceleratorConnector
    package = module.__name__.partition(".trainer.")[0]
    initialize = connector.__init__
    fit = module.Trainer.fit
    signature = inspect.signature(initialize)

    @functools.wraps(initialize)
    def choose_strategy(self: Any, *args: Any, **kwargs: Any) -> None:
        bound = signature.bind(self, *args, **kwargs)
        bound.apply_defaults()
        blocker = (
            single_use.SECOND_TRAINING if single_use.has_trained() else _take_over(initialize, bound, package)
        )
        if blocker:
            vars(self).clear()
            initialize(self, *args, **kwargs)
            setattr(self, _BLOCKER, blocker)

    @functools.wraps(fit)
    def fit_or_refuse(self: Any, *args: Any, **kwargs: Any) -> Any:
        if blocker := getattr(self._accelerator_connector, _BLOCKER, ""):
            refuse_command(blocker)
        return fit(self, *args, **kwargs)

    connector.__init__ = choose_strategy
    module.Trainer.fit = fit_or_refuse
    _show_job_size(module.Trainer)


def _show_job_size(kind: Any) -> None:
    """Let the groups count as further nodes. ``world_size`` comes from our strategy."""
    nodes = kind.num_nodes.fget
    devices = kind.num_devices.fget

    def shows_job(trainer: Any) -> bool:
        return getattr(trainer.strategy, "_shows_job", False)

    def num_nodes(trainer: Any) -> int:
        return SIZES.size(nodes(trainer)) if shows_job(trainer) else nodes(trainer)

    def num_devices(trainer: Any) -> int:
        if shows_job(trainer):
            SIZES.note("devices")
        return devices(trainer)

    SIZES.is_enabled = True
    kind.num_nodes = property(num_nodes)
    kind.num_devices = property(num_devices)


def _take_over(initialize: Any, bound: inspect.BoundArguments, package: str) -> str:
    """Initialise the connector with our strategy. Return why it does not fit the job, or an empty string."""
    options = bound.arguments
    per_host = int(os.environ["LOCAL_WORLD_SIZE"])
    hosts = int(os.environ["WORLD_SIZE"]) // per_host
    given = options["strategy"]
    options["strategy"] = _replace(given, importlib.import_module(f"{package}.strategies"))
    if options["devices"] in ("auto", -1, "-1"):
        options["devices"] = per_host
    if options["num_nodes"] == 1:
        options["num_nodes"] = hosts
    initialize(*bound.args, **bound.kwargs)
    size = options["num_nodes"], len(bound.args[0].strategy.parallel_devices)
    if size != (hosts, per_host):
        blocker = _OTHER_SIZE.format(*size, hosts, per_host)
        if size[1] > 1:  # Even to predict, it would wait for ranks that do not exist.
            refuse_command(blocker)
        return blocker
    claim_rank()
    if options["strategy"] is not given:
        name = repr(given) if isinstance(given, str) else type(given).__name__
        announce(f"Lightning's strategy={name} is made fault tolerant")
    return ""


def _replace(strategy: Any, strategies: Any) -> Any:
    # These import Lightning, which is still being imported when this module is.
    from torchft_plus.integrations.common.support import refuse
    from torchft_plus.integrations.lightning import (
        FaultTolerantModelParallelStrategy,
        FaultTolerantStrategy,
    )

    kind: Any = type(strategy)
    name = kind.__name__
    options = None
    if isinstance(strategy, str):
        name = repr(strategy)
        key = "ddp" if strategy.lower() == "auto" else strategy.lower()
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
    return counterparts[kind](**(_arguments_of(strategy) if options is None else options))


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
