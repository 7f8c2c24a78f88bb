"""How a group that is catching up gets in sync: what it records, when it waits, when it starts over. Training thread."""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Mapping, Sequence

from torch.optim import Optimizer

from torchft_plus.manager.agent.agent import Agent
from torchft_plus.manager.training.fetcher import Fetcher
from torchft_plus.manager.training.outcome import ManagerError
from torchft_plus.manager.training.readers import Readers
from torchft_plus.manager.training.step_loop import StepLoop
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.state.errors import StateError
from torchft_plus.state.joiner.catch_up import CatchUp
from torchft_plus.state.joiner.fetch import FetchReport
from torchft_plus.state.joiner.fsdp import reshard_all
from torchft_plus.state.model.movement import describe_moves
from torchft_plus.state.model.registry import StateRegistry

logger = logging.getLogger(__name__)

VALUES_SLICE_MS = 50
REPLAY_SHARE = 0.25
"""Of what the last step had to spare, for the replay at a boundary: part of that was the reduction, which all wait for."""
MAX_EQUAL_FAILURES = 8
"""A group that is catching up ends after it has failed this many times for the same reason."""


class Healing:
    """Brings a group in sync.

    *Obstacles* are parts of the state that recorded steps do not bring up to date. With one, the group records nothing: it
    waits for the whole state at the boundary where it joins, and the others wait for it.

    Args:
        state: what a joiner receives.
        catch_up: records and replays.
        loop: where this group stands.
        fetcher: fetches the state.
        readers: move to their positions meanwhile.
        agent: what the leader is told by.
        stall_ms: a donor that sends no byte for this long has stalled.
    """

    def __init__(
        self,
        state: StateRegistry,
        catch_up: CatchUp,
        loop: StepLoop,
        fetcher: Fetcher,
        readers: Readers,
        agent: Agent,
        stall_ms: int,
    ) -> None:
        self._state = state
        self._catch_up = catch_up
        self._loop = loop
        self._fetcher = fetcher
        self._readers = readers
        self._agent = agent
        self.stall_ms = stall_ms
        self._windowed = False
        self._recording = False
        self._overflows = 0
        self._obstacles: tuple[str, ...] = ()
        self._failures: Counter[str] = Counter()
        """Why this group did not get in sync, with numbers left out, and how often."""

    # --- obstacles ---------------------------------------------------------------------------------------------------

    def start(self, *, windowed: bool) -> None:
        """Everything is registered: say what a joiner will cost.

        Args:
            windowed: a step is a window of inner steps.
        """
        self._windowed = windowed
        self._obstacles = self._state.obstacles_to_catch_up()
        if self._state.gradient_bytes() > self._catch_up.max_bytes:
            self._obstacles += ("the gradients of one step take more than catch_up_max_mb",)
        for obstacle in self._obstacles:
            logger.info("a joiner will let the others wait for its download, because %s", obstacle)

    def see(self, moves: Mapping[str, str]) -> None:
        """Tensors were found to move where the replay does not see it: that is an obstacle from now on.

        Args:
            moves: those that were not known before: names, and where they move.
        """
        if not moves:
            return
        self._obstacles = self._state.obstacles_to_catch_up()
        for sentence in describe_moves(moves):
            logger.warning("a joiner will let the others wait for its download, because %s", sentence)

    # --- a boundary --------------------------------------------------------------------------------------------------

    def stand_at_boundary(self, spare_ms: float) -> FetchReport | None:
        """Call this before a step while catching up.

        It returns the fetch by which this group got in sync, or None if the group is still catching up.

        Args:
            spare_ms: so long the last step of this rank waited for others.

        Raises:
            ManagerError: the state is here but cannot be brought up to date.
        """
        reshard_all()
        self._give_up_what_went_wrong()
        self._replay_ahead(spare_ms)
        if not self._loop.boundary(self._must_wait, self._needs_all, self._has_data, patient=self._windowed):
            return None
        report = self._fetcher.report
        if report is None or not self._take_values() or not self._replay(report):
            raise ManagerError("the state was fetched, but the recorded steps could not be replayed")
        return report

    def caught_up(self) -> None:
        """This group is in sync: forget how it came about."""
        self._fetcher.reset()
        self._fetcher.only_differing = False
        self._catch_up.reset()
        self._failures.clear()
        self._overflows = 0

    def _has_data(self) -> bool:
        """The readers stand where the plain values of the base say; they set out as soon as those are here."""
        if not self._readers.all:
            return True
        if self._catch_up.abandoned:
            return False
        if self._obstacles or self._windowed:
            self._catch_up.take_values(0)
        elif not self._catch_up.values_taken:
            self._take_manifest()
        return self._catch_up.values_taken and self._readers.have_arrived()

    def _needs_all(self) -> bool:
        return bool(self._obstacles) and not self._catch_up.abandoned

    def _must_wait(self) -> bool:
        """The step may not be taken before the state is here."""
        if self._catch_up.abandoned:
            return False
        if self._obstacles or self._windowed or self._catch_up.values_taken:
            return bool(self._obstacles)
        return not self._take_manifest() or bool(self._obstacles)

    def _take_manifest(self) -> bool:
        """Take the plain values of the base, and what its donors have seen moving; False if they have not come yet."""
        if not self._catch_up.take_values(0):
            return False
        base = self._catch_up.base
        manifest = None if base is None else self._state.wait_for_manifest(base, 0)
        if manifest is not None:
            known = self._state.movement.outside
            new = {name: where for name, where in manifest.moves.items() if name not in known}
            known.update(new)
            self.see(new)
        return True

    def _replay_ahead(self, spare_ms: float) -> None:
        """With the state here, bring it up to date as far as the others do not wait for it."""
        report = self._fetcher.report
        if (
            report is not None
            and not self._windowed
            and not self._catch_up.nearly_in_sync
            and self._take_values()
        ):
            self._replay(report, REPLAY_SHARE * spare_ms)

    def _replay(self, report: FetchReport, budget_ms: float | None = None) -> bool:
        """Replay under the leader's watch, which ends the group if a step hangs (rule M16)."""
        self._loop.recovering(pb.RankRecovery.LOADING)
        try:
            return self._catch_up.replay(
                report, budget_ms, lambda: self._loop.recovering(pb.RankRecovery.REPLAYING)
            )
        finally:
            self._loop.recovering(pb.RankRecovery.NONE)

    def _give_up_what_went_wrong(self) -> None:
        """Recorded steps, or received bytes, that the training loop has made worthless: start over at another base."""
        if self._windowed or self._catch_up.abandoned:
            return
        written = self._state.overwritten()
        if written:
            self._start_over(
                f"the training loop wrote to tensor {written[0]!r} while the state of others came into it, so it is received "
                "beside it from now on"
            )
        elif self._obstacles and self._catch_up.applied_steps:
            self._start_over(f"recorded steps would not bring this group up to date: {self._obstacles[0]}")

    def _start_over(self, reason: str) -> None:
        logger.warning("%s; starting over", reason)
        self._recording = False
        self._catch_up.abandon()
        self._fetcher.reset()
        self.fetch_failed(reason)

    # --- recording -------------------------------------------------------------------------------------------------

    def begin_recording(self) -> None:
        """A step was committed while catching up. Plain values of the base come before anything is recorded."""
        self._recording = not self._catch_up.abandoned and self._take_values()
        if not (self._recording or self._catch_up.abandoned or self._fetcher.failed):
            # The fetch could still end well, and its replay would lack this step.
            self._start_over("a step was committed, and no donor sent its manifest in time to record it")

    def record(
        self, optimizers: Sequence[Optimizer], container: Optimizer | None = None, *, averaged: bool = False
    ) -> None:
        """Queue the step that was just committed, if it can be; a queue that overflows twice is too short.

        Args:
            optimizers: as for ``CatchUp.record``; none for an empty step.
            container, averaged: as for ``CatchUp.record``.

        Raises:
            ManagerError: the queue is too short.
        """
        if not self._recording:
            return
        try:
            self._catch_up.record(optimizers, self._loop.core.head, container, averaged=averaged)
        except StateError as error:
            self._overflows += 1
            if self._overflows > 1:
                raise ManagerError(str(error)) from error
            self._start_over(str(error))

    def _take_values(self) -> bool:
        """Plain values of the base, as soon as a donor has sent them; False if the fetch came to nothing."""
        for _ in range(4 * self.stall_ms // VALUES_SLICE_MS):
            if self._catch_up.take_values(VALUES_SLICE_MS):
                return True
            if self._fetcher.failed:
                break
        return False

    # --- failures --------------------------------------------------------------------------------------------------

    def fetch_failed(self, reason: str) -> None:
        """The state could not be had, or is of no use: the leader starts over at the next head. Any thread."""
        self._failures[re.sub(r"[0-9a-f]*\d[0-9a-f]*", "#", reason)] += 1
        self._agent.report(
            pb.RankFrame(fetch_failed=pb.RankFetchFailed(reason=reason, epoch=self._loop.core.join_epoch))
        )

    def end_if_it_fails_for_ever(self) -> None:
        """Raise ManagerError if this group has failed to get in sync too often for one reason."""
        for reason, times in list(self._failures.items()):
            if times >= MAX_EQUAL_FAILURES:
                raise ManagerError(
                    f"this group could not be brought in sync {times} times for one reason: {reason}"
                )
