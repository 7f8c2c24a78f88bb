"""Which part of the state is digested after which commit. Pure: a function of the state's layout and of the head alone."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import xxhash

COST_SHARE = 0.0005
"""Of a step's time that the digests may take: half of a thousandth. The other half is for what is said in every step."""
MAX_SLICES = 1 << 20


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
    """It can be had only together with its neighbours: their unit is not divided, whatever its size."""

    steady: bool = True
    """Nothing changes it between two updates; else a forward may."""

    @property
    def place(self) -> str:
        """Its name, with the range of bytes if it does not begin with the tensor."""
        return self.name if not self.start else f"{self.name} from byte {self.start} on"

    @property
    def size_bytes(self) -> int:
        """Its size."""
        return self.end - self.start


@dataclass(frozen=True, slots=True)
class Layout:
    """The state, cut into units that are digested as a whole, in order."""

    units: tuple[tuple[Part, ...], ...]
    digest: int
    """Of all names, kinds and cuts: only digests of the same layout are compared."""

    @property
    def size_bytes(self) -> int:
        """Size of all parts."""
        return sum(part.size_bytes for unit in self.units for part in unit)


def cut(parts: Sequence[Part], unit_bytes: int) -> Layout:
    """Cut a state into units of at most ``unit_bytes``: large parts are divided, neighbours of one class put together.

    Args:
        parts: whole tensors, in an order that is the same on all groups.
        unit_bytes: a multiple of 8.
    """
    units: list[tuple[Part, ...]] = []
    open_unit: list[Part] = []
    size_bytes = 0
    for part in (piece for whole in parts for piece in _divided(whole, unit_bytes)):
        size_bytes += part.size_bytes
        full = size_bytes > unit_bytes and not part.whole
        if open_unit and (full or open_unit[-1].class_ != part.class_):
            units.append(tuple(open_unit))
            open_unit, size_bytes = [], part.size_bytes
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
    """Which slice is digested after the commit of ``step``: of the head alone, never of a counter."""
    return step % slices


def units_of(layout: Layout, slice_: int, slices: int) -> list[int]:
    """Numbers of the units of a slice. With more slices than units some slices are empty."""
    count = len(layout.units)
    first = -(-slice_ * count // slices)
    last = -(-(slice_ + 1) * count // slices)
    return list(range(first, last))


def wanted_slices(cost_s: float, step_s: float) -> int:
    """Into how many slices to cut, so that the digests take at most ``COST_SHARE`` of the time.

    Args:
        cost_s: what it costs to digest all of the state once.
        step_s: median time of a step.
    """
    if step_s <= 0:
        return 1
    return max(1, min(MAX_SLICES, math.ceil(cost_s / (COST_SHARE * step_s))))


def agreed_slices(wishes: Sequence[int]) -> int:
    """Everyone takes the maximum; 0, without a wish, means that nothing is digested."""
    return max(wishes, default=0)
