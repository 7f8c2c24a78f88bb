"""The protocol version, which covers the Lighthouse stream and the connections between trainers.

A Lighthouse serves the protocols from ``OLDEST_PROTOCOL`` to its own, so it can be upgraded while its jobs train. The
trainers of one job must all speak the same protocol.
"""

from __future__ import annotations

PROTOCOL = 8
"""Raise it with every release that cannot train with the previous one, and add the release to ``_RELEASES``."""
OLDEST_PROTOCOL = 7
UNVERSIONED = 0
"""The protocol of torchft's managers, which have a service and a job of their own."""

_RELEASES = {7: "0.7.0", 8: "0.8.0"}


def describe_protocol(protocol: int) -> str:
    """Name a protocol and the releases that speak it."""
    if protocol < OLDEST_PROTOCOL:
        return f"a protocol from before torchft-plus {_RELEASES[OLDEST_PROTOCOL]}"
    release = f"torchft-plus {_RELEASES[protocol]}" if protocol in _RELEASES else "a later release"
    return f"protocol {protocol} ({release})"


def trainer_too_old(trainer: int) -> str:
    """The message for a trainer whose protocol is below ``OLDEST_PROTOCOL``."""
    return (
        f"this trainer speaks {describe_protocol(trainer)}, which a Lighthouse of {describe_protocol(PROTOCOL)} does "
        f"not serve: start all groups of the job from torchft-plus {_RELEASES[PROTOCOL]}, which resumes its checkpoints"
    )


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
