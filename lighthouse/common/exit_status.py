"""How a training process tells its launcher whether another start can help (docs/configuration.md)."""

from __future__ import annotations

import contextlib
import os
import sys
from typing import NoReturn

REFUSED = 2
"""Its configuration, token or certificate is wrong: a restart would end the same way."""
TRY_AGAIN = 75
"""Its group cannot go on, and a restart mends that (sysexits' EX_TEMPFAIL)."""
REPLICAS_DIFFER = 76
"""No majority says who is right: a restart would mix their states."""
NOT_FINITE = 77
"""No group has had finite gradients for too many steps."""
OUT_OF_DATA = 78
"""Its share of the data has ended before the run."""
FAILED_AUDIT = 79
"""Its group has computed another gradient than the majority. If that happens again, its hosts are to be left out."""
NOT_REPRODUCIBLE = 80
"""After a restart, its updates differ from those of the other groups. They go on; another restart would end the same way."""


def end_now(sentence: str, status: int = TRY_AGAIN) -> NoReturn:
    """Say why, and end the process without unwinding anything: its other threads may hang in a library."""
    with contextlib.suppress(OSError):
        print(f"torchft-plus: {sentence}", file=sys.stderr, flush=True)
    os._exit(status)
