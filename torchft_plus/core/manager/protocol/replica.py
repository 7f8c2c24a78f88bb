"""The state that a group holds: its head, its vote, and its recovery (rules M2, M6, M15, M17, M29, M32). Pure."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from lighthouse.common.messages import Head, Process, Vote
from torchft_plus.core.manager.protocol.control_blocks import Summary, from_head, same_head
from torchft_plus.core.manager.protocol.effects import Outbox
from torchft_plus.core.manager.protocol.microbatches import Coverage
from torchft_plus.core.manager.protocol.spikes import SpikeResult
from torchft_plus.pb import peer_pb2 as pb


class Sync(Enum):
    """Whether a group holds the state of its head."""

    IN_SYNC = auto()
    FETCHING = auto()
    """The group is fetching the state of a base, and recording the steps after it."""
    UNVERIFIED = auto()
    """The group has replayed recorded steps and computes gradients, but is not a holder until its state is checked."""
    NEEDS_BASE = auto()
    """The group has no state and no usable fetch, so it starts a new fetch at the next head."""


class TransportKind(Enum):
    """How the state of its base reaches a joiner (rule M32)."""

    OPEN = auto()
    """No quorum has chosen yet."""
    COMMUNICATOR = auto()
    """It is arriving over a quorum's communicator. That transfer does not outlast the quorum."""
    SETTLED = auto()
    """It has arrived, or is being downloaded."""


class OpenVote(NamedTuple):
    """A yes vote whose outcome is unknown, with everything needed to commit its step."""

    vote: Vote
    summary: Summary
    coverage: Coverage | None = None
    norms: SpikeResult | None = None


class Replica:
    """The part of a group's state that persists across quorums."""

    def __init__(
        self, head: Head, disk_head: Head | None, has_state: bool, out: Outbox, proves: bool
    ) -> None:
        self.proves = proves
        """Whether the batch policy in force has proofs."""
        self.head = head
        """The last committed step. ``advance`` moves it by one step at a commit, and ``join`` sets it to a base.

        The group has the state of this head only while it is in sync. A joiner's head advances without the state.
        """
        self.disk_head = disk_head
        """The head of this group's last complete checkpoint, which may become the base after a total loss (rule L5)."""
        self.sync = Sync.IN_SYNC if has_state else Sync.NEEDS_BASE
        self.open_vote: OpenVote | None = None
        """The yes that this group has sent, always for the step after the head and under the adopted quorum.

        ``Voting._send_yes`` sets it before the yes leaves. It outlasts a fence, because another member may have
        committed the step. Only three things clear it: the commit, a peer's no, and the next quorum's base.
        """
        self.base: Head | None = None
        """The head whose state this group is fetching, while it is a joiner."""
        self.transport = TransportKind.SETTLED
        """``join`` opens the choice, and ``Membership.name_donors`` makes it."""
        self.tried_with: frozenset[Process] = frozenset()
        """The members of the last quorum in which this joiner was to receive the state over the communicator."""
        self.at_boundary: dict[int, pb.RankBoundary] = {}
        """The ranks of a joiner that wait before their next step."""
        self.exact_recovery = False
        """Joiners take no step before they have the state. It is never cleared.

        It is set when a replay fails or hangs, when a hello or a fence reports that, and if the batch is "wait".
        """
        self.suspect: Head | None = None
        """The head of the last replay, until its result is verified. A checkpoint of it does not count."""
        self.returned_at: int | None = None
        """The step of an exact recovery, until the result of the group's first own update has been compared."""
        self.arriving = True
        """The group has committed no step since it started or joined, so its loop may be out of phase (rule M22)."""
        self.missed_steps = head.step
        """The run's steps that this process has not taken itself. Those that it spends on a repair do not count."""
        self.proof_need = pb.Proof.RESUMED if head.step else pb.Proof.NONE
        """NONE unless ``missed_steps`` has grown since the group last showed that it computes what the others do."""
        self._condemned = False
        """The sentinel has found this group to diverge, and handles a repeated divergence itself."""
        self.was_rejected = False
        """The last replay was rejected. The next one might be too, even if no difference was found."""
        self._joins = 0
        """The epoch of the last join command. Ranks quote it, so that reports about an earlier fetch are ignored."""
        self._answered_visits = 0
        """The last visit of a boundary that was answered. A rank's second report may cross that answer."""
        self._out = out

    @property
    def in_sync(self) -> bool:
        """True if the group holds the state of its head."""
        return self.sync is Sync.IN_SYNC

    @property
    def unverified(self) -> bool:
        """True between a replay and the check of its result."""
        return self.sync is Sync.UNVERIFIED

    @property
    def computes(self) -> bool:
        """True if the group posts a gradient of its own."""
        return self.sync in (Sync.IN_SYNC, Sync.UNVERIFIED)

    @property
    def is_unproven(self) -> bool:
        """True if the group's gradients count only after a proof (rule M29)."""
        return self.proves and self.proof_need != pb.Proof.NONE

    @property
    def must_start_over(self) -> bool:
        """True if this joiner has no fetch that can continue in a new quorum."""
        return self.sync is Sync.NEEDS_BASE or self.transport is TransportKind.COMMUNICATOR

    @property
    def voted(self) -> Vote | None:
        """The yes vote whose outcome is unknown, or None."""
        return self.open_vote.vote if self.open_vote else None

    def join(self, base: Head) -> None:
        """Become a joiner at ``base``: the ranks drop their step and their saved gradients."""
        self._out.note(f"joins at step {base.step} of quorum {base.quorum_id}, was at {self.head}")
        self._miss(base.step - self.head.step)
        self.sync = Sync.FETCHING
        self.head = base
        self.base = base
        self.at_boundary = {}
        self.returned_at = None
        self.arriving = True
        self.transport = TransportKind.OPEN
        self._joins += 1
        self._out.tell(pb.Command(join=pb.JoinCommand(head=from_head(base), epoch=self._joins)))
        self._out.emit("catching_up", base_step=base.step)

    def advance(self, head: Head) -> None:
        """Move to ``head``, whose step was committed with this group's vote."""
        if not self.computes:
            self._miss(1)
        self.head = head
        self.open_vote = None
        self.arriving = False

    def _miss(self, steps: int) -> None:
        """Count steps that this process has not taken itself, after which it needs a proof (rule M29)."""
        if steps > 0 and not self._condemned:
            self.missed_steps += steps
            # Missing more steps does not earn a group that has differed once a fresh start (rule M29).
            if self.proof_need != pb.Proof.DIFFERED:
                self.proof_need = pb.Proof.RETURNED

    def fetch_failed(self, rank: int, report: pb.RankFetchFailed) -> None:
        """Record that a rank failed to fetch the state. Reports about an earlier fetch are ignored."""
        if not self.computes and report.epoch == self._joins:
            self.sync = Sync.NEEDS_BASE
            self._out.note(f"rank {rank} could not fetch the state: {report.reason}")

    def take_verdict(self, condemned: bool) -> None:
        """Apply the sentinel's verdict that replicas differ (P11).

        A diverged (``condemned``) group fetches the state again. So does a joiner, whose donor may have diverged.
        """
        if condemned:
            self._condemned = True
            self._out.note(f"diverged: this group differs from the majority at step {self.head.step}")
        if condemned or not self.in_sync:
            self.sync = Sync.NEEDS_BASE

    def reach_boundary(self, rank: int, report: pb.RankBoundary) -> None:
        """Record that a rank waits before its next step. A report that was already answered is ignored."""
        is_current = report.epoch == self._joins and report.step == self.head.step
        if is_current and report.visit > self._answered_visits:
            self.at_boundary[rank] = report

    def awaits_transfer(self, may_receive: bool) -> bool:
        """Return True if no rank may leave the boundary, because the communicator does or may carry the state.

        A step would launch the group's own collectives beside that transfer. Call when all ranks are at the boundary.
        """
        if self.transport is TransportKind.COMMUNICATOR and all(
            report.fetch_ended for report in self.at_boundary.values()
        ):
            self.transport = TransportKind.SETTLED
        may_be_chosen = self.transport is TransportKind.OPEN and may_receive
        is_held = self.transport is TransportKind.COMMUNICATOR or may_be_chosen
        return is_held and self.sync is Sync.FETCHING

    def may_replay(self) -> bool:
        """True if all ranks at the boundary have fetched the state."""
        return self.sync is Sync.FETCHING and all(report.fetched for report in self.at_boundary.values())

    def waits_for_state(self, awaited: bool, starts_together: bool) -> bool:
        """Return True if the ranks must not take a step before they have the state.

        A patient rank waits until other groups wait for it (``awaited``). A rank that cannot replay steps waits even
        then, because each step would restart its fetch. So do all ranks once a replay has failed in this run, and
        before a first step that all groups take together.
        """
        # A replay may have failed elsewhere during this fetch. Ranks with a long record then need steps to shorten it.
        has_record = self.base is not None and self.head.step > self.base.step + 1
        replays_ahead = has_record and all(report.fetch_ended for report in self.at_boundary.values())
        all_wait = (self.exact_recovery and not replays_ahead) or self.was_rejected or starts_together
        return self.sync is not Sync.NEEDS_BASE and any(
            all_wait or report.whole or (report.patient and not awaited)
            for report in self.at_boundary.values()
        )

    def leave_boundary(self, replay: bool) -> None:
        """Release all ranks from the boundary. With ``replay`` they load the fetched state.

        The fetch has checked the base against the donors' digest, so the state is unverified only if steps are
        replayed on top of it.
        """
        self._answered_visits = max(report.visit for report in self.at_boundary.values())
        self.at_boundary = {}
        if not replay:
            return
        base = self.base
        self.base = None
        if base is not None and same_head(base, self.head):
            self.accept()
            # The first own update goes on trial (rule M17), except for the initial state, and in a repair by the sentinel.
            needs_trial = base.step > 0 and not self._condemned
            self.returned_at = base.step if needs_trial else None
        else:
            self.sync = Sync.UNVERIFIED
            self.suspect = self.head
            self._out.note(f"has replayed up to step {self.head.step}")

    def accept(self) -> None:
        """Mark the group as in sync: its state is known to match the head."""
        self.sync = Sync.IN_SYNC
        self.suspect = None
        self.was_rejected = False
        self.tried_with = frozenset()
        self._out.note(f"in sync at step {self.head.step}")
        unproven = {"unproven": True} if self.is_unproven else {}
        self._out.emit("in_sync", step=self.head.step, **unproven)

    def reject(self) -> None:
        """Discard a replayed state that has failed its check. The group fetches again at the next head, without a replay."""
        self.sync = Sync.NEEDS_BASE
        self.was_rejected = True
        self._out.note(f"its replay up to step {self.head.step} is rejected")
