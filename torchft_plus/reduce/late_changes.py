"""Finds code that changes a gradient after the reducer's hook and within the backward: torch's DDP, or a script's hook."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from torchft_plus.reduce.fingerprints import content, read, version


class LateChanges:
    """Compares each gradient as its hook saw it with what it is at the end of the backward.

    Version counters are compared in every step. They miss writes through ``.data`` and by collectives, so the first
    backward with nonzero weight also compares contents, and any hook that runs after the reducer's is assumed to change
    its gradient.

    Args:
        parameters: the reducer's parameters.
        hooks: the id of the reducer's hook on each parameter.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], hooks: Sequence[int]) -> None:
        self.found = False
        """Buckets must wait for the end of the backward from now on."""
        self._parameters: Sequence[Any] = parameters
        self._hooks = hooks
        self._versions: dict[int, tuple[int, int] | None] = {}
        self._contents: dict[int, torch.Tensor | None] | None = {}

    def fired(self, index: int) -> None:
        """Record the gradient of parameter ``index`` as the reducer's hook sees it."""
        if self.found:
            return
        parameter = self._parameters[index]
        self._versions[index] = _version(parameter)
        if self._contents is not None:
            self._contents[index] = content(parameter.grad)
        if next(reversed(parameter._post_accumulate_grad_hooks)) != self._hooks[index]:
            self.found = True

    def forget(self) -> None:
        """Forget the recorded gradients, which were dropped or will be posted again."""
        self._versions.clear()
        if self._contents:
            self._contents.clear()

    def check(self, counts: bool) -> bool:
        """Return, at the end of a backward, whether a gradient may have changed since a hook could have posted it.

        Args:
            counts: whether the gradients have nonzero weight, and so come from a real model.
        """
        if not self._versions:
            return False
        parameters = self._parameters
        changed = self.found or any(_version(parameters[at]) != seen for at, seen in self._versions.items())
        if self._contents and not changed:
            now = [content(parameters[at].grad) for at in self._contents]
            changed = read(list(self._contents.values())) != read(now)
        self.forget()
        if counts:
            self._contents = None
        self.found = changed
        return changed


def _version(parameter: torch.Tensor) -> tuple[int, int] | None:
    return None if parameter.grad is None else version(parameter.grad)
