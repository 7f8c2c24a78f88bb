"""Brings a joiner in sync: what it records, when it waits, and when it starts over. Runs on the training thread.

The *record* is the queue of the steps committed since the *base*, the head whose state is being fetched. After each
commit a joiner calls ``begin_recording`` and ``record``. Before each step it calls ``wait_at_boundary``, which replays
the record once the state has arrived.

A joiner whose loop writes to tensors that are still arriving starts over, and receives them into separate memory. A
group ends after eight consecutive failures with the same cause, or after an exception inside the optimizer's step. The
replay is spread over boundaries (``Pace``), because a slow optimizer would otherwise make the other groups wait for
seconds.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Mapping, Sequence

from torch.optim import Optimizer

from torchft_plus.core.manager.control.control_thread import ControlThread
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.core.manager.training.fetcher import Fetcher
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.manager.training.readers import Readers
from torchft_plus.core.manager.training.step_loop import StepLoop
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.joiner.catch_up import LEAST_STEPS, CatchUp
from torchft_plus.core.state.joiner.fetch import FetchReport
from torchft_plus.core.state.joiner.fsdp import reshard_all
from torchft_plus.core.state.model.movement import describe_moves
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)

VALUES_SLICE_MS = 50
"""The interval at which a wait for the base's plain values checks whether the fetch has failed."""
REPLAY_SHARE = 0.25
"""The share of the last step's spare time to spend on replay at a boundary.

Part of the spare time was the reduction, which all groups wait for.
"""
GIVE_UP_SHARE = 0.5
"""A download that fills the record before it has come this far is given up, if the communicator can carry the state."""
MAX_EQUAL_FAILURES = 8
"""A group that is catching up ends after it has failed this many times for the same reason."""
_OVERFLOW = "the recorded steps took more than catch_up_max_mb"


class Healing:
    """Brings a group in sync.

    *Obstacles* are parts of the state that replaying recorded steps does not update. If there is one, the group
    records nothing: it waits for the whole state at the boundary where it joins, and the other groups wait for it.

    Args:
        state: The state that a joiner receives.
        catch_up: Records and replays steps.
        loop: This rank's step loop.
        fetcher: Fetches the state.
        readers: The data readers, which seek to their positions during the fetch.
        control_thread: Sends reports to the leader.
        timeouts: The timeouts in force.
    """

    def __init__(
        self,
        state: StateRegistry,
        catch_up: CatchUp,
        loop: StepLoop,
        fetcher: Fetcher,
        readers: Readers,
        control_thread: ControlThread,
        timeouts: SharedTimeouts,
    ) -> None:
        self._state = state
        self._catch_up = catch_up
        self._loop = loop
        self._fetcher = fetcher
        self._readers = readers
        self._control_thread = control_thread
        self._timeouts = timeouts
        self._windowed = False
        self._recording = False
        """Whether the step just committed is recorded. ``begin_recording`` decides that, and starting over clears it."""
        self._overflowed = False
        """The recorded steps have exceeded their memory in this recovery, so it continues without a replay.

        It counts as an obstacle, so ``_find_obstacles`` follows every change. Only ``caught_up`` clears it.
        """
        self._obstacles: tuple[str, ...] = ()
        """The reasons why a replay would not bring this rank up to date. Only ``_find_obstacles`` sets them."""
        self._failures: Counter[str] = Counter()
        """The number of failed recoveries for each reason since the last success. Numbers in the reasons are masked.

        The fetch thread also counts here.
        """

    # --- obstacles ---

    def start(self, *, windowed: bool) -> None:
        """Find the obstacles and log them. Call once all state is registered.

        Args:
            windowed: Whether a step is a window of inner steps.
        """
        self._windowed = windowed
        self._find_obstacles()
        for obstacle in self._obstacles:
            logger.info(
                "all groups will wait while a restarted group receives the state, because %s", obstacle
            )

    def add_obstacles(self, moves: Mapping[str, str]) -> None:
        """Treat tensors that change outside the replayed update as obstacles from now on.

        Args:
            moves: The newly found tensors by name, each with the place where it changes.
        """
        if not moves:
            return
        self._find_obstacles()
        if not self._loop.core.batch.wait:
            for message in describe_moves(moves):
                logger.warning(
                    "all groups will wait while a restarted group receives the state, because %s", message
                )

    def _find_obstacles(self) -> None:
        """List the obstacles again, and give the transport one of them, so that the leader can choose the state's way."""
        self._obstacles = self._state.obstacles_to_catch_up()
        if self._state.gradient_bytes() > self._catch_up.max_bytes:
            self._obstacles += ("the gradients of one step take more than catch_up_max_mb",)
        if self._overflowed:
            self._obstacles += (_OVERFLOW,)
        obstacle = self._obstacles[0] if self._obstacles else ""
        if self._windowed:
            # A download usually ends within a window, so only an overflow shows that the others would wait for it.
            obstacle = _OVERFLOW if self._overflowed else ""
        self._loop.transport.set_obstacle(obstacle)

    # --- after a commit: recording ---

    def begin_recording(self) -> None:
        """Prepare to record a step committed while catching up. The base's plain values must be loaded first."""
        self._recording = not self._catch_up.abandoned and self._take_values()
        will_start_over = self._catch_up.abandoned or self._fetcher.failed
        if not self._recording and not will_start_over:
            # The fetch could still succeed, and its replay would then lack this step.
            self._start_over("a step was committed, and no donor sent its manifest within timeout_ms")

    def record(
        self, optimizers: Sequence[Optimizer], container: Optimizer | None = None, *, averaged: bool = False
    ) -> None:
        """Queue the step that was just committed, if recording.

        A full queue normally holds the boundary before this step. If it overflows anyway, as when this step is larger
        than all before it, the group fetches the state again while the others wait, which needs no queue.

        Args:
            optimizers: As for ``CatchUp.record``; empty for a skipped step.
            container, averaged: As for ``CatchUp.record``.
        """
        if not self._recording:
            return
        try:
            self._catch_up.record(optimizers, self._loop.core.head, container, averaged=averaged)
        except StateError as error:
            self._overflowed = True
            self._find_obstacles()
            share = self._fetcher.share
            needed = ""
            if 0 < share < 1:
                needed = f" ({share:.0%} of the state had arrived, so by a factor of {1 / share:.1f})"
            self._start_over(f"{error}{needed}. This time, all groups will wait for the state")

    def _take_values(self) -> bool:
        """Wait for the base's plain values and load them. Return False if the fetch fails or the wait times out."""
        timeout_ms = 4 * self._timeouts.current.transfer_stall_ms
        for _ in range(timeout_ms // VALUES_SLICE_MS):
            if self._catch_up.take_values(VALUES_SLICE_MS):
                return True
            if self._fetcher.failed:
                break
        return False

    # --- before a step: waiting and replaying ---

    def wait_at_boundary(self, spare_ms: float) -> FetchReport | None:
        """Wait at the boundary before a step while catching up, and replay if the state has arrived.

        Args:
            spare_ms: How long this rank waited for other groups in its last step.

        Returns:
            The report of the fetch that completed the recovery, or None if the group is still catching up.

        Raises:
            ManagerError: If the state was fetched but cannot be brought up to date.
        """
        reshard_all()
        self._start_over_if_invalidated()
        self._replay_ahead(spare_ms)
        # The record takes no further step, and the download is still running (rule M6).
        if self._is_full() and self._fetcher.report is None and not self._fetcher.failed:
            self._choose_way_for_full_record()
        is_released_to_replay = self._loop.wait_for_release(
            self._must_wait, self._needs_whole_state, self._has_data, self._make_room, patient=self._windowed
        )
        if not is_released_to_replay:
            return None
        report = self._fetcher.report
        if report is not None and self._take_values():
            is_in_sync = self._replay(report)
            if is_in_sync:
                return report
        raise ManagerError("the state was fetched, but the recorded steps could not be replayed")

    def _start_over_if_invalidated(self) -> None:
        """Start over at a new base if the training loop has invalidated the recorded steps or the received bytes."""
        if self._windowed or self._catch_up.abandoned:
            return
        written = self._state.overwritten()
        if written:
            self._start_over(
                f"the training loop wrote to tensor {written[0]!r} during its download, so it will be received into "
                "separate memory from now on"
            )
        elif self._obstacles and self._catch_up.applied_steps:
            self._start_over(f"recorded steps would not bring this group up to date: {self._obstacles[0]}")

    def _replay_ahead(self, spare_ms: float) -> None:
        """If the state has arrived, replay as many steps as possible without delaying the other groups."""
        report = self._fetcher.report
        if report is None or not self._may_replay_ahead():
            return
        if self._take_values():
            self._replay(report, REPLAY_SHARE * spare_ms)

    def _may_replay_ahead(self) -> bool:
        """Return True if this rank may replay steps on its own, before the leader releases all ranks of the group."""
        return not self._windowed and not self._catch_up.nearly_in_sync

    def _choose_way_for_full_record(self) -> None:
        """Choose between the rest of the download and the communicator. The other groups wait for either."""
        share = self._fetcher.share
        quorum = self._loop.core.quorum
        what = f"the recorded steps have filled catch_up_max_mb with {share:.0%} of the state received"
        can_use_communicator = quorum is not None and quorum.could_receive
        if can_use_communicator and share < GIVE_UP_SHARE:
            self._overflowed = True
            self._find_obstacles()
            self._start_over(what)
        else:
            logger.warning("%s. This time, all groups will wait for the download to finish", what)

    def _replay(self, report: FetchReport, budget_ms: float | None = None) -> bool:
        """Load the fetched state and replay recorded steps. Return True if none is left.

        Each step is reported to the leader, which ends the group if one hangs (rule M16).
        """
        self._loop.report_recovery(pb.RankRecovery.LOADING)
        try:
            return self._catch_up.replay(
                report, budget_ms, lambda: self._loop.report_recovery(pb.RankRecovery.REPLAYING)
            )
        finally:
            self._loop.report_recovery(pb.RankRecovery.NONE)

    def caught_up(self) -> None:
        """Reset the recovery state, now that this group has caught up."""
        self._fetcher.reset()
        self._catch_up.reset()
        self._failures.clear()
        if self._overflowed:
            self._overflowed = False
            self._find_obstacles()

    # --- what the step loop asks while it waits ---

    def _must_wait(self) -> bool:
        """Return True if the next step must wait for the state."""
        if self._catch_up.abandoned:
            return False  # No state is coming. The commit of the next step restarts the fetch (rule M6).
        if self._is_full():
            return True
        if self._obstacles or self._windowed or self._catch_up.values_taken:
            return bool(self._obstacles)
        # The manifest may name obstacles that only the donors have seen, so no step is taken before it has arrived.
        has_manifest = self._take_manifest()
        return not has_manifest or bool(self._obstacles)

    def _needs_whole_state(self) -> bool:
        """Return True if no rank of the group may take a step before this one has the state."""
        if self._is_full():
            if self._windowed:
                return True
            # A longer record must not hold the group: another rank would wait for a step before it replays more.
            most_steps, _ = self._catch_up.peak
            if most_steps <= LEAST_STEPS:
                return True
        return bool(self._obstacles) and not self._catch_up.abandoned

    def _has_data(self) -> bool:
        """Return True if the readers are at the base's positions. They start seeking once its plain values arrive."""
        if not self._readers.all:
            return True
        if self._catch_up.abandoned:
            return False
        if self._obstacles or self._windowed:
            self._catch_up.take_values(0)
        elif not self._catch_up.values_taken:
            self._take_manifest()
        if not self._catch_up.values_taken:
            return False
        core = self._loop.core
        # A successor follows its predecessor's data, which has advanced since the base (rule M26).
        successor_step = core.head.step if core.is_successor else None
        return self._readers.have_arrived(successor_step)

    def _make_room(self) -> None:
        """Replay steps until the record can take another one, if this rank may replay on its own."""
        report = self._fetcher.report
        if report is None:
            return
        while self._is_full() and self._may_replay_ahead():
            self._replay(report, budget_ms=0)
            self._loop.report_recovery(pb.RankRecovery.WAITING)

    def _is_full(self) -> bool:
        """Return True if the record is in use, and has no room for another step."""
        return not self._catch_up.abandoned and self._catch_up.is_full()

    def _take_manifest(self) -> bool:
        """Load the base's plain values, and the obstacles that its donors found. Return False if not yet received."""
        if not self._catch_up.take_values(0):
            return False
        base = self._catch_up.base
        manifest = None if base is None else self._state.wait_for_manifest(base, 0)
        if manifest is not None:
            known = self._state.movement.outside
            new = {name: where for name, where in manifest.moves.items() if name not in known}
            known.update(new)
            self.add_obstacles(new)
        return True

    # --- failures ---

    def fetch_failed(self, reason: str) -> None:
        """Report a failed or unusable fetch, so that the leader starts over at the next head (any thread)."""
        # Steps, ports and digests differ each time, and would hide that the cause is the same.
        cause = re.sub(r"[0-9a-f]*\d[0-9a-f]*", "#", reason)
        self._failures[cause] += 1
        self._control_thread.report(
            pb.RankFrame(fetch_failed=pb.RankFetchFailed(reason=reason, epoch=self._loop.core.join_epoch))
        )

    def raise_if_failing_repeatedly(self) -> None:
        """Raise ManagerError if this group has failed to get in sync too often for one reason."""
        # Iterate over a copy, because the fetch thread may add a reason.
        for reason, times in list(self._failures.items()):
            if times >= MAX_EQUAL_FAILURES:
                raise ManagerError(
                    f"this group failed to recover {times} times for the same reason: {reason}"
                )

    def _start_over(self, reason: str) -> None:
        """Drop the record and the fetch, and have the leader restart the recovery at the next head."""
        logger.warning("%s; restarting the recovery", reason)
        self._recording = False
        self._catch_up.abandon()
        self._fetcher.reset()
        self.fetch_failed(reason)
