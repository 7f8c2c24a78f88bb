"""Shows each operation of a ``torch.distributed`` process group to listeners, before it starts.

Every such operation passes through an operator of the ``c10d`` namespace. While there is a listener, a kernel in front of
the backends looks at each call and passes it on unchanged.
"""

# The dispatcher's Python interface has private names.
# pyright: reportPrivateUsage=false

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import torch

from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.reduce.backward import untraced

Listener = Callable[[str, tuple[Any, ...]], None]
"""Takes the operator's name and arguments. It runs on the caller's thread."""
_OPERATIONS = ("send", "recv", "alltoall", "reduce", "gather", "scatter", "broadcast")
_torch_c: Any = torch._C


def tensors_in(argument: Any) -> list[torch.Tensor]:
    """Return the tensors in one or more arguments of an operator, which nests them only in lists."""
    if isinstance(argument, list | tuple):
        return [tensor for item in cast("list[object]", argument) for tensor in tensors_in(item)]
    return [argument] if isinstance(argument, torch.Tensor) else []


class _CollectiveCalls:
    """There is one in a process, because an operator has room for only one such kernel."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._listeners: list[Listener] = []
        self._library: Any = None
        self._below = _torch_c._dispatch_keyset_full_after(_torch_c.DispatchKey.BackendSelect)

    def add(self, listener: Listener) -> None:
        """Call ``listener`` from now on, after the earlier ones."""
        require(Feature.COLLECTIVES)
        with self._lock:
            self._listeners = [*self._listeners, listener]
            if self._library is not None:
                return
            self._library = torch.library.Library("c10d", "IMPL")
            for full_name in _torch_c._dispatch_get_all_op_names():
                namespace, _, name = full_name.partition("::")
                if namespace == "c10d" and any(word in name for word in _OPERATIONS):
                    kernel = untraced(partial(self._called, name))
                    self._library.impl(name, kernel, "BackendSelect", with_keyset=True)

    def remove(self, listener: Listener) -> None:
        """Stop calling ``listener``, and remove the kernels if it was the last. Idempotent."""
        with self._lock:
            self._listeners = [other for other in self._listeners if other != listener]
            if self._library is not None and not self._listeners:
                self._library._destroy()
                self._library = None

    def _called(self, name: str, keys: Any, *arguments: Any, **named: Any) -> Any:
        for listener in self._listeners:
            listener(name, arguments)
        with _torch_c.DisableTorchFunctionSubclass():  # The call has passed that layer already.
            return getattr(torch.ops.c10d, name).default.redispatch(keys & self._below, *arguments, **named)


COLLECTIVE_CALLS = _CollectiveCalls()
