"""Counterpart of ``torchft.coordination``: a Lighthouse server, and a client for torchft's protocol."""

from __future__ import annotations

import json
from collections.abc import Hashable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import grpc

import lighthouse.server.threaded
from lighthouse.common.security import Security
from lighthouse.pb import torchft_pb2 as pb
from lighthouse.rpc import Login, open_channel, target_of
from torchft_plus.scripting.torchft_api.absent import absent

_CLIENT_HEARTBEAT_S = 5
"""The wait for ``LighthouseClient.heartbeat`` (``timeout``)."""
DEFAULT_JOIN_TIMEOUT_MS = 100
"""torchft's default. ``torchft-plus lighthouse`` waits longer for the first quorum, unless given the expected replicas."""


class LighthouseServer(lighthouse.server.threaded.LighthouseServer):
    """A Lighthouse in a thread of this process, with torchft's defaults; see ``lighthouse.server.threaded``.

    Args:
        bind: "host:port"; port 0 chooses a free one.
        min_replicas: minimum number of members in a quorum.
        join_timeout_ms: how long the first quorum waits for more than ``min_replicas``.
        quorum_tick_ms: maximum interval between two checks of the deadlines.
        heartbeat_timeout_ms: how long a process may be silent before it is considered lost.
        options: further arguments of ``lighthouse.server.threaded.LighthouseServer``.
    """

    def __init__(
        self,
        bind: str,
        min_replicas: int,
        join_timeout_ms: int | None = None,
        quorum_tick_ms: int | None = None,
        heartbeat_timeout_ms: int | None = None,
        **options: Any,
    ) -> None:
        join = DEFAULT_JOIN_TIMEOUT_MS if join_timeout_ms is None else join_timeout_ms
        super().__init__(bind, min_replicas, join, quorum_tick_ms, heartbeat_timeout_ms, **options)


@dataclass(frozen=True)
class Timestamp:
    """A point in time, as seconds and nanoseconds since the Unix epoch."""

    seconds: int
    nanos: int


@dataclass(frozen=True)
class QuorumMember:
    """A member of a quorum in torchft's Lighthouse protocol.

    Args:
        replica_id: name of the replica.
        address: address of its manager's server.
        store_address: address of its store.
        step: number of committed steps.
        world_size: number of ranks in the group.
        shrink_only: whether it asked that no new members join.
        data: user data from its request.
    """

    replica_id: str
    address: str
    store_address: str
    step: int
    world_size: int
    shrink_only: bool
    data: dict[Hashable, object] | None = None


@dataclass(frozen=True)
class Quorum:
    """A quorum in torchft's Lighthouse protocol.

    Args:
        quorum_id: id of the quorum.
        participants: the members, sorted by name.
        created: when the Lighthouse first returned this quorum.
    """

    quorum_id: int
    participants: list[QuorumMember]
    created: Timestamp


class LighthouseClient:
    """A client for torchft's Lighthouse protocol, for tools that do their own coordination. A Manager does not need one.

    Args:
        addr: "host:port" of the Lighthouse, with or without http://.
        connect_timeout: how long to wait for the connection.

    Raises:
        ValueError: ``addr`` is not a valid address.
        TimeoutError: the Lighthouse was not reachable within ``connect_timeout``.
    """

    def __init__(self, addr: str, connect_timeout: timedelta) -> None:
        self._addr = addr
        security = Security.resolve()
        self._security = security
        self._channel = open_channel(target_of(addr), security)
        try:
            grpc.channel_ready_future(self._channel).result(connect_timeout.total_seconds())
        except grpc.FutureTimeoutError as error:
            self._channel.close()
            raise TimeoutError(f"no Lighthouse answered at {addr} within {connect_timeout}") from error

    def quorum(
        self,
        replica_id: str,
        timeout: timedelta,
        address: str | None = None,
        store_address: str | None = None,
        step: int | None = None,
        world_size: int | None = None,
        shrink_only: bool | None = None,
        data: dict[Hashable, object] | None = None,
    ) -> Quorum:
        """Request a quorum, and block until one includes this replica.

        Args:
            replica_id: name of this replica.
            timeout: how long to wait.
            address, store_address, step, world_size, shrink_only: passed to the other members. See ``QuorumMember``.
            data: JSON-serialisable user data.

        Raises:
            TimeoutError: no quorum formed within ``timeout``.
            RuntimeError: the Lighthouse refused the request or is unreachable. The message gives the reason.
        """
        member = pb.QuorumMember(
            replica_id=replica_id,
            address=address or "",
            store_address=store_address or "",
            step=step or 0,
            world_size=1 if world_size is None else world_size,
            shrink_only=bool(shrink_only),
            data="" if data is None else json.dumps(data),
        )
        request = pb.LighthouseQuorumRequest(requester=member)
        answer = pb.LighthouseQuorumResponse.FromString(self._call("Quorum", request, timeout)).quorum
        created = Timestamp(answer.created.seconds, answer.created.nanos)
        return Quorum(
            answer.quorum_id, [_member(participant) for participant in answer.participants], created
        )

    def heartbeat(self, replica_id: str, timeout: timedelta = timedelta(seconds=_CLIENT_HEARTBEAT_S)) -> None:
        """Report that this replica is alive.

        Args:
            replica_id: name of this replica.
            timeout: how long to wait for the answer.

        Raises:
            TimeoutError, RuntimeError: as ``quorum``.
        """
        self._call("Heartbeat", pb.LighthouseHeartbeatRequest(replica_id=replica_id), timeout)

    def _call(self, method: str, request: Any, timeout: timedelta) -> bytes:
        call = self._channel.unary_unary(f"/torchft.LighthouseService/{method}")
        try:
            login = Login(self._channel, self._security, timeout.total_seconds())
            reply, ended = call.with_call(
                request.SerializeToString(), timeout.total_seconds(), login.metadata
            )
            login.check(ended)
            return reply
        except grpc.RpcError as error:
            status: Any = error
            if status.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                raise TimeoutError(
                    f"the Lighthouse at {self._addr} did not answer within {timeout}"
                ) from error
            raise RuntimeError(
                f"the request to the Lighthouse at {self._addr} failed: {status.details()}"
            ) from error


def _member(member: Any) -> QuorumMember:
    return QuorumMember(
        member.replica_id,
        member.address,
        member.store_address,
        member.step,
        member.world_size,
        member.shrink_only,
        json.loads(member.data) if member.data else None,
    )


__all__ = ["LighthouseClient", "LighthouseServer", "Quorum", "QuorumMember", "Timestamp"]


_OWN_SERVER = "each Manager contains its own server: pass lighthouse_addr and replica_id to Manager"
ManagerClient = absent("ManagerClient", _OWN_SERVER)
ManagerServer = absent("ManagerServer", _OWN_SERVER)
