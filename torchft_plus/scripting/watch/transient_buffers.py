"""Gives all groups the same non-persistent buffers, as torch's DDP does, and reports those that differ anyway.

They count for the digest of step 0, and a joiner receives them. Those that a step writes are reduced between the groups by
``WrittenBuffers``, and between the ranks of a group here. The others seem to be constants, so the groups only compare
their checksums in a few steps. One that differs is reduced from then on.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import torch
import xxhash

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.reduce.backward import current_task
from torchft_plus.core.reduce.contribution import BufferRole
from torchft_plus.core.reduce.reduction import AttachedReduction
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
from torchft_plus.core.state.model.registry import register_source
from torchft_plus.core.state.model.transient_source import NAME
from torchft_plus.scripting.watch.buffer_source import BufferSource
from torchft_plus.scripting.watch.tensor_inventory import Declarations
from torchft_plus.scripting.watch.watched_buffer import Kind, WatchedBuffer
from torchft_plus.scripting.watch.written_buffers import WrittenBuffers

logger = logging.getLogger(__name__)

_ASKS = "compare buffers"
_HOLDS = "buffer "
_WROTE = "wrote buffer "
_RESERVATION = Reservation(Code.BUFFERS_DIFFER, "non-persistent buffers differed between the groups")
_LOOK_EVERY = 16
"""Steps between two looks at the version counters."""


class _Write(NamedTuple):
    """A rank's note that the step has written a buffer."""

    name: str
    dtype: str
    shape: Sequence[int]
    is_restorable: bool


class TransientBuffers(StepObserver):
    """Follows the non-persistent buffers of the wrapped models.

    Those that a step does not send are compared after a process's first contribution, after a buffer has been written or
    replaced, and, because a write through ``.data`` leaves no trace, in steps whose number is a power of two. Only rank 0
    of each group takes part in that.

    Args:
        manager: this rank's Manager.
        declared: the wrappers add their buffers to it. Other groups may have different ones.
        are_replicas: returns whether the ranks of this group hold copies of one model.
    """

    stage = Stage.SCRIPT

    def __init__(self, manager: Manager, declared: Declarations, are_replicas: Callable[[], bool]) -> None:
        self._manager = manager
        self._declared = declared
        self._are_replicas = are_replicas
        self._source = BufferSource()
        self._models: list[WrittenBuffers] = []
        """Those that have any buffers."""
        self._compared: dict[str, torch.Size] = {}
        """The initial shape of each buffer that is still compared, by name."""
        self._marks: list[tuple[int, int]] | None = None
        """The address and version of those buffers when this process last asked for a comparison."""
        self._is_asked = False

    def attached(self, reduction: AttachedReduction) -> None:
        state = self._manager.state
        # An autosave is loaded before ``first_start``.
        if self._declared.transient and NAME not in state.sources:
            register_source(state, self._source)
        self._models = [model for model in self._declared.written if model.buffers]
        for model in self._models:
            self._source.add_model(model.buffers, model.device)

    def first_start(self) -> None:
        places = self._declared.transient
        if not places or self._manager.windowed:
            return
        first_names = {place.identity(): name for name, place in reversed(places.items())}
        found = {
            name: self._tensor(name)
            for name, place in places.items()
            if first_names[place.identity()] == name
        }
        tensors = {name: tensor for name, tensor in found.items() if tensor is not None}
        # The others are registered already, or are views of registered tensors.
        tensors = {name: tensors[name] for name in self._manager.state.missing(tensors.items())}
        self._source.training_begins(tensors)
        own = {tensor.data_ptr() for tensor in tensors.values()}
        for model in self._models:
            for buffer in model.buffers:
                tensor = buffer.tensor()
                if tensor is None or (
                    type(tensor) is torch.Tensor and (not tensor.numel() or tensor.data_ptr() in own)
                ):
                    buffer.watch()
        self._compared = {name: tensor.shape for name, tensor in tensors.items()}

    def initial_digest(self) -> str:
        if not self._compared or current_task() != -1:  # Within a backward, a forward may have changed them.
            return ""
        return xxhash.xxh3_64_hexdigest("".join(map(_checksum, self._present().values())).encode())

    def notes(self) -> Mapping[str, float]:
        notes: dict[str, float] = {}
        written: list[WatchedBuffer] = []
        for model in self._models:
            written += model.written()
        for buffer in written:
            if (kind := buffer.kind) is not None:
                write = _Write(buffer.name, dtype_name(kind[0]), kind[1], buffer.is_restorable)
                notes[_WROTE + json.dumps(write)] = 1.0
        if not self._compared or self._manager.ranks.rank:
            return notes
        step = self._manager.current_step()
        if self._marks is None or (step % _LOOK_EVERY == 0 and self._marks != self._look()):
            notes[_ASKS] = 1.0
        if self._is_asked or step.bit_count() == 1:
            reduced = {buffer.name for buffer in written}
            for name, tensor in self._present().items():
                if name not in reduced:
                    notes[f"{_HOLDS}{name} {_checksum(tensor)}"] = 1.0
        return notes

    def step_finished(self, outcome: StepOutcome) -> None:
        for model in self._models:
            for buffer in model.buffers:
                buffer.step_ended(outcome.contributed)
                buffer.is_current &= not outcome.refused

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        writes = [_Write(*json.loads(note.removeprefix(_WROTE))) for note in notes if note.startswith(_WROTE)]
        if writes:
            self._take_writes(writes)
        if not self._compared:
            return
        self._is_asked = _ASKS in notes
        if self._is_asked and outcome.contributed and not self._manager.ranks.rank:
            self._marks = self._look()
        variants = Counter(
            note.removeprefix(_HOLDS).rpartition(" ")[0] for note in notes if note.startswith(_HOLDS)
        )
        if differing := [name for name in self._compared if variants[name] > 1]:
            self._make_equal(differing)
            self._report(differing)

    def _take_writes(self, writes: Sequence[_Write]) -> None:
        """Follow what the ranks of all contributors have written. Every rank of the job has the same writes."""
        kinds: dict[str, set[Kind]] = {}
        for write in writes:
            kinds.setdefault(write.name, set()).add((dtype_by_name(write.dtype), tuple(write.shape)))
        unrestorable = {write.name for write in writes if not write.is_restorable}
        for model in self._models:
            for buffer in model.buffers:
                if buffer.name not in kinds:
                    continue
                kind, *other_kinds = kinds[buffer.name]
                if other_kinds:
                    buffer.leave_alone()
                    continue
                buffer.is_current = True
                buffer.is_state |= buffer.name not in unrestorable
                if self._manager.ranks.size > 1 and self._are_replicas():
                    self._combine_ranks(buffer, kind, model.device)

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

    def _make_equal(self, differing: Sequence[str]) -> None:
        """Stop comparing these buffers, and have the steps send them."""
        for name in differing:
            del self._compared[name]
        tensors = {self._declared.transient[name].identity() for name in differing}
        for model in self._models:
            for buffer in model.buffers:
                if id(buffer.tensor()) in tensors:
                    buffer.found_different()

    def _report(self, differing: Sequence[str]) -> None:
        if self._manager.ranks.rank:
            return
        first = self._declared.transient[differing[0]]
        others = f" (and {len(differing) - 1} others)" if len(differing) > 1 else ""
        text = (
            f"the non-persistent buffer {first.name!r}{others} has differed between the groups, whereas DDP "
            "gives all ranks that of rank 0. The next step makes it equal. If the result depends on it, register it with "
            "persistent=True. If it is scratch space, make it a plain attribute"
        )
        logger.warning("%s", text)
        job_of(self._manager).differences.report(_RESERVATION, text, is_trained=True)

    def _look(self) -> list[tuple[int, int]]:
        return [(tensor.data_ptr(), version_of(tensor)) for tensor in self._present().values()]

    def _present(self) -> dict[str, torch.Tensor]:
        """Return the compared buffers. One that has changed its shape is a cache, and is left alone from then on."""
        present = {
            name: tensor
            for name, shape in self._compared.items()
            if (tensor := self._tensor(name)) is not None and tensor.shape == shape
        }
        self._compared = {name: tensor.shape for name, tensor in present.items()}
        return present

    def _tensor(self, name: str) -> torch.Tensor | None:
        """Return the buffer's local part, or None if it has no bytes that could be received."""
        place = self._declared.transient[name]
        try:
            tensor = place.tensor()
            local = None if tensor is None else local_tensor(tensor, place.name)
        except (StateError, ValueError, RuntimeError):  # The last two are those of an uninitialized buffer.
            return None
        return None if local is None or is_expanded(local) or not local.numel() else local


def _checksum(tensor: torch.Tensor) -> str:
    return xxhash.xxh3_64_hexdigest(memory_of(contiguous_local(tensor, "a buffer").cpu()))
