"""Links between a leader and its ranks over real sockets: reports, commands, silence, loss."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from lighthouse.common.messages import Progress
from lighthouse.common.security import Security
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.control.group_link import LeaderHub, RankLink
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.pb import peer_pb2 as pb


class Group:
    def __init__(self, world_size: int, limit_ms: int = 5_000, security: Security | None = None) -> None:
        self.reports: list[tuple[int, pb.RankFrame]] = []
        self.heartbeats: list[tuple[int, pb.RankFrame]] = []
        self.lost: list[tuple[int, str]] = []
        self.commands: dict[int, list[pb.Command]] = {rank: [] for rank in range(1, world_size)}
        self.leader_lost: list[tuple[int, str]] = []
        self.security = security
        self.changed = asyncio.Event()
        self.world_size, self.timeouts = world_size, SharedTimeouts(Timeouts(12 * limit_ms))
        self.hub = LeaderHub(
            "job", "r0", world_size, self.timeouts, self._report, self._rank_lost, self.changed.set, security
        )
        self.links: dict[int, RankLink] = {}
        self.address = ""

    async def open(self, connect: list[int]) -> None:
        self.address = await self.hub.listen("127.0.0.1")
        for rank in connect:
            await self.link(rank, "r0")

    async def link(self, rank: int, replica_id: str, **changes: object) -> RankLink:
        hello = pb.RankHello(
            job_id="job", replica_id=replica_id, group_rank=rank, group_world_size=self.world_size
        )
        for name, value in changes.items():
            setattr(hello, name, value)
        link = RankLink(
            hello,
            self.timeouts,
            lambda command: (self.commands[rank].append(command), self.changed.set()),
            lambda reason: (self.leader_lost.append((rank, reason)), self.changed.set()),
            lambda silent_ms: None,
            self.security,
            progress=lambda: Progress(4, "compute", 10 + rank),
        )
        await link.connect(self.address, 5_000)
        self.links[rank] = link
        return link

    def _report(self, rank: int, frame: pb.RankFrame) -> None:
        (self.heartbeats if frame.HasField("heartbeat") else self.reports).append((rank, frame))
        self.changed.set()

    def _rank_lost(self, rank: int, reason: str) -> None:
        self.lost.append((rank, reason))
        self.changed.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(10):
            while not condition():
                await self.changed.wait()
                self.changed.clear()


def run(test: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(30):
            await test()

    asyncio.run(bounded())


def test_reports_reach_the_leader_and_commands_reach_their_rank() -> None:
    async def test() -> None:
        group = Group(3)
        await group.open([1, 2])
        assert await group.hub.wait_complete(5_000) == []
        group.links[2].send(pb.RankFrame(fetch_failed=pb.RankFetchFailed(epoch=1, reason="x")))
        await group.until(lambda: bool(group.reports))
        assert [(rank, frame.fetch_failed.reason) for rank, frame in group.reports] == [(2, "x")]
        group.hub.send(1, pb.Command(left=pb.LeftCommand()))
        await group.until(lambda: bool(group.commands[1]))
        assert group.commands[2] == []

    run(test)


def test_missing_ranks_are_named() -> None:
    async def test() -> None:
        group = Group(4)
        await group.open([2])
        while 2 in (missing := await group.hub.wait_complete(20)):
            continue  # Its hello is still in flight.
        assert missing == [1, 3]

    run(test)


def test_a_rank_of_another_group_is_refused() -> None:
    async def test() -> None:
        group = Group(2)
        await group.open([])
        await group.link(1, "other")
        await group.until(lambda: bool(group.leader_lost))
        assert await group.hub.wait_complete(100) == [1]

    run(test)


@pytest.mark.parametrize(
    "changes",
    [{"job_id": "other"}, {"group_world_size": 4}, {"group_rank": 0}, {"group_rank": 3}, {"group_rank": 1}],
    ids=str,
)
def test_a_hello_that_does_not_fit_the_group_is_refused(changes: dict[str, object]) -> None:
    async def test() -> None:
        group = Group(3)
        await group.open([1])
        group.links[1].send(pb.RankFrame(bye=pb.RankBye()))
        await group.until(lambda: bool(group.reports))
        await group.link(2, "r0", **changes)
        await group.until(lambda: bool(group.leader_lost))
        assert [rank for rank, _ in group.leader_lost] == [2] and await group.hub.wait_complete(10) == [2]

    run(test)


def test_the_heartbeats_of_a_rank_carry_its_progress() -> None:
    async def test() -> None:
        group = Group(2, limit_ms=2_000)
        await group.open([1])
        await group.until(lambda: bool(group.heartbeats))
        assert group.heartbeats[0] == (
            1,
            pb.RankFrame(heartbeat={"step": 4, "phase": "compute", "counter": 11}),
        )

    run(test)


@pytest.mark.parametrize("beat", [{"counter": 2**63}, {"step": 2**63}, {"phase": "x" * 1_000}])
def test_a_rank_with_invalid_progress_in_its_heartbeat_is_dropped(beat: dict[str, object]) -> None:
    async def test() -> None:
        group = Group(2)
        await group.open([1])
        group.links[1].send(pb.RankFrame(heartbeat=beat))
        await group.until(lambda: bool(group.lost))
        assert "its heartbeat" in group.lost[0][1]

    run(test)


def test_a_broken_link_is_reported_on_both_sides() -> None:
    async def test() -> None:
        group = Group(3)
        await group.open([1, 2])
        await group.hub.wait_complete(5_000)
        group.links[1].close()
        await group.until(lambda: bool(group.lost))
        assert [rank for rank, _ in group.lost] == [1]
        group.hub.close()
        await group.until(lambda: bool(group.leader_lost))
        assert [rank for rank, _ in group.leader_lost] == [2]

    run(test)


def test_a_silent_rank_is_named_until_it_speaks_again_and_is_not_lost() -> None:
    async def test() -> None:
        group = Group(3, limit_ms=600)
        await group.open([1, 2])
        await group.hub.wait_complete(5_000)
        silenced = group.links[2]._watch  # pyright: ignore[reportPrivateUsage]
        assert silenced is not None
        silenced.close()
        await group.until(lambda: group.hub.silent_ranks() == {2})
        group.links[2].send(pb.RankFrame(bye=pb.RankBye()))
        await group.until(lambda: bool(group.reports))
        assert not group.hub.silent_ranks() and not group.lost and not group.leader_lost

    run(test)


def test_a_rank_that_sends_a_malformed_report_is_dropped() -> None:
    async def test() -> None:
        group = Group(2)
        await group.open([1])
        group.links[1].send(pb.RankFrame())
        await group.until(lambda: bool(group.leader_lost))
        assert (group.lost, group.reports) == ([(1, "a frame of kind None is not a valid report")], [])

    run(test)
