"""The fuzzer's reference matches torch's own DistributedDataParallel."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from fuzz.draw import draw
from fuzz.torch_ddp import beyond, play_with_ddp


@pytest.mark.long
@pytest.mark.timeout(600)
def test_plain_loops_are_torchs_ddp(tmp_path: Path) -> None:
    loops = (loop for loop in map(draw, itertools.count()) if beyond(loop) is None)
    chosen = list(itertools.islice(loops, 4))
    # The sum of this one would overflow float16.
    chosen.append(next(loop for loop in loops if loop.loss.huge and loop.style == "calls"))
    for loop in chosen:
        differences = play_with_ddp(loop, tmp_path / str(loop.seed))
        assert not differences, f"seed {loop.seed}: {loop.describe()}: {differences}"
