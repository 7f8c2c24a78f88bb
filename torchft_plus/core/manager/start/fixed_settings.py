"""Refuses an update that changes a setting which the other groups fix (docs/updates.md).

A joiner takes its optimizers' options and its schedulers' state from a donor, so a new learning rate would be overwritten
without a trace. The ranks of version 1 therefore record the values that their program has built, and the ranks of a later
version compare theirs before they join.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import json
import logging
import os
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, cast

import torch
from torch.optim import Optimizer, lr_scheduler
from torch.optim.lr_scheduler import LRScheduler

from lighthouse.common import ownership, strict_paths
from lighthouse.common.formats import check_format
from lighthouse.common.versions import PROTOCOL
from torchft_plus.core.manager.protocol.microbatches import common_policy
from torchft_plus.core.manager.settings import Settings, SettingsError
from torchft_plus.core.process import version
from torchft_plus.core.process.heap import instances_of
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)

FORMAT = 1
_LAYOUT = "layout"
_NAMED = 4
"""The most changes that a refusal names."""
_MOST_CHARS = 80
_as_built: weakref.WeakKeyDictionary[object, dict[str, str]] = weakref.WeakKeyDictionary()
"""The values of the optimizers and schedulers that have since loaded a checkpoint."""
_originals: weakref.WeakKeyDictionary[object, list[dict[str, Any]]] = weakref.WeakKeyDictionary()
"""The copies that ``keep_built`` has made. Unlike ``_as_built``, they hold the values themselves and not their texts."""


@functools.cache
def watch_loads() -> None:
    """From now on, keep the values of each optimizer and scheduler before a checkpoint overwrites them."""
    schedulers = [candidate for candidate in vars(lr_scheduler).values() if _is_scheduler_class(candidate)]
    for kind in {Optimizer, *schedulers}:
        if "load_state_dict" in vars(kind):
            kind.load_state_dict = _keeping(kind.load_state_dict)


def check(settings: Settings, state: StateRegistry, ready: pb.RankReady) -> None:
    """In version 1, record this rank's settings. In a later version, compare them with that record.

    Raises:
        SettingsError: a setting differs, or the record is missing or has a newer format.
    """
    path = Path(os.environ.get(version.FOLDER_VARIABLE, ""), f"settings.{settings.group_rank}.json")
    own = settings_of(state, ready)
    if settings.version == 1:
        _record(path, own)
        return
    try:
        recorded = json.loads(path.read_bytes())
        check_format(str(path), recorded.pop("format", None), FORMAT)
    except (OSError, ValueError) as error:
        raise SettingsError(f"the settings of the running program cannot be read: {error}") from error
    if changes := differences(recorded, own):
        more = f" and {len(changes) - _NAMED} more" if len(changes) > _NAMED else ""
        raise SettingsError(
            f"an update cannot change {', '.join(changes[:_NAMED])}{more}, because all groups share that: restore it,"
            " or stop the run and resume it from a checkpoint"
        )


def settings_of(state: StateRegistry, ready: pb.RankReady) -> dict[str, str]:
    """Return, by name, what a joiner takes from a donor or must have in common with it."""
    found = {"the torchft-plus protocol": str(PROTOCOL), **state.signature()}
    policy = common_policy(ready.batch)
    found |= {
        f"the batch's {field.name}": str(getattr(policy, field.name)) for field in policy.DESCRIPTOR.fields
    }
    return found | built_values(state) | {_LAYOUT: ready.layout_digest}


def built_values(state: StateRegistry) -> dict[str, str]:
    """Return, by name, the values with which the registered optimizers and their schedulers were built."""
    found: dict[str, str] = {}
    optimizers = state.optimizers()
    for index, optimizer in enumerate(optimizers):
        owner = f"optimizer {index}" if len(optimizers) > 1 else "the optimizer"
        found |= {f"{key} of {owner}": text for key, text in _values_of(optimizer).items()}
    merged: defaultdict[str, set[str]] = defaultdict(set)  # The heap has no order.
    for scheduler in schedulers_in(state):
        for key, text in _values_of(scheduler).items():
            merged[f"{key} of {type(scheduler).__name__}"].add(text)
    return found | {name: "; ".join(sorted(texts)) for name, texts in merged.items()}


def schedulers_in(state: StateRegistry) -> list[LRScheduler]:
    """Return the schedulers of the registered optimizers, with the nested ones."""
    groups = {id(group) for part in state.optimizers() for group in part.param_groups}
    return [
        scheduler
        for scheduler in instances_of(LRScheduler)
        if any(id(group) in groups for group in getattr(vars(scheduler).get("optimizer"), "param_groups", ()))
    ]


def keep_built(owner: Optimizer | LRScheduler) -> None:
    """Copy the values with which ``owner`` was built. Call before a load.

    The first call counts, unless an unused optimizer has got a scheduler since.
    """
    tables = owner.param_groups if isinstance(owner, Optimizer) else [vars(owner)]
    if kept := _originals.get(owner):
        # Accelerate loads an optimizer's own state, to move it to the device.
        has_new_scheduler = "initial_lr" in tables[0] and "initial_lr" not in kept[0]
        if not has_new_scheduler or getattr(owner, "state", None):
            return
    _originals[owner] = [
        {
            key: copy.deepcopy(value)
            for key, value in table.items()
            if _is_plain(value) or (isinstance(value, torch.Tensor) and value.is_leaf)
        }
        for table in tables
    ]


def as_built(owner: Optimizer | LRScheduler) -> list[dict[str, Any]]:
    """Return what ``keep_built`` has kept: the options of each parameter group, or a scheduler's attributes."""
    return _originals[owner]


def differences(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """Describe each setting that both have, with different values."""
    names = [name for name in new if old.get(name, new[name]) != new[name]]
    if names == [_LAYOUT]:
        return ["the model's parameters, the registered state or the way in which gradients are reduced"]
    return [
        f"{name} ({old[name][:_MOST_CHARS]} to {new[name][:_MOST_CHARS]})"
        for name in names
        if name != _LAYOUT
    ]


def _record(path: Path, own: Mapping[str, str]) -> None:
    try:
        if not strict_paths.exists(path):
            ownership.write_own(path, json.dumps({"format": FORMAT, **own}, indent=1))
    except OSError as error:
        logger.warning("this run cannot be updated, because %s cannot be written: %s", path, error.strerror)


def _is_scheduler_class(candidate: Any) -> bool:
    return isinstance(candidate, type) and issubclass(candidate, LRScheduler)


def _keeping(load: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(load)
    def load_state_dict(self: Optimizer | LRScheduler, *args: Any, **kwargs: Any) -> Any:
        with contextlib.suppress(TypeError):  # A subclass may be unhashable.
            _as_built[self] = _values_of(self)
            keep_built(self)
        return load(self, *args, **kwargs)

    return load_state_dict


def _values_of(owner: Optimizer | LRScheduler) -> dict[str, str]:
    """Return the values with which ``owner`` was built. Those that training may have changed by now are left out."""
    with contextlib.suppress(TypeError):
        if owner in _as_built:
            return _as_built[owner]
    if not isinstance(owner, Optimizer):
        is_fresh = getattr(owner, "last_epoch", 0) <= 0
        values = {key: value for key, value in vars(owner).items() if key not in ("_last_lr", "base_lrs")}
        return dict(_plain(values)) if is_fresh else {}
    found = dict(_plain(getattr(owner, "defaults", {})))
    # A scheduler moves the rate that the script has chosen to "initial_lr".
    groups = [
        dict(_plain({**group, "lr": group.get("initial_lr", group.get("lr")), "params": ()}))
        for group in owner.param_groups
    ]
    is_fresh = not getattr(owner, "state", None)
    if is_fresh:
        for key in list(found):
            # Options that only repeat the default would name one change twice.
            own = [group.get(key, found[key]) for group in groups]
            found[f"{key} by parameter group"] = ", ".join(
                "default" if value == found[key] else value for value in own
            )
    return found


def _plain(values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for key, value in values.items():
        if isinstance(value, torch.Tensor) and value.numel() == 1:
            yield key, repr(value.item())
        elif _is_plain(value):
            yield key, repr(value)


def _is_plain(value: object) -> bool:
    if isinstance(value, dict):
        return all(map(_is_plain, cast("dict[object, object]", value).items()))
    if isinstance(value, list | tuple):
        return all(map(_is_plain, cast("list[object]", value)))
    return value is None or isinstance(value, int | float | str)
