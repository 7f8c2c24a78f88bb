"""The state that all replicas share, as named parts whose current bytes can be looked up."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import torch
import xxhash

from torchft_plus.core.sentinel.slices import Layout, Part, cut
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

    @property
    def at_once(self) -> bool:
        """Whether the part must be digested immediately, because it is temporary or a forward pass may change it."""
        return not self.part.steady


class _Described(NamedTuple):
    """All that the layout depends on, of one tensor."""

    name: str
    dtype: torch.dtype
    shape: torch.Size
    device: torch.device
    whole: bool
    steady: bool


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
        """The tensors seen by the last ``lay_out``. Valid until ``forget_fresh``."""
        self.layout: Layout | None = None
        self._last_cut: tuple[object, Layout] | None = None
        """The inputs and the result of the last ``cut``. The inputs rarely change."""

    def lay_out(self) -> Layout:
        """Compute the layout of everything registered. Plain values come first, then state behind callables.

        Raises:
            StateError: Registered state now holds a value that cannot be sent.
        """
        values: list[Part] = []
        tensors: list[_Described] = []
        self._fresh = {}
        on_host = True
        for name, source in sorted(self._registry.sources.items(), key=_order):
            captured = source.capture()
            data = _plain_values(name, source, captured)
            if data is not None:
                values.append(Part(VALUES + name, "values", 0, len(data), "cpu values", steady=False))
                self._fresh[VALUES + name] = data
            whole = isinstance(source, StateDictSource)
            for tensor_name, entry in sorted(captured.entries.items()):
                if entry.shared:
                    local = entry.local
                    on_host = on_host and local.is_cpu
                    steady = not entry.changes_in_forward
                    tensors.append(
                        _Described(tensor_name, local.dtype, local.shape, local.device, whole, steady)
                    )
                    self._fresh[tensor_name] = entry.tensor
            tensors += _option_tensors(name, source)
        unit_bytes = HOST_UNIT_BYTES if on_host else DEVICE_UNIT_BYTES
        inputs = (values, tensors, unit_bytes)
        if self._last_cut is None or self._last_cut[0] != inputs:
            self._last_cut = inputs, cut([*values, *map(_part, tensors)], unit_bytes)
        self.layout = self._last_cut[1]
        return self.layout

    def forget_fresh(self) -> None:
        """Drop the tensors seen by ``lay_out``, which may be replaced from now on."""
        self._fresh = {}

    def find(self, parts: tuple[Part, ...]) -> list[Bytes] | None:
        """Return the bytes of ``parts``, or None if one was removed or resized."""
        found: list[Bytes] = []
        captured: dict[str, Captured] = {}
        for part in parts:
            tensor = self._fresh.get(part.name)
            if tensor is None:
                tensor = self._look_up(part.name, captured)
            if tensor is None:
                return None
            local = local_tensor(tensor, part.name)
            data = plain(local)
            if data.numel() < part.end or (part.kind != "values" and _kind(local) != part.kind):
                return None
            found.append(Bytes(part, data[part.start : part.end], local))
        return found

    def _look_up(self, part: str, captured: dict[str, Captured]) -> torch.Tensor | None:
        if part.startswith(VALUES):
            name = part.removeprefix(VALUES)
            source = self._registry.sources.get(name)
            return None if source is None else _plain_values(name, source, source.capture())
        name = part.split("/")[0]
        source = self._registry.sources.get(name)
        if source is None:
            return self._option_tensor(*part.rpartition(" group ")[::2])
        tensor = source.find(part)
        if tensor is None:
            if name not in captured:
                captured[name] = source.capture()
            entry = captured[name].entries.get(part)
            tensor = None if entry is None else entry.tensor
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


def _order(item: tuple[str, StateSource]) -> tuple[bool, str]:
    """Sort callables first, so that the first slice can reuse the results that the layout has just read."""
    name, source = item
    return not isinstance(source, StateDictSource), name


def _part(tensor: _Described) -> Part:
    size_bytes = tensor.shape.numel() * tensor.dtype.itemsize
    class_ = f"{tensor.device.type} {'callable' if tensor.whole else ''} {'steady' if tensor.steady else ''}"
    return Part(tensor.name, _kind(tensor), 0, size_bytes, class_, tensor.whole, tensor.steady)


def _kind(local: torch.Tensor | _Described) -> str:
    return f"{dtype_name(local.dtype)} {list(local.shape)} {local.device.type}"
