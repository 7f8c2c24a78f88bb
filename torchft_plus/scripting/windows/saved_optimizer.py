"""The state of DiLoCo's inner optimizer. A checkpoint has the writer's, but a joiner does not receive it."""

from __future__ import annotations

import copy
import logging
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import torch
from torch.optim import Optimizer

from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.manifest import TensorSpec
from torchft_plus.core.state.model.sources import Captured, CapturedTensor, OptimizerSource, StateSource
from torchft_plus.core.state.model.values import DecodeTensor, Json

logger = logging.getLogger(__name__)


class SavedOptimizer(StateSource):
    """An optimizer's state without its options. It is empty outside ``included``, and a checkpoint may lack it."""

    has_tree = True
    is_optional = True

    def __init__(self, name: str, optimizer: Optimizer) -> None:
        super().__init__(name, shared=False)
        self._source = OptimizerSource(name, optimizer)
        self.scope = self._source.scope
        self._is_included = False
        self._fresh: dict[torch.Tensor, Any] | None = None
        """The optimizer's state before a checkpoint replaced it, or None if none has. Usually it is empty."""

    def unload(self) -> None:
        """Undo the load of a checkpoint, if there was one."""
        if self._fresh is not None:
            self._source.optimizer.state.clear()
            self._source.optimizer.state.update(self._fresh)
            self._fresh = None

    @contextmanager
    def included(self) -> Generator[None]:
        """Make the state part of the snapshots within the block."""
        self._is_included = True
        try:
            yield
        finally:
            self._is_included = False

    def capture(self) -> Captured:
        if not self._is_included:
            return Captured()
        try:
            captured = self._source.capture()
        except StateError as error:
            logger.warning(
                "the checkpoint lacks the inner optimizer, so a resumed job has a fresh one: %s", error
            )
            return Captured()
        return Captured(captured.entries, tree=[self._layout(), captured.tree])

    def capture_boundary(self) -> Captured:
        return Captured()

    def target(self, spec: TensorSpec, own: CapturedTensor | None) -> torch.Tensor:
        return self._source.target(spec, own)

    def apply_tree(self, tree: Json, tensor: DecodeTensor) -> None:
        match tree:
            case [layout, state] if layout == self._layout():
                if self._fresh is None:
                    self._fresh = {key: copy.copy(own) for key, own in self._source.optimizer.state.items()}
                self._source.apply_tree(state, tensor)
            case _:
                logger.warning(
                    "the checkpoint's inner optimizer is of another kind, so this one starts afresh"
                )

    def _layout(self) -> str:
        """Describe what the saved state depends on. A job may resume with another inner optimizer."""
        optimizer = self._source.optimizer
        shapes = [list(parameter.shape) for parameter in self._source.stepped()]
        flags = [
            sorted(key for key, option in group.items() if option is True) for group in optimizer.param_groups
        ]
        return f"{type(optimizer).__name__} {flags} {shapes}"
