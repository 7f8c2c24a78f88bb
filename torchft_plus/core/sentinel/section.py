"""Reads the same parts of the state again and again, without looking each tensor up by its name."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Sequence
from itertools import batched, chain, groupby
from operator import add, attrgetter

import torch

from torchft_plus.core.sentinel.shared import Bytes, SharedState
from torchft_plus.core.sentinel.slices import Layout, Part, units_of
from torchft_plus.core.state.model.batched_sums import SumPlan, batched_sums, has_kernel
from torchft_plus.core.state.model.composite import local_of
from torchft_plus.core.state.model.digest import WORD_BYTES
from torchft_plus.core.state.model.memory import is_plain_memory

_UNITS_AT_ONCE = 16
"""Tensors that are not contiguous are copied, so only this many units are looked up together."""


class OutdatedLayout(LookupError):
    """A tensor was removed or resized since the layout was computed."""


class Section:
    """The units of a slice that have the same class. It keeps no tensor alive.

    Where the sources can list their tensors, it reads the parts by address. Each time it first checks that the sources
    still hold the same tensors, and takes their current addresses.
    """

    def __init__(self, shared: SharedState, units: Sequence[tuple[Part, ...]]) -> None:
        self._shared = shared
        self._units = units
        self.parts = tuple(chain.from_iterable(units))
        self.steady = self.parts[0].steady
        self.on_host = self.parts[0].on_host
        self._starts = [part.start for part in self.parts]
        self._sizes = [part.size_bytes for part in self.parts]
        self.size_bytes = sum(self._sizes)
        self._held = shared.lookup([part.name for part in self.parts])
        self._memory: object = None
        """The description of the tensors' memory for which ``_addresses`` and ``_plan`` were computed."""
        self._addresses: list[int] | None = None
        self._plan: SumPlan | None = None

    def pieces(self) -> list[Bytes]:
        """Look up the bytes of all parts by name.

        Raises:
            OutdatedLayout: As do the other methods.
        """
        return self._find(self.parts)

    def host_bytes(self) -> bytes:
        """Return a copy of all parts, which are on the host."""
        tensors = self._locate()
        if tensors is None or self._addresses is None:
            return b"".join(piece.data.numpy().data for piece in self.pieces())
        return b"".join(map(ctypes.string_at, self._addresses, self._sizes))

    def device_sums(self) -> list[torch.Tensor]:
        """Queue the ``chunk_sums`` of all parts, which are on accelerators. Return tensors that have them in order."""
        tensors = self._locate()
        if tensors is None or self._addresses is None or not has_kernel(tensors[0].device):
            return list(self._sums_by_name())
        if self._plan is None:
            self._plan = SumPlan(tensors[0].device, self._addresses, self._sizes)
        return [self._plan.run()]

    def _locate(self) -> list[torch.Tensor] | None:
        """Update ``_addresses``, and return the tensor of each part. None if they must be looked up by name."""
        held = self._held()
        if held is None:
            return None
        tensors = list(map(local_of, held))
        starts = list(map(torch.Tensor.data_ptr, tensors))
        memory = (
            starts,
            list(map(attrgetter("nbytes"), tensors)),
            list(map(torch.Tensor.is_contiguous, tensors)),
        )
        if memory != self._memory:
            self._memory = memory
            self._plan = None
            self._addresses = list(map(add, starts, self._starts)) if self._is_readable(tensors) else None
        return tensors

    def _is_readable(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Return whether each part is a range of existing memory on one device, which the kernel can read in words."""
        device = tensors[0].device
        return (device.type == "cpu") == self.on_host and all(
            tensor.device == device
            and is_plain_memory(tensor)
            and part.end <= tensor.nbytes
            # A framework may free a tensor's storage between its uses.
            and tensor.storage_offset() * tensor.itemsize + part.end <= tensor.untyped_storage().nbytes()
            and (self.on_host or tensor.data_ptr() % WORD_BYTES == 0)
            for tensor, part in zip(tensors, self.parts, strict=True)
        )

    def _sums_by_name(self) -> Iterator[torch.Tensor]:
        for units in batched(self._units, _UNITS_AT_ONCE):
            data = [piece.data for piece in self._find(tuple(chain.from_iterable(units)))]
            for _, neighbours in groupby(data, attrgetter("device")):
                yield batched_sums(list(neighbours))

    def _find(self, parts: tuple[Part, ...]) -> list[Bytes]:
        found = self._shared.find(parts)
        if found is None:
            raise OutdatedLayout(f"{parts[0].name!r} or a neighbour was removed or resized")
        return found


def sections_of(shared: SharedState, layout: Layout, slice_: int, slices: int) -> list[Section]:
    """Return the sections of one slice of ``layout``, which is the current one of ``shared``."""
    units = [layout.units[number] for number in units_of(layout, slice_, slices)]
    return [Section(shared, list(alike)) for _, alike in groupby(units, lambda unit: unit[0].class_)]
