"""Gives all groups the same non-persistent buffers, as torch's DDP does, and reports those that differ anyway.

They count for the digest of step 0, and a joiner receives them. No step sends or restores them: most are constants, and
the others may be caches whose module remembers what they hold. Instead, the groups compare checksums in a few steps.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Sequence

import torch
import xxhash

from lighthouse.common.reservations import Code, Reservation, warning_fields
from torchft_plus.manager.job.observers import StepObserver
from torchft_plus.manager.job.services import job_of
from torchft_plus.manager.manager import Manager
from torchft_plus.manager.training.outcome import StepOutcome
from torchft_plus.reduce.backward import current_task
from torchft_plus.reduce.model_buffers import BufferPlace
from torchft_plus.state.errors import StateError
from torchft_plus.state.model.composite import version_of
from torchft_plus.state.model.memory import contiguous_local, is_expanded, local_tensor, memory_of
from torchft_plus.state.model.transient_source import NAME, TransientSource

logger = logging.getLogger(__name__)

_ASKS, _HOLDS = "compare buffers", "buffer "
_RESERVATION = Reservation(Code.BUFFERS_DIFFER, "non-persistent buffers differed between the groups")
_LOOK_EVERY = 16
"""Steps between two looks at the version counters."""


class TransientBuffers(StepObserver):
    """Follows the non-persistent buffers of the wrapped models.

    They are compared after a process's first contribution, after a buffer has been written or replaced, and, because a
    write through ``.data`` leaves no trace, in steps whose number is a power of two. Only rank 0 of each group takes part.

    Args:
        manager: this rank's Manager.
        places: the buffers, to which the wrappers add theirs.
    """

    def __init__(self, manager: Manager, places: Sequence[BufferPlace]) -> None:
        self._manager, self._places = manager, places
        self._compared: dict[int, torch.Size] = {}
        """The initial shape of each buffer that is still compared, by its index in ``places``."""
        self._marks: list[tuple[int, int]] | None = None
        """The address and version of those buffers when this process last asked for a comparison."""
        self._is_asked = False

    def first_start(self) -> None:
        state = self._manager.state
        if not self._places or self._manager.windowed or NAME in state.sources:
            return
        distinct = {place.identity(): index for index, place in reversed(list(enumerate(self._places)))}
        found = {str(index): self._tensor(index) for index in sorted(distinct.values())}
        tensors = {name: tensor for name, tensor in found.items() if tensor is not None}
        # The others are registered already, or are views of registered tensors.
        tensors = {name: tensors[name] for name in state.missing(tensors.items())}
        state._add(TransientSource(tensors))  # pyright: ignore[reportPrivateUsage]
        self._compared = {int(name): tensor.shape for name, tensor in tensors.items()}

    def initial_digest(self) -> str:
        if not self._compared or current_task() != -1:  # Within a backward, a forward may have changed them.
            return ""
        return xxhash.xxh3_64_hexdigest("".join(map(_checksum, self._present().values())).encode())

    def notes(self) -> Mapping[str, float]:
        if not self._compared or self._manager.ranks.rank:
            return {}
        notes, step = dict[str, float](), self._manager.current_step()
        if self._marks is None or (step % _LOOK_EVERY == 0 and self._marks != self._look()):
            notes[_ASKS] = 1.0
        if self._is_asked or step.bit_count() == 1:
            notes |= {
                f"{_HOLDS}{index} {_checksum(tensor)}": 1.0 for index, tensor in self._present().items()
            }
        return notes

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        if not self._compared or self._manager.ranks.rank:
            return
        self._is_asked = _ASKS in notes
        if self._is_asked and outcome.contributed:
            self._marks = self._look()
        variants = Counter(int(name.split()[1]) for name in notes if name.startswith(_HOLDS))
        if differing := [index for index in self._compared if variants[index] > 1]:
            self._report(differing)

    def _report(self, differing: Sequence[int]) -> None:
        for index in differing:
            del self._compared[index]
        others = f" (and {len(differing) - 1} others)" if len(differing) > 1 else ""
        text = (
            f"the non-persistent buffer {self._places[differing[0]].name!r}{others} differs between the groups, whereas DDP "
            "gives all ranks that of rank 0. If the result depends on it, register it with persistent=True. If it is "
            "scratch space, make it a plain attribute"
        )
        logger.warning("%s", text)
        job_of(self._manager).emit("warning", **warning_fields(text, _RESERVATION))

    def _look(self) -> list[tuple[int, int]]:
        return [(tensor.data_ptr(), version_of(tensor)) for tensor in self._present().values()]

    def _present(self) -> dict[int, torch.Tensor]:
        """Return the compared buffers. One that has changed its shape is a cache, and is left alone from then on."""
        present = {
            index: tensor
            for index, shape in self._compared.items()
            if (tensor := self._tensor(index)) is not None and tensor.shape == shape
        }
        self._compared = {index: tensor.shape for index, tensor in present.items()}
        return present

    def _tensor(self, index: int) -> torch.Tensor | None:
        """Return the buffer's local part, or None if it has no bytes that could be received."""
        place = self._places[index]
        try:
            tensor = place.tensor()
            local = None if tensor is None else local_tensor(tensor, place.name)
        except (StateError, ValueError, RuntimeError):  # The last two are those of an uninitialized buffer.
            return None
        return None if local is None or is_expanded(local) or not local.numel() else local


def _checksum(tensor: torch.Tensor) -> str:
    return xxhash.xxh3_64_hexdigest(memory_of(contiguous_local(tensor, "a buffer").cpu()))
