"""Ends the process of a rank that has left because no usable quorum exists (rule L18).

Scripts and frameworks catch ``GracefulExit`` in order to save, and then return. Status 0 would pass that for a finished run.
"""

from __future__ import annotations

import contextlib
import sys

import torch.distributed as dist

from lighthouse.common import exit_status
from torchft_plus.core.manager.end import process_end
from torchft_plus.core.manager.job.group.rendezvous import Rendezvous


def fail_at_exit(reason: str, ranks: Rendezvous | None) -> None:
    """Make the process print the reason last, and exit with ``TRY_AGAIN`` when it has met the other ``ranks``."""
    message = f"torchft-plus: the run has not finished, and can be started again: {reason}"

    def last_act() -> int:
        if ranks is not None:
            # When the first rank fails, torchrun ends the others, which may still be saving.
            with contextlib.suppress(dist.DistError):
                ranks.barrier_before_exit()
        with contextlib.suppress(OSError, ValueError):
            print(message, file=sys.stderr, flush=True)
        return exit_status.TRY_AGAIN

    process_end.fail_at_exit(last_act)
