"""The effects that the step core returns. They are plain data, which the control thread carries out in order."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from lighthouse.common.messages import Fault, Quorum, QuorumRequest
from torchft_plus.core.manager.protocol.topology import Topology
from torchft_plus.pb import peer_pb2 as pb

DECISION_LOG_LINES = 200
"""How many of its recent decisions a step core remembers."""


@dataclass(frozen=True, slots=True)
class SendToLighthouse:
    """Send a message to the Lighthouse."""

    message: QuorumRequest | Fault


@dataclass(frozen=True, slots=True)
class SendPeers:
    """Send a frame to every other leader in the quorum's mesh."""

    quorum_id: int
    frame: pb.PeerFrame


@dataclass(frozen=True, slots=True)
class ConnectMesh:
    """Connect to the neighbours among the leaders of ``quorum`` and exchange hellos; older meshes are closed."""

    quorum: Quorum
    topology: Topology


@dataclass(frozen=True, slots=True)
class Tell:
    """Send a command to every rank of the group, including the leader's own."""

    command: pb.Command


@dataclass(frozen=True, slots=True)
class TellEach:
    """Send a separate command to each rank of the group, indexed by group rank."""

    commands: tuple[pb.Command, ...]


@dataclass(frozen=True, slots=True)
class Emit:
    """Write an event to the event log and the log."""

    kind: str
    fields: dict[str, Any] = field(default_factory=dict[str, Any])


@dataclass(frozen=True, slots=True)
class Exit:
    """Exit this process now so that it is restarted. Used when its training thread would not read a command."""

    reason: str


Effect = Exit | SendToLighthouse | SendPeers | ConnectMesh | Tell | TellEach | Emit


class Outbox:
    """Collects the effects of one event from the parts of a core, and keeps a log of recent decisions."""

    def __init__(self) -> None:
        self._effects: list[Effect] = []
        self.decision_log: deque[str] = deque(maxlen=DECISION_LOG_LINES)

    def add(self, effect: Effect) -> None:
        """Append an effect."""
        self._effects.append(effect)

    def tell(self, command: pb.Command) -> None:
        """Append a command for every rank."""
        self._effects.append(Tell(command))

    def emit(self, kind: str, **fields: Any) -> None:
        """Append a line for the event log."""
        self._effects.append(Emit(kind, fields))

    def note(self, message: str) -> None:
        """Add a line to the log of recent decisions."""
        self.decision_log.append(message)

    def take(self) -> list[Effect]:
        """Remove and return the effects so far."""
        effects = self._effects
        self._effects = []
        return effects


def fatal(reason: str, status: int = 0) -> pb.Command:
    """Build the command that ends this group. Its ranks exit with ``status``, or raise if that is 0."""
    return pb.Command(fatal=pb.FatalCommand(reason=reason, status=status))


def commits(
    command: pb.CommitCommand, states: Sequence[pb.ReaderState], ranks: int
) -> tuple[pb.Command, ...]:
    """Return a copy of ``command`` for each group rank, with only that rank's reader states."""
    each = tuple(pb.Command(commit=command) for _ in range(ranks))
    for state in states:
        each[state.group_rank].commit.reader_states.append(state)
    return each
