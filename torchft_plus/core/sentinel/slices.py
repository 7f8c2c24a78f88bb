"""Decides which part of the state is digested after each commit. Pure: depends only on the layout and the head."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import xxhash

from torchft_plus.core.config.options import MAX_DIGEST_EVERY

DEFAULT_SLICES = 8
"""A bit that flips just after its slice was digested waits this many steps. That digest is compared in the next vote,
or in the one after if it is late, so a flip is found within ten steps."""
MAX_SLICES = MAX_DIGEST_EVERY


@dataclass(frozen=True, slots=True)
class Part:
    """A named tensor, or a range of its bytes."""

    name: str
    kind: str
    """Dtype, shape and device's type."""
    start: int
    end: int
    class_: str
    """Only parts of the same class are digested together."""
    whole: bool = False
    """True if the part can only be read together with its neighbours, so their unit is never split."""

    steady: bool = True
    """True if only an update changes the part. Otherwise a forward pass may."""

    @property
    def on_host(self) -> bool:
        """Whether the part is in host memory. Its class begins with the type of its device."""
        return self.class_.startswith("cpu")

    @property
    def place(self) -> str:
        """The name, with the byte offset if the part is not the start of its tensor."""
        return self.name if not self.start else f"{self.name} from byte {self.start} on"

    @property
    def size_bytes(self) -> int:
        """Size of the part."""
        return self.end - self.start


@dataclass(frozen=True, slots=True)
class Layout:
    """The state, cut into units that are digested as a whole, in order."""

    units: tuple[tuple[Part, ...], ...]
    digest: int
    """Digest of all names, kinds and cuts. Only digests with the same layout are compared."""

    @property
    def size_bytes(self) -> int:
        """Size of all parts."""
        return sum(part.size_bytes for unit in self.units for part in unit)


def cut(parts: Sequence[Part], unit_bytes: int) -> Layout:
    """Cut a state into units of at most ``unit_bytes``, splitting large parts and merging neighbours of one class.

    Args:
        parts: Whole tensors, in the same order on all groups.
        unit_bytes: A multiple of 8.
    """
    units: list[tuple[Part, ...]] = []
    open_unit: list[Part] = []
    size_bytes = 0
    for part in (piece for whole in parts for piece in _divided(whole, unit_bytes)):
        size_bytes += part.size_bytes
        full = size_bytes > unit_bytes and not part.whole
        if open_unit and (full or open_unit[-1].class_ != part.class_):
            units.append(tuple(open_unit))
            open_unit = []
            size_bytes = part.size_bytes
        open_unit.append(part)
    if open_unit:
        units.append(tuple(open_unit))
    state = xxhash.xxh3_64()
    for number, unit in enumerate(units):
        for part in unit:
            state.update(f"{number}\0{part.name}\0{part.kind}\0{part.start}\0{part.end}\0".encode())
    return Layout(tuple(units), state.intdigest())


def _divided(part: Part, unit_bytes: int) -> list[Part]:
    if part.whole or part.size_bytes <= unit_bytes:
        return [part]
    return [
        replace(part, start=start, end=min(part.end, start + unit_bytes))
        for start in range(part.start, part.end, unit_bytes)
    ]


def slice_of(step: int, slices: int) -> int:
    """Return the slice to digest after the commit of ``step``. It depends on no local counter, so all groups agree."""
    return step % slices


def units_of(layout: Layout, slice_: int, slices: int) -> list[int]:
    """Return the numbers of the units in a slice. With more slices than units, some slices are empty."""
    count = len(layout.units)
    first = -(-slice_ * count // slices)
    last = -(-(slice_ + 1) * count // slices)
    return list(range(first, last))


def agreed_slices(proposals: Sequence[int]) -> int:
    """Return the largest proposal. 0 means that nothing is digested."""
    return max(proposals, default=0)
