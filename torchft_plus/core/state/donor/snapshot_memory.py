"""The memory behind a snapshot's tensors: the live training tensors at first, copies later. No sockets.

Just before the training thread modifies its tensors, the data that readers still need is copied and the rest is
released. Host tensors are copied into one block, at their offsets in the data, and another thread can do that ahead
of time. GPU tensors are copied there too, through a pinned ring, unless the GPU has enough free memory for the copies.

A script may modify its tensors earlier (SAM perturbs the weights within the step). Autograd's version counters
reveal this: a tensor whose counter advanced before it was copied is *lost*, and any piece of it sent in the
meantime is torn. The counters miss writes to ``tensor.data``, native code that writes through a pointer, and
operations that are still running.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from threading import Condition

import torch

from torchft_plus.core.device.threads import training_stream
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.composite import version_of
from torchft_plus.core.state.model.copies import batches, copy_on_device, copy_on_host, has_headroom, written
from torchft_plus.core.state.model.load_plan import parts_between
from torchft_plus.core.state.model.memory import is_plain_memory, lies_on_host
from torchft_plus.core.state.model.segments import Segment, gather
from torchft_plus.core.state.model.sources import CapturedTensor
from torchft_plus.core.state.model.staging import Bytes, Span, copy_through_ring, copy_to_pinned

_ACCELERATOR_BATCH_BYTES = 64 << 20
"""Enough to keep all buffers of the ring busy."""
IN_HAND_DEADLINE_S = 30
"""How long ``detach`` waits for the batch (at most 64 MiB, or one tensor) that ``copy_ahead`` is copying."""


@dataclass(frozen=True, slots=True)
class Piece:
    """Bytes that were looked up under the lock and are sent without it."""

    live: bool
    """True if some of the memory belongs to the live training tensors."""
    spans: tuple[Span, ...]
    written: tuple[torch.Event, ...] = ()
    """Events that complete once the accelerators have written the bytes."""
    tensors: tuple[int, ...] = ()
    """Indices of the live tensors that the piece was taken from."""


class SnapshotMemory:
    """The bytes of one snapshot. All methods except ``copy_ahead`` and ``detach`` require the lock ``changed``.

    Args:
        name: The snapshot's name, for messages.
        segments: The segments of the manifest. Below, a "tensor" is the memory of one segment.
        entries: The tensors and their names. Batches, and tensors that a forward may change, are copied immediately.
        needs: Returns whether a reader may still need bytes ``[start, end)`` of the data. Called with the lock
            held.
        changed: The store's lock.
        block: Memory for the copies, from ``PrefaultedMemory``. Ignored if its size does not match.
    """

    def __init__(
        self,
        name: str,
        segments: Sequence[Segment],
        entries: Sequence[tuple[str, CapturedTensor]],
        needs: Callable[[int, int], bool],
        changed: Condition,
        block: torch.Tensor | None = None,
    ) -> None:
        self.live = True
        """Whether the snapshot still refers to the memory of training tensors."""
        self.may_grow = True
        """Whether an optimizer may still allocate its state, for which copies on a GPU must leave room."""
        self.recurs = False
        """Whether such copies are made regularly. Those from a GPU then go to pinned memory, which torch reuses."""
        self._stays_on_device: bool | None = None
        """Whether the GPU has room for the copies. None until the first copy."""
        self._name = name
        self._segments = segments
        self._needs = needs
        self._changed = changed
        self._starts = [segment.offset for segment in segments]
        self._lengths = [segment.size_bytes for segment in segments]
        # For each segment, the training tensor's bytes, or their copy, or None if they were released or lost.
        self._memory: list[Bytes | None] = []
        # Whether each entry of ``_memory`` is a copy. Invariant: once ``live`` is False, all but the copies are None.
        self._copied: list[bool] = []
        self._guards: list[tuple[torch.Tensor, int]] = []
        """Each training tensor, and its version counter when this snapshot was captured."""
        self.lost: list[str] = []
        """Names of tensors that a reader needed and that were modified before they were copied."""
        for segment in segments:
            _, entry = entries[segment.first]
            self._guards.append((entry.local, version_of(entry.local)))
            data = gather([segment_entry.local for _, segment_entry in entries[segment.first : segment.last]])
            copied = segment.is_batch or not is_plain_memory(entry.local)
            if entry.changes_in_forward and not copied:
                data = data.clone()
                copied = True
            self._memory.append(Bytes(data))
            self._copied.append(copied)
        self._written = written(memory.tensor for memory in self._memory if memory is not None)
        self._uncopied: list[tuple[int, ...]] | None = None
        """Batches of tensors whose copy to host memory has not started. None until the first copy."""
        self._block = block if block is not None and len(block) == sum(self._lengths) else None
        """Address space for a copy of all data. Only the pages that were written or prefaulted use memory."""
        self._in_hand = False
        """Whether ``copy_ahead`` is copying a batch."""
        self._copied_bytes = 0

    def _live_tensors(self) -> dict[int, torch.Tensor]:
        """Return the tensors that are neither copied nor released, by index."""
        return {
            index: memory.tensor
            for index, memory in enumerate(self._memory)
            if memory is not None and not self._copied[index]
        }

    # --- reading ---

    def read(self, start: int, end: int, *, copy: bool) -> Piece:
        """Look up bytes ``[start, end)`` of the data.

        Args:
            start: Offset of the first byte.
            end: Offset after the last byte.
            copy: If False, the result may refer to memory that the training thread modifies while it is sent. The
                caller must then check ``is_intact`` afterwards.

        Raises:
            StateError: The bytes were released or lost.
        """
        spans: list[Span] = []
        tensors: list[int] = []
        for index, first, last in parts_between(self._lengths, self._starts, start, end):
            if self._memory[index] is not None and self._is_lost(index):
                self._lose(index)
            memory = self._memory[index]
            if memory is None:
                name = self._segments[index].name
                why = (
                    "was changed within the step"
                    if name in self.lost
                    else "was released when training continued"
                )
                raise StateError(f"tensor {name!r} of version {self._name} {why}")
            spans.append((memory, first, last))
            if not self._copied[index]:
                tensors.append(index)
        if copy:
            with training_stream():  # Only this stream is guaranteed to be ordered before the next update.
                for event in self._written:
                    event.wait()
                copies = [memory.tensor[first:last].clone() for memory, first, last in spans]
                done = written(copies)
            if any(self._is_lost(index) for index in tensors):
                raise StateError(f"a tensor of version {self._name} was changed while it was copied")
            return Piece(False, tuple((Bytes(copied), 0, len(copied)) for copied in copies), done)
        return Piece(bool(tensors), tuple(spans), self._written, tuple(tensors))

    def is_intact(self, piece: Piece) -> bool:
        """Return whether none of ``piece`` was handed back to training, or modified by it, since it was looked up."""
        if not piece.live:
            return True
        return self.live and not any(self._has_moved(index) for index in piece.tensors)

    def _has_moved(self, index: int) -> bool:
        tensor, before = self._guards[index]
        return version_of(tensor) != before

    def _is_lost(self, index: int) -> bool:
        """Return whether a tensor was modified before it was copied."""
        return not self._copied[index] and self._has_moved(index)

    def _lose(self, index: int) -> None:
        self._memory[index] = None
        self.lost.append(self._segments[index].name)

    # --- copying ---

    def copy_ahead(self) -> None:
        """Copy everything that readers need, in the background.

        Call from one thread at a time, and not from the training thread. ``detach`` may be called at any time,
        and shares the remaining work.

        Raises:
            MemoryError: There is not enough memory. ``detach`` will try again.
        """
        while self._copy_batch(ahead=True):
            pass

    def detach(self) -> int:
        """Copy what readers need and release the rest. Call before the training thread modifies its tensors.

        The lock is not held while copying, so readers are served meanwhile, and data that they verify needs no
        copy.

        Returns:
            The number of bytes copied, including those of ``copy_ahead``.

        Raises:
            MemoryError: There is not enough memory for the copies.
            TimeoutError: The batch that ``copy_ahead`` is copying did not finish in time.
        """
        if self._stays_on_device is not False:  # Ask again, because a reader may have connected since.
            self._stays_on_device = self._has_headroom()
        if self._stays_on_device:
            self._copy_accelerator()
        while True:
            while self._copy_batch(ahead=False):
                pass
            with self._changed:
                if not self._changed.wait_for(lambda: not self._in_hand, IN_HAND_DEADLINE_S):
                    raise TimeoutError(f"a copy did not finish within {IN_HAND_DEADLINE_S:g} s")
                # A tensor that was skipped as unneeded may be needed by a reader that connected since.
                self._uncopied = self._for_host(self._needed(self._live_tensors()))
                if not self._uncopied:
                    self._let_go()
                    return self._copied_bytes

    def drop(self) -> list[object]:
        """Release everything. Pieces that are being sent become torn.

        Returns:
            Objects to free on a thread that may block, because the kernel takes 0.2 s to reclaim a gigabyte.
        """
        has_own_memory = self._copied_bytes > 0 or self._block is not None
        kept: list[object] = [self._block, *self._memory] if has_own_memory else []
        self._uncopied = []
        self._block = None
        self._copied = [False] * len(self._memory)
        self._let_go()
        return kept

    def _let_go(self) -> None:
        """Release all tensors that were not copied."""
        self._memory = [
            memory if copied else None for memory, copied in zip(self._memory, self._copied, strict=True)
        ]
        self._guards = []
        self.live = False

    def _copy_batch(self, *, ahead: bool) -> bool:
        """Copy the next batch of tensors to the host. Returns False if none is left."""
        fits = self._stays_on_device is None and self._has_headroom()  # Query the driver without the lock.
        with self._changed:
            if self._stays_on_device is None:
                self._stays_on_device = fits
            if self._uncopied is None:
                self._uncopied = self._for_host(self._live_tensors())
            if not self._uncopied:
                return False
            batch = self._uncopied.pop()  # back to front, because readers start at the front
            sources = self._needed(batch)
            on_host = any(map(lies_on_host, sources.values()))
            to_pinned = self.recurs and not on_host
            targets = self._targets(sources) if sources and not to_pinned else []
            if ahead:
                self._in_hand = True
        try:
            if sources:
                if on_host:
                    copy_on_host(targets, list(sources.values()))
                elif to_pinned:
                    targets = copy_to_pinned(list(sources.values()), self._written)
                else:
                    copy_through_ring(targets, list(sources.values()), self._written)
                with self._changed:
                    self._keep(sources, targets)
        finally:
            if ahead:
                with self._changed:
                    self._in_hand = False
                    self._changed.notify_all()
        return True

    def _has_headroom(self) -> bool:
        """Return whether the GPU has room for what readers need. Call after a backward, when the step's peak is known."""
        with self._changed:
            on_device = {
                index: tensor for index, tensor in self._live_tensors().items() if not lies_on_host(tensor)
            }
            segments = self._segments
            needed = [
                index for index in on_device if self._needs(segments[index].offset, segments[index].end)
            ]
        # An optimizer's new state is as large as if the whole snapshot were needed.
        size_bytes = sum(len(on_device[index]) for index in (on_device if self.may_grow else needed))
        return all(
            has_headroom(device, size_bytes, self.may_grow)
            for device in {memory.device for memory in on_device.values()}
        )

    def _for_host(self, tensors: dict[int, torch.Tensor]) -> list[tuple[int, ...]]:
        """Batch the tensors whose copies go to the host. A batch never mixes host and accelerator tensors."""
        result: list[tuple[int, ...]] = []
        for on_host in (True,) if self._stays_on_device else (True, False):
            sizes = (
                (index, len(tensor)) for index, tensor in tensors.items() if lies_on_host(tensor) == on_host
            )
            limit_bytes = None if on_host or self.recurs else _ACCELERATOR_BATCH_BYTES
            result += batches(sizes, limit_bytes)
        return result

    def _copy_accelerator(self) -> None:
        # The copies run on the current stream, ahead of the training thread's updates, so that thread need not wait.
        for index in [index for index, memory in self._live_tensors().items() if not lies_on_host(memory)]:
            with self._changed:
                sources = self._needed((index,))
            copies = [copy_on_device(memory) for memory in sources.values()]
            done = written(copies)
            with self._changed:
                self._written = tuple({event.device: event for event in (*self._written, *done)}.values())
                self._keep(sources, copies)

    def _needed(self, batch: Iterable[int]) -> dict[int, torch.Tensor]:
        """Return the live tensors of ``batch`` that a reader needs. One that was modified is marked as lost instead."""
        needed: dict[int, torch.Tensor] = {}
        for index in batch:
            memory = self._memory[index]
            segment = self._segments[index]
            if memory is None or self._copied[index] or not self._needs(segment.offset, segment.end):
                continue
            if self._is_lost(index):
                self._lose(index)
            else:
                needed[index] = memory.tensor
        return needed

    def _targets(self, indices: Iterable[int]) -> list[torch.Tensor]:
        if self._block is None:
            self._block = torch.empty(sum(self._lengths), dtype=torch.uint8)
        return [self._block[self._starts[index] : self._segments[index].end] for index in indices]

    def _keep(self, sources: dict[int, torch.Tensor], copies: Sequence[torch.Tensor]) -> None:
        """Replace live tensors with their copies, unless they were modified or dropped during the copy."""
        for (index, source), kept in zip(sources.items(), copies, strict=True):
            memory = self._memory[index]
            if memory is None or memory.tensor is not source:
                continue  # the snapshot was dropped meanwhile
            if self._is_lost(index):
                self._lose(index)
            else:
                self._memory[index] = Bytes(kept)
                self._copied[index] = True
                self._copied_bytes += len(kept)
