"""Records what the script does to its own loader between two reads, and repeats that on the copies for other ranks.

Nothing is predicted. A call of a method named ``set_...``, such as ``set_epoch``, is recorded as a call, so that each copy
derives its own rank's values. Any other change shows as a difference in the attributes near the loader. What this misses
affects only a copy, which is compared with the batches that its rank has really read.
"""

from __future__ import annotations

import copy
import functools
import itertools
import threading
import weakref
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from types import FunctionType
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch.utils.data import Dataset, Sampler

from torchft_plus.core.data.copies.loader_parts import (
    MISSING,
    OF_SCRIPT,
    SCALARS,
    Path,
    contents,
    find,
    name_of,
    parts_near,
)
from torchft_plus.core.data.copies.shallow_snapshot import ChangeKind, ShallowSnapshot
from torchft_plus.core.process import started_threads

_MAX_CHANGES = 4096
"""Of older changes, only the last of each attribute or method is kept."""
_MAX_LARGE_CHANGES = 8
_MAX_SHARED_CHANGES = 64


@dataclass(slots=True)
class _Change:
    number: int
    kind: ChangeKind
    path: Path
    """Leads from the loader to the method or the value."""
    value: Any
    position: int | None = None
    """The first batch that was read after the change. None until a read begins."""
    has_effect: bool = True
    """False for a call that has changed no value near the loader."""

    @property
    def sets_epoch(self) -> bool:
        return self.path[-1:] == ("set_epoch",)

    @property
    def is_small(self) -> bool:
        """Whether it consists of numbers and strings, so that it can be sent."""
        values = (*self.value[0], *self.value[1].values()) if self.kind is ChangeKind.CALL else (self.value,)
        return all(type(value) in SCALARS for value in values)


class _SharedChange(NamedTuple):
    """A change as another process receives it. It is sent and stored as a list of these fields."""

    position: int | None
    kind: str
    """The name of a ``ChangeKind``."""
    path: Path
    value: Any
    initial: str
    """The sender's ``summary`` of the value at ``path`` before any change."""


class VariableWatch(Protocol):
    """Notices changes that affect the loader from outside. They are named, but never repeated."""

    def collect(self) -> None:
        """Note what the script has changed since ``remember``."""

    def remember(self) -> None:
        """Take the present values, so that what reading has changed is not blamed on the script."""

    def take_changed(self) -> list[str]:
        """Return the names of the changes that were collected since the last call."""
        ...


class ScriptChanges:
    """The script's changes to one loader. Enter it as a block around everything that this package does with any loader.

    Args:
        loader: the script's own loader, before it is read.
        shared: objects that the copies share with it, and that therefore need no record.
        identity: the block in which the script's calls of setters run.
    """

    def __init__(
        self, loader: Any, shared: Iterable[object], identity: AbstractContextManager[object] | None = None
    ) -> None:
        self._identity = identity or nullcontext()
        self.loader = loader
        self.shared = {id(part): part for part in shared}
        self.all: list[_Change] = []
        """In the order in which they were made."""
        self.front: int | None = None
        """The position after the last batch that any loader has given, or None before the first."""
        self.has_threads = False
        """Reading has started a thread, whose changes cannot be told from the script's."""
        self._told: set[int] = set()
        """The ids of the parts whose ``set_epoch`` the script has called."""
        self._numbers = itertools.count()
        self._set_up: int | None = None
        """Changes with a lower number were made before this process's first step ended. None until it has."""
        self._first_in_training = 0
        """Changes with a lower number were made before this process's first step began."""
        self._busy: list[int] = []
        """For each open block, its thread."""
        self._watched = self._watch()
        self.initial = self._watched.summaries()
        self._copy: _WatchedCopy | None = None
        self.variables: VariableWatch | None = None
        """If set, ``assign_positions`` also names its changes."""

    def __enter__(self) -> None:
        if not self._busy:
            self._collect()
            started_threads.begin()
        self._busy.append(threading.get_ident())

    def __exit__(self, *_: object) -> None:
        if len(self._busy) == 1:
            if started_threads.end() and not self._watched.has_workers:
                self.has_threads = True
            if not self._watched.remember():
                self._watched = self._watch()
            if self._copy is not None and not self._copy.watched.remember():
                self.watch_copy(self._copy.parts, self._copy.report)
            if self.variables is not None:
                self.variables.remember()
        self._busy.remove(threading.get_ident())

    def watch_copy(self, parts: list[Any], report: Callable[[], None]) -> None:
        """Call ``report`` whenever the script changes these parts of a copy. This replaces the earlier watch."""
        found = parts_near(parts, self.known_parts())
        # Two objects can share their attributes, as Accelerate's states do.
        unshared = {path: part for path, part in found.items() if not self._watched.covers(part)}
        self._copy = _WatchedCopy(parts, ShallowSnapshot(unshared), report)

    def known_parts(self) -> set[int]:
        """Return the ids of the objects that need no further watch."""
        return {*self.shared, *self._watched.paths}

    def tells_epoch(self, part: object = None) -> bool:
        """Return whether the script has called ``set_epoch`` of ``part``, or for None of any part."""
        return bool(self._told) if part is None else id(part) in self._told

    def assign_positions(self, epoch_start: int) -> dict[str, bool]:
        """Call in the block before reading from an epoch. Return the names of the new changes that lie within it.

        Each comes with whether a value has changed. A setter may have set the value that was there already.
        """
        position = 0 if self.front is None else max(self.front, epoch_start)
        names: dict[str, bool] = {}
        for change in reversed(self.all):
            if change.position is not None:
                break
            change.position = position
            name = name_of(change.path)
            names[name] = names.get(name, False) or change.has_effect
        if self.variables is not None:
            names |= dict.fromkeys(self.variables.take_changed(), True)
        return names if position > epoch_start else {}

    def batch_read(self, position: int) -> None:
        """Note that a loader is asked for the batch at ``position``."""
        self.front = max(self.front or 0, position + 1)

    def step_ended(self) -> None:
        """Call after each step."""
        if self._set_up is None:
            with self:
                self._set_up = next(self._numbers)

    def to_share(self, after: int) -> list[Any]:
        """Return the changes that a restarted process lacks, as plain values, if the last is beyond position ``after``.

        These are the changes of numbers and strings since the first batch. The restarted script sets the epoch itself.
        """
        if self.has_threads or not self.all or (self.all[-1].position or 0) <= after:
            return []
        later = [change for change in _folded(self.all, _MAX_SHARED_CHANGES) if change.position]
        if all(change.sets_epoch for change in later):
            return []
        if not all(change.is_small for change in later):
            return []  # Some changes without the others could be a flag without its effect.
        return list(map(self._as_values, later))

    def training_begins(self) -> None:
        """Call when this process's first step begins."""
        with self:
            self._first_in_training = next(self._numbers)

    def during_training(self) -> list[Any] | None:
        """Return the changes to the dataset, samplers and collator since then, or None if some are not plain values."""
        with self:
            made = [
                change
                for change in self.all
                if change.number >= self._first_in_training and not change.sets_epoch
                if any(name in change.path for name in OF_SCRIPT)
            ]
        if any(self.has_threads or not change.is_small for change in made):
            return None
        return list(map(self._as_values, _folded(made, _MAX_SHARED_CHANGES)))

    def restore(self, made: list[Any]) -> bool:
        """Repeat the result of ``during_training`` on the script's loader. Return False if that began with other values."""
        changes = [_SharedChange(*values) for values in made]
        lacks_a_part = any(find(self.loader, change.path[:-1]) is MISSING for change in changes)
        if lacks_a_part or not self._began_alike(changes):
            return False
        with self, self._identity:
            for change in changes:
                self._add(ChangeKind[change.kind], change.path, change.value)
                _apply(self.all[-1], find(self.loader, change.path[:-1]), change.value)
        return True

    def adopt(self, shared: list[Any], position: int, starts_epoch: bool, is_ahead: bool) -> bool:
        """Before the first read, which is at ``position``, take over the result of another process's ``to_share``.

        The script's own loader gets the last values, as it would have without the restart. Return False, and change nothing,
        if this script began with other values. With ``is_ahead``, the rank had read the batch at ``position`` already.
        """
        received = [_SharedChange(*values) for values in shared]
        if not self._began_alike(received):
            return False
        earlier = [_Change(0, ChangeKind[one.kind], one.path, one.value, one.position) for one in received]
        paths = {change.path for change in earlier}
        first_new = self._first_newer_than_shared(starts_epoch)
        other = [replace(change, position=0) for change in self.all if change.path not in paths]
        later = [
            replace(change, position=position + is_ahead)
            for change in self.all
            if change.path in paths and change.number >= first_new
        ]
        self.all = [replace(change, number=next(self._numbers)) for change in (*other, *earlier, *later)]
        for change in (*earlier, *later):
            if change.is_small and not change.sets_epoch:
                _apply(change, find(self.loader, change.path[:-1]), change.value)
        return True

    def _first_newer_than_shared(self, starts_epoch: bool) -> int:
        """Return the number from which this process's own changes override the shared ones."""
        if starts_epoch:
            return 0  # The script has prepared this epoch itself, and the shared changes were made before it.
        if self._set_up is None:
            # So far it has only set the epoch up, which the shared changes have followed.
            return next(self._numbers)
        return self._set_up  # Its steps have continued from the place of the shared changes.

    def call(self, part: object, method: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Run a setter of ``part``, and record the call if it is the script's."""
        path = self._watched.paths.get(id(part))
        if path is None or threading.get_ident() in self._busy:
            return method(part, *args, **kwargs)
        if method.__name__ == "set_epoch":
            self._told.add(id(part))
        with self, self._identity:
            kept = tuple(map(_kept, args)), {name: _kept(value) for name, value in kwargs.items()}
            self._add(ChangeKind.CALL, (*path, method.__name__), kept)
            change = self.all[-1]
            result = method(part, *args, **kwargs)
            change.has_effect = bool(self._watched.differences())
            return result

    def _as_values(self, change: _Change) -> list[Any]:
        initial = str(self.initial.get(change.path))
        return list(_SharedChange(change.position, change.kind.name, change.path, change.value, initial))

    def _began_alike(self, changes: list[_SharedChange]) -> bool:
        return all(str(self.initial.get(change.path)) == change.initial for change in changes)

    def _watch(self) -> ShallowSnapshot:
        parts = parts_near(self.loader, self.shared)
        for part in parts.values():
            if (
                part is self.loader
                or issubclass(type(part), Dataset | Sampler)
                or hasattr(type(part), "set_epoch")
            ):
                _record_setters(type(part))
                _RECORDERS[id(part)] = self
        return ShallowSnapshot(parts)

    def _collect(self) -> None:
        if self._copy is not None and self._copy.watched.differences():
            self._copy.report()
        if self.variables is not None:
            self.variables.collect()
        if differences := self._watched.differences():
            for kind, path, value in differences:
                self._add(kind, path, _kept(value))
            if not all(type(value) in SCALARS for _, _, value in differences):
                self._watched = self._watch()  # A new value may lead to new parts.

    def _add(self, kind: ChangeKind, path: Path, value: object) -> None:
        new = _Change(next(self._numbers), kind, path, value)
        self.all.append(new)
        if not new.is_small:
            outdated = {change.number for change in self.all if change.path == path}
            outdated = set(sorted(outdated)[:-_MAX_LARGE_CHANGES])
            self.all = [change for change in self.all if change.number not in outdated]
        if len(self.all) > 2 * _MAX_CHANGES:
            self.all = _folded(self.all, _MAX_CHANGES)


def _folded(changes: list[_Change], kept: int) -> list[_Change]:
    """Return the last ``kept`` changes, and of the earlier ones the last for each attribute or method."""
    last = {change.path: change for change in changes[:-kept]}
    return sorted(last.values(), key=lambda change: change.number) + changes[-kept:]


class ChangeReplayer:
    """Repeats the script's changes on a new loader of another rank, each before the batch that it preceded."""

    def __init__(self, changes: ScriptChanges, loader: Any) -> None:
        self._changes = changes
        self._loader = loader
        self._initial = ShallowSnapshot(parts_near(loader, changes.shared)).summaries()
        self._next = 0
        """The number of the first change that has not been repeated."""

    def advance(self, position: int) -> dict[str, int]:
        """Repeat the changes up to ``position``. Return those that may be wrong for this rank, with their positions."""
        doubtful: dict[str, int] = {}
        waiting = list(
            itertools.takewhile(lambda change: change.number >= self._next, reversed(self._changes.all))
        )
        for change in reversed(waiting):
            if (change.position or 0) > position:
                break
            self._next = change.number + 1
            if not self._repeat(change):
                doubtful[name_of(change.path)] = change.position or 0
        return doubtful

    def _repeat(self, change: _Change) -> bool:
        """Return False if the stock job's rank may have made another change."""
        path = change.path if change.kind is ChangeKind.IN_PLACE else change.path[:-1]
        target = find(self._loader, path)
        if target is MISSING:
            return False
        if target is find(self._changes.loader, path):
            return True
        initial = self._changes.initial.get(change.path)
        if change.kind is not ChangeKind.CALL:
            depends_on_rank = initial != self._initial.get(change.path)
            if depends_on_rank or self._changes.has_threads:  # A thread's change is not the script's.
                return False
        try:
            value = copy.deepcopy(change.value, self._changes.shared | {id(MISSING): MISSING})
            _apply(change, target, value)
        except Exception:  # noqa: BLE001 - This runs the script's code, which must not end the only survivor.
            return False
        # A large value that was empty at first gives no hint whether it depends on the rank.
        return change.kind is ChangeKind.CALL or change.is_small or initial is not None


def _apply(change: _Change, target: Any, value: Any) -> None:
    if change.kind is ChangeKind.CALL:
        getattr(target, str(change.path[-1]))(*value[0], **value[1])
    elif change.kind is ChangeKind.IN_PLACE:
        target[slice(None) if type(target) is list else ...] = value
    elif value is MISSING:
        contents(target).pop(change.path[-1], None)
    else:
        contents(target)[change.path[-1]] = value


class _WatchedCopy(NamedTuple):
    parts: list[Any]
    watched: ShallowSnapshot
    report: Callable[[], None]


def _kept(value: Any) -> Any:
    """Return a value that later changes in place do not reach."""
    if type(value) is torch.Tensor:
        return value.detach().clone()
    return copy.copy(value) if type(value) in (list, dict, np.ndarray) else value


_RECORDERS = weakref.WeakValueDictionary[int, ScriptChanges]()
"""By the id of a part, what records the calls of its setters."""


def _record_setters(kind: type) -> None:
    """Wrap the setters in the class, so that the instances can still be copied and pickled as they are."""
    for owner in kind.__mro__:
        for name, method in list(vars(owner).items()):
            is_setter = type(method) is FunctionType and name.startswith("set_") and method.__name__ == name
            if is_setter and not hasattr(method, "_is_recorded"):
                setattr(owner, name, _recorded(method))


def _recorded(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def setter(self: object, *args: Any, **kwargs: Any) -> Any:
        return _call(self, method, args, kwargs)

    vars(setter)["_is_recorded"] = True
    return setter


def _call(part: object, method: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    changes = _RECORDERS.get(id(part))
    return method(part, *args, **kwargs) if changes is None else changes.call(part, method, args, kwargs)
