"""Tells trainers of protocol 1 from those of protocol 2. Their opening messages are identical and carry no version.

The Lighthouse sends one message with two bodies, a ping and then the limits. Protocol 1 does not know the limits, so it
sees a ping, and sends its first heartbeat and a pong back to back. For protocol 2 the last body wins, so it sends no pong.
An announcement follows, which protocol 2 reports back as an event, so that its next message comes promptly.

A trainer that is refused for a difference between these two protocols exits with status 1, and for any other with 2.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from lighthouse.common import wire
from lighthouse.common.messages import Announce, Heartbeat, Process
from lighthouse.common.versions import PROTOCOL, UNVERSIONED, describe_protocol

MAX_REMEMBERED = 16_384
MAX_EARLY_MESSAGES = 256
_NOTICE = Announce(
    f"this trainer speaks {describe_protocol(UNVERSIONED)}; the Lighthouse speaks {describe_protocol(PROTOCOL)} "
    "and serves it, but all groups of a job must run the same release"
)


class LegacyTrainers:
    """Remembers the protocol of each unversioned process, so that a reconnect costs no extra round trip."""

    def __init__(self) -> None:
        self._protocols: dict[Process, int] = {}

    def knows(self, process: Process) -> bool:
        """Return whether ``process`` was identified or refused before."""
        return process in self._protocols

    def remember(self, process: Process, protocol: int = UNVERSIONED) -> None:
        """Record that ``process`` has connected, and its protocol if that is known."""
        self._protocols[process] = protocol
        if len(self._protocols) > MAX_REMEMBERED:
            del self._protocols[next(iter(self._protocols))]

    async def identify(
        self,
        process: Process,
        limits: wire.Limits,
        read: Callable[[], Awaitable[object]],
        write: Callable[[bytes], Awaitable[None]],
    ) -> tuple[int, list[wire.SessionUp]]:
        """Return the protocol of ``process``, and the messages read meanwhile. The caller sets the deadline.

        Raises:
            WireError: the stream ended, or carried a bad message.
        """
        early: list[wire.SessionUp] = []
        if protocol := self._protocols.get(process):
            return protocol, early
        await write(wire.encode_down(wire.Ping()) + wire.encode_down(limits))
        await write(wire.encode_down(_NOTICE))
        while len(early) < 2 or not isinstance(early[-2], Heartbeat):
            data = await read()
            if not isinstance(data, bytes) or len(early) >= MAX_EARLY_MESSAGES:
                raise wire.WireError("a stream without a protocol version did not complete its handshake")
            early.append(wire.decode_up(data))
        protocol = 2
        if isinstance(early[-1], wire.Pong):
            protocol = 1
            del early[-1]
        self.remember(process, protocol)
        return protocol, early
