"""The step core: every decision of a replica group's leader, without I/O, clock or threads.

It follows rules M1-M34 of docs/protocol.md. Most of its methods are events, which return the effects to carry out, in order.
``now_ms`` is monotonic time. The state has five parts, each of which uses only those listed below it:

    StallWatch     the learned limit, and whether the group is overdue
    Voting         the attempt in flight, and its ``Phase``
    Membership     the adopted quorum, and the group's ``QuorumStatus`` in it
    Replica        head and vote, and whether the group is in ``Sync``
    GroupLiveness  the progress of each rank, busy ranks, and the ``Intent`` to leave

This module dispatches events to them, and holds the rules that span several: deadlines, M8 to M10, M16, M18, M21.

``form`` adopts a quorum, and ``mesh_ready`` and ``rank_configured`` make it ready. An ordinary step then consists of the
events ``rank_posted``, ``rank_done`` and ``peer_frame``, which call ``Voting.advance`` while the quorum is in force.
"""

from __future__ import annotations

from collections.abc import Mapping

from lighthouse.common.messages import (
    FINISHED,
    MUST_RELOAD,
    WAITING_PHASES,
    Fault,
    Head,
    Hello,
    Position,
    Progress,
    Quorum,
    Up,
    Vote,
)
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.ids import quorum_number
from torchft_plus.core.manager.protocol.attempt import Phase, sample_interval_ms
from torchft_plus.core.manager.protocol.build_limit import BuildLimit
from torchft_plus.core.manager.protocol.control_blocks import same_head
from torchft_plus.core.manager.protocol.effects import (
    ConnectMesh,
    Effect,
    Exit,
    Outbox,
    SendToLighthouse,
    fatal,
)
from torchft_plus.core.manager.protocol.group_info import GroupInfo as GroupInfo
from torchft_plus.core.manager.protocol.group_liveness import (
    LEAVE_PATIENCE_MS,
    LOOK_MS,
    GroupLiveness,
    Intent,
    Stopwatch,
    busy_grace_ms,
)
from torchft_plus.core.manager.protocol.last_window import LastWindow
from torchft_plus.core.manager.protocol.membership import Membership, QuorumStatus
from torchft_plus.core.manager.protocol.pinned_snapshots import PinnedSnapshots
from torchft_plus.core.manager.protocol.replica import Replica, Sync, TransportKind
from torchft_plus.core.manager.protocol.stall_watch import StallWatch
from torchft_plus.core.manager.protocol.voting import Voting
from torchft_plus.core.reduce.scale import first_exponent
from torchft_plus.core.sentinel.divergence_monitor import DivergenceMonitor
from torchft_plus.pb import peer_pb2 as pb


class StepCore:
    """Makes the decisions for one replica group, which starts at ``head`` with a checkpoint at ``disk_head``."""

    def __init__(
        self, group: GroupInfo, timeouts: Timeouts, head: Head, disk_head: Head | None = None
    ) -> None:
        self.group = group
        self.timeouts = timeouts
        self.last_heard_ms: int | None = None
        """When the newest acknowledged heartbeat was sent; set by the shell.

        The time of the acknowledgement would be unsafe, because it may have waited in a socket during a pause.
        """
        self._out = Outbox()
        watch = DivergenceMonitor()
        self._pinned_snapshots = PinnedSnapshots(self._out)
        self._liveness = GroupLiveness(group.group_world_size)
        self._replica = Replica(head, disk_head, group.has_state, self._out, group.batch.proves)
        self._member = Membership(group, self._replica, self._liveness, watch, self._out)
        self._voting = Voting(
            self._member, self._replica, self._liveness, self._pinned_snapshots, watch, self._out
        )
        self._stalls = StallWatch(self._member, self._replica, self._liveness, self._voting, self._out)
        self._build_limit = BuildLimit(group)
        self._last_window = LastWindow(group.stop_grace_ms)
        self._polls: dict[int, pb.RankPoll] = {}
        """The unanswered poll of each group rank."""
        self._stalled = Stopwatch()
        """How long the group has made no progress (rule M9)."""
        self._lingering = Stopwatch()
        """How long the group has only waited, although it was asked to leave (rule M10)."""
        self._replaying = Stopwatch()
        """How long the slowest rank has been replaying one step (rule M16)."""
        self._look_ms: int | None = None
        """When to check next whether a group that was asked to leave is only waiting. None until it is asked."""
        self._extend_ms = 0
        """When to extend the other groups' deadlines next, if a rank is in a phase."""
        self._declined_a_quorum = False
        """The group has finished, and has already fenced one quorum that included it all the same."""

    # --- getting a quorum, in the order of the events ---

    def start(self) -> list[Effect]:
        """Request the first quorum. Call once all state is registered."""
        self._member.request()
        return self._out.take()

    def greet(self) -> list[Up]:
        """Return the first messages of a new stream. They hold the whole state, so nothing depends on earlier ones."""
        group = self.group
        hello = Hello(
            self.position(),
            group.address,
            group.group_world_size,
            self.adopted,
            predecessor=group.predecessor,
            link_tests=group.link_test_info(self.timeouts.timeout_ms),
        )
        return [hello, self._member.quorum_request()] if self._member.requested else [hello]

    def position(self) -> Position:
        """Return the position to report in a hello or quorum request."""
        return self._member.position()

    def form(self, quorum: Quorum, now_ms: int) -> list[Effect]:
        """Adopt a quorum (rule M5)."""
        member = self._member
        rank = quorum.rank_of(self.group.process)
        # An id at or below the fenced one may still arrive after the request that has replaced it (F9).
        is_outdated = quorum.id <= max(member.fenced_id, member.quorum.id)
        if rank is None or is_outdated or self.ended is not None:
            return []
        member.stop_acting(f"superseded by quorum {quorum_number(quorum.id)}")
        is_holder = quorum.members[rank].contributor
        # After a total loss the base may exist only on disk. A process without a state can continue only as a joiner
        # that is already at that base.
        is_joiner_at_base = not is_holder and same_head(self.head, quorum.base)
        if quorum.reload and not self.in_sync and not is_joiner_at_base:
            member.end_to_reload()
            return self._out.take()
        # This comes first, because a step that is rolled forward is committed with the ranks of the quorum that voted on it.
        self._voting.move_to(quorum.base)
        member.adopt(quorum, rank)
        holders = sum(peer.contributor for peer in quorum.members)
        other_holders = holders - 1 if is_holder else holders
        self._liveness.enter_quorum(others_hold=other_holders > 0, alone=len(quorum.members) == 1)
        if self._liveness.intent is Intent.FINISHED:
            self._decline()
        elif self._liveness.away:
            member.fence("the quorum formed before the Lighthouse knew that this group is busy")
        else:
            self._pin_base(quorum.base, joiners=len(quorum.members) - holders)
            if member.quorum_status is QuorumStatus.CONFIGURING:
                member.configuring_since_ms = now_ms
                self._out.add(ConnectMesh(quorum, member.topology))
        return self._out.take()

    def _pin_base(self, base: Head, joiners: int) -> None:
        """Keep a new quorum's base readable for its joiners, while this group takes further steps (rule M5)."""
        if self.in_sync and joiners:
            # Readers make the ranks copy their state, and only the hellos show whether there will be any.
            self._pinned_snapshots.keep(base, 0 if self._member.can_carry else joiners)
        self._pinned_snapshots.expect(None)

    def _decline(self) -> None:
        """Decline a quorum that includes this group although it has finished.

        The first time, its request to leave arrived too late, so it asks again. The second time, it was kept as the
        only holder of the state. It leaves anyway, because joiners cannot get in sync unless it takes steps.
        """
        reason = "this group has finished"
        if self._declined_a_quorum:
            self._member.leave(reason)
        else:
            self._member.fence(reason)
        self._declined_a_quorum = True

    def peer_hello(self) -> pb.PeerHello:
        """Return the core's part of the hello to other leaders (rules M13, M15, M17, M28, M29, M32). The shell adds the rest."""
        return pb.PeerHello(
            exact_recovery=self._replica.exact_recovery,
            awaits_trial=self._replica.returned_at is not None,
            grown_build_ms=self._build_limit.grown_ms,
            missed_steps=self._replica.missed_steps,
            carrier=self._member.transport_offer(),
            shards=self._voting.next_microbatches,
            waits=self._member.batch.wait,
        )

    def mesh_ready(
        self, quorum_id: int, hellos: Mapping[int, pb.PeerHello], layout_digest: str
    ) -> list[Effect]:
        """Configure the quorum once all leaders are connected. ``hellos`` is by replica rank, and includes ours."""
        if self._member.acts_under(quorum_id):
            self._voting.scale_exponent = first_exponent(hello.weight for hello in hellos.values())
            self._build_limit.raise_to(max(hello.grown_build_ms for hello in hellos.values()))
            self._member.configure(hellos, layout_digest, self._voting.scale_exponent, self._build_ms())
        # ``configure`` may have ended the quorum. Otherwise the hellos have now shown which joiners download (rule M32).
        if self._member.acts_under(quorum_id) and self._can_take_steps() and self._member.can_carry:
            joiners = sum(not peer.contributor for peer in self._member.quorum.members)
            self._pinned_snapshots.add_readers(
                self._member.quorum.base, joiners - len(self._member.receivers)
            )
            self._release_senders()
            self._answer_boundary()
        return self._out.take()

    def mesh_failed(self, quorum_id: int, reason: str, peer_rank: int | None) -> list[Effect]:
        """Fail a quorum whose mesh could not be built in time."""
        if self._member.acts_under(quorum_id):
            self._member.fail(f"could not connect the groups' leaders: {reason}", peer_rank)
        return self._out.take()

    def rank_configured(self, rank: int, report: pb.RankConfigured) -> list[Effect]:
        """Handle a rank's report that its communicator is built, could not be built, or has since failed."""
        if self._member.acts_under(report.quorum_id):
            self._member.rank_configured(rank, report)
        return self._out.take()

    # --- a step ---

    def rank_posted(self, rank: int, report: pb.RankPosted, now_ms: int) -> list[Effect]:
        """Handle a rank's report that it has posted everything for this attempt."""
        if self._voting.is_current(report.attempt):
            self._voting.attempt.posted[rank] = report
            self._stalls.step_posted(now_ms)
        return self._advance(now_ms)

    def rank_done(self, rank: int, report: pb.RankDone, now_ms: int) -> list[Effect]:
        """Handle a report that all operations of a rank have succeeded, or that one has failed."""
        if not self._voting.is_current(report.attempt):
            return []
        if report.failure:
            self._member.fail(
                f"reduction on rank {rank}: {report.failure}", report.peer_rank, in_communicator=True
            )
        else:
            self._voting.attempt.done.add(rank)
        return self._advance(now_ms)

    def peer_frame(self, quorum_id: int, rank: int, frame: pb.PeerFrame, now_ms: int) -> list[Effect]:
        """Handle a frame from the leader of replica ``rank``."""
        member = self._member
        body = frame.WhichOneof("body")
        if quorum_id != member.quorum.id:
            return []
        if body == "fenced":
            member.gone.add(rank)  # Do not blame this peer when it disconnects.
            # A verdict counts even if this group has fenced too.
            self._voting.hear_verdict(frame.fenced)
            if member.in_force():
                self._voting.peer_gone(rank, None)
        elif member.in_force() and body == "moving":
            self._hear_moving(frame.moving, now_ms)
        elif member.in_force():
            self._voting.receive(rank, body, frame, now_ms)
            self._answer_boundary()
        return self._advance(now_ms)

    def heard(self, now_ms: int) -> list[Effect]:
        """Handle contact with the Lighthouse, which may release votes that rule M8 held back."""
        return self._advance(now_ms)

    def _advance(self, now_ms: int) -> list[Effect]:
        """Advance the attempt after an event, and return the event's effects. A fenced group decides nothing."""
        self._step_aside(now_ms)
        if self._member.in_force():
            self._voting.advance(now_ms, may_decide=not self._in_outage(now_ms))
        return self._out.take()

    def _in_outage(self, now_ms: int) -> bool:
        """Return True if the Lighthouse may consider this process certainly gone (rule M8)."""
        return self.last_heard_ms is not None and now_ms - self.last_heard_ms > self.timeouts.outage_limit_ms

    def rank_waiting(self, rank: int, report: pb.RankWaiting, now_ms: int) -> list[Effect]:
        """Handle a report that a rank has started or stopped waiting within the step, for a result or for a joiner."""
        # A rank that sends after its computation holds up none of its group's, so they can still be overdue.
        # In its first quorum it sends before it computes, and they wait for it in their collectives.
        in_first_quorum = report.attempt.quorum_id == self._member.first_configured_id
        if not report.sends_state or in_first_quorum:
            self._liveness.ranks.set_waiting(rank, not report.over)
        if not report.over:
            # The other ranks may be blocked in a collective with this one, and never reach the end of their step.
            ready_ranks = [rank] if self._liveness.activities else range(self.group.group_world_size)
            for group_rank in ready_ranks:
                self._set_ready(group_rank)
        attempt = self._voting.attempt
        ended = None if report.over else report.operations
        if self._voting.is_current(report.attempt) and attempt.scripts.get(rank) != ended:
            attempt.note_script(rank, ended, now_ms)
            if not report.over:
                self._announce_wait(rank, report)
        return self._out.take()

    def _announce_wait(self, rank: int, report: pb.RankWaiting) -> None:
        """Tell the other leaders how many results a waiting rank has, so that they can tell which group is late."""
        attempt = self._voting.attempt
        waiting = pb.PeerWaiting(
            quorum_id=report.attempt.quorum_id,
            step=attempt.step,
            round=attempt.round,
            operations=report.operations,
            group_rank=rank,
            sends_state=report.sends_state,
        )
        self._member.send(pb.PeerFrame(waiting=waiting))

    def rank_poll(self, rank: int, report: pb.RankPoll, now_ms: int) -> list[Effect]:
        """Handle a rank that asks between two inner steps whether the window ends here. All ranks get one answer."""
        self._polls[rank] = report
        polls = [poll for poll in self._polls.values() if poll.count == report.count]
        if len(polls) != self.group.group_world_size:
            return self._out.take()
        if report.to_leave:
            # A donor stays, because it may be the last holder of the state (F35).
            due = self._liveness.leaving and not self._is_donor()
            if due and self.ended is None:
                self._member.leave("asked to leave during a window")
        else:
            awaited = self._voting.attempt.heard.peers_wait(report.least_peers or 1, now_ms - report.grace_ms)
            due = awaited or any(poll.ready for poll in polls)
        self._polls = {}
        self._out.tell(pb.Command(poll=pb.PollCommand(count=report.count, due=due)))
        return self._out.take()

    # --- the end of a quorum ---

    def revoke(self, quorum_id: int, now: bool, reason: str) -> list[Effect]:
        """Handle the Lighthouse's request to end a quorum, ``now`` or at the next boundary (rule M4)."""
        member = self._member
        attempt = self._voting.attempt
        if quorum_id <= member.fenced_id:
            if member.quorum.id <= member.fenced_id:
                member.request()  # The Lighthouse may have lost the request.
            return self._out.take()
        self._out.emit("revoked", quorum_id=quorum_id, now=now, reason=reason)
        within_window = self.group.windowed and not attempt.posted  # A change within a window is free (F36).
        # No commit can end a quorum that is too small for a step, or that this group has never adopted.
        has_no_boundary = member.quorum_status is QuorumStatus.TOO_FEW or member.quorum.id != quorum_id
        if now or within_window or has_no_boundary:
            member.fence(f"revoked: {reason}", quorum_id)
        else:
            # The next block carries this, so all members fence after the same commit (rule M3).
            self._liveness.change_wanted = True
            member.is_revoked = True
            if self.in_sync:
                self._pinned_snapshots.expect(Head(attempt.step, quorum_id))
        return self._out.take()

    def peer_lost(self, quorum_id: int, rank: int, reason: str) -> list[Effect]:
        """Handle a broken connection to the leader of replica ``rank``."""
        member = self._member
        if quorum_id == member.quorum.id and rank not in member.gone:
            member.gone.add(rank)
            if member.in_force():
                self._voting.peer_gone(rank, reason)
            else:
                # The reduction failed first and could not name a peer. Naming it now saves the Lighthouse its
                # reconnect grace period.
                self._out.add(
                    SendToLighthouse(Fault(quorum_id, member.names[rank], f"its connection broke: {reason}"))
                )
        return self._out.take()

    def retired(self, reason: str, left: bool, succeeded: bool = False) -> list[Effect]:
        """Handle this process's permanent removal by the Lighthouse. The arguments are those of ``Retired``."""
        if self.ended is None and reason == MUST_RELOAD:
            self._member.end_to_reload()
        elif self.ended is None:
            self._member.end(reason)
            if left:
                self._out.tell(self._member.left_command(succeeded))
                self._out.emit("left", reason=reason)
            else:
                self._out.tell(fatal(f"the Lighthouse removed this process from the run: {reason}"))
                self._out.emit("fatal", reason=reason)
        return self._out.take()

    # --- catching up ---

    def rank_transport_offer(self, rank: int, offer: pb.CarrierOffer) -> None:
        """Record a rank's offer to carry the state over the communicator (rule M32)."""
        self._member.rank_offers[rank] = offer

    def rank_boundary(self, rank: int, report: pb.RankBoundary) -> list[Effect]:
        """Handle a joiner's rank that waits before its next step. All ranks are released together."""
        self._set_ready(rank)
        self._replica.reach_boundary(rank, report)
        self._answer_boundary()
        return self._out.take()

    def rank_recovery(self, rank: int, report: pb.RankRecovery) -> list[Effect]:
        """Record what a joiner's rank is doing between two steps (rule M16)."""
        self._liveness.set_recovery(rank, report)
        # It may wait there for a state that only a quorum can bring, so the group must not stay away (rule M9).
        if report.activity == pb.RankRecovery.WAITING:
            self._set_ready(rank)
        return self._out.take()

    def rank_fetch_failed(self, rank: int, report: pb.RankFetchFailed) -> list[Effect]:
        """Handle a rank that could not fetch the state. The group starts over at the next head (rule M6)."""
        self._replica.fetch_failed(rank, report)
        self._release_senders()
        self._answer_boundary()
        return self._out.take()

    def _answer_boundary(self) -> None:
        """Release all ranks of a joiner together, either to replay or to take a step without the state."""
        replica = self._replica
        if len(replica.at_boundary) < self.group.group_world_size:
            return
        if replica.awaits_transfer(self._member.can_carry):
            return
        replay = replica.may_replay()
        # Another group has sent its block, so it now waits for this one.
        awaited = bool(self._voting.attempt.heard.posted)
        if not replay and replica.waits_for_state(awaited, self._member.starts_together(replica.head)):
            return  # The ranks stay at the boundary. A later report or frame leads here again.
        replica.leave_boundary(replay)
        if self.in_sync:
            self._member.update_request()
        boundary = pb.BoundaryCommand(replay=replay, unverified=replica.unverified)
        if replay:
            boundary.coming.extend(self._voting.first_microbatches())
        self._out.tell(pb.Command(boundary=boundary))

    def _release_senders(self) -> None:
        """End the quorum if this joiner has given up a transfer for which its senders wait (rule M32)."""
        replica = self._replica
        gave_up_transfer = replica.sync is Sync.NEEDS_BASE and replica.transport is TransportKind.COMMUNICATOR
        if gave_up_transfer and self._member.in_force():
            self._member.fence("this group has given up receiving the state")

    # --- slow or busy ranks ---

    def rank_moving(self, report: pb.RankMoving, now_ms: int) -> list[Effect]:
        """Handle a report that a rank's data is moving, and pass it on to the other leaders (rule M18).

        A download counts only while the joiner waits for it. One in the background holds up no other group.
        """
        member = self._member
        awaited = report.fetching and self._liveness.ranks.waits_at_boundary and member.in_force()
        if awaited or member.acts_under(report.quorum_id):
            self._renew_in_all_groups(now_ms)
        return self._out.take()

    def rank_busy(self, rank: int, report: pb.RankBusy, now_ms: int) -> list[Effect]:
        """Handle a rank that starts or finishes saving or validating, or then needs a quorum again (rule M9)."""
        if report.HasField("phase"):
            return self._rank_phase(rank, report.phase, now_ms)
        before = self._liveness.activity
        self._liveness.set_activity(rank, report.activity)
        if self._liveness.activity != before:
            self._out.emit("busy", step=self.head.step, activity=self._liveness.activity)
            self._stalls.follow_work(self.timeouts, now_ms)
        if report.ready:
            self._set_ready(rank)
        return self._advance(now_ms)

    def disk_saved(self, head: Head) -> list[Effect]:
        """Record that a checkpoint of ``head`` is complete on disk."""
        # A checkpoint of an unverified replay must not become the base after a total loss (rules M15, L5).
        if head != self._replica.suspect:
            self._replica.disk_head = head
            self._member.update_request()
        return self._out.take()

    def _hear_moving(self, report: pb.PeerMoving, now_ms: int) -> None:
        """Handle a peer's report of long work (rule M31) or of moving data (rule M18) in this step."""
        if report.step != self._voting.attempt.step:
            return
        if report.work_ms:
            self._stalls.hear_of_work(report)
        else:
            self._renew(now_ms)

    def _rank_phase(self, rank: int, name: str, now_ms: int) -> list[Effect]:
        """Handle a rank that enters a ``Manager.phase``, or leaves it if ``name`` is empty."""
        before = self._liveness.phase_name
        self._liveness.set_phase(rank, name)
        if self._liveness.phase_name != before:
            self._out.emit("phase", step=self.head.step, name=self._liveness.phase_name)
            self._stalls.follow_work(self.timeouts, now_ms)
        self._extend_for_phase(now_ms)
        return self._out.take()

    def _extend_for_phase(self, now_ms: int) -> None:
        """Restart the step's deadlines in all groups while a rank is in a phase, as moving data does (rule M18)."""
        if self._liveness.extends_step and self._member.in_force() and now_ms >= self._extend_ms:
            self._extend_ms = now_ms + sample_interval_ms(self.timeouts)
            self._renew_in_all_groups(now_ms)

    def _renew_in_all_groups(self, now_ms: int) -> None:
        """Restart the step's deadlines here and at the other leaders, provided that the mesh is connected."""
        member = self._member
        if not member.hellos:
            return
        renewed = self._renew(now_ms)
        if renewed:
            member.send(pb.PeerFrame(moving=pb.PeerMoving(step=self._voting.attempt.step)))

    def _renew(self, now_ms: int) -> bool:
        """Restart the deadlines of the attempt and of the ranks' operations. Return False if that was just done."""
        attempt = self._voting.attempt
        least_gap_ms = sample_interval_ms(self.timeouts) // 2
        if attempt.moved_ms is not None and now_ms - attempt.moved_ms < least_gap_ms:
            return False
        attempt.moved_ms = now_ms
        self._out.tell(pb.Command(renew=pb.RenewCommand()))
        return True

    def _step_aside(self, now_ms: int) -> None:
        """Leave the quorum if this group is busy and another has waited for it for the grace time (rule M9).

        The run has one holder fewer until the group has caught up again, so a short save must not trigger this. A
        waiting joiner has nothing else to do, so it may be kept waiting for half of its deadline.
        """
        if not self._liveness.activities or not self.in_force():
            return
        attempt = self._voting.attempt
        activity = self._liveness.activity
        self._voting.watch_round()
        if self._liveness.phases or self._stalls.is_in_common_work(now_ms):
            attempt.awaited_ms = None  # The grace time begins afterwards (rule M31).
            attempt.excused_ms = now_ms
            return
        # The grace time begins once a group has posted a gradient, or its script waits for a result.
        if attempt.awaited_ms is None and (attempt.heard.ended or attempt.heard.working):
            attempt.awaited_ms = now_ms
        since_ms = now_ms - self.timeouts.timeout_ms // 2
        joiner_waits = attempt.excused_ms <= since_ms and attempt.heard.peers_wait(1, since_ms)
        if joiner_waits or _is_due(self._grace_ends_ms(), now_ms):
            self._liveness.go_away()
            self._out.emit("away", step=self.head.step, activity=activity)
            self._member.fence(f"busy: {activity}")

    def _grace_ends_ms(self) -> int | None:
        """Return when this busy group must step aside, or None if no grace time is running."""
        since_ms = self._voting.attempt.awaited_ms
        if since_ms is None or not self._liveness.activities:
            return None
        return since_ms + busy_grace_ms(self.timeouts)

    def _set_ready(self, rank: int) -> None:
        """Record that a rank needs a quorum, and tell the Lighthouse if that ends the group's absence."""
        was_away = self._liveness.away
        self._liveness.set_ready(rank)
        if was_away and not self._liveness.away:
            self._member.update_request()

    # --- leaving ---

    def leave_wanted(self, idle: bool) -> list[Effect]:
        """Leave gracefully: at the next boundary, or immediately if the group is ``idle`` and takes no more steps."""
        self._liveness.want_to_leave(finished=idle)
        # The next boundary may be far away or never come, so ``tick`` starts to look at once (F39).
        if not idle and self._look_ms is None:
            self._look_ms = 0
        if not self.in_force():
            self._member.request()
        elif idle:
            self._member.fence("leaving")
        return self._out.take()

    def drain(self) -> list[Effect]:
        """Leave on an operator's order, but not before another group has shown that it can train (rule M21)."""
        self._liveness.drained = True
        self._liveness.change_wanted = True
        return self._leave_if_unneeded()

    def expect_sync(self, in_ms: int, now_ms: int) -> list[Effect]:
        """Record how long the rest of the running window should take, including its sync (rule M10)."""
        self._last_window.expect(self._voting.attempt.step, now_ms + in_ms)
        return []

    def _leave_if_unneeded(self) -> list[Effect]:
        """Let a drained group leave at once if the run cannot depend on its state."""
        liveness = self._liveness
        member = self._member
        if liveness.drained and liveness.intent is Intent.STAYING and self.ended is None:
            # A holder that only waits must stay: the group that it waits for may hang (F70).
            is_passed_over = member.was_left_out and (liveness.away or self._stalls.is_stuck)
            if is_passed_over or not self.in_sync or self.adopted is None:
                return self.leave_wanted(idle=False)
        return self._out.take()

    def _leave_if_late(self, now_ms: int) -> None:
        """Let a group that was asked to leave do so before its next boundary, if that is too far away (rule M10)."""
        member = self._member
        attempt = self._voting.attempt
        self._last_window.asked(now_ms)
        is_in_window = self.group.windowed and self._replica.computes and self._can_take_steps()
        if is_in_window and not attempt.posted and self._last_window.give_up_if_late(attempt.step, now_ms):
            member.fence("asked to leave, and the rest of the window would take too long (stop_grace_s)")
        if is_in_window and self._last_window.may_wait(now_ms):
            return
        patience_ms = self.timeouts.shutdown_ms if self._is_donor() else LEAVE_PATIENCE_MS
        waited_ms = self._lingering.sample(self.head, self._only_waits(), now_ms, 2 * LOOK_MS)
        if waited_ms >= patience_ms:
            member.leave("asked to leave while waiting for other groups")

    def _only_waits(self) -> bool:
        """Return True if the group is only waiting, which counts as a boundary at which it may leave (rule M10).

        A donor's wait within a step does not count, because the donor may be the last holder of the state (F35).
        """
        if not self._can_take_steps():
            return True
        return not self._is_donor() and (
            self._member.quorum_status is QuorumStatus.CONFIGURING
            or self._voting.attempt.phase is not Phase.COMPUTING
            or bool(self._liveness.ranks.waiting_scripts)
            or not self._replica.computes
        )

    def _is_donor(self) -> bool:
        """Return True if joiners need this group's state. In a quorum too small to connect, none can fetch it."""
        needed = bool(self._pinned_snapshots) or self._liveness.kept_back
        return self.in_sync and needed and self._member.quorum_status is not QuorumStatus.TOO_FEW

    def _can_take_steps(self) -> bool:
        return self._member.quorum_status in (QuorumStatus.CONFIGURING, QuorumStatus.READY)

    # --- deadlines ---

    def deadline_ms(self) -> int | None:
        """Return when to call ``tick`` if no event arrives first, or None."""
        if not self._member.in_force():
            return self._look_ms if self.ended is None else None
        times = (
            self._look_ms,
            self._grace_ends_ms(),
            self._extend_ms if self._liveness.extends_step else None,
            self._build_ends_ms(),
            self._attempt_ends_ms(),
        )
        return min([time for time in times if time is not None], default=None)

    def tick(self, now_ms: int) -> list[Effect]:
        """Act on the deadlines that have passed."""
        self._step_aside(now_ms)
        self._extend_for_phase(now_ms)
        if self._member.in_force() and _is_due(self._build_ends_ms(), now_ms):
            self._give_up_build()
        if self._member.in_force() and _is_due(self._attempt_ends_ms(), now_ms):
            self._give_up_attempt(now_ms)
        if self.ended is None and _is_due(self._look_ms, now_ms):
            self._look_ms = now_ms + LOOK_MS
            self._leave_if_late(now_ms)
        return self._out.take()

    def was_paused(self, duration_ms: int) -> None:
        """Postpone the deadlines that blame other groups, because this process has not run for a while (rule M27)."""
        self._voting.attempt.postpone(duration_ms)
        if self._member.configuring_since_ms is not None:
            self._member.configuring_since_ms += duration_ms

    def test_build_ms(self, factor: int) -> int:
        """Return the limit for the build of a link test with this ``LinkTest.build_factor``."""
        return self._build_limit.ms(self.timeouts, factor)

    def _give_up_build(self) -> None:
        """Fail the quorum because its mesh or communicators were not built in time."""
        member = self._member
        limit_ms = self._build_ms()
        # A longer limit (rule M28) would not help if the mesh is missing, or if a rank is paused.
        if member.hellos and not self._liveness.ranks.silent:
            self._build_limit.expire(self.timeouts)
        member.fail(
            f"ranks {sorted(member.unconfigured)} did not build their communicators within {limit_ms} ms"
            f" (build_timeout_ms); the next attempt may take {self._build_ms()} ms",
            in_communicator=bool(member.hellos),
            may_be_slow=not member.has_built and self._build_ms() > limit_ms,
        )

    def _give_up_attempt(self, now_ms: int) -> None:
        """Fail the quorum because the attempt has timed out, and name the member that is late (P6)."""
        member = self._member
        attempt = self._voting.attempt
        late = attempt.late(member.topology)
        culprit = "the reduction" if late is None else member.names[late]
        reason = f"timed out in step {attempt.step} waiting for {culprit}"
        # Moving data restarts the deadline, so only the cap on that extension can have expired (rule M18).
        if attempt.moved_ms is not None and now_ms - attempt.moved_ms < self.timeouts.vote_ms:
            reason += ", although data was still moving: raise busy_timeout_ms to allow a longer transfer"
        # A member that has posted and does not vote still waits for its reduction.
        member.fail(reason, late, in_communicator=late is None or attempt.phase is Phase.VOTED)

    def _build_ms(self) -> int:
        return self._build_limit.ms(self.timeouts)

    def _build_ends_ms(self) -> int | None:
        since_ms = self._member.configuring_since_ms
        return None if since_ms is None else since_ms + self._build_ms()

    def _attempt_ends_ms(self) -> int | None:
        return self._voting.attempt.deadline_ms(self.timeouts, self.group.busy_timeout_ms)

    # --- progress and hangs ---

    def heartbeat(self, training: Progress, now_ms: int) -> list[Effect]:
        """Check the ranks' progress. Call once per heartbeat interval, whether or not the Lighthouse is connected."""
        self.progress = training
        self._step_aside(now_ms)
        self._watch_replay(now_ms)
        if self.ended is None:
            self._stalls.sample(self._voting.attempt, self.timeouts, now_ms)
        self._watch_hang(now_ms)
        return self._leave_if_unneeded()

    @property
    def progress(self) -> Progress:
        """The last observed progress of the leader's training thread; set by the shell."""
        return self._liveness.ranks.threads[0]

    @progress.setter
    def progress(self, training: Progress) -> None:
        self._liveness.ranks.threads[0] = training

    def progress_from(self, training: Progress) -> Progress:
        """Record the progress of the leader's training thread, and return the group's, for the Lighthouse."""
        self.progress = training
        return self._liveness.progress(self.in_force())

    def rank_progress(self, rank: int, training: Progress) -> None:
        """Record the progress of another rank's training thread (rule M19)."""
        self._liveness.ranks.threads[rank] = training

    def rank_finished(self, rank: int) -> None:
        """Record that another rank takes no more steps, so that it does not count as stuck."""
        last = self._liveness.ranks.threads[rank]
        self.rank_progress(rank, Progress(last.step, FINISHED, last.counter + 1))

    def ranks_silent(self, ranks: frozenset[int]) -> list[Effect]:
        """Record which of the ranks that still take steps are connected but send no heartbeats (rule M27)."""
        if ranks != self._liveness.ranks.silent:
            self._liveness.set_silent(ranks)
            if self.ended is None:
                self._member.update_request()
        return self._out.take()

    def _watch_replay(self, now_ms: int) -> None:
        """End a group whose replay of one step hangs, and make later recoveries exact (rule M16).

        The limit is below the other groups' deadline, so that they are still connected when the fence arrives.
        """
        replaying = self._liveness.replaying
        limit_ms = self.timeouts.timeout_ms * 3 // 4
        # Each replayed step gets a new number, so the stopwatch restarts when the slowest rank advances.
        oldest = min(replaying.values(), default=None)
        # A compilation or a paused rank explains a long step (rules M20, M27).
        counts = bool(replaying) and self._liveness.slow_work is None and not self._liveness.ranks.silent
        hung_ms = self._replaying.sample(oldest, counts, now_ms, self.timeouts.heartbeat_timeout_ms)
        if hung_ms >= limit_ms:
            reason = (
                f"ranks {sorted(replaying)} have been replaying one optimizer step for {limit_ms} ms. If the step"
                " communicates with other ranks, set manager.state.steps_are_collective = True"
            )
            replaying.clear()
            # Set before the fence, which tells the other groups.
            self._replica.exact_recovery = True
            self._member.end(reason)
            self._out.add(Exit(reason))

    def _watch_hang(self, now_ms: int) -> None:
        """End a hung group, so that it can be replaced (rule M9)."""
        attempt = self._voting.attempt
        progress = self._liveness.progress(self.in_force())
        # Some ranks have posted, and wait for the rest.
        rank_missing = self.in_force() and bool(attempt.posted) and attempt.phase is Phase.COMPUTING
        stalled = rank_missing or progress.phase not in (*WAITING_PHASES, FINISHED)
        stalled_ms = self._stalled.sample(
            progress.counter, stalled, now_ms, self.timeouts.heartbeat_timeout_ms
        )
        # A group in a phase or an activity is never overdue, so there the wait of the others counts too (F38).
        is_declared = bool(self._liveness.phases or self._liveness.activities)
        others_wait = bool(attempt.heard.posted or attempt.heard.ended)
        # A stall ends the group only if it holds something up: its own ranks, a change of the quorum, or its own return.
        awaited = (
            rank_missing
            or self._liveness.change_wanted
            or not self.in_force()
            or (is_declared and others_wait)
            or bool(self._liveness.ranks.silent)
        )
        limit_ms = self._hang_limit_ms()
        # This also applies to a group that has left: a hung training thread never reads its final command.
        if awaited and limit_ms is not None and stalled_ms >= limit_ms:
            self._stalled = Stopwatch()
            doing = self._liveness.activity or self._liveness.phase_name or "stalled"
            reason = (
                f"this group has been {doing} for {limit_ms} ms after step {self.head.step}"
                " while other groups wait for it (if that is expected, raise busy_timeout_ms)"
            )
            self._member.end(reason)
            self._out.add(Exit(reason))

    def _hang_limit_ms(self) -> int | None:
        """Return how long this group may hang before it ends itself, or None if it leaves that to the watchdog."""
        member = self._member
        heard = self._voting.attempt.heard
        busy_ms = max(self.group.busy_timeout_ms, self.timeouts.timeout_ms)
        # While this group may be the last holder and has not left, the shorter limit would destroy the state (P14).
        holder_waits = self.in_force() and bool((heard.working & heard.posted) or heard.ended)
        if holder_waits or not self.in_sync or self.ended is not None:
            return busy_ms
        if self.group.has_watchdog:
            return None
        return busy_ms if member.was_left_out else self.timeouts.long_limit_ms(busy_ms)

    # --- what the shell reads ---

    @property
    def head(self) -> Head:
        """The last committed step."""
        return self._replica.head

    @property
    def in_sync(self) -> bool:
        """True if the group holds the state of its head."""
        return self._replica.in_sync

    @property
    def is_awaited(self) -> bool:
        """True if another member is known to have computed its gradient for the step after the head."""
        heard = self._voting.attempt.heard
        return bool(heard.working or heard.ended)

    @property
    def voted(self) -> Vote | None:
        """The yes vote whose outcome is unknown, or None."""
        return self._replica.voted

    @property
    def fenced_id(self) -> int:
        """The group acts under no quorum with this id or a lower one."""
        return self._member.fenced_id

    @property
    def adopted(self) -> Quorum | None:
        """The last adopted quorum, in force or not."""
        return self._member.quorum if self._member.names else None

    @property
    def ended(self) -> str | None:
        """The reason why this process has ended; None while it has not."""
        return self._member.end_reason

    def in_force(self) -> bool:
        """True if there is a quorum under which this member may act."""
        return self._member.in_force()

    def is_configuring(self) -> bool:
        """True while the mesh or the communicators of the quorum in force are being built."""
        return self._member.quorum_status is QuorumStatus.CONFIGURING

    def decision_log(self) -> list[str]:
        """Return the most recent decisions, one line each."""
        return list(self._out.decision_log)

    def validate(self) -> None:
        """Raise AssertionError if the state breaks an invariant."""
        attempt = self._voting.attempt
        member = self._member
        voted = self.voted
        assert attempt.step == self.head.step + 1, "the attempt is for the step after the head"
        assert not voted or voted == Vote(attempt.step, member.quorum.id), "a vote is for the attempt"
        assert not voted or len(attempt.done) == self.group.group_world_size, (
            "a yes needs the data of every rank"
        )
        assert not self.in_force() or bool(voted) == (attempt.phase is Phase.VOTED), (
            "a yes that is sent is noted"
        )


def _is_due(deadline_ms: int | None, now_ms: int) -> bool:
    return deadline_ms is not None and now_ms >= deadline_ms
