"""The registered state at the time of a save, to which a group can return until its next update.

Until then the weights and the optimizer's state stay as they are, so they are only referred to. What a forward or the
script's loop changes is small, and is copied.
"""

from __future__ import annotations

import copy
from collections.abc import Container, Generator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import torch

from lighthouse.common.messages import Head
from torchft_plus.core.state.errors import ModifiedInStepError
from torchft_plus.core.state.model.composite import version_of
from torchft_plus.core.state.model.memory import local_tensor
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.sources import (
    Captured,
    CapturedTensor,
    OptimizerSource,
    StateDictSource,
    StateSource,
)

_COPIED_BYTES = 64 << 10
"""Larger buffers come from the copies that each step keeps for a rollback."""
_MANAGERS_OWN = "torchft_plus"
"""Checkpoints have these values from ``progress``."""


class RestorePoint:
    """One rank's state at ``head``, whose ``Manager.progress`` is ``progress``. It leaves the ``omitted`` sources alone.

    Attributes:
        snapshot: has the plain values of that time. Its tensors have theirs within ``tensors_restored``.
    """

    def __init__(
        self, state: StateRegistry, head: Head, progress: dict[str, Any], omitted: Container[str]
    ) -> None:
        self._state = state
        self._omitted = omitted
        self.head = head
        self.progress = copy.deepcopy(progress)
        whole = state.snapshot()
        self._entries = {
            name: entry for name, entry in whole.entries if name.partition("/")[0] not in omitted
        }
        self.snapshot = replace(whole, entries=tuple(self._entries.items()))
        self._versions = {name: version_of(entry.local) for name, entry in self._entries.items()}
        self._copies = {
            name: entry.local.clone()
            for name, entry in self._entries.items()
            if entry.local.nbytes <= _COPIED_BYTES
            and not entry.tensor.requires_grad
            and not isinstance(self._source_of(name), OptimizerSource)
        }

    def has_changed_tensors(self) -> bool:
        """Return whether a tensor has been written to since, other than through ``.data``."""
        return any(version_of(entry.local) != self._versions[name] for name, entry in self._entries.items())

    @contextmanager
    def tensors_restored(self) -> Generator[None]:
        """Give the registered tensors their earlier contents within the block. Their version counters do not move.

        Raises:
            ModifiedInStepError: a tensor has changed, and there is no copy of it.
        """
        with ExitStack() as stack:
            for tensor, earlier in self._changed_tensors():
                stack.callback(tensor.data.copy_, tensor.clone())
                tensor.data.copy_(earlier)
            yield

    @contextmanager
    def objects_restored(self) -> Generator[None]:
        """Also load the earlier state of the schedulers, counters and other objects, for code that saves those itself."""
        with ExitStack() as stack:
            for name, source in self._state.sources.items():
                if name in self._omitted:
                    continue
                if isinstance(source, StateDictSource):
                    self._restore_tree(stack, source)
                elif source.shared and name != _MANAGERS_OWN and name in self.snapshot.values:
                    now = source.capture().values
                    if now != self.snapshot.values[name]:
                        stack.callback(source.apply_values, now)
                        source.apply_values(self.snapshot.values[name])
            yield

    def _restore_tree(self, stack: ExitStack, source: StateDictSource) -> None:
        """Load an object's earlier state if that differs, and let ``stack`` load the current one again."""
        tree = self.snapshot.trees.get(source.name)
        if tree is None and source.is_optional:
            return
        now = source.read()
        if now.tree == tree and all(
            _place(entry.local) == _place(self._entries[name].local) for name, entry in now.entries.items()
        ):
            return
        # The object may load in place, or keep the tensors that it is given.
        current = Captured(dict(now.entries))
        for name, entry in now.entries.items():
            if name not in self._entries or _place(entry.local) != _place(self._entries[name].local):
                current.copy_tensor(name)
        stack.callback(source.apply_tree, now.tree, lambda name: current.entries[name].tensor)
        source.apply_tree(tree, lambda name: self._entries[name].tensor)

    def _changed_tensors(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each tensor that differs, with its earlier contents."""
        kept = {_place(tensor): saved for tensor, saved in self._state.kept_at_boundary()}
        held: dict[str, CapturedTensor] = {}
        for source in self._state.sources.values():
            if not source.has_tree:
                held |= source.capture().entries
        changed: list[tuple[torch.Tensor, torch.Tensor]] = []
        for name, entry in self._entries.items():
            earlier = self._earlier(name, kept)
            # A forward may have put a new tensor in the place of a buffer.
            for tensor in (entry.local, held.get(name, entry).local):
                if tensor.shape != earlier.shape:
                    raise ModifiedInStepError(f"tensor {name!r} has changed its shape")
                if _place(tensor) != _place(earlier) and not torch.equal(tensor, earlier):
                    changed.append((tensor, earlier))
        return changed

    def _earlier(self, name: str, kept: Mapping[tuple[int, torch.Size], torch.Tensor]) -> torch.Tensor:
        """Return a tensor's earlier contents: our copy, the copy ``kept`` for a rollback, or the unchanged tensor itself."""
        tensor = self._entries[name].local
        if name in self._copies:
            return self._copies[name]
        if _place(tensor) in kept:
            return local_tensor(kept[_place(tensor)], name)
        if version_of(tensor) != self._versions[name]:
            raise ModifiedInStepError(f"tensor {name!r} has changed")
        return tensor

    def _source_of(self, tensor_name: str) -> StateSource:
        return self._state.sources[tensor_name.partition("/")[0]]


def _place(tensor: torch.Tensor) -> tuple[int, torch.Size]:
    return tensor.data_ptr(), tensor.shape
