"""The data of all loops: a pure function of (group, step, micro-batch), so that any process can reproduce it."""

from __future__ import annotations

import torch

from fuzz.features import Loop
from fuzz.model_source import WIDTH_IN, WIDTH_OUT

ROWS = 6


def part_of(loop: Loop, rank: int, micro: int) -> int:
    """The micro-batch within the group's step. Tensor-parallel ranks read the same one."""
    return micro if loop.layout == "tp" else micro + 4 * rank


def rows_of(group: int, step: int, micro: int) -> int:
    """How many rows count where batches have uneven lengths."""
    return 1 + seed_of(group, step, micro) ** 2 % 11 % ROWS


def seed_of(group: int, step: int, micro: int) -> int:
    return (group * 100_003 + step) * 17 + micro


def batch(group: int, step: int, micro: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Inputs float32[ROWS, WIDTH_IN] and targets float32[ROWS, WIDTH_OUT]."""
    generator = torch.Generator().manual_seed(seed_of(group, step, micro))
    x = torch.randn(ROWS, WIDTH_IN, generator=generator)
    y = torch.stack([x[:, :3].sum(1), (x[:, 3:] * x[:, :3]).sum(1)], dim=1)
    assert y.shape == (ROWS, WIDTH_OUT)
    return x, y * 0.5 + group * 0.3


def held_out() -> tuple[torch.Tensor, torch.Tensor]:
    """The evaluation data, the same for all."""
    return batch(97, 0, 0)
