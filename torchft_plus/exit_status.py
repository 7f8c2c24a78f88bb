"""How a training process tells its launcher whether another start can help (docs/configuration.md)."""

from __future__ import annotations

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
