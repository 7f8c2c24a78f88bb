"""The events and replies of the torchft adapter, as plain values."""

from __future__ import annotations

from dataclasses import dataclass, replace

from lighthouse.common.timeouts import MIN_TIMEOUT_MS, Timeouts
from lighthouse.core.interface import CoreConfig

JOB_ID = "torchft"
"""The reserved job ID for torchft's managers, which send no job ID."""

RETURN_GRACE_MS = 300
"""torchft's managers reconnect 100 ms after a broken connection, so a shorter gap is not a failure."""

NO_STEP = -1
"""The step of a replica whose ranks are at different steps. It holds no usable state, and heals from another replica."""


@dataclass(frozen=True, slots=True)
class Participant:
    """A replica as described in one Quorum call."""

    replica_id: str
    address: str = ""
    step: int = 0
    world_size: int = 1
    shrink_only: bool = False
    commit_failures: int = 0
    serialized: bytes = b""
    """The whole description, which its peers receive. It may have fields of a newer torchft."""


# --- events ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Asked:
    """A Quorum call is waiting for its reply. ``ticket`` identifies the call."""

    ticket: int
    participant: Participant


@dataclass(frozen=True, slots=True)
class Withdrawn:
    """A Quorum call ended without a reply, because its deadline expired or its connection broke."""

    ticket: int


@dataclass(frozen=True, slots=True)
class HeartbeatReceived:
    """A heartbeat arrived. ``number`` increases with each heartbeat."""

    replica_id: str
    number: int


@dataclass(frozen=True, slots=True)
class Broken:
    """The connection broke while this heartbeat was held."""

    replica_id: str
    number: int


TorchftEvent = Asked | Withdrawn | HeartbeatReceived | Broken


# --- replies to Quorum calls -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Answer:
    """The reply to the pending calls of all members, with each participant's latest data."""

    tickets: tuple[int, ...]
    quorum_id: int
    participants: tuple[Participant, ...]


@dataclass(frozen=True, slots=True)
class Refusal:
    """Fails a call with an error message."""

    ticket: int
    reason: str


Reply = Answer | Refusal


def core_config(config: CoreConfig) -> CoreConfig:
    """The Lighthouse's settings as the quorum core of torchft's job needs them.

    As in torchft, a member that sends heartbeats but no Quorum call delays the others for ``join_timeout_ms``, and is
    then evicted. The core never waits for lost state, because torchft's managers use the greatest step present.
    """
    heartbeat_ms = config.timeouts.heartbeat_timeout_ms
    patience_ms = max(MIN_TIMEOUT_MS, config.join_timeout_ms, heartbeat_ms)
    return replace(
        config,
        restart_timeout_ms=0,
        reconnect_grace_ms=max(RETURN_GRACE_MS, config.reconnect_grace_ms),
        alone_at_once=True,
        never_wait_for_lost=True,
        timeouts=Timeouts(patience_ms, outage_limit_ms=patience_ms, heartbeat_override_ms=heartbeat_ms),
    )
