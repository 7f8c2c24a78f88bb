"""A daemon whose store fails or is taken over stops (rule L1, F19). Its callers use real gRPC."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable

import grpc
import pytest
from core_driver import process, trio

from lighthouse.common import wire
from lighthouse.common.events import EventLog
from lighthouse.core.clock import RunningClock
from lighthouse.core.interface import CoreConfig, ExitSeen, Record
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import BOARD, REPORT_EXIT
from lighthouse.server.daemon import LighthouseDaemon
from lighthouse.server.job import Job, Superseded
from lighthouse.server.storage import MemoryStorage, StorageError
from lighthouse.torchft.service import TorchftJob


class WatchedStorage(MemoryStorage):
    """Counts ownership checks, and refuses writes once it is ``full``."""

    checks, full = 0, False

    def epoch(self, job_id: str) -> int | None:
        self.checks += 1
        return super().epoch(job_id)

    def store(self, job_id: str, expected_epoch: int | None, record: Record) -> bool:
        if self.full:
            raise StorageError("the disk is full")
        return super().store(job_id, expected_epoch, record)


class Stage:
    """A daemon with a stored quorum of a, b and c in two jobs. The test moves its clock."""

    def __init__(self) -> None:
        self.storage, self.now_ms, self.paused, self.clock_read = WatchedStorage(), 0, False, asyncio.Event()
        for job_id in ("job", "other"):
            self.storage.store(job_id, None, trio().record)

    def read_clock(self, _monotonic_ms: float) -> tuple[int, bool]:
        self.clock_read.set()
        return self.now_ms, self.paused

    async def tick(self, now_ms: int) -> None:
        self.now_ms = now_ms
        self.clock_read.clear()
        await self.clock_read.wait()
        await self.daemon._await_all_done()

    async def job(self, job_id: str) -> Job:
        return await self.daemon._job_or_abort(job_id, None)

    async def report_exit(self, name: str, job_id: str = "job") -> bool:
        request = pb.ReportExitRequest(job_id=job_id, process=wire.process_out(process(name)))
        async with grpc.aio.insecure_channel(self.daemon.address) as channel:
            reply = await channel.unary_unary(REPORT_EXIT)(request.SerializeToString())
        return pb.ReportExitReply.FromString(reply).known

    async def play(self, scene: Callable[[Stage], Awaitable[None]]) -> None:
        self.daemon = LighthouseDaemon(CoreConfig(), self.storage, EventLog(None, ""), tick_ms=1)
        server = await self.daemon.start("127.0.0.1:0")
        self.serving = asyncio.create_task(self.daemon.serve(server))
        assert await self.report_exit("a")
        while not self.storage.load("job").gone:
            await self.tick(0)
        await self.daemon._await_all_done()
        await scene(self)
        with pytest.raises(grpc.RpcError):
            await self.report_exit("c")
        assert not any("tick" in repr(task.get_coro()) for task in asyncio.all_tasks())


def staged(scene: Callable[[Stage], Awaitable[None]]) -> Callable[..., None]:
    def test(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
        stage = Stage()
        monkeypatch.setattr(RunningClock, "read", stage.read_clock)
        asyncio.run(asyncio.wait_for(stage.play(scene), 30))
        assert "InvalidStateError" not in caplog.text
        assert "raised by servicer method" not in caplog.text

    return test


@staged
async def test_an_idle_daemon_checks_once_a_second_that_it_still_owns_its_store(stage: Stage) -> None:
    for now_ms, checks in ((999, 0), (1_000, 1), (1_999, 1), (2_000, 2)):
        await stage.tick(now_ms)
        assert stage.storage.checks == checks
    epoch = stage.storage.epoch("job")
    stage.storage.store("job", epoch, Record(epoch + 1, None))
    stage.now_ms = 3_000
    with pytest.raises(Superseded):
        await stage.serving
    stage.daemon._handle(job := await stage.job("job"), ExitSeen(process("b")))
    assert job.core.gone_because(process("b")) is None, "it takes no more events"


@staged
async def test_exits_are_stored_under_one_epoch_and_open_no_unknown_job(stage: Stage) -> None:
    epoch = stage.storage.epoch("job")
    assert await stage.report_exit("b") and not await stage.report_exit("b", "unknown")
    while len(stage.storage.load("job").gone) < 2:
        await stage.tick(0)
    assert (stage.storage.epoch("job"), stage.storage.load("unknown")) == (epoch, None)
    assert isinstance(await stage.job("torchft"), TorchftJob) and stage.storage.epoch("torchft")
    stage.daemon.stop()
    await stage.serving


@staged
async def test_the_pause_between_decisions_starts_at_the_end_of_the_last_one(stage: Stage) -> None:
    job = await stage.job("job")
    for name, idle_s, is_delayed in (("b", 1_000, False), ("c", 0, True)):
        job.settle_cpu_s = 100
        job.settled_s -= idle_s
        stage.daemon._handle(job, ExitSeen(process(name)))
        assert job.unsettled
        await asyncio.sleep(0.01)
        await stage.daemon._await_all_done()
        assert job.unsettled == is_delayed
    stage.daemon.stop()
    await stage.serving


@staged
async def test_a_job_that_cannot_be_claimed_stops_the_daemon(stage: Stage) -> None:
    stage.storage.full = True
    with pytest.raises(grpc.RpcError):
        await stage.report_exit("a", "other")
    with pytest.raises(StorageError):
        await stage.serving


@staged
async def test_decisions_of_two_jobs_that_cannot_be_stored_stop_the_daemon_once(stage: Stage) -> None:
    jobs = [await stage.job(job_id) for job_id in ("job", "other")]
    stage.storage.full = True
    for job in jobs:
        job.settle_cpu_s = 0
        stage.daemon._handle(job, ExitSeen(process("b")))
    with pytest.raises(StorageError):
        await stage.serving


@staged
async def test_a_write_that_fails_on_waking_from_a_pause_stops_the_daemon(stage: Stage) -> None:
    job, stage.storage.full = await stage.job("job"), True
    for stage.paused in (False, True):
        stage.daemon._handle(job, ExitSeen(process("b")))
    stage.paused = False
    with pytest.raises(StorageError):
        await stage.serving


@staged
async def test_a_job_is_loaded_again_if_the_older_lighthouse_writes_before_the_claim(stage: Stage) -> None:
    storage, load = stage.storage, stage.storage.load
    first = load("other")

    def load_and_let_the_older_one_write(job_id: str) -> Record | None:
        if job_id != "other":
            return load(job_id)
        del storage.load
        assert storage.store(job_id, first.epoch, dataclasses.replace(first, ended=True))
        return first

    storage.load = load_and_let_the_older_one_write
    await stage.job("other")
    assert load("other").ended and load("other").epoch > first.epoch
    stage.daemon.stop()
    await stage.serving


@staged
async def test_a_store_failure_during_shutdown_is_ignored(stage: Stage) -> None:
    loop = asyncio.get_running_loop()

    def stop_and_refuse(*_: object) -> bool:
        loop.call_soon_threadsafe(stage.daemon.stop)
        return False

    stage.storage.store = stop_and_refuse
    with pytest.raises(grpc.RpcError):
        await stage.report_exit("a", "other")
    await stage.serving


@staged
async def test_a_store_that_is_only_slow_excuses_no_silent_member(stage: Stage) -> None:
    job, stage.daemon._is_elected = await stage.job("job"), True
    for passed_ms, is_excused in ((1_100, False), (4_000, True)):
        await stage.tick(stage.now_ms + passed_ms)
        assert ("was paused" in str(job.core.view(stage.now_ms).story)) == is_excused
    stage.daemon.stop()
    await stage.serving


@staged
async def test_an_elected_daemon_without_groups_reads_its_store_only_before_it_answers(stage: Stage) -> None:
    stage.daemon._is_elected = True
    for now_ms in range(1_000, 31_000, 1_000):
        await stage.tick(now_ms)
    assert stage.daemon.is_idle
    stage.storage.checks = 0
    for now_ms in range(31_000, 91_000, 1_000):
        await stage.tick(now_ms)
    assert stage.storage.checks == 0
    epoch = stage.storage.epoch("job")
    stage.storage.store("job", epoch, Record(epoch + 1, None))
    with pytest.raises(ValueError, match="shutting down"):
        await stage.daemon.act("job", "stop", "")
    with pytest.raises(Superseded):
        await stage.serving


@staged
async def test_a_daemon_that_was_taken_over_ends_a_barriers_stream_without_a_traceback(stage: Stage) -> None:
    stage.daemon._is_elected = True
    for now_ms in range(1_000, 31_000, 1_000):
        await stage.tick(now_ms)
    epoch = stage.storage.epoch("job")
    stage.storage.store("job", epoch, Record(epoch + 1, None))
    report = pb.BoardRequest(job_id="job", process=wire.process_out(process("b")))
    async with grpc.aio.insecure_channel(stage.daemon.address) as channel:
        with pytest.raises(grpc.RpcError):
            await channel.stream_stream(BOARD)(iter([report.SerializeToString()])).read()
    with pytest.raises(Superseded):
        await stage.serving
