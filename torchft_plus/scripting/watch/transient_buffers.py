"""Gives all groups the same non-persistent buffers, as torch's DDP does, and reports those that differ anyway.

They count for the digest of step 0, and a joiner receives them. Those that a step writes are reduced between the groups by
``WrittenBuffers``, and between the ranks of a group here. The others seem to be constants, so the groups only compare
their checksums in a few steps.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import xxhash

from lighthouse.common.reservations import Code, Reservation, warning_fields
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.reduce.backward import current_task
from torchft_plus.core.reduce.contribution import BufferRole
from torchft_plus.core.reduce.model_buffers import BufferPlace
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.core.reduce.written_buffers import WrittenBuffers
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.composite import version_of
from torchft_plus.core.state.model.memory import (
    contiguous_local,
    dtype_by_name,
    dtype_name,
    is_expanded,
    local_tensor,
    memory_of,
)
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.core.state.model.transient_source import NAME, TransientSource
from torchft_plus.core.state.model.watched_buffer import Kind, WatchedBuffer

logger = logging.getLogger(__name__)

_ASKS, _HOLDS, _WROTE = "compare buffers", "buffer ", "wrote buffer "
_RESERVATION = Reservation(Code.BUFFERS_DIFFER, "non-persistent buffers differed between the groups")
_LOOK_EVERY = 16
"""Steps between two looks at the version counters."""


class TransientBuffers(StepObserver):
    """Follows the non-persistent buffers of the wrapped models.

    Those that a step does not send are compared after a process's first contribution, after a buffer has been written or
    replaced, and, because a write through ``.data`` leaves no trace, in steps whose number is a power of two. Only rank 0
    of each group takes part in that.

    Args:
        manager: this rank's Manager.
        places: the buffers, to which the wrappers add theirs.
        are_replicas: returns whether the ranks of this group hold copies of one model.
    """

    stage = Stage.SCRIPT

    def __init__(
        self, manager: Manager, places: Sequence[BufferPlace], are_replicas: Callable[[], bool]
    ) -> None:
        self._manager, self._places = manager, places
        self._are_replicas = are_replicas
        self._source = TransientSource()
        self._models: list[WrittenBuffers] = []
        self._compared: dict[int, torch.Size] = {}
        """The initial shape of each buffer that is still compared, by its index in ``places``."""
        self._marks: list[tuple[int, int]] | None = None
        """The address and version of those buffers when this process last asked for a comparison."""
        self._is_asked = False

    def attached(self, reduction: AttachedReduction) -> None:
        state = self._manager.state
        if self._places and NAME not in state.sources:  # An autosave is loaded before ``first_start``.
            state._add(self._source)  # pyright: ignore[reportPrivateUsage]
        if isinstance(reduction, GradientReducer) and (written := reduction._written).buffers:  # pyright: ignore[reportPrivateUsage]
            self._models.append(written)
            self._source.add_model(written.buffers, written.device)
            attributes_of(state).watched_buffers += written.buffers

    def first_start(self) -> None:
        state = self._manager.state
        if not self._places or self._manager.windowed:
            return
        distinct = {place.identity(): index for index, place in reversed(list(enumerate(self._places)))}
        found = {str(index): self._tensor(index) for index in sorted(distinct.values())}
        tensors = {name: tensor for name, tensor in found.items() if tensor is not None}
        # The others are registered already, or are views of registered tensors.
        tensors = {name: tensors[name] for name in state.missing(tensors.items())}
        self._source.training_begins(tensors)
        own = {tensor.data_ptr() for tensor in tensors.values()}
        for buffer in attributes_of(state).watched_buffers:
            tensor = buffer.tensor()
            if tensor is None or (
                type(tensor) is torch.Tensor and (not tensor.numel() or tensor.data_ptr() in own)
            ):
                buffer.watch()
        self._compared = {int(name): tensor.shape for name, tensor in tensors.items()}

    def initial_digest(self) -> str:
        if not self._compared or current_task() != -1:  # Within a backward, a forward may have changed them.
            return ""
        return xxhash.xxh3_64_hexdigest("".join(map(_checksum, self._present().values())).encode())

    def notes(self) -> Mapping[str, float]:
        notes: dict[str, float] = {}
        for number, model in enumerate(self._models):
            for index, buffer in model.written().items():
                if (kind := buffer.kind) is not None:
                    write = [number, index, dtype_name(kind[0]), kind[1], buffer.is_restorable]
                    notes[_WROTE + json.dumps(write)] = 1.0
        if not self._compared or self._manager.ranks.rank:
            return notes
        step = self._manager.current_step()
        if self._marks is None or (step % _LOOK_EVERY == 0 and self._marks != self._look()):
            notes[_ASKS] = 1.0
        if self._is_asked or step.bit_count() == 1:
            watched = attributes_of(self._manager.state).watched_buffers
            written = {buffer.place for buffer in watched if buffer.is_written}
            for index, tensor in self._present().items():
                if (id(self._places[index].owner), self._places[index].key) not in written:
                    notes[f"{_HOLDS}{index} {_checksum(tensor)}"] = 1.0
        return notes

    def step_finished(self, outcome: StepOutcome) -> None:
        for model in self._models:
            for buffer in model.buffers:
                buffer.step_ended(outcome.contributed)
                buffer.is_current &= not outcome.refused

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        writes = [json.loads(name.removeprefix(_WROTE)) for name in sorted(notes) if name.startswith(_WROTE)]
        if writes:
            self._take_writes(writes)
        if not self._compared or self._manager.ranks.rank:
            return
        self._is_asked = _ASKS in notes
        if self._is_asked and outcome.contributed:
            self._marks = self._look()
        variants = Counter(int(name.split()[1]) for name in notes if name.startswith(_HOLDS))
        if differing := [index for index in self._compared if variants[index] > 1]:
            self._report(differing)

    def _take_writes(self, writes: Sequence[list[Any]]) -> None:
        """Follow what the ranks of all contributors have written. Every rank of the job has the same list."""
        kinds = {(number, index, dtype, tuple(shape)) for number, index, dtype, shape, _ in writes}
        variants = Counter(kind[:2] for kind in kinds)
        unrestorable = {(number, index) for number, index, *_, is_restorable in writes if not is_restorable}
        for number, index, dtype, shape in sorted(kinds):
            model = self._models[number]
            buffer = model.buffers[index]
            if variants[number, index] > 1:
                buffer.leave_alone()
                continue
            buffer.is_current = True
            buffer.is_state |= (number, index) not in unrestorable
            if self._manager.ranks.size > 1 and self._are_replicas():
                self._combine_ranks(buffer, (dtype_by_name(dtype), shape), model.device)

    def _combine_ranks(self, buffer: WatchedBuffer, kind: Kind, device: torch.device) -> None:
        """Give this group's ranks one value, as ``GroupRanks`` does for a persistent buffer. A collective."""
        ranks = self._manager.ranks
        tensor = buffer.tensor() if buffer.kind == kind else None
        if ranks.collectives().on_any_rank([tensor is None], device)[0] or tensor is None:
            buffer.leave_alone()  # Only some ranks have resized it.
            return
        value = tensor.detach().clone()
        assert ranks.reducer is not None
        if ranks.reducer.contribution.buffers is BufferRole.AVERAGED:
            ranks.collectives().average([value], ranks.reducer.share)
        else:
            ranks.collectives().copy_from_first(value)
        buffer.put(value, device)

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
