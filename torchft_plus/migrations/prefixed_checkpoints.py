"""Loads what torch's ``get_state_dict`` returned for a wrapped model under 0.1.0.

The wrapper then did not derive from torch's DDP, so its "module." stayed in the names of parameters and optimizer
states. torch now strips it, and has no hook for renaming. So three of its functions are wrapped: the planner of
``dcp.load``, and the two halves of ``set_state_dict``. They rename only entries that would otherwise be missing.
A script resumes before it trains, so torch gets its own functions back at the first step.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack
from typing import Any

from torchft_plus.core.process.patching import replaced

_STATE_DICT = "torch.distributed.checkpoint.state_dict"
_NAMES = ("_load_model_state_dict", "_load_optim_state_dict", "_iterate_valid_model_state", "_get_fqns")
_patches: ExitStack | None = None


def start_accepting() -> None:
    """Wrap torch's functions until ``stop_accepting``, unless the script has not imported them. Repeatable and cheap."""
    global _patches
    torch_module: Any = sys.modules.get(_STATE_DICT)
    # With a torch that lacks these names, its own error names the missing key.
    if _patches is not None or not all(hasattr(torch_module, name) for name in _NAMES):
        return
    planner: Any = sys.modules["torch.distributed.checkpoint.default_planner"].DefaultLoadPlanner
    _patches = ExitStack()
    _patches.enter_context(replaced(planner, create_local_plan=_planning(planner.create_local_plan)))
    _patches.enter_context(
        replaced(
            torch_module,
            _load_model_state_dict=_loading_model(torch_module._load_model_state_dict),
            _load_optim_state_dict=_loading_optimizers(torch_module._load_optim_state_dict),
        )
    )


def stop_accepting() -> None:
    """Restore torch's functions."""
    global _patches
    if _patches is not None:
        _patches.close()
        _patches = None


def current_names(wanted: Collection[str], stored: Collection[str]) -> dict[str, str]:
    """Map each stored name that is not wanted to the missing name that differs from it only by one "module."."""
    found: dict[str, str] = {}
    for old in stored:
        if "module." in old and old not in wanted:
            parts = old.split(".")
            shorter = {
                ".".join(parts[:at] + parts[at + 1 :]) for at, part in enumerate(parts) if part == "module"
            }
            missing = [name for name in shorter if name in wanted and name not in stored]
            if len(missing) == 1:
                found[old] = missing[0]
    return found if len(set(found.values())) == len(found) else {}


def _planning(create_local_plan: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(create_local_plan)
    def plan(planner: Any) -> Any:
        # Both tables are the planner's own. ``mappings`` leads from a stored name to its place in the script's dict.
        if planner.flatten_state_dict and planner.metadata is not None:
            for old, new in current_names(planner.state_dict, planner.metadata.state_dict_metadata).items():
                planner.state_dict[old] = planner.state_dict.pop(new)
                planner.mappings[old] = planner.mappings.pop(new)
        return create_local_plan(planner)

    return plan


def _loading_model(load: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(load)
    def load_model(model: Any, state_dict: dict[str, Any], *arguments: Any, **named: Any) -> Any:
        if new := _names_in(model, state_dict or ()):
            state_dict = {new.get(name, name): value for name, value in state_dict.items()}
        return load(model, state_dict, *arguments, **named)

    return load_model


def _loading_optimizers(load: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(load)
    def load_optimizers(model: Any, optimizers: Any, state_dict: Any, *arguments: Any, **named: Any) -> Any:
        if state_dict:
            state_dict = (_nested if "state" in state_dict else _flattened)(model, state_dict)
        return load(model, optimizers, state_dict, *arguments, **named)

    return load_optimizers


def _nested(model: Any, state_dict: dict[str, Any]) -> dict[str, Any]:
    """After ``dcp.load`` the states have their current names already, but the lists of parameters do not."""
    state = state_dict["state"]
    groups = state_dict.get("param_groups", ())
    if new := _names_in(model, state):
        state_dict = state_dict | {"state": {new.get(name, name): value for name, value in state.items()}}
    if new := _names_in(model, (name for group in groups for name in group.get("params", ()))):
        groups = [group | {"params": [new.get(name, name) for name in group["params"]]} for group in groups]
        state_dict = state_dict | {"param_groups": groups}
    return state_dict


def _flattened(model: Any, state_dict: dict[str, Any]) -> dict[str, Any]:
    """The keys are "state.NAME.FIELD" and "param_groups.NAME.FIELD"."""
    names = {key: key.partition(".")[2].rpartition(".")[0] for key in state_dict}
    new = _names_in(model, names.values())
    renamed = {
        key: key.replace(f".{name}.", f".{new[name]}.", 1) for key, name in names.items() if name in new
    }
    return {renamed.get(key, key): value for key, value in state_dict.items()} if new else state_dict


def _names_in(model: Any, stored: Iterable[object]) -> dict[str, str]:
    """Return ``current_names`` for the parameters, buffers and extra states of ``model``."""
    names = {name for name in stored if isinstance(name, str)}
    if not any("module." in name for name in names):
        return {}
    torch_module: Any = sys.modules[_STATE_DICT]
    keys = (key for key, _ in torch_module._iterate_valid_model_state(model))
    return current_names({name for key in keys for name in torch_module._get_fqns(model, key)}, names)
