"""Finds code that changes a gradient after the reducer's hook and within the backward: torch's DDP, or a script's hook."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch

from torchft_plus.core.reduce.fingerprints import content, gradient_versions, read


class LateChanges:
    """Compares gradients at the end of the backward with what they were when a hook could have posted them.

    The first backward with nonzero weight is *thorough*: it records each gradient in its own hook, with its content,
    because version counters miss writes through ``.data`` and by collectives. Later steps record the version counters of
    a bucket when a hook posts it, since the bucket includes any earlier change. Any hook that runs after the reducer's is
    assumed to change its gradient.

    Args:
        parameters: the reducer's parameters.
        hooks: the id of the reducer's hook on each parameter.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], hooks: Sequence[int]) -> None:
        self.found = False
        """Buckets must wait for the end of the backward from now on."""
        self.thorough = True
        """Whether ``fired`` must be called in every hook."""
        self._parameters: Sequence[Any] = parameters
        self._hooks = hooks
        self._at_hook: dict[int, tuple[list[object], torch.Tensor | None]] = {}
        self._posted: list[tuple[Sequence[int], list[object]]] = []
        """The parameters of each bucket that a hook has posted, and the versions of their gradients at that time."""

    def fired(self, index: int) -> None:
        """Record the gradient of parameter ``index`` as the reducer's hook sees it."""
        if not self.found:
            self._at_hook[index] = self._versions([index]), content(self._parameters[index].grad)
            self.found = self._has_later_hooks([index])

    def may_post(self, indices: Sequence[int]) -> bool:
        """Return whether a hook may post the gradients of these parameters now, and if so record them."""
        self.found = self.found or self._has_later_hooks(indices)
        if not self.found:
            self._posted.append((indices, self._versions(indices)))
        return not self.found

    def forget_posted(self) -> None:
        """Forget what hooks have posted, because it will be posted again."""
        self._posted = []

    def forget(self) -> None:
        """Forget all recorded gradients, which were dropped or will be posted again."""
        self._at_hook.clear()
        self.forget_posted()

    def check(self, counts: bool) -> bool:
        """Return, at the end of a backward, whether a gradient may have changed since a hook could have posted it.

        Args:
            counts: whether the gradients have nonzero weight, and so come from a real model.
        """
        if not self._posted and not self._at_hook:
            return False
        self.found = self.found or any(self._versions(indices) != then for indices, then in self._posted)
        if self._at_hook and not self.found:
            versions, contents = zip(*self._at_hook.values(), strict=True)
            now = [content(self._parameters[at].grad) for at in self._at_hook]
            has_moved = tuple(self._versions([at]) for at in self._at_hook) != versions
            self.found = has_moved or read(contents) != read(now)
        has_checked_real_backward = counts and bool(self._at_hook)
        if self.found or has_checked_real_backward:
            self.thorough = False
        self.forget()
        return self.found

    def _versions(self, indices: Iterable[int]) -> list[object]:
        return gradient_versions(map(self._parameters.__getitem__, indices))

    def _has_later_hooks(self, indices: Sequence[int]) -> bool:
        hooks = [self._parameters[at]._post_accumulate_grad_hooks for at in indices]
        # A parameter nearly always has only the reducer's hook, and a length is much cheaper than an iterator.
        return max(map(len, hooks), default=0) > 1 and any(
            next(reversed(own)) != self._hooks[at] for at, own in zip(indices, hooks, strict=True)
        )
