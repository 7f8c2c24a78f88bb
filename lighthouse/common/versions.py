"""The protocol version, which covers the Lighthouse stream and the connections between trainers.

A Lighthouse serves its own protocol and all earlier ones. The trainers of one job must all speak the same protocol.
"""

from __future__ import annotations

PROTOCOL = 8
"""Raise it with every release that cannot train with the previous one, and add the release to ``_RELEASES``."""
UNVERSIONED = 0
"""Protocols 1 and 2 send no version. ``lighthouse.server.legacy`` tells them apart."""

_RELEASES = {
    1: "0.1.0, commit 5e2441e",
    2: "0.1.0, commit bf1a26e",
    3: "0.2.0",
    4: "0.3.0",
    5: "0.4.0 or 0.5.0",
    6: "0.6.0",
    7: "0.7.0",
    8: "0.8.0",
}


def describe_protocol(protocol: int) -> str:
    """Name a protocol and the releases that speak it."""
    if protocol == UNVERSIONED:
        return "protocol 1 or 2 (torchft-plus 0.1.0)"
    release = f"torchft-plus {_RELEASES[protocol]}" if protocol in _RELEASES else "a later release"
    return f"protocol {protocol} ({release})"


def lighthouse_too_old(trainer: int, lighthouse: int) -> str:
    """The message for a process that is newer than its Lighthouse."""
    return (
        f"this process speaks {describe_protocol(trainer)}, and the Lighthouse speaks "
        f"{describe_protocol(lighthouse)}: upgrade the Lighthouse first"
    )


def mixed_job(newcomer: int, running: int) -> str:
    """The message for a trainer that cannot join the groups of its job."""
    return (
        f"this trainer speaks {describe_protocol(newcomer)}, and the job's running groups speak "
        f"{describe_protocol(running)}: start it with their version, or stop the job and upgrade all groups together"
    )
