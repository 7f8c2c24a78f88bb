"""A replica group that behaves like torchft 0.2.0's manager: it sends heartbeats and requests a quorum in every step.

That manager is written in Rust, so this is a model of it. tests/e2e/test_torchft_managers.py runs the real one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from google.protobuf.message import Message

from lighthouse.common.messages import Process
from lighthouse.pb import torchft_pb2 as pb
from simulator.cluster import Cluster
from simulator.event_loop import EventLoop
from simulator.group import Processes
from simulator.system import Stream

PAUSE_S = 0.1
CALL_TIMEOUT_S = 5


class TorchftGroup(Processes):
    """A group with a single process that models torchft's manager."""

    def __init__(self, cluster: Cluster, process: Process, on_end: Callable[[Processes, bool], None]) -> None:
        super().__init__(cluster, process, on_end)
        self._loop = EventLoop(self.lives[0])
        self._name = f"{process.replica_id}:{process.incarnation}"
        for work in (self._send_heartbeats(), self._train()):
            self._loop.create_task(work).add_done_callback(lambda task: task.result())

    async def _send_heartbeats(self) -> None:
        while True:
            await self._call(b"Heartbeat", pb.LighthouseHeartbeatRequest(replica_id=self._name))
            await asyncio.sleep(PAUSE_S)

    async def _train(self) -> None:
        world = self.world
        me = pb.QuorumMember(replica_id=self._name, address=self.host, world_size=1)
        while True:
            answer = await self._call(b"Quorum", pb.LighthouseQuorumRequest(requester=me))
            if answer is not None:
                quorum = pb.LighthouseQuorumResponse.FromString(answer).quorum
                self.cluster.steps.torchft_answered(me, quorum)
                failed = not world.calm and world.chance(0.05)
                me.step = max(member.step for member in quorum.participants) + (not failed)
                me.commit_failures = me.commit_failures + 1 if failed else 0
            await asyncio.sleep(
                PAUSE_S if answer is None else world.between(world.settings.pace.compute_ms) / 1000
            )

    async def _call(self, method: bytes, request: Message) -> bytes | None:
        stream = Stream(self.cluster.network, self.lives[0], self._loop, self._name)
        stream.send(method)
        stream.send(request.SerializeToString())
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                return await stream.receive()
        except OSError:
            return None
        finally:
            await stream.close()
