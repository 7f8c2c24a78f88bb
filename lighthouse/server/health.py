"""The Lighthouse's gRPC health service, through which it also learns where its standbys are."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any

import grpc.aio
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from lighthouse.server.guard import Context

_KEPT_STANDBYS = 16


def _host_of(context: Context) -> str:
    return context.peer().rpartition(":")[0]


_Servicer: Any = health.aio.HealthServicer  # pyright: ignore[reportAttributeAccessIssue]


class Health(_Servicer):
    """Answers health checks.

    Args:
        services: The names of the gRPC services.
        holder: This Lighthouse's name in the election, or an empty string. Only its standbys ask for that name.
    """

    def __init__(self, services: Sequence[str], holder: str) -> None:
        super().__init__()
        self._names = ["", *services, holder]
        self._holder = holder
        self._standbys: deque[str] = deque(maxlen=_KEPT_STANDBYS)

    def add_to(self, server: grpc.aio.Server) -> None:
        """Serve on ``server``."""
        health_pb2_grpc.add_HealthServicer_to_server(self, server)

    async def set_serving(self, is_serving: bool) -> None:
        """Set the answer for all names."""
        states = health_pb2.HealthCheckResponse
        for name in self._names:
            await self.set(name, states.SERVING if is_serving else states.NOT_SERVING)

    def is_standby(self, context: Context) -> bool:
        """Return whether a call comes from the host of a standby, which has probably forwarded it. This grants nothing."""
        return bool(self._standbys) and _host_of(context) in self._standbys

    async def Check(self, request: health_pb2.HealthCheckRequest, context: Context) -> Any:
        """The handler of ``Check``."""
        if self._holder and request.service == self._holder and not self.is_standby(context):
            self._standbys.append(_host_of(context))
        return await super().Check(request, context)
