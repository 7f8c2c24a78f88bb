"""A proxy between members and a Lighthouse that counts the messages in each direction by kind."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import CHALLENGE, CHANNEL_OPTIONS, SERVER_OPTIONS, SERVICE, SESSION

MAX_STREAMS = 8
STOP_GRACE_S = 1.0


class LighthouseTap:
    """Listens on a free port.

    Args:
        address: "host:port" of the Lighthouse.
    """

    def __init__(self, address: str) -> None:
        self._up: Counter[str] = Counter()
        self._down: Counter[str] = Counter()
        self._channel = grpc.insecure_channel(address, options=CHANNEL_OPTIONS)
        self._server = grpc.server(ThreadPoolExecutor(MAX_STREAMS), options=SERVER_OPTIONS)
        handlers = {
            "Challenge": grpc.unary_unary_rpc_method_handler(self._challenge),
            "Session": grpc.stream_stream_rpc_method_handler(self._session),
        }
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def counts(self) -> tuple[Counter[str], Counter[str]]:
        """Messages so far by kind: up, down."""
        return self._up.copy(), self._down.copy()

    def close(self) -> None:
        """End the streams."""
        self._server.stop(STOP_GRACE_S).wait()
        self._channel.close()

    def _challenge(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        return self._channel.unary_unary(CHALLENGE)(request, timeout=context.time_remaining())

    def _session(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        login = [(key, value) for key, value in context.invocation_metadata() if key == "authorization"]
        call: Any = self._channel.stream_stream(SESSION)(
            _counted(requests, pb.SessionUp, self._up), metadata=tuple(login)
        )
        context.add_callback(call.cancel)
        context.send_initial_metadata(call.initial_metadata())  # It has the Lighthouse's proof.
        yield from _counted(call, pb.SessionDown, self._down)


def _counted(messages: Iterator[bytes], kind: type[Any], counts: Counter[str]) -> Iterator[bytes]:
    for data in messages:
        counts[str(kind.FromString(data).WhichOneof("body"))] += 1
        yield data
