"""Seeds the global generators of Python, NumPy and torch for a piece of work, so that any process can repeat it."""

from __future__ import annotations

import random
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
import xxhash


def seed_of(*key: object) -> int:
    """Return a 64-bit seed for ``key``, which consists of numbers and strings."""
    return xxhash.xxh3_64_intdigest(repr(key).encode())


def seed_all(seed: int) -> None:
    """Seed the global generators, including that of the current GPU."""
    random.seed(seed)
    np.random.seed(seed % 2**32)
    for generator in _torch_generators():
        generator.manual_seed(seed)


@contextmanager
def generators_kept(*others: torch.Generator) -> Generator[None]:
    """Restore the generators that ``seed_all`` seeds, and ``others``, when the block ends. Only for a thread that owns them."""
    states = generator_states(*others)
    try:
        yield
    finally:
        restore_generators(states)


def generator_states(*others: torch.Generator) -> tuple[Any, ...]:
    """Return the states of the generators that ``seed_all`` seeds, and of ``others``."""
    of_torch = [(generator, generator.get_state()) for generator in (*_torch_generators(), *others)]
    return random.getstate(), np.random.get_state(), of_torch


def host_states() -> tuple[object, ...]:
    """Return the states of the generators that all threads share, in a form that ``==`` compares."""
    numpy: Any = np.random.get_state()
    return random.getstate(), numpy[1].tobytes(), numpy[2:], torch.get_rng_state().numpy().tobytes()


def restore_generators(states: tuple[Any, ...]) -> None:
    """Restore the result of ``generator_states``."""
    python, numpy, of_torch = states
    random.setstate(python)
    np.random.set_state(numpy)
    for generator, state in of_torch:
        generator.set_state(state)


def _torch_generators() -> list[torch.Generator]:
    if torch.cuda.is_initialized():
        return [torch.default_generator, torch.cuda.default_generators[torch.cuda.current_device()]]
    return [torch.default_generator]
