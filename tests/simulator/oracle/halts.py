"""Checks that a halt ends its quorum at the last commit, and that its holders save that (rule M34)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lighthouse.common import exit_status
from lighthouse.common.messages import Head, Process
from simulator.oracle.quorums import QuorumOracle
from simulator.oracle.views import RankView
from simulator.world import World
from torchft_plus.core.manager.training.outcome import Left


class HaltOracle:
    """Follows the halts and the commits of each quorum."""

    def __init__(self, world: World, quorums: QuorumOracle) -> None:
        self._world = world
        self._quorums = quorums
        self._last_commit: dict[int, int] = {}
        self._halted_at: dict[int, int] = {}
        """Like ``_last_commit``, a step by quorum id."""
        self.halted: dict[Process, Head] = {}

    def read(self, writer: str, process: Process, kind: str, fields: Mapping[str, Any]) -> None:
        """Check an event about ``process`` in the log of ``writer``: "lighthouse" or "group"."""
        if writer == "group" and kind == "commit":
            quorum_id = fields["quorum_id"]
            self._last_commit[quorum_id] = max(fields["step"], self._last_commit.get(quorum_id, 0))
            self._check_quorum(quorum_id)
        elif writer == "group" and kind == "gave_up" and fields.get("code"):
            self._world.hit("a group halts")
            core = next(group.core for group in self._quorums.groups if group.process == process)
            assert core is not None and core.adopted is not None
            quorum_id = core.adopted.id
            self.halted[process] = core.head
            self._halted_at[quorum_id] = min(core.head.step, self._halted_at.get(quorum_id, core.head.step))
            self._check_quorum(quorum_id)

    def _check_quorum(self, quorum_id: int) -> None:
        committed = self._last_commit.get(quorum_id, 0)
        if (halted := self._halted_at.get(quorum_id, committed)) < committed:
            self._world.fail(
                "M34", f"a member halts at step {halted}, but its quorum commits step {committed}"
            )

    def left(self, rank: RankView, left: Left) -> None:
        """Check that after a halt each rank saves the last committed step and exits with status 2."""
        head = self.halted.get(rank.group.process)
        if head is None or rank.group.gave_up:
            return
        if not (left.save and left.code == exit_status.REFUSED and rank.core.head.step == head.step):
            self._world.fail(
                "M34", f"{rank.name} leaves at {rank.core.head} with {left.code}, after a halt at {head}"
            )
