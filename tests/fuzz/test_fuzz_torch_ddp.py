"""The fuzzer's reference matches torch's own DistributedDataParallel."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest
from seeding import FIRST_SEED

from fuzz.draw import draw
from fuzz.processes import ZygoteClient
from fuzz.torch_ddp import beyond, play_with_ddp


def check(folder: Path, first: int, count: int) -> None:
    loops = itertools.islice(
        (loop for loop in map(draw, itertools.count(first)) if beyond(loop) is None), count
    )
    zygote = ZygoteClient(folder / "zygote.txt")
    try:
        for loop in loops:
            differences = play_with_ddp(loop, folder / str(loop.seed), zygote)
            assert not differences, f"seed {loop.seed}: {loop.describe()}: {differences}"
    finally:
        zygote.close()


@pytest.mark.e2e
@pytest.mark.timeout(600)
@pytest.mark.long
def test_plain_loops_are_torchs_ddp(tmp_path: Path) -> None:
    check(tmp_path, first=0, count=5)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_loop_whose_sum_would_overflow_float16_matches_torch(tmp_path: Path) -> None:
    seed = next(
        loop.seed
        for loop in map(draw, itertools.count())
        if loop.loss.huge and loop.style == "calls" and beyond(loop) is None
    )
    check(tmp_path, first=seed, count=1)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_sixty_plain_loops_are_torchs_ddp(tmp_path: Path) -> None:
    check(tmp_path, first=FIRST_SEED + 10_000, count=60)
