"""Replaces attributes of a framework's objects for a while, where it has no hook."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import ExitStack, contextmanager


@contextmanager
def replaced(owner: object, **values: object) -> Generator[None]:
    """Set attributes of an instance, class or module within the block. Those that it inherits are inherited again after it.

    Raises:
        AttributeError: ``owner`` lacks one of them, so that nothing would read the replacement.
    """
    with ExitStack() as stack:
        for name, value in values.items():
            if name in vars(owner):
                stack.callback(setattr, owner, name, vars(owner)[name])
            else:
                getattr(owner, name)
                stack.callback(delattr, owner, name)
            setattr(owner, name, value)
        yield
