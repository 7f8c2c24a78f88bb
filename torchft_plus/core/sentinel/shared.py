"""The state that all replicas share, as named parts whose current bytes can be looked up."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from typing import Any, NamedTuple

import torch
import xxhash

from torchft_plus.core.sentinel.slices import Layout, Part, cut
from torchft_plus.core.state.model.composite import local_of
from torchft_plus.core.state.model.digest import plain
from torchft_plus.core.state.model.memory import dtype_name, local_tensor
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.sources import (
    Captured,
    OptimizerSource,
    StateDictSource,
    StateSource,
    ValuesSource,
)
from torchft_plus.core.state.model.values import canonical

HOST_UNIT_BYTES = 4 << 20
DEVICE_UNIT_BYTES = 16 << 20
OWN_VALUES = "torchft_plus"
"""The Manager's own values. They are not compared, because data positions differ between groups."""
VALUES = "plain values of "


@dataclass(frozen=True, slots=True)
class Bytes:
    """The current bytes of a part."""

    part: Part
    data: torch.Tensor
    """1-D uint8."""
    watched: torch.Tensor
    """The tensor whose version counter shows whether the bytes were modified."""


class _Described(NamedTuple):
    """All that the layout depends on, of one tensor."""

    name: str
    dtype: torch.dtype
    shape: torch.Size
    device: torch.device
    whole: bool
    steady: bool


@dataclass(frozen=True, slots=True)
class _Listing:
    """What a capture of one source has shown. It refers to no tensor of the source."""

    values: torch.Tensor | None
    """The digest of its plain values."""
    tensors: list[_Described]
    outline: _Outline | None
    """While ``held`` has this outline, another capture would show the same. None if that cannot be told."""
    indices: dict[str, int]
    """With an ``outline``, the index of each tensor in ``held``."""


class _Outline(NamedTuple):
    """Identifies the tensors that a source holds."""

    ids: list[int]
    kinds: list[object]


class SharedState:
    """Computes the layout of the shared state, and looks up its parts.

    Between layouts, tensors are looked up by name, which takes microseconds each. State behind a user's callable is one
    unit, because it can only be read as a whole.

    Args:
        registry: The state.
    """

    def __init__(self, registry: StateRegistry) -> None:
        self._registry = registry
        self._fresh: dict[str, torch.Tensor] = {}
        """The tensors seen by the last captures. Valid until ``forget_fresh``."""
        self.layout: Layout | None = None
        self._last_cut: tuple[object, Layout] | None = None
        """The inputs and the result of the last ``cut``. The inputs rarely change."""
        self._listings: dict[str, _Listing] = {}
        """By source, as of the last ``lay_out``."""
        self.generation = 0
        """Changes when the layout does, or when the results of ``lookup`` no longer find their tensors."""

    def lay_out(self) -> Layout:
        """Compute the layout of everything registered. Plain values come first, then state behind callables.

        Raises:
            StateError: Registered state now holds a value that cannot be sent.
        """
        values: list[Part] = []
        tensors: list[_Described] = []
        self._fresh = {}
        for name, source in sorted(self._registry.sources.items()):
            listing = self._list(name, source)
            if listing.values is not None:
                size_bytes = len(listing.values)
                values.append(Part(VALUES + name, "values", 0, size_bytes, "cpu values", steady=False))
                self._fresh[VALUES + name] = listing.values
            tensors += listing.tensors
            tensors += _option_tensors(name, source)
        if self._last_cut is None or self._last_cut[0] != (values, tensors):
            on_host = all(tensor.device.type == "cpu" for tensor in tensors)
            # Callables come first, so that the first slice can reuse the results that the layout has just read.
            parts = sorted(map(_part, tensors), key=lambda part: (not part.whole, part.class_))
            layout = cut([*values, *parts], HOST_UNIT_BYTES if on_host else DEVICE_UNIT_BYTES)
            self._last_cut = (values, tensors), layout
            self.generation += 1
        self.layout = self._last_cut[1]
        return self.layout

    def _list(self, name: str, source: StateSource) -> _Listing:
        """Describe a source. It is captured only if it may have changed since the last time."""
        outline = _outline_of(source.held())
        known = self._listings.get(name)
        if known is not None and outline is not None and outline == known.outline:
            return known
        captured = source.capture()
        whole = isinstance(source, StateDictSource)
        tensors: list[_Described] = []
        for tensor_name, entry in sorted(captured.entries.items()):
            if entry.shared:
                local = entry.local
                steady = not entry.changes_in_forward
                tensors.append(_Described(tensor_name, local.dtype, local.shape, local.device, whole, steady))
                self._fresh[tensor_name] = entry.tensor
        indices: dict[str, int] = {}
        if outline is not None:
            by_id = {identity: index for index, identity in enumerate(outline.ids)}
            indices = {key: by_id.get(id(entry.tensor), -1) for key, entry in captured.entries.items()}
            self.generation += 1
        if -1 in indices.values():  # A tensor subclass is captured as its components.
            outline = None
        self._listings[name] = _Listing(_plain_values(name, source, captured), tensors, outline, indices)
        return self._listings[name]

    def forget_fresh(self) -> None:
        """Drop the tensors seen by ``lay_out`` and ``find``, which may be replaced from now on."""
        self._fresh = {}

    def forget_listings(self) -> None:
        """Make the next ``lay_out`` capture all sources."""
        self._listings = {}

    def lookup(self, names: Sequence[str]) -> Callable[[], list[torch.Tensor] | None]:
        """Return a fast function that finds the tensors with these names.

        It returns None unless their sources can list them, and hold the same objects as at the last ``lay_out``.
        """
        runs: list[tuple[str, list[int], list[int]]] = []
        for source, neighbours in groupby(names, lambda name: name.partition("/")[0]):
            listing = self._listings.get(source)
            if listing is None or listing.outline is None:
                return lambda: None
            indices = [listing.indices.get(name, -1) for name in neighbours]
            if -1 in indices:
                return lambda: None
            runs.append((source, indices, [listing.outline.ids[index] for index in indices]))

        def find() -> list[torch.Tensor] | None:
            found: list[torch.Tensor] = []
            for name, indices, ids in runs:
                source = self._registry.sources.get(name)
                held = None if source is None else source.held()
                if held is None or len(held) <= max(indices):
                    return None
                tensors = list(map(held.__getitem__, indices))
                if list(map(id, tensors)) != ids:
                    return None
                found += tensors
            return found

        return find

    def find(self, parts: tuple[Part, ...]) -> list[Bytes] | None:
        """Return the bytes of ``parts``, or None if one was removed or resized."""
        found: list[Bytes] = []
        for name, ranges in groupby(parts, attrgetter("name")):
            tensor = self._fresh.get(name)
            if tensor is None:
                tensor = self._look_up(name)
            if tensor is None:
                return None
            local = local_tensor(tensor, name)
            data = plain(local)
            for part in ranges:
                if data.numel() < part.end or (part.kind != "values" and _kind(local) != part.kind):
                    return None
                found.append(Bytes(part, data[part.start : part.end], local))
        return found

    def _look_up(self, part: str) -> torch.Tensor | None:
        if part.startswith(VALUES):
            name = part.removeprefix(VALUES)
            source = self._registry.sources.get(name)
            return None if source is None else _plain_values(name, source, source.capture())
        source = self._registry.sources.get(part.split("/")[0])
        if source is None:
            return self._option_tensor(*part.rpartition(" group ")[::2])
        tensor = source.find(part)
        if tensor is None:
            self._fresh |= {name: entry.tensor for name, entry in source.capture().entries.items()}
            tensor = self._fresh.get(part)
        return tensor

    def _option_tensor(self, name: str, index_and_key: str) -> torch.Tensor | None:
        source = self._registry.sources.get(name)
        index, _, key = index_and_key.partition(" ")
        if not isinstance(source, OptimizerSource) or not index.isdecimal():
            return None
        groups = source.optimizer.param_groups
        option = groups[int(index)].get(key) if int(index) < len(groups) else None
        return option if isinstance(option, torch.Tensor) else None


def _option_tensors(name: str, source: StateSource) -> list[_Described]:
    """Return the options that are tensors, such as ``lr``. They are digested on their device, not read in every step."""
    if not isinstance(source, OptimizerSource):
        return []
    options = {
        f"{name} group {index} {key}": local_tensor(option, key)
        for index, group in enumerate(source.optimizer.param_groups)
        for key, option in sorted(group.items())
        if isinstance(option, torch.Tensor)
    }
    return [
        _Described(key, local.dtype, local.shape, local.device, whole=False, steady=False)
        for key, local in options.items()
    ]


def _plain_values(name: str, source: StateSource, captured: Captured) -> torch.Tensor | None:
    """Digest schedules, counters and other non-tensor values. Optimizer options are compared separately."""
    if not source.shared or name == OWN_VALUES:
        return None
    values = captured.values if isinstance(source, ValuesSource) and source.compares_values else captured.tree
    if values is None:
        return None
    return torch.frombuffer(bytearray(xxhash.xxh3_128_digest(canonical(values).encode())), dtype=torch.uint8)


def _outline_of(held: list[Any] | None) -> _Outline | None:
    """Return None if the source cannot list its tensors, or also holds plain values, which may change in place."""
    if held is None or not all(issubclass(kind, torch.Tensor) for kind in set(map(type, held))):
        return None
    tensors = map(local_of, held)
    return _Outline(list(map(id, held)), list(map(attrgetter("shape", "dtype", "is_cpu"), tensors)))


def _part(tensor: _Described) -> Part:
    size_bytes = tensor.shape.numel() * tensor.dtype.itemsize
    class_ = f"{tensor.device.type} {'callable' if tensor.whole else ''} {'steady' if tensor.steady else ''}"
    return Part(tensor.name, _kind(tensor), 0, size_bytes, class_, tensor.whole, tensor.steady)


def _kind(local: torch.Tensor | _Described) -> str:
    return f"{dtype_name(local.dtype)} {list(local.shape)} {local.device.type}"
