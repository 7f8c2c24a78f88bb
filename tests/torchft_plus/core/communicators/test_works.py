"""torch's handles for our operations."""

from __future__ import annotations

from datetime import timedelta

import pytest
import torch
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.works import OperationWork, as_sum


def test_an_average_whose_division_fails_ends_with_that_error() -> None:
    flags = [torch.ones(2, dtype=torch.bool)]
    work = OperationWork((), flags, as_sum(ReduceOp.AVG, flags, 2)[1])
    assert work.is_completed() and not work.is_success()
    with pytest.raises(CommunicatorError, match="could not be completed"):
        work.wait(timedelta(seconds=5))
    with pytest.raises(CommunicatorError):
        work.get_future().wait()
