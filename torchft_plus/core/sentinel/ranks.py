"""Compares the parameters that several ranks of one group hold copies of.

The comparison between groups pairs equal group ranks, so it misses ranks that differ in the same way in every group. Each
rank puts its digests into the names of the step's scalars, which are summed over all ranks. The sums count the ranks with
each digest, and every rank of every group reads the same counts.

Only parameters that should be equal are compared. In a partitioned model, these are the non-constant parameters that
started equal, so a shared trunk that nothing averages ends the run in its second step. Experts and pipeline stages are
exempt. A difference in only some groups is left to the sentinel, which can heal it. On accelerators, a difference in
what torch keeps equal is only a warning, because kernels need not be reproducible across devices. Under TorchTitan it
gives a warning and a ``divergence`` event, and with ``semi_sync_method`` ranks are not compared. Optimizer state is not
compared; a difference there reaches the parameters one step later.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
import xxhash
from torch.distributed.tensor import DTensor

from torchft_plus.core.sentinel.queued import QueuedDigests
from torchft_plus.core.state.model.digest import combine, plain
from torchft_plus.core.state.model.memory import local_tensor

PREFIX = "digest "
WHOLE_STEPS = (1, 2, 8)
"""All copies are compared after these steps, because a mistake in a script shows early."""


@dataclass(frozen=True, slots=True)
class Copy:
    """A tensor that has to be equal on some ranks."""

    name: str
    tensor: torch.Tensor
    peers: str
    """A key that is equal on exactly those ranks."""
    strict: bool = True
    """False if the copies depend on kernels that are not reproducible across devices, so the last bits may drift."""


Digests = dict[str, dict[str, int]]
"""Digests by peer label, then by tensor name."""


class RankComparison:
    """The comparison on one rank. All methods are for the training thread."""

    def __init__(self, copies: Sequence[Copy] = ()) -> None:
        self._copies: dict[str, list[Copy]] = {}
        for copy in sorted(copies, key=lambda copy: copy.name):
            label = f"{'=' if copy.strict else '~'}{xxhash.xxh3_64_hexdigest(copy.peers.encode())}"
            self._copies.setdefault(label, []).append(copy)
        self._taken: dict[str, tuple[list[Copy], QueuedDigests]] = {}

    def step_begins(self, step: int | None, slices: int) -> None:
        """Digest the slice that is due after ``step`` commits, unless ``step`` is None. Does not wait for the device."""
        self._taken = {}
        slices = 1 if step in WHOLE_STEPS else slices
        if not step or not slices:
            return
        for label, copies in self._copies.items():
            if due := copies[step % slices :: slices]:
                data = [plain(local_tensor(copy.tensor, copy.name)) for copy in due]
                self._taken[label] = due, QueuedDigests(data)

    def digests(self) -> Digests:
        """Return the digests taken when this step began."""
        return {
            label: {copy.name: digest for copy, digest in zip(copies, taken.read(), strict=True)}
            for label, (copies, taken) in self._taken.items()
        }

    def scalars(self) -> dict[str, float]:
        """Return the scalars that this rank adds to the step."""
        return {
            f"{PREFIX}{label} {combine(list(digests.values())):x}": 1.0
            for label, digests in self.digests().items()
        }

    def tolerate(self, labels: Sequence[str]) -> None:
        """Stop comparing the copies with these labels."""
        for label in labels:
            self._copies.pop(label, None)


def differ_in_every_group(scalars: Mapping[str, float], contributors: int) -> bool:
    """Return whether the counts fit ranks that differ alike in all groups.

    A difference in only some groups, such as a flipped bit, is left to the comparison between groups, which can heal it.
    """
    counts: dict[str, list[float]] = {}
    for name, count in scalars.items():
        if name.startswith(PREFIX):
            counts.setdefault(name.split()[1], []).append(count)
    return any(len(some) > 1 and not any(total % contributors for total in some) for some in counts.values())


def differences(ranks: Sequence[Digests]) -> dict[str, list[str]]:
    """Return the names of the tensors that differ among a group's ranks, by label."""
    seen: dict[tuple[str, str], set[int]] = {}
    for digests in ranks:
        for label, named in digests.items():
            for name, digest in named.items():
                seen.setdefault((label, name), set()).add(digest)
    found: dict[str, list[str]] = {}
    for (label, name), values in seen.items():
        if len(values) > 1:
            found.setdefault(label, []).append(name)
    return found


def replicas_of(tensor: DTensor) -> str:
    """Return the ranks that hold the same shard as this one, as text. It is empty if there are no others."""
    coordinate = tensor.device_mesh.get_coordinate()
    if coordinate is None:
        return ""
    places = zip(tensor.placements, coordinate, strict=True)
    ranks = tensor.device_mesh.mesh[
        tuple(slice(None) if placement.is_replicate() else at for placement, at in places)
    ]
    return str([int(rank) for rank in ranks.flatten()]) if ranks.numel() > 1 else ""


def is_strict(label: str) -> bool:
    """See ``Copy.strict``."""
    return label.startswith("=")
