"""A leader's part in building the next quorum's communicators while the current quorum trains (rule M24)."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from lighthouse.common.messages import Prepared, Quorum
from torchft_plus.core.manager.control.mesh import Mesh
from torchft_plus.pb import peer_pb2 as pb


class Preparation:
    """One ``Prepare`` order of the Lighthouse. The step core takes no part in it, so it cannot fail a step or a quorum.

    Args:
        mesh: Connects the expected members, for hellos and rendezvous values only. Its quorum has the order's id.
        group_world_size: The number of ranks that must build.
        send: Sends the answer to the Lighthouse.
    """

    def __init__(self, mesh: Mesh, group_world_size: int, send: Callable[[Prepared], None]) -> None:
        self.mesh = mesh
        self.id = mesh.quorum.id
        self._send = send
        self._building = set(range(group_world_size))
        # The first outcome. It is never replaced, so a failure after all ranks have built changes nothing.
        self._answer: Prepared | None = None

    def command(self, hellos: Mapping[int, pb.PeerHello]) -> pb.Command | None:
        """Return the command that makes the ranks build, once the mesh is connected. None if they must not."""
        if len({hello.layout_digest for hello in hellos.values()}) > 1:
            self.fail("the groups' models differ")
        if self._answer is not None:
            return None
        prepare = pb.ConfigureCommand(
            quorum_id=self.id,
            replica_rank=self.mesh.rank,
            replica_world_size=len(hellos),
        )
        return pb.Command(prepare=prepare)

    def rank_built(self, rank: int, report: pb.RankConfigured) -> None:
        """Handle the outcome of a rank's build."""
        self._building.discard(rank)
        if report.failure:
            self.fail(f"rank {rank}: {report.failure}")
        elif not self._building:
            self._finish(Prepared(self.id))

    def fail(self, reason: str) -> None:
        """Give up, unless all ranks have built already."""
        self._finish(Prepared(self.id, reason))

    def repeat_answer(self) -> None:
        """Send the answer again, if there is one."""
        if self._answer is not None:
            self._send(self._answer)

    def id_for(self, quorum: Quorum) -> int:
        """Return the order's id if all ranks hold a communicator for exactly the members of ``quorum``, else 0."""
        expected = [member.process for member in self.mesh.quorum.members]
        formed = [member.process for member in quorum.members]
        has_succeeded = self._answer == Prepared(self.id)
        return self.id if has_succeeded and expected == formed else 0

    def _finish(self, answer: Prepared) -> None:
        if self._answer is None:
            self._answer = answer
            self._send(answer)
