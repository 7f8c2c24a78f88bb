"""Records what the script does to its own loader between two reads, and repeats that on the copies for other ranks.

Nothing is predicted. A call of a method named ``set_...``, such as ``set_epoch``, is recorded as a call, so that each copy
derives its own rank's values. Any other change shows as a difference in the attributes near the loader. What this misses
affects only a copy, which is compared with the batches that its rank has really read.
"""

from __future__ import annotations

import copy
import functools
import itertools
import operator
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from enum import Enum, auto
from types import FunctionType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, Sampler

from torchft_plus.core.data.copies.loader_parts import (
    MISSING,
    OF_SCRIPT,
    SCALARS,
    Path,
    Variables,
    contents,
    find,
    is_long,
    parts_near,
    summary,
)
from torchft_plus.core.process import started_threads

_MAX_CHANGES = 4096
"""Of older changes, only the last of each attribute or method is kept."""
_MAX_LARGE_CHANGES = 8
_MAX_SHARED_CHANGES = 64
_MAX_WATCHED_ITEMS = 512
"""A container that grows beyond this holds samples."""
_SAMPLED_ITEMS = 256
_version = operator.attrgetter("_version")


class _Kind(Enum):
    CALL = auto()
    ASSIGNMENT = auto()
    IN_PLACE = auto()
    """New contents of a list, a tensor or an array."""


@dataclass(slots=True)
class _Change:
    number: int
    kind: _Kind
    path: Path
    """Leads from the loader to the method or the value."""
    value: Any
    position: int | None = None
    """The first batch that was read after the change. None until a read begins."""

    @property
    def is_small(self) -> bool:
        values = (*self.value[0], *self.value[1].values()) if self.kind is _Kind.CALL else (self.value,)
        return all(type(value) in SCALARS for value in values)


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
        self._variables: _WatchedVariables | None = None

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
            if self._variables is not None:
                self._variables.remember()
        self._busy.remove(threading.get_ident())

    def watch_copy(self, parts: list[Any], report: Callable[[], None]) -> None:
        """Call ``report`` whenever the script changes these parts of a copy. This replaces the earlier watch."""
        found = parts_near(parts, {*self.shared, *self._watched.paths})
        # Two objects can share their attributes, as Accelerate's states do.
        unshared = {path: part for path, part in found.items() if not self._watched.covers(part)}
        self._copy = _WatchedCopy(parts, _Watched(unshared), report)

    def watch_variables(self) -> None:
        """Let ``date`` also name changes of the variables that the loader's functions read.

        They are never repeated. The copies run the same functions, and such a variable may be anything of the script's.
        """
        variables = Variables(parts_near(self.loader, self.shared).values())
        if variables.values():
            self._variables = _WatchedVariables(variables, {*self.shared, *self._watched.paths})

    def tells_epoch(self, part: object = None) -> bool:
        """Return whether the script has called ``set_epoch`` of ``part``, or for None of any part."""
        return bool(self._told) if part is None else id(part) in self._told

    def date(self, epoch_start: int) -> list[str]:
        """Call in the block before reading from an epoch. Return the names of the new changes that lie within it."""
        position = 0 if self.front is None else max(self.front, epoch_start)
        names: list[str] = []
        for change in reversed(self.all):
            if change.position is not None:
                break
            change.position = position
            names.append(_name(change.path))
        if self._variables is not None:
            names += self._variables.take_changed()
        return names if position > epoch_start else []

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
        # Some changes without the others could be a flag without its effect.
        if all(change.path[-1] == "set_epoch" for change in later) or not all(
            change.is_small for change in later
        ):
            return []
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
                if change.number >= self._first_in_training and change.path[-1:] != ("set_epoch",)
                if any(name in change.path for name in OF_SCRIPT)
            ]
        if any(self.has_threads or not change.is_small for change in made):
            return None
        return list(map(self._as_values, _folded(made, _MAX_SHARED_CHANGES)))

    def restore(self, made: list[Any]) -> bool:
        """Repeat the result of ``during_training`` on the script's loader. Return False if that began with other values."""
        if not self._began_alike(made) or any(
            find(self.loader, path[:-1]) is MISSING for _, _, path, *_ in made
        ):
            return False
        with self, self._identity:
            for _, kind, path, value, _ in made:
                self._add(_Kind[kind], path, value)
                _apply(self.all[-1], find(self.loader, path[:-1]), value)
        return True

    def adopt(self, shared: list[Any], position: int, starts_epoch: bool, is_ahead: bool) -> bool:
        """Before the first read, which is at ``position``, take over the result of another process's ``to_share``.

        The script's own loader gets the last values, as it would have without the restart. Return False, and change nothing,
        if this script began with other values. With ``is_ahead``, the rank had read the batch at ``position`` already.
        """
        if not self._began_alike(shared):
            return False
        earlier = [_Change(0, _Kind[kind], path, value, at) for at, kind, path, value, _ in shared]
        paths = {change.path for change in earlier}
        first_new = 0 if starts_epoch else next(self._numbers) if self._set_up is None else self._set_up
        other = [replace(change, position=0) for change in self.all if change.path not in paths]
        later = [
            replace(change, position=position + is_ahead)
            for change in self.all
            if change.path in paths and change.number >= first_new
        ]
        self.all = [replace(change, number=next(self._numbers)) for change in (*other, *earlier, *later)]
        for change in (*earlier, *later):
            if change.is_small and change.path[-1] != "set_epoch":
                _apply(change, find(self.loader, change.path[:-1]), change.value)
        return True

    def call(self, part: object, method: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Run a setter of ``part``, and record the call if it is the script's."""
        path = self._watched.paths.get(id(part))
        if path is None or threading.get_ident() in self._busy:
            return method(part, *args, **kwargs)
        if method.__name__ == "set_epoch":
            self._told.add(id(part))
        with self, self._identity:
            kept = tuple(map(_kept, args)), {name: _kept(value) for name, value in kwargs.items()}
            self._add(_Kind.CALL, (*path, method.__name__), kept)
            return method(part, *args, **kwargs)

    def _as_values(self, change: _Change) -> list[Any]:
        return [
            change.position,
            change.kind.name,
            change.path,
            change.value,
            str(self.initial.get(change.path)),
        ]

    def _began_alike(self, changes: list[Any]) -> bool:
        return all(str(self.initial.get(path)) == initial for _, _, path, _, initial in changes)

    def _watch(self) -> _Watched:
        parts = parts_near(self.loader, self.shared)
        for part in parts.values():
            if (
                part is self.loader
                or issubclass(type(part), Dataset | Sampler)
                or hasattr(type(part), "set_epoch")
            ):
                _record_setters(type(part))
                _RECORDERS[id(part)] = self
        return _Watched(parts)

    def _collect(self) -> None:
        if self._copy is not None and self._copy.watched.differences():
            self._copy.report()
        if self._variables is not None:
            self._variables.collect()
        if differences := self._watched.differences():
            for kind, path, value in differences:
                self._add(kind, path, _kept(value))
            if not all(type(value) in SCALARS for _, _, value in differences):
                self._watched = self._watch()

    def _add(self, kind: _Kind, path: Path, value: object) -> None:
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


class Follower:
    """Repeats the script's changes on a new loader of another rank, each before the batch that it preceded."""

    def __init__(self, changes: ScriptChanges, loader: Any) -> None:
        self._changes = changes
        self._loader = loader
        self._initial = _Watched(parts_near(loader, changes.shared)).summaries()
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
                doubtful[_name(change.path)] = change.position or 0
        return doubtful

    def _repeat(self, change: _Change) -> bool:
        """Return False if the stock job's rank may have made another change."""
        path = change.path if change.kind is _Kind.IN_PLACE else change.path[:-1]
        target = find(self._loader, path)
        if target is MISSING:
            return False
        if target is find(self._changes.loader, path):
            return True
        initial = self._changes.initial.get(change.path)
        if change.kind is not _Kind.CALL and (
            self._changes.has_threads or initial != self._initial.get(change.path)
        ):
            return False  # The value depends on the rank, or is no change of the script's.
        try:
            value = copy.deepcopy(change.value, self._changes.shared | {id(MISSING): MISSING})
            _apply(change, target, value)
        except Exception:  # noqa: BLE001 - This runs the script's code, which must not end the only survivor.
            return False
        return change.kind is _Kind.CALL or change.is_small or initial is not None


def _apply(change: _Change, target: Any, value: Any) -> None:
    if change.kind is _Kind.CALL:
        getattr(target, str(change.path[-1]))(*value[0], **value[1])
    elif change.kind is _Kind.IN_PLACE:
        target[slice(None) if type(target) is list else ...] = value
    elif value is MISSING:
        contents(target).pop(change.path[-1], None)
    else:
        contents(target)[change.path[-1]] = value


class _Watched:
    """A shallow picture of the parts of a loader. Taking and comparing it runs little Python code."""

    def __init__(self, parts: Mapping[Path, Any]) -> None:
        self._parts = parts
        self.paths = {id(part): path for path, part in parts.items()}
        self.has_workers = any(
            issubclass(type(part), DataLoader) and contents(part).get("num_workers")
            for part in parts.values()
        )
        self._lists = {path: part for path, part in parts.items() if type(part) is list and not is_long(part)}
        self._arrays = {
            path: part for path, part in parts.items() if type(part) is np.ndarray or is_long(part)
        }
        self._tensors = {path: part for path, part in parts.items() if type(part) is torch.Tensor}
        self._dicts = {
            path: contents(part)
            for path, part in parts.items()
            if type(part) not in (list, tuple, np.ndarray, torch.Tensor)
        }
        self._views = [*map(dict[Any, Any].values, self._dicts.values()), *self._lists.values()]
        self.remember()

    def remember(self) -> bool:
        """Take the picture again. Return False if a container has grown too large for that."""
        self._values: list[Any] = list(itertools.chain.from_iterable(self._views))
        self._dicts_before: list[Any] = list(map(_copy, self._dicts.values()))
        self._lists_before: list[Any] = list(map(_copy, self._lists.values()))
        self._numbers_before = self._numbers()
        return max(map(len, self._views), default=0) <= _MAX_WATCHED_ITEMS

    def differences(self) -> list[tuple[_Kind, Path, Any]]:
        """Return what has changed since the picture."""
        numbers = self._numbers()
        values = list(itertools.chain.from_iterable(self._views))
        if numbers == self._numbers_before and _are_same(values, self._values):
            return []
        found: list[tuple[_Kind, Path, Any]] = []
        for (path, now), before in zip(self._dicts.items(), self._dicts_before, strict=True):
            for key in before | now:
                if (value := now.get(key, MISSING)) is not before.get(key, MISSING) and key != "_iterator":
                    found.append((_Kind.ASSIGNMENT, (*path, key), value))
        for (path, now), before in zip(self._lists.items(), self._lists_before, strict=True):
            if not _are_same(now, before):
                found.append((_Kind.IN_PLACE, path, now))
        for path, new, old in zip(
            (*self._arrays, *self._tensors), numbers, self._numbers_before, strict=True
        ):
            if new != old:
                found.append((_Kind.IN_PLACE, path, self._parts[path]))
        return found

    def covers(self, part: object) -> bool:
        """Return whether the picture includes the attributes of ``part``."""
        return not is_long(part) and id(contents(part)) in map(id, self._dicts.values())

    def summaries(self) -> dict[Path, object]:
        """Return a ``summary`` of every value that can change."""
        values = {(*path, key): value for path, held in self._dicts.items() for key, value in held.items()}
        return {path: summary(value) for path, value in {**values, **self._parts}.items()}

    def _numbers(self) -> list[object]:
        return [*map(_sample, self._arrays.values()), *map(_version, self._tensors.values())]


class _WatchedCopy(NamedTuple):
    parts: list[Any]
    watched: _Watched
    report: Callable[[], None]


class _WatchedVariables:
    """Notices the script's changes to some variables, and to the objects near them except those ``left_out``."""

    def __init__(self, variables: Variables, left_out: set[int]) -> None:
        self._variables = variables
        self._values = variables.values()
        self._watched = _Watched(parts_near(self._values, left_out))
        self._changed: set[str] = set()

    def remember(self) -> None:
        self._values.update(self._variables.values())
        self._watched.remember()

    def collect(self) -> None:
        self._values.update(self._variables.values())
        self._changed.update(_name(path) for _, path, _ in self._watched.differences())

    def take_changed(self) -> list[str]:
        changed, self._changed = self._changed, set()
        return sorted(changed)


_copy = operator.methodcaller("copy")


def _sample(values: Any) -> object:
    """Return some evenly spread items of an array or a long list, which show a shuffle or a new length."""
    kind: Any = type(values)
    if kind is list:
        return len(values), list(map(id, values[:: len(values) // _SAMPLED_ITEMS + 1]))
    return values.flat[:: values.size // _SAMPLED_ITEMS + 1].tobytes()


def _are_same(these: list[Any], those: list[Any]) -> bool:
    return len(these) == len(those) and all(map(operator.is_, these, those))


def _kept(value: Any) -> Any:
    """Return a value that later changes in place do not reach."""
    if type(value) is torch.Tensor:
        return value.detach().clone()
    return _copy(value) if type(value) in (list, dict, np.ndarray) else value


def _name(path: Path) -> str:
    return ".".join(str(key) for key in path if key != "base_dataloader")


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
