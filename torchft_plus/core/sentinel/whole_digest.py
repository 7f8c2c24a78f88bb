"""Digests of one rank's whole shared state, by which a group is verified after a replay (rule M15).

Only this check also compares the modules' changed attributes, because a joiner may have skipped a hook, and the state
that a trainer saves, because it may follow the weights. Groups may differ in both, so no other digest includes them.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from itertools import groupby

import torch
import xxhash

from lighthouse.common.messages import Head
from torchft_plus.core.sentinel.decision import LAYOUT
from torchft_plus.core.sentinel.options import compared_optimizers, option_values
from torchft_plus.core.sentinel.shared import SharedState
from torchft_plus.core.sentinel.slices import Part
from torchft_plus.core.state.model.batched_sums import batched_sums, chunks_in
from torchft_plus.core.state.model.digest import combine, digests_from_sums, host_digest
from torchft_plus.core.state.model.registry import StateRegistry, attributes_of

logger = logging.getLogger(__name__)

ATTRIBUTES = "attributes of the modules"

Digest = int | torch.Tensor
"""A digest, or the ``chunk_sums`` of a part on an accelerator, which are read only when a check needs them."""


class WholeDigest:
    """Digests the state of a head in two parts, on the training thread.

    Whether a check comes is known only at the end of the step. So the boundary digests only what a step may change before
    its update (plain values, buffers, weights that the loop perturbs), and the bulk is digested when a check asks for it.
    """

    def __init__(self, registry: StateRegistry) -> None:
        self._registry = registry
        self._shared = SharedState(registry)
        self.reset()

    def reset(self) -> None:
        """Forget the last boundary."""
        self._head: Head | None = None
        self._digests: dict[str, list[Digest]] = {}
        self._later: list[tuple[Part, ...]] = []

    def step_begins(self, head: Head, at_once: bool = False) -> None:
        """Digest the boundary of ``head``, before the forward pass. A second call for the same head does nothing.

        ``at_once`` digests everything now, so that no write within the step is mistaken for a difference. That is for a
        trial (M17), where a difference ends the group. So only other checks include the modules' changed attributes,
        which show whether a joiner has missed a hook while it was catching up.
        """
        if head == self._head:
            return
        self.reset()
        self._head = head
        try:
            self._digest_boundary(at_once)
        except Exception as error:  # noqa: BLE001 - a user's callable; the joiner then fetches without a replay
            self._fail(error)
        finally:
            self._shared.forget_fresh()

    def digests(self, head: Head, limit: int) -> dict[str, int]:
        """Return digests by name, or nothing if the boundary of ``head`` was missed. Call it before the update.

        With more than ``limit`` parts, neighbours share one digest.
        """
        if head != self._head:
            return {}
        try:
            later = self._later
            self._later = []
            for unit in later:
                self._digest(unit)
            self._read_devices()
        except Exception as error:  # noqa: BLE001 - as above
            self._fail(error)
        finally:
            self._shared.forget_fresh()
        names = list(self._digests)
        size = max(1, -(-len(names) // limit))
        chunks = [names[start : start + size] for start in range(0, len(names), size)]
        return {
            chunk[0] if len(chunk) == 1 else f"{chunk[0]} to {chunk[-1]}": self._combined(chunk)
            for chunk in chunks
        }

    def _digest_boundary(self, at_once: bool) -> None:
        layout = self._shared.lay_out()
        moving = self._registry.movement.within_step
        self._digests = {part.name: [] for unit in layout.units for part in unit}
        for unit in layout.units:
            if not at_once and all(
                part.steady and not part.whole and part.name not in moving for part in unit
            ):
                self._later.append(unit)
            else:
                self._digest(unit)
        optimizers = compared_optimizers(self._registry.sources)
        for name, text in sorted(option_values(optimizers).items()):
            self._digests.setdefault(name, []).append(_of_text(text))
        if not at_once:
            attributes = attributes_of(self._registry).compared()
            if attributes:
                self._digests[ATTRIBUTES] = [_of_text(attributes)]
            for name, source in sorted(self._registry.sources.items()):
                if text := source.compared_after_replay():
                    self._digests[name] = [_of_text(text)]
        self._digests[LAYOUT] = [layout.digest]

    def _digest(self, unit: tuple[Part, ...]) -> None:
        found = self._shared.find(unit)
        if found is None:
            raise LookupError(f"{unit[0].name!r} or a neighbour was removed or resized within the step")
        for device, neighbours in groupby(found, lambda piece: piece.data.device):
            pieces = list(neighbours)
            data = [piece.data for piece in pieces]
            digests: Sequence[Digest]
            if device.type == "cpu":
                digests = [host_digest([one]) for one in data]
            else:
                digests = batched_sums(data).split_with_sizes([chunks_in(len(one)) for one in data])
            for piece, digest in zip(pieces, digests, strict=True):
                self._digests[piece.part.name].append(digest)

    def _read_devices(self) -> None:
        """Replace all chunk sums by their digests, with one read from each accelerator."""
        queued: dict[torch.device, list[tuple[list[Digest], int, torch.Tensor]]] = {}
        for digests in self._digests.values():
            for index, sums in enumerate(digests):
                if isinstance(sums, torch.Tensor):
                    queued.setdefault(sums.device, []).append((digests, index, sums))
        for places in queued.values():
            values = digests_from_sums([sums for _, _, sums in places])
            for (digests, index, _), value in zip(places, values, strict=True):
                digests[index] = value

    def _combined(self, names: Sequence[str]) -> int:
        digests = [int(digest) for name in names for digest in self._digests[name]]
        return combine([_of_text("\0".join(names)), *digests])

    def _fail(self, error: Exception) -> None:
        logger.warning("the state cannot be digested to verify a returning group: %r", error)
        self._digests = {}
        self._later = []


def _of_text(text: str) -> int:
    return xxhash.xxh3_64_intdigest(text.encode())
