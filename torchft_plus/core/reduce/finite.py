"""Looks for infinities and NaNs in gradients and measures them, in one pass and with one wait for each device."""

# torch's batched operations have private names.
# pyright: reportPrivateUsage=false

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Literal

import torch

from torchft_plus.core.reduce.local_tensors import by_kind
from torchft_plus.core.reduce.readback import Readback, read_scalars

SAMPLE_SIZE = 4096

type Extent = Literal["all", "sample"] | None
"""Which values are read on a CPU, or None for none. An accelerator reads all values for either word.

A sample is a few thousand evenly spaced values of each tensor. A non-finite loss or activation corrupts whole tensors, and
a full pass over all gradients takes 4 % of a step on a CPU.
"""


@dataclass(slots=True)
class Measures:
    """Scalars on the devices of some tensors, which may still be being computed."""

    norms: list[tuple[torch.Tensor, float]] = field(default_factory=list[tuple[torch.Tensor, float]])
    """The results of ``norm_of`` for parts of the tensors. A finite norm proves that the values which it has read are finite."""
    bounds: list[torch.Tensor] = field(default_factory=list[torch.Tensor])
    """Finite if and only if those values are finite that must be checked, and that no norm has read."""

    def include(self, other: Measures) -> None:
        """Add the measures of further tensors."""
        self.norms += other.norms
        self.bounds += other.bounds


def measure(tensors: Sequence[torch.Tensor], check: Extent, norm: Extent, factor: float = 1.0) -> Measures:
    """Queue what an ``Examination`` of ``tensors`` needs. On a GPU, that takes a few kernels for each dtype.

    Args:
        tensors: floating-point tensors of any shapes, dtypes and devices.
        check: the values that must be finite.
        norm: the values from which the norm is computed.
        factor: multiplies the norm.
    """
    found = Measures()
    for alike in by_kind(tensors):
        if not alike[0].is_cpu:
            found.norms.append((_joint_norm(alike), factor))
            continue
        if norm:
            parts = [norm_of(tensor, norm == "sample") for tensor in alike]
            found.norms += [(part, scale * factor) for part, scale in parts]
        if check and norm not in (check, "all"):
            found.bounds += [bound for tensor in alike for bound in _extremes(tensor, check == "sample")]
    return found


class Examination:
    """Says whether some tensors are finite, and what their norm is, once their ``Measures`` have been read.

    Args:
        measures: of the tensors.
        readback: reads them, together with whatever else it is given.
        checked: returns the tensors, for a second look if their norm is infinite. None if they need not be finite.
    """

    def __init__(
        self, measures: Measures, readback: Readback, checked: Callable[[], Sequence[torch.Tensor]] | None
    ) -> None:
        self._norms = readback.add([norm for norm, _ in measures.norms])
        self._factors = [factor for _, factor in measures.norms]
        self._bounds = readback.add(measures.bounds)
        self._checked = checked
        self._result: tuple[bool, float] | None = None

    def result(self) -> tuple[bool, float]:
        """Wait for the device, and return whether the tensors are finite, and their norm. A norm that is NaN becomes infinite."""
        if self._result is None:
            norms = self._norms()
            norm = math.hypot(*[norm * factor for norm, factor in zip(norms, self._factors, strict=True)])
            self._result = self._are_finite(norms), math.inf if math.isnan(norm) else norm
        return self._result

    def _are_finite(self, norms: Sequence[float]) -> bool:
        if self._checked is None:
            return True
        if not all(map(math.isfinite, self._bounds())) or any(map(math.isnan, norms)):
            return False
        if all(map(math.isfinite, norms)):
            return True
        # The squares of finite values can add up to infinity too, though never to NaN.
        bounds = [bound for tensor in self._checked() for bound in _extremes(tensor, sample=False)]
        return all(map(math.isfinite, read_scalars(bounds)))


def examine(tensors: Sequence[torch.Tensor]) -> tuple[bool, float]:
    """Return whether all values of ``tensors`` are finite, and their norm."""
    return Examination(measure(tensors, "all", "all"), Readback(), lambda: tensors).result()


def norm_of(tensor: torch.Tensor, sample: bool) -> tuple[torch.Tensor, float]:
    """Return a scalar on the tensor's device and a factor, whose product is the norm of ``tensor``.

    With ``sample``, the norm of a large tensor on a CPU is estimated from a sample of its values.
    """
    stride = _stride(tensor, sample and tensor.is_cpu)
    return torch.linalg.vector_norm(_every(tensor, stride), dtype=_norm_dtype(tensor)), math.sqrt(stride)  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]


@torch.no_grad()
def _joint_norm(alike: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the norm of tensors that have one device and one dtype."""
    if len(alike) > 1:
        alike = [torch.stack(torch._foreach_norm(list(alike), 2, _norm_dtype(alike[0])))]
    norm, _ = norm_of(alike[0], sample=False)
    return norm


def _norm_dtype(tensor: torch.Tensor) -> torch.dtype | None:
    return torch.float32 if tensor.dtype == torch.float16 else None  # The norm may exceed float16's range.


def _extremes(tensor: torch.Tensor, sample: bool) -> tuple[torch.Tensor, ...]:
    """Return the minimum and the maximum, which are finite only if all examined values are."""
    return tuple(torch.aminmax(_every(tensor, _stride(tensor, sample)))) if tensor.numel() else ()


def _stride(tensor: torch.Tensor, sample: bool) -> int:
    """Return the distance between the examined values, which is odd."""
    if sample and tensor.numel() > 2 * SAMPLE_SIZE:
        return (tensor.numel() // SAMPLE_SIZE) | 1
    return 1


def _every(tensor: torch.Tensor, stride: int) -> torch.Tensor:
    tensor = tensor.detach() if tensor.requires_grad else tensor
    return tensor.reshape(-1)[::stride] if stride > 1 else tensor
