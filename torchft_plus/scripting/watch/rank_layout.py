"""Pure functions that decide whether the plain tensors of a group's ranks are copies of one model or parts of it.

A DTensor says how it is placed, and a plain tensor does not. The evidence is what the ranks hold at the start, and whether
they exchange activations in the first step.

- Equal values are copies, unless the ranks exchange activations.
- Different seeds (all random parameters differ, no DTensors) are copies that take rank 0's values. If the ranks
  exchange activations, they are parts as long as no rank has used rank 0's values, as in a pipeline, and are otherwise
  rejected.
- Different values are parts if other trained parameters are equal or under torch's DDP, or if the ranks exchange
  activations. Other differences in values are rejected.
- Different names or shapes are parts.

An exchange is a send, a receive, an all-to-all, or a collective on floating-point tensors larger than a few metrics.
Scattering a batch does not count, nor does communication in the backward pass or inside torch's DDP, FSDP and
SyncBatchNorm. DTensor collectives count only if all parameters are plain and start with different values. A restarted
group takes the decision from the others.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple


class Held(NamedTuple):
    """A plain tensor of one rank, before the first step."""

    kind: str
    """Dtype and shape."""
    digest: str
    varied: bool
    """True if its elements are not all equal. Constants such as zero biases match across ranks in any layout."""
    trained: bool
    """True for a parameter of a wrapped model or of an optimizer."""
    frozen: bool


@dataclass(frozen=True, slots=True)
class RankReport:
    """A rank's report to the other ranks of its group."""

    tensors: dict[str, Held]
    """Plain tensors that the script has not declared rank-local, and that torch's DDP does not keep equal."""
    seed: int
    sharded: bool
    """The model also has DTensors."""
    declared: bool
    """True if the script has declared which tensors are rank-local."""
    beside_ddp: bool = False
    """Other parameters of the model are under torch's DDP."""


class Start(Enum):
    """How the ranks' parameters compare before the first step."""

    EQUAL = "equal"
    UNSEEDED = "unseeded"
    """The parameters differ like copies of one model that were initialized with different seeds."""
    OTHER_VALUES = "other values"
    OTHER_SHAPES = "other shapes"
    PARTLY_SHARED = "partly shared"
    """Some differ, and others are under torch's DDP or start equal. If the script does not keep those equal, the comparison
    between the ranks ends the run."""


def compare(reports: Sequence[RankReport]) -> tuple[Start, str]:
    """Classify the start, and name the first parameter that differs ("" if none does)."""
    trained = [
        {name: tensor for name, tensor in report.tensors.items() if tensor.trained} for report in reports
    ]
    for name in dict.fromkeys(name for tensors in trained for name in tensors):
        if len({tensors[name].kind if name in tensors else None for tensors in trained}) > 1:
            return Start.OTHER_SHAPES, name
    differ = [name for name in differing(reports) if name in trained[0]]
    if not differ:
        return Start.EQUAL, ""
    if all(report.declared for report in reports):
        return Start.UNSEEDED, differ[0]
    learned = {name for name, tensor in trained[0].items() if tensor.varied and not tensor.frozen}
    if reports[0].beside_ddp or learned - set(differ):
        return Start.PARTLY_SHARED, differ[0]
    by_seed = len({report.seed for report in reports}) > 1
    # FSDP and TP copy nothing at the start, so their scripts seed all ranks alike.
    return Start.UNSEEDED if by_seed and not reports[0].sharded else Start.OTHER_VALUES, differ[0]


def common(reports: Sequence[RankReport]) -> list[str]:
    """Names of the tensors that every rank has with the same dtype and shape, in rank 0's order."""
    return [
        name
        for name, first in reports[0].tensors.items()
        if all(name in report.tensors and report.tensors[name].kind == first.kind for report in reports)
    ]


def differing(reports: Sequence[RankReport]) -> list[str]:
    """Return the names in ``common`` whose values differ between ranks."""
    return [name for name in common(reports) if len({report.tensors[name].digest for report in reports}) > 1]


def twins(reports: Sequence[RankReport], rank: int, name: str) -> tuple[int, ...]:
    """The ranks on which a parameter starts with the same values as on ``rank``, unless those are constant."""
    own = reports[rank].tensors[name]
    if not own.varied:
        return (rank,)
    return tuple(number for number, report in enumerate(reports) if report.tensors.get(name) == own)
