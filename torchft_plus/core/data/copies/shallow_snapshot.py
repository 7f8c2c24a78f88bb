"""Finds the changes to some objects by comparing them with a shallow snapshot."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Mapping
from enum import Enum, auto
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from torchft_plus.core.data.copies.loader_parts import MISSING, Path, contents, is_long, summary
from torchft_plus.core.process.object_graph import FrozenDict

_MAX_WATCHED_ITEMS = 512
"""A container that grows beyond this holds samples."""
_SAMPLED_ITEMS = 256
_version = operator.attrgetter("_version")
_copy = operator.methodcaller("copy")


class ChangeKind(Enum):
    """How something was changed. The names are stored."""

    CALL = auto()
    ASSIGNMENT = auto()
    IN_PLACE = auto()
    """New contents of a list, a tensor or an array."""


class ShallowSnapshot:
    """A shallow snapshot of the parts of a loader. Taking and comparing it runs little Python code."""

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
            if type(part) not in (list, tuple, FrozenDict, np.ndarray, torch.Tensor)
        }
        self._views = [*map(dict[Any, Any].values, self._dicts.values()), *self._lists.values()]
        self.remember()

    def remember(self) -> bool:
        """Take the snapshot again. Return False if a container has grown too large for that."""
        self._values: list[Any] = list(itertools.chain.from_iterable(self._views))
        self._dicts_before: list[Any] = list(map(_copy, self._dicts.values()))
        self._lists_before: list[Any] = list(map(_copy, self._lists.values()))
        self._numbers_before = self._numbers()
        return max(map(len, self._views), default=0) <= _MAX_WATCHED_ITEMS

    def differences(self) -> list[tuple[ChangeKind, Path, Any]]:
        """Return the kind, the path and the new value of what has changed since the snapshot."""
        numbers = self._numbers()
        values = list(itertools.chain.from_iterable(self._views))
        if numbers == self._numbers_before and _are_same(values, self._values):
            return []
        found: list[tuple[ChangeKind, Path, Any]] = []
        for (path, now), before in zip(self._dicts.items(), self._dicts_before, strict=True):
            for key in before | now:
                value = now.get(key, MISSING)
                if value is not before.get(key, MISSING) and key != "_iterator":
                    found.append((ChangeKind.ASSIGNMENT, (*path, key), value))
        for (path, now), before in zip(self._lists.items(), self._lists_before, strict=True):
            if not _are_same(now, before):
                found.append((ChangeKind.IN_PLACE, path, now))
        for path, new, old in zip(
            (*self._arrays, *self._tensors), numbers, self._numbers_before, strict=True
        ):
            if new != old:
                found.append((ChangeKind.IN_PLACE, path, self._parts[path]))
        return found

    def covers(self, part: object) -> bool:
        """Return whether the snapshot includes the attributes of ``part``."""
        return not is_long(part) and id(contents(part)) in map(id, self._dicts.values())

    def summaries(self) -> dict[Path, object]:
        """Return a ``summary`` of every value that can change."""
        values = {(*path, key): value for path, held in self._dicts.items() for key, value in held.items()}
        return {path: summary(value) for path, value in {**values, **self._parts}.items()}

    def _numbers(self) -> list[object]:
        return [*map(_sample, self._arrays.values()), *map(_version, self._tensors.values())]


def _sample(values: Any) -> object:
    """Return some evenly spread items of an array or a long list, which show a shuffle or a new length."""
    kind: Any = type(values)
    if kind is list:
        return len(values), list(map(id, values[:: len(values) // _SAMPLED_ITEMS + 1]))
    return values.flat[:: values.size // _SAMPLED_ITEMS + 1].tobytes()


def _are_same(these: list[Any], those: list[Any]) -> bool:
    return len(these) == len(those) and all(map(operator.is_, these, those))
