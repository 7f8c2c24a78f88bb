"""Import paths, members and arguments that ``torchft_plus`` had in earlier releases.

The classes import this module, so it imports them lazily, by name.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from typing import Any

from lighthouse.common.messages import Head
from lighthouse.compat.deprecation import (
    MovedModules,
    add_member,
    add_method,
    rename_argument,
    rename_member,
    warn,
)
from torchft_plus.compat.regrouped import home_of

_HOMES = {
    "batch_options": "config.batch",
    "checkpointing.portable": "torchft_api.checkpointing.portable",
    "chaos_options": "config.chaos",
    "cluster_options": "config.cluster",
    "fault_orders": "process.fault_orders",
    "heap": "process.heap",
    "options": "config.options",
    "paths": "config.paths",
    "restart_options": "config.restarts",
    "standby": "process.standby",
    "strict_table": "config.strict_table",
    "toml_file": "config.toml_file",
    "unused_keys": "config.unused_keys",
    "window_options": "config.windows",
    "launch.successors": "launch.watch.exit_watch",
    "manager.job.files": "manager.job.saves.files",
    "manager.optim": "torchft_api.optim",
    "manager.outcome": "manager.training.outcome",
    "manager.torchft_names": "torchft_api.manager",
    "process_group.backends": "communicators.backends",
    "process_group.gloo": "communicators.gloo",
    "process_group.lane": "communicators.base communicators.errors",
    "process_group.managed": "torchft_api.process_group.managed",
    "process_group.nested": "torchft_api.process_group.nested",
    "process_group.registered": "torchft_api.process_group.registered",
    "process_group.works": "communicators.works",
    "process_group.wrappers": "torchft_api.process_group.wrappers",
    "reduce.ddp": "torchft_api.ddp",
    "semi_sync.diloco": "torchft_api.local_sgd",
    "semi_sync.local_sgd": "torchft_api.local_sgd",
    "state.catch_up": "state.joiner.catch_up",
    "state.fetch": "state.joiner.fetch",
    "state.load_plan": "state.model.load_plan",
    "state.manifest": "state.model.manifest",
    "state.registry": "state.model.registry state.model.snapshot",
    "state.server": "state.donor.server",
    "testing": "simulator",
    "testing.__main__": "simulator.__main__",
    "torchft_api.step_notes": "manager.training.outcome",
    "titan.mixin": "titan.training.mixin",
    "titan.trainer_v02": "titan.v02.trainer",
    "titan.trainer_v03": "titan.v03.trainer",
}
"""For each earlier module, where release 0.5.0 had its names."""
_GROUPED = {
    "launch.cluster": "agent_server fleet remote_fleet host_checks host_watch reachability incarnations exit_cause",
    "launch.events": "backlog event_folder event_follower foreign_logs",
    "launch.display": "echo view launcher_page start_watch",
    "launch.own_lighthouse": "lighthouse_keeper lighthouse_probe lighthouse_reporter",
    "launch.watch": "watchdog stack_collector stack_triggers slow_watch",
    "launch.updates": "updater versions version_site project_files program",
    "launch.faults": "chaos chaos_plan",
    "manager.start": "state_settings alone other_groups group_store fixed_settings same_program memory_table",
    "manager.end": "exit_report process_end",
    "manager.injected": "faults hangs verify_observer",
}
"""Packages whose modules were once in the package above."""
_GROUPED_HOMES = {
    f"{package.partition('.')[0]}.{module}": f"{package}.{module}"
    for package, modules in _GROUPED.items()
    for module in modules.split()
}
MOVED = MovedModules(
    homes={
        f"torchft_plus.{old}": " ".join(home_of(f"torchft_plus.{home}") for home in homes.split())
        for old, homes in (_HOMES | _GROUPED_HOMES).items()
    },
    renamed={
        "Lane": "Communicator",
        "LaneError": "CommunicatorError",
        "LaneSpec": "CommunicatorSpec",
        "LaneTimeout": "CommunicatorTimeout",
        "LighthouseKeeper": "LighthouseProcess",
    },
)


def with_old_names[T: type](cls: T) -> T:
    """Class decorator: add the deprecated members and arguments that belong to a class of this name."""
    _ADDERS[cls.__name__](cls)
    return cls


def _find(module: str, name: str) -> Any:
    return getattr(importlib.import_module(module), name)


# --- Manager -----------------------------------------------------------------------------------------------------------


def _manager(cls: Any) -> None:
    add_member(
        cls,
        "results_changed",
        "it is always False, because should_commit() now returns False if a result that the script has seen was "
        "replaced (see last_outcome.replaced)",
        lambda manager: False,
    )
    add_member(
        cls,
        "has_user_state",
        "use bool(script_state.callables)",
        lambda manager: bool(manager.script_state.callables),
    )
    add_member(
        cls,
        "catch_up",
        "use start_step().catching_up, and the caught_up event for the figures",
        lambda manager: manager._runtime.catch_up,
    )
    add_method(cls, "adopt_optimizer", "use script_state.adopt_optimizer", _adopt_optimizer)
    add_method(cls, "backward_ended", "use training_loop.backward_ended", _backward_ended)
    attach = cls.attach

    def attach_either(self: Any, reduction: Any) -> None:
        attach(self, _OldReduction(reduction) if _is_old_reduction(reduction) else reduction)

    attach_either.__doc__ = attach.__doc__
    attach_either.__annotations__ = attach.__annotations__
    cls.attach = attach_either
    # torch.load(weights_only=True) allows classes by path, and a saved manager.last_commit() has the old one.
    _find("torch.serialization", "add_safe_globals")([(Head, "lighthouse.messages.Head")])


def _adopt_optimizer(manager: Any, name: str, optimizer: Any) -> None:
    if name in manager.script_state.optimizers:
        error = _find("torchft_plus.core.manager.training.outcome", "ManagerError")
        raise error(f"an optimizer named {name!r} is already wrapped: pass another name")
    manager.script_state.adopt_optimizer(name, optimizer)


def _backward_ended(manager: Any) -> None:
    """Unlike its successor, this does nothing between steps."""
    loop = manager.training_loop
    if loop._early is None:
        loop.open_wanted_step()
    if manager.in_step or loop._early is not None:
        loop.backward_ended()


# --- reductions --------------------------------------------------------------------------------------------------------


def _reduction(cls: type) -> None:
    rename_member(cls, "again", "retry")
    rename_argument(cls, "begin", "lane", "communicator")
    rename_argument(cls, "post", "lane", "communicator")


def _is_old_reduction(reduction: object) -> bool:
    """Only the old protocol has a real ``again``. On our classes it is an ``OldMember``, which is not callable."""
    return callable(getattr(type(reduction), "again", None))


class _OldReduction:
    """Adapts a user's ``AttachedReduction`` that was written for the old protocol, which had fewer methods."""

    def __init__(self, reduction: Any) -> None:
        warn("an AttachedReduction with again()", "implement retry() and the rest of today's protocol", 4)
        self._reduction = reduction

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reduction, name)

    def retry(self) -> None:
        self._reduction.again()

    def set_scale(self, exponent: int) -> None:
        """The scale only guards against overflow, and cancels out in the average."""

    def has_posted(self) -> bool:
        return self._reduction.is_posted()

    def has_inputs(self) -> bool:
        return self._reduction.may_post()

    def inputs_changed(self) -> None:
        """The old protocol reports changed inputs itself, by ``Posted.stale``."""

    def held_parameters(self) -> Any:
        return self._reduction.reduced_parameters()

    def kept_buffers(self) -> tuple[()]:
        return ()

    buffers_at_boundary = reduced_buffers = kept_buffers

    def memory_bytes(self) -> dict[str, int]:
        return {}


# --- process groups and results ----------------------------------------------------------------------------------------


def _process_group(cls: type) -> None:
    if not hasattr(cls, "lane"):
        rename_member(cls, "lane", "communicator")
    rename_argument(cls, "install", "lane", "communicator")


def _step_result(cls: type) -> None:
    rename_member(cls, "behind", "catching_up")


# --- CatchUp -----------------------------------------------------------------------------------------------------------


def _catch_up(cls: type) -> None:
    rename_member(cls, "nearly_level", "nearly_in_sync")
    add_member(cls, "max_steps", "use max_bytes", _max_steps)
    rename_argument(cls, "__init__", "max_steps", "max_bytes", _limit_by_steps)


def _max_steps(catch_up: Any) -> int:
    """Return the limit that was given in steps, or else how many steps of gradients fit into ``max_bytes``."""
    if "_max_steps" in vars(catch_up):
        return catch_up._max_steps
    return catch_up.max_bytes // max(1, catch_up._registry.gradient_bytes())


def _limit_by_steps(
    init: Callable[..., None], max_steps: int, catch_up: Any, *arguments: Any, **named: Any
) -> None:
    error = _find("torchft_plus.core.state.errors", "StateError")
    if max_steps < 1:
        raise error(f"max_steps is {max_steps}: it must be at least 1")
    init(catch_up, *arguments, **named, max_bytes=sys.maxsize)
    limit_steps(catch_up, max_steps, "max_steps")


def limit_steps(catch_up: Any, max_steps: int | None, name: str = "catch_up_max_steps") -> None:
    """Limit the steps that a ``CatchUp`` records, beside its limit in bytes. ``name`` is the deprecated setting."""
    if max_steps is None:
        return
    error = _find("torchft_plus.core.state.errors", "StateError")
    record = catch_up.record
    is_full = catch_up.is_full

    def record_limited(*arguments: Any, **named: Any) -> None:
        record(*arguments, **named)
        if catch_up.recorded_steps > max_steps:
            catch_up.abandon()
            raise error(
                f"more than {max_steps} steps were committed while this replica fetched its state: "
                f"raise {name}, or make the transfer faster"
            )

    catch_up.record = record_limited
    catch_up._max_steps = max_steps
    catch_up.is_full = lambda: is_full() or catch_up.recorded_steps >= max_steps


_ADDERS: dict[str, Callable[[Any], None]] = {
    "CatchUp": _catch_up,
    "GradientReducer": _reduction,
    "Manager": _manager,
    "ProcessGroup": _process_group,
    "ProcessGroupWrapper": _process_group,
    "Reduction": _reduction,
    "StepOutcome": _step_result,
    "StepPlan": _step_result,
}
