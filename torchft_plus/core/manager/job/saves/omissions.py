"""Keeps tensors out of a checkpoint's file if a resumed rank has them anyway. Checksums decide, not declarations.

A *frozen* tensor still has the value that the script gave it. A *replicated* one is in the file of rank 0.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from torchft_plus.core.state.model.checksums import checksums_of
from torchft_plus.core.state.model.load_plan import parts_between
from torchft_plus.core.state.model.segments import Segment, gather
from torchft_plus.core.state.model.snapshot import Snapshot

_LEAST_FROZEN_BYTES = 16 << 10
"""Smaller tensors are always stored, because a script may create them at random."""


@dataclass(frozen=True, slots=True)
class Omissions:
    """The tensors of a state that its file lacks."""

    frozen: Mapping[str, str] = field(default_factory=dict[str, str])
    """The checksum of each, by name."""
    replicated: frozenset[str] = frozenset()

    def __bool__(self) -> bool:
        return bool(self.frozen or self.replicated)

    def __contains__(self, name: str) -> bool:
        return name in self.frozen or name in self.replicated


def checksums(tensors: Mapping[str, torch.Tensor]) -> dict[str, str]:
    """Return the checksum of each plain tensor."""
    found: dict[str, str] = {}
    for name, tensor in tensors.items():  # One by one, since a tensor that is not contiguous is copied.
        segment = Segment(0, 1, 0, tensor.nbytes, name, tensor.device.type, shared=True)
        found[name] = checksums_of([segment], [0], lambda _, tensor=tensor: gather([tensor]))[0]
    return found


def untrained(snapshot: Snapshot) -> dict[str, torch.Tensor]:
    """Return the tensors that may turn out to be frozen."""
    return {
        name: entry.local
        for name, entry in snapshot.entries
        if name.partition("/")[0] not in snapshot.trees
        and not entry.tensor.requires_grad
        and entry.local.nbytes >= _LEAST_FROZEN_BYTES
    }


def find_omissions(
    snapshot: Snapshot, at_start: Mapping[str, str], rank: int, exchange: Callable[[object], list[Any]] | None
) -> Omissions:
    """Return what this rank need not write.

    Args:
        snapshot: the state.
        at_start: the checksums of the ``untrained`` tensors as the script has built them.
        rank: this rank within its group.
        exchange: returns the values of all ranks, or None in a group of one.
    """
    now = checksums({name: tensor for name, tensor in untrained(snapshot).items() if name in at_start})
    frozen = {name: checksum for name, checksum in now.items() if checksum == at_start[name]}
    if exchange is None:
        return Omissions(frozen)
    whole = {
        name: entry.local
        for name, entry in snapshot.entries
        if entry.shared
        and entry.local.nbytes
        and name not in frozen
        and not isinstance(entry.tensor, DTensor)
    }
    own = checksums({name: tensor for name, tensor in whole.items() if name not in now})
    own |= {name: now[name] for name in whole.keys() & now.keys()}
    of_rank_0 = exchange(own if rank == 0 else None)[0]
    if rank == 0:
        return Omissions(frozen)
    return Omissions(frozen, frozenset(name for name in own if of_rank_0.get(name) == own[name]))


class Joined:
    """Byte tensors that can be sliced as if they were one, without a copy of the whole."""

    def __init__(self, parts: Iterable[torch.Tensor]) -> None:
        self._parts = list(parts)
        self._lengths = [len(part) for part in self._parts]
        self._starts = list(itertools.accumulate(self._lengths, initial=0))[:-1]

    def between(self, start: int, end: int) -> torch.Tensor:
        """Return the bytes ``[start, end)``."""
        found = parts_between(self._lengths, self._starts, start, end)
        pieces = [self._parts[index][first:last] for index, first, last in found]
        if len(pieces) == 1:
            return pieces[0]
        return torch.cat(
            [torch.empty(0, dtype=torch.uint8, device="cpu"), *(piece.cpu() for piece in pieces)]
        )
