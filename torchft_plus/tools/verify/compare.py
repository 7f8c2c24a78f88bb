"""Measures how the outputs of two runs differ. Pure."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal

import torch

Kind = Literal["missing", "extra", "tensor", "value", "curve", "points", "order"]
Curve = list[tuple[float, float]]
"""(step, value), in the order of logging."""

_CHUNK = 1 << 22
_TOLERANCE = 1e-6
_CURVE_TOLERANCE = 1e-5
_SMALL = 1e-2
"""A tensor below this share of its peers' size is measured against that share. Some hold nothing but rounding errors."""
_MOMENTS = ("exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "square_avg")


@dataclass(slots=True)
class Contents:
    """What a file holds."""

    values: dict[str, object] = field(default_factory=dict[str, object])
    """Tensors and plain values."""
    curves: dict[str, Curve] = field(default_factory=dict[str, Curve])
    is_log: bool = False
    """The file is appended to, so a process that is killed takes its buffered points along."""
    is_partial: bool = False
    """The file also has objects of which only the tensors could be read."""


@dataclass(frozen=True, slots=True)
class Difference:
    """One thing that is not equal in two runs."""

    file: str
    key: str
    kind: Kind
    text: str
    size: float = math.inf
    """The norm of the difference, relative to that of the values. Infinite if rounding cannot be the cause."""
    tolerance: float = 0.0
    """The size that a few rounding errors explain."""

    @property
    def family(self) -> str:
        """The optimizer's moment that this is, or an empty string."""
        return _family(self.key)


def compare_contents(
    file: str, ours: Contents, theirs: Contents, last_kill: float = -math.inf
) -> list[Difference]:
    """Return how ``theirs`` differs from ``ours``. Points of a log up to the step ``last_kill`` may be missing."""
    found = list(_compare_values(file, ours.values, theirs.values))
    for key in {**ours.curves, **theirs.curves}:
        curves = ours.curves.get(key, []), theirs.curves.get(key, [])
        found += _compare_curves(file, key, *curves, last_kill if ours.is_log else -math.inf)
    return found


def distance(ours: list[float], theirs: list[float], origin: list[float] | None = None) -> float:
    """Return the norm of ``ours - theirs``, relative to the distance of the farther one from ``origin`` (default: zero)."""
    start = torch.tensor(origin or 0.0, dtype=torch.float64)
    error, norm = _norms(*(torch.tensor(values, dtype=torch.float64) - start for values in (ours, theirs)))
    return _relative(error, norm)


def _compare_values(
    file: str, ours: Mapping[str, object], theirs: Mapping[str, object]
) -> Iterator[Difference]:
    measured: list[tuple[str, torch.Tensor, float, float]] = []
    reordered = _reordered(ours, theirs)
    for key in reordered:
        yield Difference(file, key, "order", "has the same names in another order", tolerance=math.inf)
    items = {item for keys in reordered.values() for item in keys}
    for key in (key for key in {**ours, **theirs} if key not in items):
        own = ours.get(key)
        other = theirs.get(key)
        if key not in ours or key not in theirs:
            yield Difference(file, key, "value", "is missing" if key in ours else "is new")
        elif isinstance(own, torch.Tensor) and isinstance(other, torch.Tensor):
            if (own.shape, own.dtype) != (other.shape, other.dtype):
                yield Difference(file, key, "tensor", f"is {_describe(other)} instead of {_describe(own)}")
            elif own.is_floating_point() or own.is_complex():
                measured.append((key, own, *_norms(own, other)))
            elif not torch.equal(own, other):
                text = (
                    f"is {other.item()} instead of {own.item()}" if own.numel() == 1 else "has other values"
                )
                yield Difference(file, key, "value" if own.numel() == 1 else "tensor", text)
        elif isinstance(own, float) and isinstance(other, float):
            if own != other and (size := distance([own], [other])):
                yield Difference(
                    file, key, "value", f"is {other:.8g} instead of {own:.8g}", size, _CURVE_TOLERANCE
                )
        elif type(own) is not type(other) or own != other:
            yield Difference(file, key, "value", f"is {_describe(other)} instead of {_describe(own)}")

    squares = defaultdict[str, float](float)
    counts = defaultdict[str, int](int)
    for key, tensor, _, norm in measured:
        if tensor.numel() > 1:  # A scalar is usually a count.
            squares[_family(key)] += norm * norm
            counts[_family(key)] += tensor.numel()
    for key, tensor, error, norm in measured:
        if error:
            peers = math.sqrt(squares[_family(key)] / max(1, counts[_family(key)]) * tensor.numel())
            size = _relative(error, max(norm, _SMALL * peers if tensor.numel() > 1 else 0.0))
            # A few values may have been rounded the other way.
            flips = 4 * torch.finfo(tensor.dtype).eps / math.sqrt(max(16, tensor.numel()))
            yield Difference(file, key, "tensor", f"differs by {_share(size)}", size, max(_TOLERANCE, flips))


def _reordered(ours: Mapping[str, object], theirs: Mapping[str, object]) -> dict[str, list[str]]:
    """Return the lists of distinct strings that differ only in their order, each with the keys of its items.

    They are Python sets, such as PEFT's ``target_modules``. Their order differs between processes, but two runs without
    kills may agree by chance.
    """
    lists = defaultdict[str, list[str]](list)
    for key in ours:
        name, _, place = key.rpartition(".")
        if name and place.isdigit():
            lists[name].append(key)

    def is_reordered(keys: list[str]) -> bool:
        own, other = ([values.get(key) for key in keys] for values in (ours, theirs))
        are_strings = all(isinstance(item, str) for item in (*own, *other))
        return are_strings and own != other and set(own) == set(other) and len(set(own)) == len(own)

    return {name: keys for name, keys in lists.items() if is_reordered(keys)}


def _compare_curves(
    file: str, key: str, ours: Curve, theirs: Curve, last_kill: float
) -> Iterator[Difference]:
    expected = _by_step(ours)
    logged = _by_step(theirs)
    if extra := [step for step in logged if step not in expected]:
        yield Difference(file, key, "points", f"has {len(extra)} new points, the first at step {extra[0]:g}")
    if missing := [step for step in expected if len(logged.get(step, ())) < len(expected[step])]:
        text = f"lacks {len(missing)} of {len(expected)} points, the first at step {missing[0]:g}"
        yield Difference(file, key, "points", text, tolerance=math.inf if max(missing) <= last_kill else 0.0)
    pairs: list[tuple[float, float, float]] = []
    for step, values in logged.items():
        if step in expected:
            for place, value in enumerate(values):
                # A point may be logged again, or be the only one left of several at its step.
                is_aligned = len(values) == len(expected[step])
                reference = (
                    expected[step][place] if is_aligned else min(expected[step], key=lambda x: abs(x - value))
                )
                pairs.append(
                    (step, reference, reference if _differ_in_last_digit(reference, value) else value)
                )
    if size := distance([reference for _, reference, _ in pairs], [other for _, _, other in pairs]):
        step, reference, other = max(
            pairs, key=lambda pair: _norms(*torch.tensor(pair[1:], dtype=torch.float64))[0]
        )
        text = f"is {other:.8g} instead of {reference:.8g} at step {step:g}"
        yield Difference(file, key, "curve", text, size, _CURVE_TOLERANCE)


def _by_step(curve: Curve) -> dict[float, list[float]]:
    points: dict[float, list[float]] = {}
    for step, value in curve:
        points.setdefault(step, []).append(value)
    return points


def _differ_in_last_digit(first: float, other: float) -> bool:
    """Loggers round, which can turn a rounding error into one unit of the third to sixth decimal place."""
    for digits in range(3, 7):
        if round(first, digits) == first and round(other, digits) == other:
            return abs(first - other) < min(1.5 * 10.0**-digits, 0.01 * abs(first))
    return False


def _norms(ours: torch.Tensor, theirs: torch.Tensor) -> tuple[float, float]:
    """Return the norm of the difference and the larger norm. Values that are not finite must be equal."""
    sums = [0.0, 0.0, 0.0]
    wide = torch.complex128 if ours.is_complex() else torch.float64
    for pieces in zip(ours.reshape(-1).split(_CHUNK), theirs.reshape(-1).split(_CHUNK), strict=True):
        own, other = (piece.to(wide) for piece in pieces)
        if not (finite := own.isfinite() & other.isfinite()).all():
            if not ((own == other) | (own.isnan() & other.isnan()) | finite).all():
                return math.inf, 1.0
            own = own[finite]
            other = other[finite]
        for place, values in enumerate((own - other, own, other)):
            sums[place] += float(values.abs().square().sum())
    return math.sqrt(sums[0]), math.sqrt(max(sums[1:]))


def _relative(error: float, norm: float) -> float:
    return error / norm if error else 0.0


def _family(key: str) -> str:
    return next((part for part in key.replace("/", ".").split(".") if part in _MOMENTS), "")


def _share(size: float) -> str:
    if size == math.inf:
        return "values that are not finite"
    return f"{100 * size:.0f} %" if size >= 0.02 else f"{size:.1e} of its norm"


def _describe(value: object) -> str:
    if isinstance(value, torch.Tensor):
        return f"a {str(value.dtype).removeprefix('torch.')} tensor of shape {list(value.shape)}"
    text = repr(value)
    return text if len(text) <= 80 else f"{text[:30]}...{text[-45:]}"
