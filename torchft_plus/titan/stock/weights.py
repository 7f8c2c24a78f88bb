"""Skips the random initialization of weights that a joiner will overwrite with fetched ones."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Generator, Iterable
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch

from torchft_plus.core.process.patching import replaced

logger = logging.getLogger(__name__)

_DRAWS = ("_no_grad_normal_", "_no_grad_trunc_normal_", "_no_grad_uniform_")
"""All random initializers of ``torch.nn.init`` end in these. torchtitan keeps the public ones in its configs."""
_STOCK = ("torch", "torchtitan", "torchft_plus", "builtins", "abc", "typing", "typing_extensions")


def are_stock(parts: Iterable[object]) -> bool:
    """Return whether no class of ``parts`` is a user's.

    Custom models and trainers must draw their weights. They may draw more random numbers later, and a seed makes those
    equal across groups only if all groups drew the same numbers before.
    """
    classes = {base for kind in set(map(type, parts)) for base in kind.__mro__}
    return all(cls.__module__.partition(".")[0] in _STOCK for cls in classes)


def is_overridden(part: object, method: str) -> bool:
    """Return whether one of the classes of ``part`` that are a user's defines ``method``."""
    owners = (kind for kind in type(part).__mro__ if method in vars(kind))
    return any(owner.__module__.partition(".")[0] not in _STOCK for owner in owners)


def is_wrapped(part: object, method: str) -> bool:
    """Return whether ``method`` is overridden, and each override names ``super`` and the method, but not ``backward``."""
    owners = (kind for kind in type(part).__mro__ if method in vars(kind))
    own = [vars(kind)[method] for kind in owners if kind.__module__.partition(".")[0] not in _STOCK]
    codes = [getattr(inspect.unwrap(function), "__code__", None) for function in own]
    names = [set[str](getattr(code, "co_names", ())) for code in codes]
    return bool(names) and all({"super", method} <= some and "backward" not in some for some in names)


@contextmanager
def drawing_zeros() -> Generator[None]:
    """Within the block, random initializers set parameters to zero.

    ``init_weights`` cannot be skipped altogether: it computes buffers, such as RoPE's, that are not fetched.
    """

    @torch.no_grad()
    def zero_or(draw: Callable[..., Any], tensor: torch.Tensor, *rest: Any, **more: Any) -> Any:
        return tensor.zero_() if isinstance(tensor, torch.nn.Parameter) else draw(tensor, *rest, **more)

    logger.info("other groups hold the state: no weights are drawn")
    with ExitStack() as patches:
        for name in _DRAWS:
            if draw := getattr(torch.nn.init, name, None):
                patches.enter_context(replaced(torch.nn.init, **{name: partial(zero_or, draw)}))
        yield
