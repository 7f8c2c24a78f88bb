"""Notices where an older transformers would train differently: at the end of a stream that runs out within a step."""

from __future__ import annotations

import functools
import inspect
from typing import Any

import transformers
from packaging.version import Version
from transformers.trainer_utils import has_length

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.internals.versions import TESTED
from torchft_plus.integrations.common.job import Job


def note_step(job: Job, batches: int) -> None:
    """Report a difference if the stock job would apply no update after these ``batches`` of one rank."""
    loader: Any = job.loader
    if 0 < batches < loader.accumulate and not has_length(loader) and _carries_gradients_over():
        job.storage.warn(
            f"the stream has ended after {batches} of a step's {loader.accumulate} batches. That is a step here, whereas"
            f" transformers {transformers.__version__} would add their gradients to the next epoch's first step: upgrade"
            " transformers, which now does the same as this package, and resume",
            Reservation(
                Code.SHORT_LAST_STEP,
                "a stream's short last step was applied, which this version of transformers does not do",
            ),
        )


@functools.cache
def _carries_gradients_over() -> bool:
    if Version(transformers.__version__).release[:2] >= TESTED["transformers"]:
        return False
    return "do_sync_step = True" not in inspect.getsource(
        inspect.getmodule(transformers.Trainer) or transformers
    )
