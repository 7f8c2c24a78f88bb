"""The step in flight: control block, vote and commit (rules M1, M2, M3, M11, M13, M14, M15, M17, M22, M23, M29, M34). Pure.

``Voting.advance`` takes an ordinary step through three stages:

1. ``_send_block``: all ranks have posted their gradients, so the group sends its control block.
2. ``_vote``: all blocks have arrived and all ranks' reductions have succeeded, so the group sends its yes.
3. ``_finish``: every member has voted yes, so the group commits.

Instead of voting, ``_vote`` may repeat the step in a new *round* of the same quorum. If the quorum ends first,
``move_to`` resolves the step by the base of the next one.

A step cannot commit twice (P2):

- In one group. Every commit happens in ``_commit``, and needs the open vote, which is always for the step after the head.
  ``Replica.advance`` moves the head and clears that vote. ``receive`` files messages by step and round, and
  ``StepCore.peer_frame`` drops those of other quorums, so a late yes counts for no later attempt.
- In one quorum. ``Voting.advance`` commits only with the yes of every member in the same round. It calls ``_vote``, which
  alone begins further rounds, only until the group has voted. So all members commit the same sums.
- Across quorums. ``_send_yes`` records the vote before the yes leaves, and ``Membership.position`` reports it with the
  head. The Lighthouse counts a member's request only after ``Membership.fence``, from which on ``StepCore._advance``
  lets it neither vote nor commit under that quorum (rules M4, L3). If any member has committed, all have voted, so each
  request shows the commit or the vote. The Lighthouse's ``choose_base`` then makes the step the base (rule L4), and
  ``move_to`` commits the open vote instead of reducing the step again. The step is repeated only if a request shows
  neither, which proves that no member has committed it.

The one exception is a total loss, after which the run returns to an older head and says so (rule L5).

A result that all survivors of a dead quorum hold is not used without a vote. The dead group's control block is missing,
so its samples would count twice (P10).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

from lighthouse.common import exit_status
from lighthouse.common.messages import Head, Quorum, Vote
from lighthouse.common.reservations import Code, Reservation, warning_fields
from torchft_plus.core.manager.protocol import nonfinite, proof, spikes
from torchft_plus.core.manager.protocol.attempt import Attempt, Phase, RoundMessages
from torchft_plus.core.manager.protocol.audit import judge, suspect_ranks
from torchft_plus.core.manager.protocol.canary import (
    Trial,
    canaries_of,
    explain_audit,
    in_regular_audit,
    must_yield,
    returning_canaries,
    try_canaries,
)
from torchft_plus.core.manager.protocol.control_blocks import (
    Summary,
    for_verdict,
    from_head,
    has_staying_holder,
    is_nonfinite_too_often,
    loss_field,
    mean_weight,
    merge_scalars,
    ranks_of,
    same_head,
    script_scalars,
    summarise,
    to_dict,
    wrong_head,
)
from torchft_plus.core.manager.protocol.effects import Outbox, Tell, TellEach, commits
from torchft_plus.core.manager.protocol.gradient_check import Rules
from torchft_plus.core.manager.protocol.group_liveness import GroupLiveness
from torchft_plus.core.manager.protocol.handover import await_readers, first_announcements, next_work
from torchft_plus.core.manager.protocol.membership import Membership, QuorumStatus
from torchft_plus.core.manager.protocol.microbatches import Coverage, cover
from torchft_plus.core.manager.protocol.pinned_snapshots import PinnedSnapshots
from torchft_plus.core.manager.protocol.proof_gate import ProofGate
from torchft_plus.core.manager.protocol.replica import OpenVote, Replica, Sync
from torchft_plus.core.manager.protocol.speeds import SpeedEstimator
from torchft_plus.core.manager.protocol.spike_gate import SpikeGate
from torchft_plus.core.manager.protocol.tally import blocks_of
from torchft_plus.core.manager.protocol.transport_choice import TransportChoice
from torchft_plus.core.manager.protocol.verification import (
    MAX_DIGESTS,
    MAX_ITEMS,
    differing_items,
    explain,
    explain_new_version,
    explain_trial,
    verify,
)
from torchft_plus.core.reduce.scale import next_exponent
from torchft_plus.core.sentinel.decision import Action, explain_expulsion
from torchft_plus.core.sentinel.divergence_monitor import DivergenceMonitor
from torchft_plus.pb import peer_pb2 as pb


class Voting:
    """Drives each attempt through its phases, and advances the head.

    Attributes:
        attempt: The attempt in flight, which is always for the step after the head. ``_begin`` replaces it at each
            commit, new round and new quorum.
    """

    def __init__(
        self,
        member: Membership,
        replica: Replica,
        liveness: GroupLiveness,
        pinned_snapshots: PinnedSnapshots,
        watch: DivergenceMonitor,
        out: Outbox,
    ) -> None:
        self._group = member.group
        self._member = member
        self._replica = replica
        self._liveness = liveness
        self._pinned_snapshots = pinned_snapshots
        self._watch = watch
        self._out = out
        self._speed = SpeedEstimator(member.group)
        self._gate = SpikeGate(member.group, out)
        self._nonfinite = nonfinite.NonfiniteGate(out)
        self._proof = ProofGate(replica, member.group.accepted, out)
        self.scale_exponent = 0
        """The scale of the sums (``core/reduce/scale.py``). The hellos set it, and it changes only with a new round."""
        self._rounds: defaultdict[tuple[int, int], RoundMessages] = defaultdict(RoundMessages)
        """The messages of the adopted quorum, by step and round. Peers may be ahead of this group.

        A commit drops the rounds of its step, and a new quorum drops all.
        """
        self._is_canary = member.group.canary and member.group.batch.shards > 0
        """This group's gradients do not count yet. Cleared for good when it passes an audit, or can have none (rule M14)."""
        self._audited_in = 0
        """The step for which the last commit has ordered this canary's audit."""
        self._has_doubted_audit = False
        self._retries = 0
        """How often a new quorum has made this group reduce the step in flight again."""
        self._last_commit: tuple[Quorum, RoundMessages] | None = None
        """The quorum and the messages of this group's last commit."""
        self.next_microbatches: tuple[int, ...] = ()
        """The micro-batches that the last commit has assigned to this group."""
        self._next_work: dict[int, pb.ShardWork] = {}
        """For a joiner, by replica rank, what the last commit of this quorum has assigned to those that compute."""
        self._begin()

    # --- entry points ---

    def advance(self, now_ms: int, may_decide: bool) -> None:
        """Advance the attempt as far as possible. Votes and commits happen only if ``may_decide`` is set."""
        attempt = self.attempt
        ranks = self._group.group_world_size
        all_ranks_posted = len(attempt.posted) == ranks
        if attempt.phase is Phase.COMPUTING and all_ranks_posted:
            self._send_block(now_ms)
        # During an outage the block may still be sent, since it decides nothing (rule M8).
        if not may_decide:
            return
        heard = attempt.heard
        all_ranks_reduced = len(attempt.done) == ranks
        if attempt.phase is Phase.POSTED and all_ranks_reduced and heard.complete:
            self._vote(heard.complete, now_ms)
        all_voted_yes = heard.yes == self._member.topology.everybody
        if all_voted_yes and self._replica.open_vote:
            self._finish(self._replica.open_vote)

    def receive(self, rank: int, body: str | None, frame: pb.PeerFrame, now_ms: int) -> None:
        """Record a frame from replica ``rank`` in its round. ``body`` names the field that is set."""
        topology = self._member.topology
        if body == "block":
            block = frame.block
            heard = self._rounds[block.step, block.round]
            heard.add_block(rank, block, topology.members)
            heard.note_posted(1 << rank, now_ms)
        elif body == "vote":
            vote = frame.vote
            self._rounds[vote.step, vote.round].yes |= 1 << rank
        elif body == "tally":
            tally = frame.tally
            heard = self._rounds[tally.step, tally.round]
            heard.complete = blocks_of(tally)
            # A tally that reaches the core has the blocks of all members.
            heard.note_posted(topology.everybody ^ (1 << topology.rank), now_ms)
        elif body == "progress":
            progress = frame.progress
            heard = self._rounds[progress.step, progress.round]
            # A neighbour speaks only for the members behind it (rule M12).
            heard.yes |= int.from_bytes(progress.yes) & topology.beyond[rank]
            if progress.watched:
                heard.working |= int.from_bytes(progress.working)
                heard.note_posted(int.from_bytes(progress.posted), now_ms)
        elif body == "waiting":
            waiting = frame.waiting
            heard = self._rounds[waiting.step, waiting.round]
            heard.ended[rank, waiting.group_rank] = waiting.operations
            if waiting.sends_state:
                heard.note_arrived(1 << rank, now_ms)

    def move_to(self, base: Head) -> None:
        """Resolve the step in flight by the next quorum's base: repeat, commit or abandon it (rule M5)."""
        replica = self._replica
        open_vote = replica.open_vote
        # The outcome of an open vote is unknown until here. The base says whether any member has committed it (F1, L4).
        if replica.must_start_over:
            self._join(base)
        elif same_head(replica.head, base):
            # The gradients are still valid, so the step is reduced again (P3).
            if self.attempt.posted:
                self._retries += 1
        elif open_vote and open_vote.vote == Vote(base.step, base.quorum_id):
            # Other members may have committed this very vote, so the step must not be reduced again.
            self._out.note(f"rolls step {base.step} forward")
            self._commit(open_vote)
        else:
            self._join(base)
        replica.open_vote = None
        self._next_work = {}
        self._rounds.clear()
        self._begin()

    def peer_gone(self, rank: int, lost: str | None) -> None:
        """Handle a neighbour that has fenced (``lost`` is None), or whose connection broke for the reason ``lost``."""
        member = self._member
        yes = self.attempt.heard.yes
        if self.attempt.phase is Phase.VOTED and (member.topology.beyond[rank] & ~yes) == 0:
            # All votes from behind that neighbour are here, and the remaining ones may still commit the step.
            return
        # A broken connection is not a no: the peer may have committed, so the vote stays open (rule M3).
        if lost is not None:
            member.fail(f"connection to {member.names[rank]} broke: {lost}", rank)
            return
        has_voted_yes = (yes >> rank) & 1
        if not has_voted_yes:
            self._replica.open_vote = None  # A fence without a yes is a no, so no member can commit.
        member.fence(f"{member.names[rank]} stopped")

    def hear_verdict(self, fenced: pb.PeerFenced) -> None:
        """Apply the verdicts in a peer's fence. The peer may have had all blocks of a round before this group."""
        member = self._member
        watch = self._watch
        self._replica.exact_recovery |= fenced.exact_recovery
        has_ended = member.quorum_status is QuorumStatus.ENDED
        ends = fenced.ends and not has_ended
        halts = fenced.HasField("halt") and not has_ended
        # In a tree the verdict has to be passed on, but only once.
        is_new = ends or halts or (fenced.condemned and not watch.condemned)
        if is_new and member.topology.is_tree and not member.in_force():
            member.send(pb.PeerFrame(fenced=fenced))  # This group's own fence was sent without the verdict.
        if ends:
            watch.ends = fenced.ends
            member.end_fatally(fenced.ends, exit_status.REPLICAS_DIFFER)
        elif halts:
            member.halt(fenced.halt)
        if fenced.condemned:
            watch.condemned = tuple(fenced.condemned)
            self._replica.take_verdict(member.names[member.rank] in fenced.condemned)
            if not self._replica.in_sync:
                member.update_request()

    def watch_round(self) -> None:
        """Request immediate updates on which members have posted. A tree sends them only on request (rule M12)."""
        attempt = self.attempt
        member = self._member
        if member.topology.is_tree and member.hellos and not attempt.watched:
            attempt.watched = True
            member.send(
                pb.PeerFrame(progress=pb.PeerProgress(step=attempt.step, round=attempt.round, watched=True))
            )

    def is_current(self, attempt: pb.Attempt) -> bool:
        """Return True if ``attempt``, from a rank's report, is the attempt in flight."""
        here = (attempt.step, attempt.round) == (self.attempt.step, self.attempt.round)
        return here and self._member.acts_under(attempt.quorum_id)

    def only_newcomers_wait(self) -> bool:
        """Return True if members wait in this attempt, and none of them has contributed to the last commit."""
        heard = self.attempt.heard
        members = self._member.quorum.members
        ranks = {rank for rank in range(len(members)) if heard.posted >> rank & 1}
        ranks |= {rank for rank, _ in heard.ended}
        if not ranks or self._last_commit is None:
            return False
        quorum, committed = self._last_commit
        blocks = committed.complete or []
        contributors = {
            quorum.members[rank].process
            for at, block in enumerate(blocks)
            if block.weight > 0
            for rank in ranks_of(blocks, at)
        }
        return contributors.isdisjoint(members[rank].process for rank in ranks)

    def first_microbatches(self) -> list[int]:
        """Return the micro-batches that will probably be announced first to this joiner, which has the state (rule M13)."""
        member = self._member
        policy = member.batch
        successors = member.succession.successors
        if not (policy.balance and policy.opens_ahead):
            return []
        # A canary begins with an audit, and a successor with its predecessor's micro-batches.
        if self._is_canary or member.rank in successors:
            return []
        work = self._next_work or {
            rank: pb.ShardWork(replica_rank=rank, shards=hello.shards, opens_ahead=True)
            for rank, hello in member.hellos.items()
            if member.quorum.members[rank].contributor
        }
        missed = {rank: steps for rank, steps in enumerate(member.missed_steps) if rank not in successors}
        moves = first_announcements(policy, work, missed)
        return [move.microbatch for move in moves if move.target == member.rank]

    # --- stage 1: the control block ---

    def _send_block(self, now_ms: int) -> None:
        """Send the group's control block, once all ranks have posted (rule M1)."""
        attempt = self.attempt
        member = self._member
        reports = [attempt.posted[rank] for rank in sorted(attempt.posted)]
        if reports[0].waits:
            member.wait_for_all()
        if member.batch.wait and not member.succession.is_successor:
            self._is_canary = False  # No step can do without this group's gradient until an audit.
        block = self._make_block(reports)
        if block.HasField("halt") and self._may_stay_out(block.halt):
            reason = f"this group stays out, and the others continue: {block.halt.reason}"
            member.end_fatally(reason, exit_status.NOT_REPRODUCIBLE)
            return
        attempt.phase = Phase.POSTED
        attempt.since_ms = now_ms
        attempt.heard.add_block(member.rank, block, member.topology.members)
        member.send(pb.PeerFrame(block=block))
        if self._group.windowed:
            self.watch_round()  # Groups end a window early once enough others wait, so they must learn that at once.

    def _may_stay_out(self, halt: pb.Halt) -> bool:
        """Return True if this group's difference is its own, and the run can continue without it (rule M34)."""
        member = self._member
        is_on_probation = self._is_canary or member.succession.is_successor
        return (halt.keeps_out or is_on_probation) and member.has_older_holder() and not member.is_needed()

    def _make_block(self, reports: list[pb.RankPosted]) -> pb.ControlBlock:
        """Build the group's control block from its state and its ranks' reports, which are in rank order."""
        attempt = self.attempt
        replica = self._replica
        member = self._member
        weights: list[float] = []
        positions: dict[str, int] = {}
        reader_states: list[pb.ReaderState] = []
        finite = True
        abstains = False
        stale = False
        replaced = False
        compares = False
        for report in reports:  # One loop, for the same reason as in ``summarise``.
            weights.append(report.weight)
            positions |= to_dict(report.positions)
            reader_states += report.reader_states[:]
            finite &= report.finite
            abstains |= report.abstains
            stale |= report.stale
            replaced |= report.replaced
            compares |= bool(report.digest_slices or report.evidence.options) and not report.warns
        is_repaired = nonfinite.is_repaired(member.batch)
        abstains |= not (finite or is_repaired)
        if member.succession.is_successor:
            # Its predecessor trains on the same batch, which must not count twice (rule M26, F76).
            positions = {}
            abstains = abstains or any(weights)
        if not compares:
            replica.returned_at = None  # This run tolerates replicas that differ.
        awaits_trial = replica.returned_at is not None
        # Weighted data is already in the sums, so all members must repeat the attempt (rule M1, F4).
        withdrawn = abstains and any(weight > 0 for weight in weights)
        weight = mean_weight(weights) if replica.computes and not abstains else 0.0
        if is_repaired and not weight:
            finite = True  # No batch is dropped, so only a gradient in the sum matters (rule M11).
        block = pb.ControlBlock(
            quorum_id=member.quorum.id,
            step=attempt.step,
            round=attempt.round,
            head=from_head(replica.head),
            weight=weight,
            stale=withdrawn or stale,
            finite=finite,
            # The block is sent before the outcome is known, so this assumes that the step is skipped too (rule M11).
            nonfinite_too_often=self._nonfinite.skips_in_a_row + 1 >= self._group.max_nonfinite_steps,
            fetching=None if replica.base is None else from_head(replica.base),
            fetch_failed=replica.sync is Sync.NEEDS_BASE,
            reader_states=reader_states,
            replaced=replaced,
            abstains=abstains,
            change_wanted=self._liveness.change_wanted or member.wants_new_communicator(),
            scalars=merge_scalars([report.scalars for report in reports]),
            positions=positions,
            unverified=replica.unverified,
            loop_phase=reports[0].loop_phase,
            arriving=replica.arriving,
            waits=member.batch.wait,
            # The first step after an exact recovery makes the update, and the next one checks it (rule M17).
            returned=replica.returned_at == replica.head.step,
            on_trial=awaits_trial and replica.returned_at != replica.head.step,
        )
        if self._liveness.drained or self._liveness.leaving or self._liveness.successor_is_ready:
            block.leaves = True
        if halts := [report.halt for report in reports if report.HasField("halt")]:
            block.halt.CopyFrom(min(halts, key=lambda halt: halt.keeps_out))
        if not finite:
            block.on_nonfinite = max(report.on_nonfinite for report in reports)
        if self._group.version:
            block.version = self._group.version
            block.canary = self._is_canary
        if attempt.checks and replica.computes:
            block.state.extend(report.state for report in reports)
        # Until this group's trial, a difference in its options must not count as a divergence without a majority.
        if replica.in_sync and (attempt.inspects or not awaits_trial):
            self._watch.fill(block, reports, attempt.inspects)
        if replica.computes and member.batch.shards:
            block.work.add(
                replica_rank=member.rank,
                shards=reports[0].shards,
                abstains=abstains,
                dropped=not (finite or is_repaired),
                fingerprints=[report.fingerprint for report in reports if report.HasField("fingerprint")],
            )
            if is_repaired:
                self._nonfinite.fill(block, reports)
            # A canary is judged by an audit instead (rule M14).
            if member.batch.proves and not self._is_canary:
                self._proof.fill(block, reports)
        self._speed.fill(block, reports, member.topology.members)
        self._gate.fill(block, reports, member.rank)
        return block

    # --- stage 2: the vote ---

    def _vote(self, blocks: list[pb.ControlBlock], now_ms: int) -> None:
        """Vote yes if the complete round passes all checks (rule M2).

        There is no message for a no. A failed check begins the next round, fences the quorum, or ends this group.
        """
        member = self._member
        # Every member runs these checks on the same blocks, so all reach the same conclusion without another message.
        mismatched = wrong_head(blocks, self._replica.head)
        if mismatched is not None:
            member.fail(
                f"{member.names[mismatched]} contributed a gradient computed from a different committed step",
                mismatched,
            )
            return
        if halts := [block.halt for block in blocks if block.HasField("halt")]:
            member.halt(halts[0])
            return
        if any(block.waits for block in blocks):
            member.wait_for_all()
        if any(block.loop_phase for block in blocks) and not self._is_in_phase(blocks):
            return
        if any(block.unverified or block.on_trial for block in blocks) and not self._verify(blocks):
            return
        summary = summarise(blocks)
        coverage = self._cover(blocks) if member.batch.shards else None
        if not member.in_force():
            return  # The audit has ended this group.
        # Which micro-batches are missing depends on the assignment, so a short step would not be exact (rule M13).
        if self._group.exact_sums and coverage and coverage.covered < member.batch.shards:
            summary = replace(summary, skip=True)
        if not self._accept_sums(blocks, summary, coverage):
            return
        summary = self._repair_nonfinite(blocks, summary, coverage)
        if summary is None:
            return
        norms = self._gate.judge(blocks, member.batch, coverage) if summary.is_sum_finite else None
        if norms and not self._passes_gate(norms):
            return
        if self._compare_replicas(blocks) not in (Action.GO_ON, Action.WARN):
            return
        if norms and norms.action is spikes.Action.SKIPPED:
            summary = replace(summary, skip=True, spiked=True)
        elif norms and summary.skip and norms.action is spikes.Action.APPLIED:
            # The step is skipped for another reason, so the event must not say that the spike was applied.
            norms = norms._replace(action=spikes.Action.SKIPPED)
        self._send_yes(OpenVote(Vote(self.attempt.step, member.quorum.id), summary, coverage, norms), now_ms)

    def _send_yes(self, open_vote: OpenVote, now_ms: int) -> None:
        """Record the vote, and only then send it: the next quorum request must report every yes that was sent (F2)."""
        attempt = self.attempt
        member = self._member
        self._replica.open_vote = open_vote
        attempt.phase = Phase.VOTED
        attempt.since_ms = now_ms
        attempt.heard.yes |= 1 << member.rank
        vote = pb.PeerVote(quorum_id=member.quorum.id, step=attempt.step, round=attempt.round)
        member.send(pb.PeerFrame(vote=vote))

    # --- stage 3: the commit ---

    def _finish(self, open_vote: OpenVote) -> None:
        """Commit after every member has voted yes, and apply the changes deferred to this boundary (rules M3, M11)."""
        heard = self.attempt.heard
        change_wanted = open_vote.summary.change_wanted
        leaves = heard.blocks[self._member.rank].leaves
        others_stay = leaves and has_staying_holder(heard.complete or (), self._member.succession.successors)
        # That holder relieves this group only if the quorum ends here. It might announce its own leaving later (rule M10).
        self._liveness.others_stay = others_stay and change_wanted
        if others_stay and self._liveness.drained:
            self._liveness.staying_holder_committed(change_wanted)
        self._member.succession.committed(heard.complete or (), self._liveness)
        self._commit(open_vote)
        self._act_at_boundary(open_vote.summary, contributed=heard.blocks[self._member.rank].weight > 0)

    def _commit(self, open_vote: OpenVote) -> None:
        """Advance the head, tell the ranks to apply the step, and begin the next one (rule M3).

        ``_finish`` calls this when all members have voted yes, and ``move_to`` when the next quorum's base is the step
        that this group has voted for. The module's docstring explains why a step cannot commit twice.
        """
        vote = open_vote.vote
        summary = open_vote.summary
        coverage = open_vote.coverage
        norms = open_vote.norms
        attempt = self.attempt
        rank = self._member.rank
        assignment = coverage.next_step if coverage else {}
        # The id is that of the quorum that voted, so a step has the same head whether or not it is rolled forward.
        head = Head(vote.step, vote.quorum_id)
        own_block = attempt.heard.blocks[rank]
        contributed = own_block.weight > 0
        retries = self._retries + max(report.reposts for report in attempt.posted.values())
        leaving = self._liveness.leaving
        others_contributed = summary.contributors > (1 if contributed else 0)
        if leaving and (others_contributed or assignment.keys() - {rank}):
            self._liveness.change_wanted = True  # Another group holds the state now (F35).
        if summary.skip and self._replica.returned_at == self._replica.head.step:
            self._replica.returned_at = head.step  # There was no update to check.

        self._replica.advance(head)
        self._last_commit = (self._member.quorum, attempt.heard)

        command = pb.CommitCommand(
            head=from_head(head),
            skip=summary.skip,
            total_weight=summary.total_weight,
            contributors=summary.contributors,
            contributed=contributed,
            scalars=summary.scalars,
            positions=summary.positions,
            leaving=leaving and summary.change_wanted,
            retries=retries,
            replaced=summary.replaced,
            # Until its trial, a group gives the sentinel no evidence (rule M17).
            digest_slices=summary.digest_slices if self._replica.returned_at is None else 0,
            trial=summary.trial and not summary.skip,
            joiners=bool(summary.bases),
            state_may_be_fetched=summary.change_wanted or bool(summary.refetching),
            speeds=summary.speeds,
            history=norms.history if norms else None,
            nonfinite=not (summary.is_sum_finite or summary.skip),
        )
        if coverage:
            self._assign_next_step(head, coverage, command)
        event_fields = self._optional_event_fields(open_vote, command)
        self._follow_fetches(head, summary)
        if summary.reader_states:
            self._out.add(TellEach(commits(command, summary.reader_states, self._group.group_world_size)))
        else:
            self._out.add(Tell(pb.Command(commit=command)))

        self._nonfinite.committed(head.step, summary, own_block, rank)
        self._gate.conclude(norms, own_block, rank)
        self._gate.forget_step()
        if summary.skip:
            self._out.emit("skip", step=head.step, reason=summary.skip_reason)
        self._out.emit(
            "commit",
            step=head.step,
            quorum_id=head.quorum_id,
            contributors=summary.contributors,
            contributed=contributed,
            skipped=summary.skip,
            retries=retries,
            scalars=script_scalars(summary.scalars),
            **loss_field(summary.scalars),
            **event_fields,
            **self._speed.fields,
        )

        self._retries = 0
        # Rounds of later steps stay, because a faster peer may already have sent its next block.
        for key in [(step, round_) for step, round_ in self._rounds if step <= head.step]:
            del self._rounds[key]
        self._begin()

    def _act_at_boundary(self, summary: Summary, contributed: bool) -> None:
        """End this group, end the quorum or restart a fetch, if the step that was just committed calls for it."""
        member = self._member
        head = self._replica.head
        others_contributed = summary.contributors > contributed
        if summary.hopeless:
            reason = self._nonfinite_message(", ".join(member.names[rank] for rank in summary.nonfinite))
            fix = "resume from a checkpoint with a lower learning rate or other data"
            member.end_fatally(f"{reason}: {fix}", exit_status.NOT_FINITE)
        elif others_contributed and self._nonfinite.in_a_row >= self._group.max_nonfinite_steps:
            # The others can train, so the fault is likely to be this group's, and a restart may cure it.
            reason = f"{self._nonfinite_message('this group')}, while those of other groups were finite"
            member.end_fatally(f"{reason}: check this group's host and data", exit_status.TRY_AGAIN)
        elif summary.contributors and self._gate.dropped_in_a_row >= spikes.MAX_IN_A_ROW:
            reason = f"this group's gradient was a spike in {spikes.MAX_IN_A_ROW} steps in a row, up to step {head.step}"
            member.end_fatally(
                f"{reason}: check its host and data, or raise spike_factor", exit_status.TRY_AGAIN
            )
        elif summary.change_wanted:
            member.fence("the membership changes after this step")
        elif member.gone:
            # Its yes has let this step commit, but the next step would wait for it.
            first = min(member.gone)
            member.fail(f"{member.names[first]} left after its vote", first)
        elif member.rank in summary.refetching:
            # A joiner starts over at the new head without a change of the quorum (rule M6).
            self._join(head)
            member.name_donors(head, TransportChoice(False, "it starts over within a quorum"))

    # --- the checks before the vote, in their order ---

    def _is_in_phase(self, blocks: list[pb.ControlBlock]) -> bool:
        """Admit a member only at a step for which it and the others have drawn a batch (rule M22).

        Returns:
            True if the round may go on. Otherwise it is repeated without the arriving members, or they fence.
        """
        # Only members that have committed a step since they joined show where the run's loop is.
        settled = [block.loop_phase for block in blocks if not block.arriving]
        if not settled:
            return True
        run_is_within = any(settled)
        late = set[int]()
        for place, block in enumerate(blocks):
            # A member whose fetch has failed starts over anyway.
            is_entering = block.arriving and not block.fetch_failed
            is_within_batch = run_is_within or block.loop_phase
            if is_entering and is_within_batch:
                late.update(ranks_of(blocks, place))
        if late and run_is_within and self._member.batch.wait:
            reason = (
                "a group failed between two steps of one batch, and no process can compute its part of step"
                f' {self.attempt.step}. To continue without it, set batch = "elastic"'
            )
            self._member.halt(pb.Halt(code=Code.SHORT_STEPS, reason=reason))
            return False
        is_late = self._member.rank in late
        if is_late:
            self._replica.sync = Sync.NEEDS_BASE
        if late and run_is_within:
            self._retry(keep_recorded=False, rejected=is_late)
        elif is_late:  # Its step is refused, so its loop moves on while the run stays at this step.
            self._member.fence("this group's loop has not reached its next batch")
        return not late

    def _verify(self, blocks: list[pb.ControlBlock]) -> bool:
        """Check returning members before anything is concluded from their blocks (rules M15, M17).

        Returns:
            True if all have passed. Otherwise the next round has begun: to get the digests, or to drop a gradient.
        """
        attempt = self.attempt
        replica = self._replica
        on_trial = attempt.heard.blocks[self._member.rank].on_trial
        # The first round with such a member has no digests yet.
        if not attempt.checks:
            max_digests = max(1, MAX_DIGESTS // self._group.group_world_size)
            check = pb.CheckCommand(
                attempt=self._next_round(), max_digests=max_digests, with_names=replica.unverified or on_trial
            )
            # Nothing is reduced again, so the operations of the round before still count.
            self.attempt.checks = True
            self.attempt.done = attempt.done
            self._out.tell(pb.Command(check=check))
            return False
        result = verify(blocks)
        # A difference between two versions does not show that either one cannot be replayed.
        if result.differs and len({block.version for block in blocks}) == 1:
            replica.exact_recovery = True
        rejected = self._member.rank in result.rejected
        if rejected:
            items = differing_items([attempt.posted[rank] for rank in sorted(attempt.posted)], blocks)
            is_newer = any(block.version < self._group.version for block in blocks)
            if on_trial:
                # It had the exact state, so fetching that again would not help (F63).
                explanation = explain_new_version if is_newer else explain_trial
                self._member.stay_out(explanation(items, replica.head.step))
                return False
            text = explain(items, replica.head.step)
            self._out.emit("replay_rejected", step=replica.head.step, items=items[:MAX_ITEMS], reason=text)
            self._out.emit("warning", text=text)
            replica.reject()
        elif replica.unverified:
            replica.accept()
        elif on_trial:
            replica.returned_at = None
        if result.rejected:
            self._retry(keep_recorded=False, rejected=rejected)
        return not result.rejected

    def _cover(self, blocks: list[pb.ControlBlock]) -> Coverage:
        """Return the micro-batch coverage of a complete round, after applying its audit, if any (rules M13, M14)."""
        member = self._member
        policy = member.batch
        work = _work_of(blocks)
        rules = self._rules()
        canaries = canaries_of(blocks)
        distrusted = self._apply_audit(in_regular_audit(work, canaries), rules)
        untried = self._try_canaries(blocks, work, distrusted) if canaries else set[int]()
        compared = self._compared_members(blocks, distrusted)
        findings = proof.judge_proofs(compared, rules)
        own = findings.get(member.rank)
        if own is not None and own.outcome.ends_group and member.in_force():
            member.stay_out(self._proof.failed(own, *self._own_proof(own)))
        # A successor has no micro-batches of its own until its predecessor leaves (rule M26).
        takers = [entry for entry in work if entry.replica_rank not in member.succession.successors]
        excluded = [entry.replica_rank for entry in takers if entry.replica_rank in untried and entry.shards]
        # All members must compute the same assignment, so one that cannot balance turns that off (rule M13).
        by_speed = all(block.balances for block in blocks)
        coverage = cover(policy, takers, distrusted + excluded, by_speed, proof.kept_out(findings))
        if findings:
            order = proof.order_proof(policy, compared, findings, coverage.next_step)
            if order is not None:
                order = proof.with_second_witness(order, policy, compared)
            assignment = coverage.next_step if order is None else order.assignment
            coverage = replace(coverage, next_step=assignment, proofs=findings, next_proof=order)
        coverage = await_readers(policy, work, coverage)
        return replace(coverage, audits_canary=True) if untried else coverage

    def _apply_audit(self, audited: Sequence[pb.ShardWork], rules: Rules) -> list[int]:
        """Judge the round's audit, and return the distrusted replica ranks. End this group if a majority is against it."""
        member = self._member
        step = self.attempt.step
        verdict = judge(audited, rules)
        names = [member.names[rank] for rank in verdict.distrusted]
        # A step may take several rounds, and its audit is logged once.
        if verdict.compared > 1 and not self.attempt.audited:
            self.attempt.audited = True
            self._out.emit("audit", step=step, groups=verdict.compared, distrusted=names)
            if not verdict.has_majority:
                text = (
                    f"the audit of step {step} found no majority among {', '.join(names)}, so the step is skipped:"
                    " if their kernels are not deterministic, raise audit_tolerance"
                )
                self._out.emit("warning", text=text)
            if verdict.is_doubtful:
                self._doubt_audit()
        if verdict.has_majority and member.rank in verdict.distrusted:
            ranks = suspect_ranks(audited, verdict, member.rank, rules)
            member.end_fatally(
                f"in the audit of step {step}, ranks {ranks} of {member.names[member.rank]} (leader at"
                f" {self._group.address}) computed a gradient that differs from the majority's: test their hosts",
                exit_status.FAILED_AUDIT,
            )
        return verdict.distrusted

    def _doubt_audit(self) -> None:
        """Warn that an audit was too noisy to show an error. A process warns only once."""
        if self._has_doubted_audit:
            return
        self._has_doubted_audit = True
        text = (
            f"in the audit of step {self.attempt.step}, the groups' gradients differ enough to hide an error. Test the"
            " hosts, or set audit_tolerance if their kernels explain it"
        )
        reservation = Reservation(Code.AUDIT_DIFFERED, "the groups' gradients differed in an audit")
        self._out.emit("warning", **warning_fields(text, reservation))

    def _try_canaries(
        self, blocks: list[pb.ControlBlock], work: list[pb.ShardWork], distrusted: list[int]
    ) -> set[int]:
        """Return the canaries whose gradients do not count in this round. If this group is one, act on its result."""
        step = self.attempt.step
        returning = returning_canaries(blocks)
        trials = try_canaries(work, canaries_of(blocks), returning, distrusted, self._rules())
        own = trials.get(self._member.rank)
        if own is Trial.DOUBTFUL:
            self._doubt_audit()
        if own is not None and own.admits:
            # The audit has shown what a proof would (rule M29).
            self._is_canary = False
            self._replica.proof_need = pb.Proof.NONE
            self._out.emit(
                "audit", step=step, groups=sum(bool(entry.fingerprints) for entry in work), distrusted=[]
            )
        elif own is Trial.FAILED:
            self._member.end_fatally(
                explain_audit(step, self._member.rank in returning),
                exit_status.FAILED_AUDIT,
            )
        elif own is Trial.ALONE:
            self._member.end_fatally(
                f"the canary cannot be audited, because no other group has the state of step {step - 1}",
                exit_status.TRY_AGAIN,
            )
        return {rank for rank, trial in trials.items() if not trial.admits}

    def _compared_members(
        self, blocks: list[pb.ControlBlock], distrusted: list[int]
    ) -> list[proof.InSyncMember]:
        """Return the in-sync members in rank order, or nothing if all are proven (rule M29)."""
        if not any(block.unproven for block in blocks):
            return []

        def trust(block: pb.ControlBlock, entry: pb.ShardWork) -> proof.Trust:
            if entry.replica_rank in distrusted:
                return proof.Trust.DOUBTED
            return proof.Trust.CANARY if block.canary else proof.Trust.FULL

        missed = self._member.missed_steps
        members = [
            proof.InSyncMember(
                entry,
                block.version,
                missed[entry.replica_rank],
                trust(block, entry),
            )
            for block in blocks
            for entry in block.work
        ]
        return sorted(members, key=lambda one: one.rank)

    def _own_proof(self, finding: proof.Finding) -> tuple[pb.Proof, Sequence[str], str]:
        """Return this group's results, the names of its parameters, and the name of its witness."""
        attempt = self.attempt
        member = self._member
        witness = "" if finding.witness is None else member.names[finding.witness.replica_rank]
        return attempt.heard.blocks[member.rank].work[0].proof, attempt.posted[0].proof_names, witness

    def _rules(self) -> Rules:
        """Return the rules by which all members of this quorum compare gradients."""
        return Rules(self._group.batch.audit_tolerance, self._group.exact_sums)

    def _accept_sums(
        self, blocks: list[pb.ControlBlock], summary: Summary, coverage: Coverage | None
    ) -> bool:
        """Check that the round has reduced the right data at the right scale (rules M1, M13).

        Returns:
            True if the round may go on. Otherwise it is repeated, or this group has fenced or ended.
        """
        exponent = next_exponent(self.scale_exponent, [block.heaviest or block.weight for block in blocks])
        if coverage and coverage.awaited:
            self._await_microbatches(blocks, coverage.awaited)
            return False
        if coverage and not coverage.is_final:
            # A member must withdraw its micro-batches or compute further ones, which changes every sum (F43, F44).
            self.scale_exponent = exponent
            self._retry(keep_recorded=False, coverage=coverage)
            return False
        if summary.stale or exponent != self.scale_exponent:
            # A gradient has changed since it was posted, or a weight does not fit the scale of the sums.
            self.scale_exponent = exponent
            self._retry(keep_recorded=not summary.abstained)
            return False
        return True

    def _await_microbatches(self, blocks: list[pb.ControlBlock], microbatches: Sequence[int]) -> None:
        """Hold the vote for micro-batches that only a joiner can compute. A new quorum restarts its fetch (rule M13)."""
        has_joiner = any(block.fetch_failed or block.HasField("fetching") for block in blocks)
        # A quorum may have formed without all groups before its batch came to wait.
        if not (has_joiner or self._member.lacks_groups()):
            self._member.end_fatally(
                'with batch = "wait" every group computes the micro-batch of its index, '
                f"but none has micro-batch {microbatches[0]}: "
                "give the groups replica ids that end in different numbers, from 0 up"
            )
            return
        if not self._replica.computes:
            self._replica.sync = Sync.NEEDS_BASE
        self._member.fence(f"the step waits for micro-batch {microbatches[0]}")

    def _repair_nonfinite(
        self, blocks: list[pb.ControlBlock], summary: Summary, coverage: Coverage | None
    ) -> Summary | None:
        """Have micro-batches computed again whose gradients are not finite, or else do what the loop asks for (rule M11).

        Returns:
            The summary to vote on. None if the round is repeated, or this group has fenced or left.
        """
        member = self._member
        if coverage is None or not nonfinite.is_repaired(member.batch):
            # The batches are dropped. Only a step in which no group has another one can be a reason to halt.
            has_others = summary.contributors or summary.bases or summary.refetching
            if summary.nonfinite and not has_others and nonfinite.response_of(blocks) == pb.Nonfinite.HALT:
                self._halt_for_nonfinite(summary.nonfinite, blames_host=False)
                return None
            return summary
        if summary.is_sum_finite and coverage.covered:
            return summary
        unable = {*proof.kept_out(coverage.proofs), *member.succession.successors}
        verdict = nonfinite.judge(member.batch, _work_of(blocks), coverage.covered, unable)
        if verdict is None:
            return summary
        if verdict.action is not nonfinite.Action.GIVE_UP:
            self._compute_again(verdict)
            return None
        response = nonfinite.response_of(blocks)
        if response == pb.Nonfinite.HALT:
            self._halt_for_nonfinite(verdict.ranks, verdict.blames_host)
            return None
        summary = replace(summary, blames_batch=not verdict.blames_host)
        if response == pb.Nonfinite.SKIP:
            hopeless = summary.blames_batch and is_nonfinite_too_often(blocks)
            return replace(summary, skip=True, hopeless=hopeless)
        return summary

    def _compute_again(self, verdict: nonfinite.Verdict) -> None:
        """Take this group's part in the repair of a gradient that is not finite."""
        member = self._member
        action = verdict.action
        is_own = member.rank in verdict.ranks
        if is_own:
            self._nonfinite.repair(action, self.attempt.heard.blocks[member.rank])
            self._gate.forget_step()
        if action is nonfinite.Action.HAND_OVER:
            self._retry(keep_recorded=False, withdraws=is_own)
        elif action is nonfinite.Action.START_OVER:
            self._retry(keep_recorded=False, starts_over=is_own)
        else:
            if is_own:
                self._replica.sync = Sync.NEEDS_BASE
            member.fence(f"the gradients of {member.names[verdict.ranks[0]]} were not finite")

    def _halt_for_nonfinite(self, ranks: Sequence[int], blames_host: bool) -> None:
        names = [self._member.names[rank] for rank in ranks]
        self._member.halt(nonfinite.halt_for(self.attempt.step, names, blames_host))

    def _passes_gate(self, verdict: spikes.SpikeResult) -> bool:
        """Act on the verdict about the gradients' norms (rule M23).

        Returns:
            True if the round may go on. Otherwise it is repeated without the outliers, or this group has ended.
        """
        member = self._member
        if verdict.action in (spikes.Action.DROPPED, spikes.Action.SUSPECTED):
            self._retry(keep_recorded=False, withdraws=self._gate.withdraws(verdict, member.rank))
            return False
        if verdict.action is not spikes.Action.RECOMPUTED:
            return True
        text = self._gate.conclude(verdict, self.attempt.heard.blocks[member.rank], member.rank)
        if text:
            where = f"{member.names[member.rank]} (leader at {self._group.address})"
            member.end_fatally(f"{text}: test the hosts of {where}", exit_status.FAILED_AUDIT)
            return False
        return True

    def _compare_replicas(self, blocks: list[pb.ControlBlock]) -> Action:
        """Get the sentinel's verdict on a complete round, and act on it (P11)."""
        member = self._member
        step = self._replica.head.step
        finding, events = self._watch.examine(for_verdict(blocks), member.names, step, member.missed_steps)
        for kind, fields in events:
            self._out.emit(kind, **fields)
        if finding.action is Action.INSPECT and must_yield(blocks, self.attempt.heard.blocks[member.rank]):
            what = (
                "state" if finding.inspect and finding.inspect.slices else "learning rate or another option"
            )
            member.end_fatally(
                f"after step {step}, the {what} of version {self._group.version} differs from the old version's."
                " An update cannot change the optimizer's step or its schedule",
                exit_status.NOT_REPRODUCIBLE,
            )
        elif finding.action is Action.INSPECT:
            self._out.note(
                f"replicas differ at step {step}: repeating the round to find the tensors that differ"
            )
            self._retry(keep_recorded=True, inspect=finding.inspect)
        elif finding.action is Action.EXPEL and member.rank in finding.condemned:
            member.stay_out(explain_expulsion(finding, member.rank, step))
        elif finding.action is Action.EXPEL:
            self._retry(keep_recorded=True)  # That round lasts until the expelled groups have fenced.
        elif finding.action is Action.END:
            member.end_fatally(self._watch.ends, exit_status.REPLICAS_DIFFER)
        elif finding.action is Action.HEAL:
            self._replica.take_verdict(member.rank in finding.condemned)
            member.fence(f"replicas differ: {', '.join(self._watch.condemned)}")
        return finding.action

    # --- the parts of a commit, in their order ---

    def _assign_next_step(self, head: Head, coverage: Coverage, command: pb.CommitCommand) -> None:
        """Add this group's micro-batches for the step after ``head`` to the commit command (rule M13)."""
        blocks = self.attempt.heard.complete or ()
        command.micro_batches = coverage.covered
        command.audits_canary = coverage.audits_canary
        command.shards.extend(coverage.next_step.get(self._member.rank, ()))
        if not coverage.postponed.isdisjoint(command.shards):
            # This group computes in the next step what this one has lacked. That data may be what stalled it (rule M20).
            self._liveness.stalled_batches.taken_over(head.step, head.step + 1)
        self._follow_moves(coverage, command)
        self._follow_proofs(coverage, command)
        self._follow_audits(head, coverage)
        if self._replica.in_sync:
            self._member.succession.inherit(blocks, coverage.next_step, command)
        self.next_microbatches = tuple(command.shards)
        if not self._replica.computes:
            self._next_work = next_work(blocks, coverage)

    def _follow_moves(self, coverage: Coverage, command: pb.CommitCommand) -> None:
        """Announce the micro-batches that this group is about to read, and log those that it gets now because of its speed."""
        rank = self._member.rank
        names = self._member.names
        command.coming.extend(move.microbatch for move in coverage.announced if move.target == rank)
        moves = [move for move in coverage.moved if move.target == rank]
        if moves:
            sources = sorted({names[move.source] for move in moves})
            microbatches = sorted(move.microbatch for move in moves)
            self._out.emit("shards_moved", step=command.head.step, shards=microbatches, source=sources)

    def _follow_proofs(self, coverage: Coverage, command: pb.CommitCommand) -> None:
        """Conclude this group's proof, and tell its ranks about their part in the next one."""
        rank = self._member.rank
        order = coverage.next_proof
        finding = coverage.proofs.get(rank)
        if finding is not None:
            self._proof.committed(finding, *self._own_proof(finding))
        if order is not None and (rank == order.witness or rank in order.repeats):
            command.proof.CopyFrom(pb.ProofOrder(shard=order.microbatch, repeats=order.repeats.get(rank, 0)))

    def _follow_audits(self, head: Head, coverage: Coverage) -> None:
        """End a canary's trial if its audit had nothing to compare, because a loop that waits need not compute audits."""
        if self._member.batch.wait and self._audited_in == head.step:
            self._is_canary = False
        own_block = self.attempt.heard.blocks[self._member.rank]
        if coverage.audits_canary and own_block.work:
            self._audited_in = head.step + 1

    def _optional_event_fields(self, open_vote: OpenVote, command: pb.CommitCommand) -> dict[str, object]:
        """Return the fields that a ``commit`` event has only with a constant batch, or in a run that can be updated."""
        replica = self._replica
        rank = self._member.rank
        coverage = open_vote.coverage
        fields: dict[str, object] = {}
        if coverage:
            is_idle = coverage.next_step.get(rank) == []
            # A group that only waits for its readers or its proof is idle too, but it is no spare.
            awaits_proof = rank in proof.kept_out(coverage.proofs)
            fields["micro_batches"] = coverage.covered
            fields["spare"] = is_idle and not command.coming and not awaits_proof
            # While a successor is unproven, its predecessor still trains in the group's name.
            if replica.is_unproven and not self._member.succession.is_successor:
                fields["unproven"] = True
            policy = self._member.batch
            may_be_short = policy.max_micro_batches or not (policy.top_up or policy.wait)
            if may_be_short and coverage.covered < policy.shards and not open_vote.summary.skip:
                fields["short"] = True
        if self._group.version:
            awaits_trial = replica.returned_at is not None
            fields["version"] = self._group.version
            fields["on_trial"] = self._is_canary or awaits_trial or not replica.in_sync or replica.is_unproven
        return fields

    def _follow_fetches(self, head: Head, summary: Summary) -> None:
        """Update the pins before the commit, so that the ranks keep the new head from its boundary on (rule M6)."""
        self._pinned_snapshots.keep_only(summary.bases)
        if summary.refetching and self._replica.in_sync and not summary.change_wanted:
            self._pinned_snapshots.keep(head, len(summary.refetching))
        elif summary.refetching and self._replica.in_sync and self._member.can_carry:
            self._pinned_snapshots.expect(head)  # They start over there in the next quorum (rule M32).
        if self._member.rank in summary.refetching:
            self._replica.sync = Sync.NEEDS_BASE

    def _nonfinite_message(self, names: str) -> str:
        return (
            f"the gradients of {names} were not finite in {self._group.max_nonfinite_steps} steps in a row"
            f" (max_nonfinite_steps), up to step {self._replica.head.step}"
        )

    # --- new attempts ---

    def _begin(self, round_: int = 0) -> None:
        """Start an attempt at the step after the head, with the messages that have already arrived for it."""
        step = self._replica.head.step + 1
        self.attempt = Attempt(step, round_, self._rounds[step, round_])

    def _next_round(self) -> pb.Attempt:
        """Begin the next round of this step, and return its id for the ranks."""
        audited = self.attempt.audited
        self._begin(self.attempt.round + 1)
        self.attempt.audited = audited
        return pb.Attempt(quorum_id=self._member.quorum.id, step=self.attempt.step, round=self.attempt.round)

    def _retry(
        self,
        keep_recorded: bool,
        inspect: pb.SliceDigest | None = None,
        coverage: Coverage | None = None,
        rejected: bool = False,
        withdraws: bool = False,
        starts_over: bool = False,
    ) -> None:
        """Begin the next round, in which the ranks reduce their gradients again, in the same step and quorum.

        All recorded reductions have succeeded by now, and their inputs are unchanged. Scripts may have seen their
        results, so these are kept (P1) unless a member withdraws its contribution.
        """
        abstains = withdraws or self.attempt.heard.blocks[self._member.rank].abstains
        retry = pb.RetryCommand(
            attempt=self._next_round(),
            abstains=abstains and not starts_over,
            starts_over=starts_over,
            scale_exponent=self.scale_exponent,
            keep_recorded=keep_recorded,
            inspect=inspect,
            rejected=rejected,
        )
        self.attempt.inspects = inspect is not None
        if coverage:
            retry.abstains |= self._member.rank in coverage.excluded
            retry.top_up.extend(coverage.top_ups.get(self._member.rank, ()))
            if retry.top_up:
                self._liveness.stalled_batches.taken_over(self.attempt.step, self.attempt.step)
                self._out.emit("top_up", step=self.attempt.step, shards=retry.top_up[:])
        self._out.tell(pb.Command(retry=retry))

    def _join(self, base: Head) -> None:
        """Drop the step in flight, and become a joiner at ``base``."""
        # A gradient that was not finite is no lost work (rule M11).
        if self.attempt.posted and not self._nonfinite.has_failed_in(self.attempt.step):
            reason = f"this group was left behind at step {self._replica.head.step}"
            self._out.emit("refused", step=self.attempt.step, reason=reason)
        self._retries = 0
        self._audited_in = 0
        self._gate.forget_step()
        self._replica.join(base)


def _work_of(blocks: Sequence[pb.ControlBlock]) -> list[pb.ShardWork]:
    """Return the work of all in-sync members, in rank order."""
    return sorted((entry for block in blocks for entry in block.work), key=lambda entry: entry.replica_rank)
