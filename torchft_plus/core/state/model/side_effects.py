"""Undoes what code that should only read the state has done to it.

A save, a validation or a donor's snapshot runs in one group, but calls code that may write. torch's ``get_state_dict`` and
torchtitan's ``state_dict`` step an optimizer to create its missing state, and a module's own code may change its buffers.
Version counters are restored too, so that neither autograd nor ``Movement`` sees a change.
"""

# torch has no public way to reach these tables, or to set a version counter:
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Callable, Container, Generator, Iterable
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from torchft_plus.core.state.model.composite import leaves, version_of
from torchft_plus.core.state.model.digest import plain

COPIED_BYTES = 64 << 20
"""The most memory for copies of buffers. The largest are left out, which usually are constant tables or frozen weights."""
WATCHED_READS = 16
"""The calls of a user's ``state_dict`` in which it must show that it writes to buffers."""
PRE_HOOKS = "_optimizer_step_pre_hooks"
POST_HOOKS = "_optimizer_step_post_hooks"


# --- optimizers ---


def without_state(optimizer: Optimizer) -> list[torch.Tensor]:
    """Return the trainable parameters for which ``optimizer`` holds no state."""
    states = cast("dict[Any, Any]", getattr(optimizer, "state", {}))
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    return [parameter for parameter in parameters if parameter.requires_grad and not states.get(parameter)]


@contextmanager
def no_hooks(optimizers: Iterable[Optimizer], table: str) -> Generator[None]:
    """Suspend the optimizers' ``PRE_HOOKS`` or ``POST_HOOKS``, which may count steps or advance an average of the weights."""
    with ExitStack() as stack:
        for optimizer in optimizers:
            hooks = vars(optimizer).get(table, {})
            stack.callback(hooks.update, dict(hooks))
            hooks.clear()
        yield


@contextmanager
def no_new_state(optimizers: Iterable[Optimizer]) -> Generator[list[Optimizer]]:
    """Undo a step by which the block creates the state of parameters that had none.

    That step runs no post-hooks. Pre-hooks run, because they may create the state.

    Yields:
        A list, which after the block has the optimizers whose new state was removed.
    """
    grown: list[Optimizer] = []
    with ExitStack() as stack:
        for optimizer in optimizers:
            if POST_HOOKS in vars(optimizer) and (parameters := without_state(optimizer)):
                stack.enter_context(_kept_without_state(optimizer, parameters, grown))
        yield grown


@contextmanager
def _kept_without_state(
    optimizer: Optimizer, parameters: list[torch.Tensor], grown: list[Optimizer]
) -> Generator[None]:
    options = [dict(group) for group in optimizer.param_groups]  # Some optimizers count their steps there.
    versions = _keeping_versions(parameters)
    steps: list[object] = []
    try:
        with (
            no_hooks([optimizer], POST_HOOKS),
            optimizer.register_step_post_hook(lambda *_: steps.append(None)),
        ):
            yield
    finally:
        if steps:
            with versions:
                removed = [optimizer.state.pop(parameter, None) for parameter in parameters]
            if any(removed):
                grown.append(optimizer)
            for group, kept in zip(optimizer.param_groups, options, strict=False):
                for key in group.keys() - kept.keys():
                    del group[key]
                group.update(kept)


# --- buffers ---


@dataclass(frozen=True, slots=True)
class _Copy:
    """A buffer, the place where its module holds it, and copies of its ``leaves``."""

    table: dict[str, torch.Tensor | None]
    key: str
    buffer: torch.Tensor | None
    values: list[torch.Tensor]
    version: int

    def was_written(self) -> bool:
        return self.table.get(self.key) is not self.buffer or _version(self.buffer) != self.version

    def differences(self) -> list[torch.Tensor]:
        """Return flags of which one is true if the buffer differs. They stay on its device, so this does not wait."""
        pairs = list(zip(_leaves(self.buffer), self.values, strict=True))
        is_replaced = self.table.get(self.key) is not self.buffer
        if is_replaced or any(_layout(leaf) != _layout(value) for leaf, value in pairs):
            return [torch.tensor(True, device="cpu")]
        return [plain(leaf.detach()).ne(plain(value)).any() for leaf, value in pairs]


class BufferCopies:
    """The buffers of some modules and their submodules, as they are now.

    Args:
        modules: The outermost modules.
        only_persistent: Leave out the buffers that no checkpoint holds.
    """

    def __init__(self, modules: Iterable[nn.Module], *, only_persistent: bool = False) -> None:
        found = [
            (owner._buffers, key, buffer)
            for module in modules
            for owner in module.modules()
            for key, buffer in owner._buffers.items()
            if not (only_persistent and key in owner._non_persistent_buffers_set)
            and (buffer is None or not (is_lazy(buffer) or buffer.is_meta))
        ]
        self._copies: list[_Copy] = []
        room_bytes = COPIED_BYTES
        for table, key, buffer in sorted(found, key=lambda place: _size_bytes(place[2])):
            room_bytes -= _size_bytes(buffer)
            if room_bytes < 0:
                break
            values = [leaf.detach().clone() for leaf in _leaves(buffer)]
            self._copies.append(_Copy(table, key, buffer, values, _version(buffer)))

    @property
    def buffers(self) -> list[torch.Tensor]:
        """The tensors that were copied."""
        return [copy.buffer for copy in self._copies if copy.buffer is not None]

    @property
    def values(self) -> list[torch.Tensor]:
        """The copies, as plain tensors."""
        return [value for copy in self._copies for value in copy.values]

    def differ(self) -> bool:
        """Return whether a buffer has been changed or replaced since. Waits for the device."""
        return bool(self._differing())

    def _differing(self) -> list[_Copy]:
        """Return the copies whose buffers differ, after one wait for each device."""
        by_device: dict[torch.device, list[tuple[int, torch.Tensor]]] = {}
        for index, copy in enumerate(self._copies):
            for flag in copy.differences():
                by_device.setdefault(flag.device, []).append((index, flag))
        found: set[int] = set()
        for flags in by_device.values():
            on_host = torch.stack([flag for _, flag in flags]).cpu()
            found.update(index for (index, _), differs in zip(flags, on_host, strict=True) if differs)
        return [self._copies[index] for index in sorted(found)]

    def were_written(self) -> bool:
        """Return whether a buffer has been replaced or written to, other than through ``.data``."""
        return any(copy.was_written() for copy in self._copies)

    @torch.no_grad()
    def put_back(self) -> None:
        """Give the modules the same buffers with the same values again."""
        for copy in self._differing():
            copy.table[copy.key] = copy.buffer
            for leaf, value in zip(_leaves(copy.buffer), copy.values, strict=True):
                if leaf.shape == value.shape:
                    leaf.copy_(value)
                else:
                    leaf.data = value.clone()


@contextmanager
def buffers_unchanged(
    modules: Iterable[nn.Module], *, only_persistent: bool = False
) -> Generator[BufferCopies]:
    """Put the modules' buffers back after the block. See ``BufferCopies`` for the arguments."""
    copies = BufferCopies(modules, only_persistent=only_persistent)
    with _keeping_versions(copies.buffers):
        try:
            yield copies
        finally:
            copies.put_back()


class Reading:
    """Calls a user's ``state_dict`` at times when the stock job does not, and undoes its writes to buffers.

    Such calls may come in every step. So they wait for no device, and after ``WATCHED_READS`` the buffers are copied only if
    one of the calls has written to them.

    Args:
        modules: Returns the modules whose buffers the code may reach.
    """

    def __init__(self, modules: Callable[[], Iterable[nn.Module]]) -> None:
        self._modules = modules
        self._reads = 0
        self._writes = False

    def __call__[T](self, read: Callable[[], T]) -> T:
        """Return the result of ``read``. If that has written to a buffer, the result has copies of any buffers in it."""
        self._reads += 1
        if self._reads > WATCHED_READS and not self._writes:
            return read()
        copies = BufferCopies(self._modules())
        with _keeping_versions(copies.buffers):
            result = read()
            if not copies.were_written():
                return result
            self._writes = True
            places = {leaf.data_ptr() for buffer in copies.buffers for leaf in leaves(buffer)}
            result = tree_map_only(torch.Tensor, partial(_copy_if_among, places), result)
            copies.put_back()
        return result


def _copy_if_among(places: Container[int], tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().clone() if any(leaf.data_ptr() in places for leaf in leaves(tensor)) else tensor


def _leaves(buffer: torch.Tensor | None) -> list[torch.Tensor]:
    return [] if buffer is None else leaves(buffer)


def _layout(leaf: torch.Tensor) -> tuple[object, ...]:
    return leaf.shape, leaf.dtype, leaf.device


def _version(buffer: torch.Tensor | None) -> int:
    return 0 if buffer is None else version_of(buffer)


def _size_bytes(buffer: torch.Tensor | None) -> int:
    return sum(leaf.nbytes for leaf in _leaves(buffer))


def _keeping_versions(tensors: Iterable[torch.Tensor]) -> AbstractContextManager[object]:
    """Return a block after which the version counters of ``tensors`` and of their shards are as they are now."""
    parts = (part for tensor in tensors for part in (tensor, *leaves(tensor)))
    counted = tuple(part for part in parts if not part.is_inference())
    return cast("Any", torch.autograd)._unsafe_preserve_version_counter(counted)
