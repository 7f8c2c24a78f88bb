"""Ends the process of a rank that has left because no usable quorum exists (rule L18).

Scripts and frameworks catch ``GracefulExit`` in order to save, and then return. Status 0 would pass that for a finished run.
"""

from __future__ import annotations

import contextlib
import os
import sys

import torch.distributed as dist

from lighthouse.common import exit_status
from torchft_plus.core.manager.end import process_end
from torchft_plus.core.manager.job.group.rendezvous import Rendezvous
from torchft_plus.core.manager.runtime import Runtime


def fail_at_exit(runtime: Runtime) -> None:
    """Make the process print the reason last, and exit with ``TRY_AGAIN``. Call before the runtime is closed."""
    message = f"torchft-plus: the run has not finished, and can be started again: {runtime.mailbox.failure}"
    ranks = _ranks_under_torchrun(runtime)

    def last_act() -> int:
        with contextlib.suppress(OSError, ValueError):
            print(message, file=sys.stderr, flush=True)
        if ranks is not None:
            # When the first rank fails, torchrun ends the others, which may still be saving.
            with contextlib.suppress(dist.DistError):
                ranks.meet_on_host(ranks.limit_ms / 1000)
        return exit_status.TRY_AGAIN

    process_end.fail_at_exit(last_act)


def _ranks_under_torchrun(runtime: Runtime) -> Rendezvous | None:
    """Only torchrun's store is certain to be there still. Our launcher lets the ranks end one by one."""
    if runtime.settings.has_watchdog or os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
        return None
    ranks = Rendezvous(runtime, "exit")
    try:
        ranks.connect()
    except (dist.DistError, ConnectionError):
        return None
    return ranks
