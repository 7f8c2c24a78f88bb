"""A leader's part in one link test (rule M33). The step core takes no part in it, so it cannot fail a step or a quorum."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping

from lighthouse.common.messages import MAX_NAMED_RANKS, LinkTested
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.control.link_tester import reduction_limit_ms
from torchft_plus.core.manager.control.mesh import Mesh, MeshError, OnFrame, OnLost
from torchft_plus.pb import peer_pb2 as pb

_MOST_REDUCTION_LIMITS = 16
"""Moving data restarts the ranks' deadline, but a test ends after this many of them."""


class GroupLinkTest:
    """One ``LinkTest`` order of the Lighthouse.

    Args:
        make_mesh: Returns the mesh of the test's members, whose quorum has the order's id.
        group_world_size: The number of ranks that must pass.
        tell: Sends a command to one group rank.
        send: Sends the answer to the Lighthouse.
    """

    def __init__(
        self,
        make_mesh: Callable[[OnFrame, OnLost], Mesh],
        group_world_size: int,
        tell: Callable[[int, pb.Command], None],
        send: Callable[[LinkTested], None],
    ) -> None:
        self.mesh = make_mesh(self._on_frame, self._on_lost)
        self.id = self.mesh.quorum.id
        self._ranks = range(group_world_size)
        self._tell = tell
        self._send = send
        self._unfinished = set(self._ranks)
        # The peers' values that have arrived before the ranks were told to start; None from then on.
        self._early_values: list[pb.RendezvousValue] | None = []
        # The first outcome. It is never replaced, so a failure after it changes nothing.
        self._answer: LinkTested | None = None
        self._ended = asyncio.Event()

    async def run(
        self, connect: Callable[[], Awaitable[Mapping[int, pb.PeerHello]]], build_ms: int, timeouts: Timeouts
    ) -> None:
        """Connect the leaders and start the ranks. End the test if the Lighthouse does not do so in time."""
        try:
            hellos = await connect()
        except MeshError as error:
            self._fail(f"could not connect the groups' leaders: {error}", ())
            self.end()
            return
        if not self._ended.is_set():
            self._start_ranks(hellos, build_ms)
        limit_ms = build_ms + _MOST_REDUCTION_LIMITS * reduction_limit_ms(timeouts)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_ms / 1000):
                await self._ended.wait()
        self.end()

    def _start_ranks(self, hellos: Mapping[int, pb.PeerHello], build_ms: int) -> None:
        command = pb.ConfigureCommand(
            quorum_id=self.id,
            replica_rank=self.mesh.rank,
            replica_world_size=len(hellos),
            build_ms=build_ms,
        )
        for rank in self._ranks:
            self._tell(rank, pb.Command(link_test=command))
        early_values = self._early_values or []
        self._early_values = None
        for value in early_values:
            self._hand_down(value)

    def on_report(self, rank: int, frame: pb.RankFrame) -> None:
        """Handle a rank's rendezvous value or outcome."""
        if self._ended.is_set():
            return
        if frame.test_value.quorum_id == self.id:
            value = frame.test_value
            value.group_rank = rank
            value.replica_rank = self.mesh.rank
            self.mesh.send(pb.PeerFrame(rendezvous=value))
            self._hand_down(value)
        elif frame.tested.id == self.id and frame.tested.failure:
            self._fail(frame.tested.failure, [rank])
        elif frame.tested.id == self.id:
            self._unfinished.discard(rank)
            if not self._unfinished:
                self._finish(LinkTested(self.id))

    def end(self) -> None:
        """Close the mesh, and have the ranks retire their communicators. Idempotent."""
        if self._ended.is_set():
            return
        self._ended.set()
        self._fail("the test did not end in time", self._running_ranks())
        self.mesh.close()
        if self._has_started():
            for rank in self._ranks:
                self._tell(rank, pb.Command(end_link_test=pb.EndLinkTestCommand()))

    def repeat_answer(self) -> None:
        """Send the answer again, if there is one."""
        if self._answer is not None:
            self._send(self._answer)

    def _on_frame(self, _test_id: int, replica_rank: int, frame: pb.PeerFrame) -> None:
        if frame.HasField("rendezvous"):
            frame.rendezvous.replica_rank = replica_rank
            self._hand_down(frame.rendezvous)

    def _on_lost(self, _test_id: int, replica_rank: int, reason: str) -> None:
        name = self.mesh.quorum.members[replica_rank].name
        self._fail(f"{name} left the test before it had ended ({reason})", self._running_ranks())

    def _has_started(self) -> bool:
        return self._early_values is None

    def _running_ranks(self) -> Iterable[int]:
        """Return the ranks that were told to start, and have not passed."""
        return self._unfinished if self._has_started() else ()

    def _hand_down(self, value: pb.RendezvousValue) -> None:
        if self._early_values is not None:
            self._early_values.append(value)
        else:
            self._tell(value.group_rank, pb.Command(test_value=value))

    def _fail(self, reason: str, ranks: Iterable[int]) -> None:
        self._finish(LinkTested(self.id, reason, tuple(sorted(ranks))[:MAX_NAMED_RANKS]))

    def _finish(self, answer: LinkTested) -> None:
        if self._answer is None:
            self._answer = answer
            self._send(answer)
