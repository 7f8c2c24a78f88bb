"""Import paths and members that the ``lighthouse`` package had in release 5e2441e."""

from __future__ import annotations

import hmac
from typing import Any

from lighthouse.compat.deprecation import MovedModules, add_member, add_method, forward

MOVED = MovedModules(
    homes={
        "lighthouse.daemon": "lighthouse.server.daemon",
        "lighthouse.events": "lighthouse.common.events",
        "lighthouse.messages": "lighthouse.common.messages",
        "lighthouse.security": "lighthouse.common.security",
        "lighthouse.status": "lighthouse.server.status",
        "lighthouse.storage": "lighthouse.server.storage",
        "lighthouse.timeouts": "lighthouse.common.timeouts",
    },
    renamed={"Ask": "QuorumRequest", "Beat": "Heartbeat", "Form": "QuorumFormed"},
)

_SCHEME = "Bearer "


def server_attribute(name: str) -> Any:
    """The ``__getattr__`` of the package ``lighthouse.server``, which used to be the module of ``LighthouseServer``."""
    if name != "LighthouseServer":
        raise AttributeError(f"module 'lighthouse.server' has no attribute {name!r}")
    return forward("lighthouse.server", "lighthouse.server.threaded")(name)


def with_old_security_names[T: type](cls: T) -> T:
    """Give ``Security`` its deprecated members. They only compare strings: no server of ours calls them."""
    add_member(
        cls,
        "authorization",
        'use "Bearer " + token, which servers accept only under TLS',
        lambda security: _SCHEME + security.token if security.token else "",
    )
    add_method(cls, "accepts", "use accepts_bearer, which requires TLS", _accepts)
    add_method(cls, "authorizes", "use accepts_bearer, which requires TLS", _authorizes)
    return cls


def _accepts(security: Any, token: str) -> bool:
    return not security.token or hmac.compare_digest(token.encode(), security.token.encode())


def _authorizes(security: Any, header: str | None) -> bool:
    scheme = (header or "")[: len(_SCHEME)]
    token = (header or "")[len(_SCHEME) :]
    return _accepts(security, token if scheme.lower() == _SCHEME.lower() else "")


client_attribute = forward("lighthouse.client", "lighthouse.calls")
"""The ``__getattr__`` of ``lighthouse.client``, which used to hold the single calls."""
