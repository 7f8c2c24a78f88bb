"""Access control for the dashboard.

Browsers and Prometheus cannot answer a challenge, so they send a bearer token as it is. That token is one of two
derived from the run's token, and gives access only to the dashboard.
"""

from __future__ import annotations

import hmac
from enum import IntEnum

from lighthouse.common.security import Security


class Right(IntEnum):
    """An access level. Each level includes the lower ones."""

    NONE = 0
    READ = 1
    WRITE = 2


def page_token(security: Security, *, write: bool) -> str:
    """Return the dashboard's read or write token."""
    purpose = b"page, write" if write else b"page, read"
    return hmac.digest(security.token.encode(), purpose, "sha256").hex()[:40]


def right_of(security: Security, authorization: str) -> Right:
    """Return the access level that an ``Authorization`` header grants."""
    if not security.token:  # The Lighthouse was started with --insecure.
        return Right.WRITE
    shown = authorization.encode(errors="replace")
    for right in (Right.WRITE, Right.READ):
        if hmac.compare_digest(shown, f"Bearer {page_token(security, write=right is Right.WRITE)}".encode()):
            return right
    return Right.NONE
