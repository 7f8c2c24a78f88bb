"""The exit statuses that tell a launcher whether restarting a trainer can help (docs/configuration.md)."""

from __future__ import annotations

import os
from typing import NoReturn

from lighthouse.common.deadlines import LOG_CLOSE_S
from lighthouse.common.io_queue import flush_all
from lighthouse.common.queued_logging import say

REFUSED = 2
"""The configuration, token or certificate is wrong, so a restart would fail the same way."""
MODEL_DIFFERS = 9
"""Training has finished with a known difference from the stock job, which the user has not accepted."""
TRY_AGAIN = 75
"""The group cannot continue, but a restart can fix that (EX_TEMPFAIL in sysexits)."""
REPLICAS_DIFFER = 76
"""The replicas diverged and no majority identifies the correct state. A restart would mix their states."""
NOT_FINITE = 77
"""No group has had finite gradients for too many steps."""
OUT_OF_DATA = 78
"""The group ran out of data before the last step."""
FAILED_AUDIT = 79
"""The group's gradient differed from the majority's in an audit. If this recurs, its hosts are excluded."""
NOT_REPRODUCIBLE = 80
"""The restarted group's updates differ from those of the others, which continue. Another restart would not help."""
BAD_DATA = 81
"""A batch has failed in a second group, or again in the only one that can read it."""


def end_now(message: str, status: int = TRY_AGAIN) -> NoReturn:
    """Print a message and exit without unwinding, because other threads may be stuck in native code."""
    say(f"torchft-plus: {message}")
    flush_all(LOG_CLOSE_S)
    os._exit(status)
