"""Gives both jobs the same random numbers. A seed is derived from the batch, so it is the same whichever rank has that.

The stock job runs this too, so it must not import our loaders, which would count towards that job's memory.
"""

from __future__ import annotations

import random
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
import xxhash


@contextmanager
def seeded(*key: object) -> Generator[None]:
    """Seed the global generators from ``key`` within the block, and restore them afterwards."""
    of_python = random.getstate()
    of_numpy = np.random.get_state()
    of_torch = [(generator, generator.get_state()) for generator in _of_torch()]
    seed = xxhash.xxh32_intdigest(repr(key).encode())
    random.seed(seed)
    np.random.seed(seed)
    for generator, _ in of_torch:
        generator.manual_seed(seed)
    try:
        yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        for generator, state in of_torch:
            generator.set_state(state)


def states() -> object:
    """Return the states of the global generators, in a form that ``==`` compares."""
    of_numpy: Any = np.random.get_state()
    of_torch = [generator.get_state().numpy().tobytes() for generator in _of_torch()]
    return random.getstate(), of_numpy[1].tobytes(), of_numpy[2:], of_torch


def _of_torch() -> list[torch.Generator]:
    if torch.cuda.is_initialized():
        return [torch.default_generator, torch.cuda.default_generators[torch.cuda.current_device()]]
    return [torch.default_generator]
