"""Copies the script's sampler or stream for another rank, as it was before it was read."""

from __future__ import annotations

import copy
import traceback
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np

from torchft_plus.core.data.copies.loader_parts import contents, is_long, parts_near
from torchft_plus.core.data.sources.closing import keeps_workers

_MAX_UNCOPYABLE = 256


class Unread:
    """Remembers the parts of the script's loader as they are before it is read, because reading changes them.

    The copies share a native object that cannot be copied, such as a lock or a mapped file, unless it is an iterator.

    Args:
        loader: the script's loader.
        shared: objects that a copy must not duplicate.

    Raises:
        Exception: whatever ``copy.deepcopy`` raises.
    """

    def __init__(self, loader: Any, shared: Iterable[object]) -> None:
        self._shared = {id(part): part for part in shared}
        for part in parts_near(loader, self._shared).values():
            if not is_long(part):
                self._shared |= {id(item): item for item in contents(part).values() if _is_handle(item)}
        self._kept: dict[int, Any] = {}
        """By the id of a part of the script's, its unread copy. It also keeps the script's parts alive."""
        self._loader = self._copy(loader, self._kept)

    def copy(self, loader: Any, shared: Iterable[object] = ()) -> Any:
        """Return a copy of ``loader``, in which the parts that it has in common with the script's loader are unread."""
        new = dict[int, Any](self._shared)
        copy.deepcopy(self._loader, new)
        unread = {key: new[id(kept)] for key, kept in self._kept.items() if id(kept) in new}
        return self._copy(loader, unread | {id(part): part for part in shared})

    def _copy(self, loader: Any, memo: dict[int, Any]) -> Any:
        workers = {id(loader._iterator): None} if keeps_workers(loader) else {}  # They stay with the script.
        for _ in range(_MAX_UNCOPYABLE):
            attempt = memo | self._shared | workers
            try:
                result = copy.deepcopy(loader, attempt)
            except TypeError as error:
                part = _uncopyable(error)
                if part is None or id(part) in self._shared or contents(part) or isinstance(part, Iterator):
                    raise
                self._shared[id(part)] = part
            else:
                memo.update(attempt)
                return result
        raise TypeError(f"more than {_MAX_UNCOPYABLE} of its parts cannot be copied")


def _is_handle(value: object) -> bool:
    """Return whether ``value`` refers to a file or to memory that processes share."""
    return type(value) is np.memmap or str(type(value).__module__).startswith("multiprocessing.")


def _uncopyable(error: TypeError) -> object:
    """Return the innermost object for which ``copy.deepcopy`` has raised ``error``."""
    frames = [
        frame for frame, _ in traceback.walk_tb(error.__traceback__) if frame.f_code is copy.deepcopy.__code__
    ]
    return frames[-1].f_locals.get("x") if frames else None
