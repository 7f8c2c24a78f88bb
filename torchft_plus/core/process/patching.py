"""Replaces attributes of a framework's objects for a while, where it has no hook, and environment variables."""

from __future__ import annotations

import os
from collections.abc import Generator, Mapping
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


@contextmanager
def with_variables(variables: Mapping[str, str]) -> Generator[None]:
    """Set environment variables within the block."""
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)
