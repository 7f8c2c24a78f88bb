"""A kernel never ends: the function that waits for it is named, and its group returns."""

from __future__ import annotations

from pathlib import Path

import pytest
from hang_runs import play

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def test_a_stuck_kernel_is_named_and_repaired(tmp_path: Path) -> None:
    play(tmp_path, [("kernel", 1)], "gpus_per_rank = 1", TRAINER_DEVICE="cuda")
