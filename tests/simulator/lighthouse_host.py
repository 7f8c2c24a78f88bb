"""The production Lighthouse daemon, with simulated gRPC calls and a disk that can fail."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, cast

from lighthouse.common.events import EventLog
from lighthouse.common.messages import Process
from lighthouse.core.ids import EPOCHS_PER_S
from lighthouse.core.interface import Connected, Emit, Event, Record
from lighthouse.core.quorum_core import QuorumCore
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.server.daemon import LighthouseDaemon
from lighthouse.server.job import Job, Superseded
from lighthouse.server.orders import give_order
from lighthouse.server.sequencer import Operation, Sequencer, call_here
from lighthouse.server.storage import MemoryStorage, StorageError
from simulator.cluster import Cluster
from simulator.event_loop import EventLoop
from simulator.network import LIGHTHOUSE_ADDRESS, End, Killed, Life
from simulator.oracle.views import LighthouseView
from simulator.world import World


class Disk(MemoryStorage):
    """Storage that survives a Lighthouse restart."""

    lost = False
    fails = False
    """True while the disk is full or unavailable. A writer cannot tell whether a failed write was applied."""


class WallClock:
    """The wall clock from which the Lighthouse derives its epochs."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.error_s = 0
        self.highest_epoch = 0

    def read(self, store_is_empty: bool) -> float:
        """Return the time in seconds. With an empty store, it is never behind an issued epoch, as the protocol assumes."""
        now_s = 1_000 + self._world.now_ms / 1_000 + self.error_s
        floor_s = (self.highest_epoch + 1) / EPOCHS_PER_S
        if now_s < floor_s:
            self._world.hit("the clock is behind an earlier start")
        return max(now_s, floor_s) if store_is_empty else now_s


class Lighthouse:
    """One Lighthouse process. Also implements the ``Storage`` of its daemon."""

    def __init__(self, cluster: Cluster, disk: Disk, clock: WallClock, on_end: Callable[[], None]) -> None:
        self.cluster = cluster
        self.clock = clock
        self.disk = disk
        self._on_end = on_end
        self.life = Life(cluster.world, LIGHTHOUSE_ADDRESS, f"lighthouse.{cluster.world.now_ms}")
        self.view: LighthouseView | None = None
        self.dies_at_store = ""
        """If set, crash "before" the next quorum is stored, or "after" it is stored but before it is sent."""
        self._loop = EventLoop(self.life)
        self._daemon: _Daemon | None = None
        self._loop.create_task(self._main()).add_done_callback(self._ended)

    def die(self, reason: str) -> None:
        """Terminate the process."""
        if self.life.alive:
            self.life.world.trace(self.life.name, "ends: {}", reason)
            self.cluster.network.end_life(self.life)
            self._on_end()

    def exit_seen(self, process: Process) -> bool:
        """Deliver a launcher's exit report. Return False if the launcher must retry."""
        if self._daemon is None or not self.life.alive or self.life.paused:
            return False
        self.life.world.trace(self.life.name, "receives a report that {} has exited", process)
        self._loop.create_task(self._daemon.report_exit(process)).add_done_callback(self._ended)
        return True

    def drain(self, replica_id: str) -> None:
        """Deliver an operator's order to drain a group. It has no effect if the Lighthouse is down or refuses it."""
        if self.view is not None and self.life.alive and not self.life.paused:
            least = self.life.world.settings.lighthouse.min_replicas
            self._loop.enter(self._drain, self.view.job, replica_id, least)

    def _drain(self, job: Job, replica_id: str, min_replicas: int) -> None:
        with suppress(ValueError):
            give_order(job, "drain", replica_id, self.life.now_ms, min_replicas)

    def load(self, job_id: str) -> Record | None:
        self._touch_disk(0.5)
        return self.disk.load(job_id)

    def epoch(self, job_id: str) -> int | None:
        self._touch_disk(0.1)
        return self.disk.epoch(job_id)

    def store(self, job_id: str, expected_epoch: int | None, record: Record) -> bool:
        before = self.disk.load(job_id)
        self._touch_disk(0.7, dies=record.q_last is not None and self.dies_at_store == "before")
        if not self.disk.store(job_id, expected_epoch, record):
            return False
        if before is not None and record.epoch < before.epoch:
            self.life.world.fail("L1", f"the stored epoch falls from {before.epoch} to {record.epoch}")
        self.clock.highest_epoch = max(self.clock.highest_epoch, record.epoch)
        if self.view is not None:
            self.cluster.quorums.stored(self.view, record, None if before is None else before.q_last)
        self._touch_disk(1, dies=record.q_last is not None and self.dies_at_store == "after")
        return True

    def claim(self, job_id: str, loaded: Record | None, record: Record) -> bool:
        return self.disk.load(job_id) == loaded and self.store(job_id, self.disk.epoch(job_id), record)

    def close(self) -> None: ...

    def _touch_disk(self, chance: float, dies: bool = False) -> None:
        if dies:
            self.die(f"crashed {self.dies_at_store} the write")
            raise Killed
        if self.disk.lost or (self.disk.fails and self.life.world.chance(chance)):
            self.life.world.hit("the store fails")
            raise StorageError("the store cannot be used")

    async def _main(self) -> None:
        daemon = self._daemon = _Daemon(self)
        self.cluster.network.listen(LIGHTHOUSE_ADDRESS, self.life, partial(self._accept, daemon))
        try:
            await daemon.serve(cast(Any, _Server()))
        except (Superseded, StorageError) as error:
            self.die(str(error))

    def _accept(self, daemon: _Daemon, end: End) -> None:
        call = Call(end)
        task = self._loop.create_task(daemon.answer(call))
        task.add_done_callback(self._ended)
        task.add_done_callback(lambda _: end.close())
        # gRPC signals a broken stream either by cancelling its handler or by ending its messages.
        cancels = self.life.world.settings.torchft or self.life.world.chance(0.5)
        put = partial(self._loop.enter, call.received.put_nowait)
        end.attach(put, partial(self._loop.enter, task.cancel) if cancels else put)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and not isinstance(task.exception(), ConnectionAbortedError):
            task.result()


class Call:
    """Test double for gRPC's ``ServicerContext``."""

    def __init__(self, end: End | None) -> None:
        self._end = end
        self.received: asyncio.Queue[Any] = asyncio.Queue()

    async def read(self) -> Any:
        return await self.received.get()

    async def write(self, message: bytes) -> None:
        assert self._end is not None
        self._end.send(message)

    async def abort(self, code: object, details: str) -> NoReturn:
        raise ConnectionAbortedError(details)

    def set_details(self, details: str) -> None: ...

    def time_remaining(self) -> None: ...


class _Server:
    async def stop(self, grace: float) -> None:
        await asyncio.sleep(grace / 10)


class _Daemon(LighthouseDaemon):
    """The daemon with the clocks of its simulated host, and with a job that the oracle watches."""

    def __init__(self, host: Lighthouse) -> None:
        self._host = host
        self._world = host.life.world
        self._spent_s = 0.0
        super().__init__(self._world.settings.lighthouse, host, EventLog(None, "lighthouse"))

    async def answer(self, call: Any) -> None:
        if not self._world.settings.torchft:
            await self._session(None, call)
        else:
            method = self._torchft.quorum if await call.read() == b"Quorum" else self._torchft.heartbeat
            await call.write(await method(await call.read(), call))

    async def report_exit(self, process: Process) -> None:
        request = pb.ReportExitRequest(job_id="job")
        request.process.replica_id, request.process.incarnation = process.replica_id, process.incarnation
        await self._report_exit(request.SerializeToString(), cast(Any, Call(None)))

    def _start_store_call(self, call: Operation) -> asyncio.Future[None] | None:
        life = self._host.life
        store_ms = self._world.settings.pace.store_ms
        delay_ms = max(0, life.storage_back_ms - self._world.now_ms)
        delay_ms += self._world.between(store_ms) if store_ms else 0
        if not delay_ms:
            return call_here(call)
        ended: asyncio.Future[None] = self._loop.create_future()

        def run() -> None:
            try:
                call()
            except (Superseded, StorageError) as error:
                ended.set_exception(error)
            else:
                ended.set_result(None)

        self._loop.call_later(delay_ms / 1000, run)
        return ended

    def _cpu_s(self) -> float:
        self._spent_s += self._world.between(self._world.settings.pace.settle_ms) / 2_000
        return self._spent_s

    def _make_job(self, job_id: str, record: Record | None, unix_s: float) -> Job:
        job = super()._make_job(job_id, record, self._host.clock.read(record is None))
        if isinstance(job.core, QuorumCore):
            job = _WatchedJob(self._host, job_id, job.core, self._events, self._sequencer)
        return job


class _WatchedJob(Job):
    def __init__(
        self, host: Lighthouse, job_id: str, core: QuorumCore, events: EventLog, sequencer: Sequencer
    ) -> None:
        super().__init__(job_id, core, host, events, sequencer)
        self._host = host
        self._view = host.view = LighthouseView(self, core, host.life.world.now_ms)

    def note(self, event: Event, now_ms: int) -> None:
        if self.unsettled:
            self._host.life.world.hit("events are decided together")
        if isinstance(event, Connected) and sum(process == event.process for process, _ in self.sessions) > 1:
            self._host.life.world.hit("a process is heard on two streams")
        if isinstance(event, Connected):
            self._view.greeted.add((event.process, event.session))
        super().note(event, now_ms)

    def carry_out(self, effects: Sequence[Any]) -> None:
        host = self._host
        self._view.core.validate()
        for effect in effects:
            host.cluster.quorums.lighthouse_does(self._view, effect, host.disk.load(self.job_id))
            if isinstance(effect, Emit) and "incarnation" in effect.fields:
                process = Process(effect.fields["replica_id"], effect.fields["incarnation"])
                host.cluster.log("lighthouse", process, effect.kind, effect.fields)
            super().carry_out([effect])
