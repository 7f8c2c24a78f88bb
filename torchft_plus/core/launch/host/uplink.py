"""An agent's stream to the launcher. The agent opens a new one whenever it breaks or falls silent."""

from __future__ import annotations

import os
import queue
import threading

import grpc
from google.protobuf.message import DecodeError

from lighthouse.common.addresses import candidates, parse_address, route_to
from lighthouse.common.security import HANDSHAKE_DEADLINE_S, Security
from lighthouse.rpc import Login, ServerNotAuthenticated, open_channel, target_of
from torchft_plus.core.launch import deadlines
from torchft_plus.pb import host_pb2 as pb

SERVICE = "torchft_plus.v1.Launcher"


class Uplink:
    """One connection attempt and its stream, on a separate thread. Only ``finish`` and ``close`` block.

    Args:
        address: the launcher's address, in any form that ``candidates`` accepts. It is resolved again for each stream.
        attempt: the number of this attempt, which selects one of several addresses.
        security: the credentials for the launcher.
        wake: an eventfd that is signalled when an order arrives.
    """

    def __init__(self, address: str, attempt: int, security: Security, wake: int) -> None:
        self.route: tuple[str, str] | None = None
        """The launcher's address and this host's, once the launcher's is resolved."""
        self.error = ""
        """Why the stream has ended."""
        self.refused = False
        self.orders: queue.SimpleQueue[pb.HostOrder] = queue.SimpleQueue()
        self._to_send: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._channel: grpc.Channel | None = None
        self._closed = False
        self._wake = wake
        self._thread = threading.Thread(
            target=self._run, args=(address, attempt, security), name="uplink", daemon=True
        )
        self._thread.start()

    def send(self, report: pb.HostReport) -> None:
        """Send a report. It is lost if the stream breaks."""
        self._to_send.put(report.SerializeToString())

    def finish(self) -> None:
        """Wait briefly until the launcher has all reports. It ends the stream when it has read the last one."""
        self._to_send.put(None)
        self._thread.join(deadlines.CLEAN_UP_S / 5)

    def close(self) -> None:
        """End the stream and its thread."""
        self._closed = True
        self._to_send.put(None)
        if self._channel is not None:
            self._channel.close()
        self._thread.join(deadlines.CLEAN_UP_S / 10)  # If it is still resolving a name, it exits afterwards.

    def _run(self, address: str, attempt: int, security: Security) -> None:
        try:
            choices = candidates(address)
            target = target_of(choices[attempt % len(choices)])
            self.route = parse_address(target)[0], route_to(*parse_address(target))
            self._channel = open_channel(target, security)
            if not self._closed:
                self._read(self._channel, security)
            self.error = "the launcher ended the stream"
        except (grpc.RpcError, OSError, ValueError, DecodeError) as error:
            is_call = isinstance(error, grpc.Call)
            self.refused = isinstance(error, ServerNotAuthenticated) or (
                is_call and error.code() is grpc.StatusCode.UNAUTHENTICATED
            )
            self.error = (error.details() if is_call else str(error)) or repr(error)

    def _read(self, channel: grpc.Channel, security: Security) -> None:
        login = Login(channel, security, HANDSHAKE_DEADLINE_S, service=SERVICE)
        call = channel.stream_stream(f"/{SERVICE}/Attend")(
            iter(self._to_send.get, None), metadata=login.metadata
        )
        for data in call:
            login.check(call)
            self.orders.put(pb.HostOrder.FromString(data))
            os.eventfd_write(self._wake, 1)
