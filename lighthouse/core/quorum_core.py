"""The quorum core of one job: a pure state machine from events and time to effects (rules L1-L19, R1-R4).

``note`` records an event, and ``tick`` applies the rules to the resulting state (``_apply_rules``). A change of
membership has three stages: ``_open_round`` revokes the last quorum, ``_form`` plans the next one once the members have
sent their quorum requests, and ``_install`` stores and sends it.

``now_ms`` is the Lighthouse's running time (``RunningClock``), so a pause of the Lighthouse does not count as silence
of its peers.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping
from dataclasses import replace

from lighthouse.common.messages import (
    FINISHED,
    MUST_RELOAD,
    SILENT,
    Fault,
    Heartbeat,
    Hello,
    LinkTested,
    Prepared,
    Probed,
    Process,
    Quorum,
    QuorumFormed,
    QuorumRequest,
)
from lighthouse.core import forming, readmission, rounds, succession
from lighthouse.core.admission import Admission
from lighthouse.core.blame import EVERYBODY, Blame, last_to_reconnect
from lighthouse.core.clock import NEVER_MS, Timer
from lighthouse.core.decision_log import DecisionLog
from lighthouse.core.failure_detector import FailureDetector
from lighthouse.core.finishing_groups import FinishingGroups
from lighthouse.core.flapping import Flapping
from lighthouse.core.forming import Plan, View, Wait
from lighthouse.core.ids import QuorumIds, quorum_number
from lighthouse.core.interface import (
    Connected,
    CoreConfig,
    Disconnected,
    Effect,
    Event,
    ExitSeen,
    FinishingGroupDisconnected,
    FinishingGroupHeard,
    JobView,
    PeerView,
    Ponged,
    Received,
    Record,
    Resumed,
    Store,
)
from lighthouse.core.link_faults import LinkFaults, least_groups
from lighthouse.core.link_tests import LinkTests
from lighthouse.core.offenders import Offenders
from lighthouse.core.pause_grace import PauseGrace
from lighthouse.core.peer import NOWHERE, Liveness, Peer, Pending
from lighthouse.core.preparation import Preparation
from lighthouse.core.roster import LEFT, Roster
from lighthouse.core.rounds import QuorumRound
from lighthouse.core.runs import Runs
from lighthouse.core.suspects import Suspects

_TO_RETRY = "to retry: these groups repeatedly failed to commit a step together"


class QuorumCore:
    """Makes the quorum decisions for one job.

    Args:
        config: The job's settings.
        record: The stored record, or None.
        clock_seconds: Unix time when the Lighthouse started. Keeps ids increasing if the store was lost (F18),
            regardless of the number of earlier restarts.
        now_ms: The current running time.
    """

    def __init__(self, config: CoreConfig, record: Record | None, clock_seconds: float, now_ms: int) -> None:
        self.config = config
        # The epoch of this core's last write, or before ``start`` that of the loaded record. A different epoch in
        # the store means that this core was superseded (F19).
        # Invariant: it is at most ``epoch``.
        self.stored_epoch = record.epoch if record is not None else None
        self._ids = QuorumIds(self.stored_epoch, clock_seconds)
        self._timer = Timer(now_ms)
        self._roster = Roster(config, self._timer)
        self._detector = FailureDetector(self._roster)
        self._decisions = DecisionLog(self._roster)
        # ``Runs.finished`` as of the last write. A difference causes another write.
        self._stored_finished = record.finished if record is not None else None
        self._runs = Runs(self._roster, self._decisions, self._stored_finished)
        self._admission = Admission(self._roster, self._detector, self._runs)
        self._blame = Blame(config.timeouts.heartbeat_timeout_ms)
        self._link_tests = LinkTests(self._roster, self._ids)
        self._offenders = Offenders(self._roster)
        self._suspects = Suspects(
            self._roster, self._blame, self._link_tests, self._offenders, self._decisions
        )
        self._flapping = Flapping(self._roster, self._link_tests, self._suspects, self._offenders)
        self._link_faults = LinkFaults(
            self._roster, self._link_tests, self._suspects, self._flapping, self._decisions
        )
        self._preparation = Preparation(self._roster, self._suspects)
        self._pause_grace = PauseGrace(self._roster)
        self._finishing_groups = FinishingGroups(config.timeouts)
        # The round that is forming the next quorum, or None while the last quorum is in force. ``_open_round`` sets
        # it, and only a new last quorum clears it, so a round is never called off.
        # Invariant: after the rules have run, a missing member implies a round, unless ``_reported`` is set.
        self._round: QuorumRound | None = None
        # Describes the newest fault that a member has reported under the last quorum. It makes the round urgent,
        # and stays until there is a new last quorum.
        self._fault: str | None = None
        # The highest step known on the lineage of the last quorum, from which the size of a total loss is computed.
        # Each new last quorum resets it to its base. Otherwise it only grows.
        self._highest_step = 0
        # The id of the last quorum that was announced as forgotten, because no process reports it.
        self._forgotten_id: int | None = None
        # The newest quorum that a process reports, if it is newer than the last one: the store was lost or is
        # outdated (rule R2). ``_adopt_reported`` makes it the last one.
        # Invariant: while it is set, no round opens and no quorum forms.
        self._reported: Quorum | None = None
        # When ``_reported`` last changed from None. A still newer report does not restart the wait.
        self._reported_ms = now_ms
        # The replica ids of the quorum that the last ``_install`` replaced, keyed by that quorum's id. It has at
        # most one entry, and serves to accept faults that arrive late.
        self._previous: dict[int, set[str]] = {}
        # For each member, the id of the quorum since which it has been a member continuously.
        # Invariant: its keys are those of ``ranks``.
        self._member_since: dict[Process, int] = {}
        if record is not None and record.q_last is not None:
            self._restore(record, record.q_last)

    def _restore(self, record: Record, q_last: Quorum) -> None:
        """Resume the stored quorum, and give its members time to reconnect (rule R1)."""
        self._set_last(q_last)
        self._roster.gone.update(record.gone)
        if record.ended:
            self._roster.gone.update((member.process, LEFT) for member in q_last.members)
        self._roster.expect(q_last)
        self._suspects.restore(record.offenders)
        self._ids.highest = q_last.id
        self._decisions.log(f"restored quorum {quorum_number(q_last.id)} from the store")

    # --- events and time ------------------------------------------------------------------------------------

    def start(self) -> list[Effect]:
        """Claim the epoch, and return the core's first effects."""
        self._store()
        self._advance()
        return self._take_effects()

    def handle(self, event: Event, now_ms: int) -> list[Effect]:
        """Process an event, and return the effects to carry out, in order."""
        if self.note(event, now_ms):
            self._advance()
        return self._take_effects()

    def note(self, event: Event, now_ms: int) -> bool:
        """Record an event and defer the decisions to the next ``tick``. Return False if there is nothing to decide.

        The rules depend only on the state, so one evaluation can cover many events. Each evaluation is linear in the
        number of members.
        """
        self._timer.now_ms = now_ms
        return self._record_event(event)

    def tick(self, now_ms: int) -> list[Effect]:
        """Advance the time, apply the rules, and return the effects."""
        self._timer.now_ms = now_ms
        self._advance()
        return self._take_effects()

    def deadline_ms(self) -> int | None:
        """Return the latest time at which to call ``tick``, or None if nothing is due before the next event."""
        return self._timer.next_ms if self._timer.next_ms < NEVER_MS else None

    # --- queries --------------------------------------------------------------------------------------------

    @property
    def q_last(self) -> Quorum | None:
        """The last quorum formed."""
        return self._roster.q_last

    @property
    def ranks(self) -> Mapping[Process, int]:
        """The replica rank of each member of the last quorum."""
        return self._roster.ranks

    @property
    def epoch(self) -> int:
        """The epoch of the ids that this core hands out."""
        return self._ids.epoch

    def view(self, now_ms: int) -> JobView:
        """Return the state of the job for status displays and tools."""
        round_ = self._round
        reason = round_.reason if round_ else ""
        waiting = self._decisions.waiting
        if round_ and round_.awaited:
            # Requests shrink this set without a new decision, so the recorded text may be outdated.
            waiting = forming.awaited_text(self._roster, round_.awaited)
        peers = _peer_views(self._roster, self._suspects, now_ms)
        decisions = tuple(self.decision_log())
        return JobView(
            self.epoch, self.q_last, reason, waiting, peers, decisions, self._runs.late_groups(now_ms)
        )

    def decision_log(self) -> list[str]:
        """Return the most recent decisions, one line each."""
        return self._decisions.lines()

    def version_conflict(self, process: Process, hello: Hello) -> str | None:
        """Return why ``process`` would be refused for its protocol version (rule L7), or None."""
        return self._admission.version_conflict(process, hello)

    def gone_because(self, process: Process) -> str | None:
        """Return why ``process`` was permanently removed, or None if it was not."""
        return self._roster.gone.get(process)

    def is_outsider(self, process: Process) -> bool:
        """Return True if the process was rejected, or may still be because its name is taken."""
        pending = self._roster.pending.get(process.replica_id)
        return process in self._roster.rejected or (pending is not None and pending.process == process)

    def knows(self, process: Process) -> bool:
        """Return True if the process has connected or is in a quorum. An empty incarnation matches any."""
        return self._find(process) is not None

    def _find(self, wanted: Process) -> Process | None:
        """Return the known process that matches ``wanted``. For an empty incarnation, members come first."""
        members = (member for quorum in (self.q_last, self._reported) if quorum for member in quorum.members)
        for known in (*members, *self._roster.peers.values()):
            if wanted in (known.process, Process(known.process.replica_id, "")):
                return known.process
        is_pending = any(wanted == pending.process for pending in self._roster.pending.values())
        return wanted if is_pending else None

    def validate(self) -> None:
        """Raise AssertionError if the state breaks an invariant."""
        roster = self._roster
        for name, peer in roster.peers.items():
            assert name == roster.name_of(peer.process)
            assert peer.process not in roster.gone, f"{peer.process} is both gone and in the roster"
            assert peer.request is None or peer.connected, "a quorum request needs an open session"
        assert len({p.protocol for p in roster.peers.values() if p.connected}) <= 1, "a job has one protocol"
        for replica_id, pending in roster.pending.items():
            assert replica_id in roster.peers, "a new incarnation waits only for an old one"
            assert roster.peers[replica_id].process != pending.process
        if self.q_last is not None:
            assert self.q_last.members, "a quorum has members"
            assert self.q_last.id <= self._ids.highest
            assert all(roster.peer(process) or process in roster.gone for process in roster.ranks)
            assert self._round or self._reported or not rounds.missing_member(roster), "a loss opens a round"
        assert self.stored_epoch is None or self.stored_epoch <= self.epoch

    # --- recording an event ---------------------------------------------------------------------------------

    def _record_event(self, event: Event) -> bool:
        """Record the event. Return True if it may change a decision."""
        match event:
            case Connected(process, session, hello):
                self._on_hello(Pending(process, session, hello))
            case Received():
                return self._on_message(event)
            case Ponged(process, session):
                if peer := self._roster.on_session(process, session):
                    self._detector.on_handshake(peer)
                    self._detector.on_message(peer)
                    self._admission.on_pong(peer)
            case Disconnected(process, session):
                if peer := self._roster.on_session(process, session):
                    self._detector.on_disconnect(peer)
                elif self._roster.pending_on_session(process, session):
                    self._admission.on_waiting_ended(process)
            case ExitSeen():
                self._runs.exited(event.process, event.finish)
                self._on_exit(event.process)
            case FinishingGroupHeard(process, step):
                self._finishing_groups.heard(process, step, self._timer.now_ms)
                return False
            case FinishingGroupDisconnected(process):
                self._finishing_groups.disconnected(process, self._timer.now_ms)
            case Resumed():
                self._detector.on_resume()
                self._decisions.log("this Lighthouse was paused: giving the members time to reconnect")
        return True

    def _on_hello(self, new: Pending) -> None:
        """Pass a new stream to admission control, and record what the process reports if it is accepted."""
        was_unknown = self._roster.peer(new.process) is None
        peer = self._admission.on_hello(new)
        if peer is None:
            return
        self._record_report(peer, peer.adopted)
        if was_unknown and peer.phase != SILENT and self._pause_grace.was_with_members(new.process):
            peer.overdue = False  # It has paused, and is not the hung group of F71.

    def _on_message(self, event: Received) -> bool:
        """Record a message, unless its session is outdated. Return True if it may change a decision."""
        key = (event.process, event.session)
        sender = self._roster.on_session(*key) or self._roster.pending_on_session(*key)
        match sender, event.message:
            case Peer() as peer, Heartbeat(progress):
                self._count_steps(peer, progress.step)
                return self._detector.on_heartbeat(peer, progress)
            case Peer() as peer, QuorumRequest() as request:
                return self._on_request(peer, request)
            case Peer() as peer, Fault() as fault:
                self._on_fault(peer, fault)
                return True
            case Peer() as peer, Probed() as probed:
                if text := readmission.on_probed(self._roster, peer, probed):
                    self._decisions.announce(text)
                return True
            case Peer() as peer, Prepared() as prepared:
                self._preparation.on_prepared(peer, prepared)
                return True
            case Peer() as peer, LinkTested() as tested:
                self._link_tests.on_tested(peer, tested)
                return True
            case Pending() as pending, Heartbeat():
                pending.liveness = Liveness.PRESENT
            case Pending() as pending, QuorumRequest() as request:
                pending.request = request  # ``_admit_pending`` records it once the process is accepted.
                if pending.process in self._roster.standbys:
                    # A standby claims its group's name with its first request (rule L9).
                    if peer := self._admission.claim(pending):
                        self._on_request(peer, request)
                    return True
            case _:
                pass
        return False

    def _on_request(self, peer: Peer, request: QuorumRequest) -> bool:
        """Record a quorum request.

        Return False if the round merely has one member fewer to wait for, the common case in a large quorum.
        """
        if not self._roster.counts(peer):
            peer.requested_ms = self._timer.now_ms  # A repeated request does not restart the timer.
        peer.request = request
        peer.least_groups = request.least_groups
        self._detector.on_position(peer, request.position)
        self._record_report(peer, None)
        if request.leaving and peer.phase == FINISHED:
            self._runs.closing(peer)
        round_ = self._round
        if round_ is None or round_.first_request_ms == NEVER_MS or not self._roster.counts(peer):
            return True
        round_.awaited.discard(peer)
        awaits_other_members = bool(round_.awaited) and self._roster.is_member(peer)
        return not awaits_other_members

    def _on_fault(self, peer: Peer, fault: Fault) -> None:
        """Record a member's report that it could not complete a step with the others (rules L2, L6, L8)."""
        self._detector.on_message(peer)
        reporter = self._roster.name_of(peer.process)
        if self.q_last is not None and fault.quorum_id == self.q_last.id and self._roster.is_member(peer):
            named = self._roster.peers.get(fault.peer or "")
            if named is not None and named is not peer and self._roster.is_member(named):
                named.suspected = True
                self._detector.on_fault(peer, named)
                self._blame.fault(
                    fault.quorum_id, reporter, self._roster.name_of(named.process), fault.reason
                )
            elif fault.peer is None:
                self._blame.unnamed_fault(fault.quorum_id, reporter, fault.reason)
            self._link_faults.on_fault(peer, fault)
            about = f" with {fault.peer}" if fault.peer else ""
            self._fault = f"{reporter} reported a fault{about}: {fault.reason}"
        # The other end of a broken link may report after the next quorum has formed. It still counts for rule L8.
        names = self._previous.get(fault.quorum_id, set[str]())
        if reporter in names and fault.peer in names and fault.peer != reporter:
            self._blame.fault(fault.quorum_id, reporter, fault.peer, fault.reason)

    def _on_exit(self, process: Process) -> None:
        """Retire a process whose exit was reported. An empty incarnation means the current one."""
        self._finishing_groups.exited(process)
        exited = process if process.incarnation else self._find(process)
        if exited is not None and exited not in self._roster.gone:
            self._roster.retire(exited, "the process exited")
            if exited in self._roster.ranks:
                self._store()  # The launcher reports an exit only once, and this Lighthouse may restart soon.

    def _record_report(self, peer: Peer, quorum: Quorum | None) -> None:
        """Record the ids, steps and quorum that a peer reports."""
        position = peer.position
        self._ids.observe(position.fenced_id)
        for head in filter(None, (position.head, position.disk_head)):
            self._ids.observe(head.quorum_id)
        self._count_steps(peer, position.head.step)
        if quorum is None:
            return
        self._ids.observe(quorum.id)
        newest = self._reported or self.q_last
        is_newer = newest is None or newest.id < quorum.id
        is_plausible = quorum.id <= self._ids.highest  # ``observe`` ignores an id that no id could follow.
        if is_newer and is_plausible:
            if self._reported is None:
                self._reported_ms = self._timer.now_ms
            self._reported = quorum
            self._roster.expect(quorum)
            self._decisions.log(
                f"{peer.process} reports quorum {quorum_number(quorum.id)}, which the store lacks"
            )

    def _count_steps(self, peer: Peer, step: int) -> None:
        """Track the highest step, to report how many steps a total loss costs.

        Steps that an earlier total loss already discarded do not count.
        """
        if self.q_last is not None and not self._roster.is_member(peer):
            return
        head = peer.position.head
        # A joiner still reports the step at which it fell behind, which may be on a discarded lineage.
        moved_on = peer.position.in_sync and step > head.step
        if self.q_last is None or head.quorum_id == self.q_last.id or moved_on:
            self._highest_step = max(self._highest_step, step)

    # --- applying the rules ---------------------------------------------------------------------------------

    def _advance(self) -> None:
        """Apply all rules to the current state. Idempotent."""
        self._timer.next_ms = NEVER_MS
        self._apply_rules()
        while self._roster.pending.keys() - self._roster.peers.keys():  # A predecessor has just gone.
            self._apply_rules()
        self._decisions.announce_wait()

    def _apply_rules(self) -> None:
        """Update who is present, and then decide on the quorum."""
        self._detector.find_lost()
        self._admit_pending()
        self._detector.find_overdue()
        self._pause_grace.watch()
        self._adopt_reported()
        self._runs.apply(self._highest_step)
        if self._runs.finished != self._stored_finished:
            self._store()
        if self._reported is None:
            self._update_quorum()
        self._roster.forget_lost(self._reported)
        # Request a tick for the end of each eviction, which no event announces.
        for until_ms in self._blame.readmissions_ms():
            self._timer.poll(until_ms)

    def _admit_pending(self) -> None:
        """Accept each new incarnation whose predecessor is lost or gone (rule L7)."""
        roster = self._roster
        accepted = [
            (self._admission.resolve(new), new.request)
            for new in list(roster.pending.values())
            # Accepting a process can refuse others that use another protocol version.
            if new.process not in roster.gone
        ]
        for peer, request in accepted:
            # Learning one peer's quorum can retire another peer in this list.
            if peer is not None and peer.process not in roster.gone:
                self._record_report(peer, peer.adopted)
                if request is not None:
                    self._on_request(peer, request)

    def _adopt_reported(self) -> None:
        """Adopt a reported quorum as the last one once each member is connected or certainly gone (rule R2).

        Wait until all processes have had time to connect, because the first to report may not be in the newest
        quorum.
        """
        reported = self._reported
        if reported is None:
            return
        missing: list[str] = []
        for member in reported.members:
            process = member.process
            if process in self._roster.gone:
                continue
            peer = self._roster.peer(process)
            if peer is None:
                self._roster.retire(process, "replaced by another incarnation")
            elif not peer.connected and not self._timer.poll(peer.heard_ms + self.config.certainly_gone_ms):
                missing.append(str(process))
        if not self._timer.poll(self._reported_ms + self.config.restart_grace_ms):
            missing.append("members of any newer quorum")
        if missing:
            self._decisions.wait(
                f"for members of the reported quorum {quorum_number(reported.id)}: {', '.join(missing)}"
            )
            return
        self._set_last(reported)
        for peer in self._roster.members():
            self._count_steps(peer, peer.position.head.step)
        self._store()
        self._decisions.log(f"restored quorum {quorum_number(reported.id)} from its members' reports")
        self._announce_forgotten(reported, self._ids.highest)

    def _announce_forgotten(self, quorum: Quorum, known_id: int) -> None:
        """Announce a total loss if training continues from ``quorum`` although a position refers to a later one.

        All members of the later quorum are absent, and the store that recorded it was lost. Its commits may still
        exist in a checkpoint.
        """
        if known_id > quorum.id and known_id != self._forgotten_id:
            self._forgotten_id = known_id
            self._decisions.announce(
                "total loss: the store was lost, and no member of the latest quorum is connected; training "
                f"resumes from the earlier quorum {quorum_number(quorum.id)}, without the later steps",
                cause="total_loss",
                lost_quorum_id=known_id,
            )

    def _update_quorum(self) -> None:
        """Open a round if one is needed, try to finish it, and tell the processes."""
        roster = self._roster
        self._release_leavers(staying=roster.ranks)
        readmission.probe_links(roster, self._blame)
        self._link_faults.repeat_order()
        if self._runs.starts_anew or roster.run_has_ended():
            self._offenders.end_probations()  # The hosts may be repaired before the next run.
        self._suspects.conclude_retests()
        self._flapping.follow_tests()
        self._open_round()
        if self._round is not None:
            self._form(self._round)
        if self._round is None:  # None was needed, or ``_form`` has just finished it.
            self._suspects.start_retests()
            self._flapping.start_tests()
        rounds.inform(roster, self._round)

    def _release_leavers(self, staying: Container[Process]) -> None:
        """Retire the processes that have asked to leave, except for those in ``staying``."""
        for peer in list(self._roster.peers.values()):
            if peer.leaving and peer.process not in staying:
                self._roster.retire(peer.process, LEFT, left=True)

    # --- a round, from the revocation to the next quorum ----------------------------------------------------

    def _open_round(self) -> None:
        """Open a round, or make the open one urgent, if the membership has to change (rule L2)."""
        roster = self._roster
        urgent = rounds.missing_member(roster) or self._fault or self._flapping.wanted_change
        if self._round is None:
            # A fence is urgent only outside a round. Within one, members were asked to fence at the step boundary.
            urgent = urgent or rounds.fenced_member(roster)
            reason = urgent or rounds.wanted_change(roster, self._suspects)
            may_be_delayed = reason is not None and urgent is None
            if may_be_delayed and self._preparation.delays_round(self.epoch):
                return
            self._preparation.end()
            if reason is None:
                return
            self._round = QuorumRound(reason, now=urgent is not None)
            self._log_revoke(self._round)
        elif urgent is not None and not self._round.now:
            self._round.reason = urgent
            self._round.now = True
            self._log_revoke(self._round)
        self._round.first_request_ms = rounds.first_request_ms(roster, self._runs.starts_anew)
        # Shortly after the first member has stopped, the others may not wait for their step boundary any longer.
        if self._timer.poll(self._round.first_request_ms + self.config.boundary_grace_ms):
            self._round.now = True

    def _log_revoke(self, round_: QuorumRound) -> None:
        """Log that the last quorum ends. ``rounds.inform`` sends the revocation."""
        if self.q_last is None or self._roster.run_has_ended():
            return
        quorum_id = self.q_last.id
        how = "now" if round_.now else "at the next step boundary"
        fields = {"quorum_id": quorum_id, "now": round_.now, "reason": round_.reason}
        self._decisions.log(
            f"quorum {quorum_number(quorum_id)} ends {how}: {round_.reason}", "revoke", fields
        )

    def _form(self, round_: QuorumRound) -> None:
        """Form the next quorum, or record what it waits for (rules L4, L5, L8, L12, L13, L15, L17 to L19, R3)."""
        if self._runs.waiting and not any(peer.leaving for peer in self._roster.members()):
            round_.awaited = set()
            self._decisions.wait(self._runs.waiting)
            return
        if self._blame.is_out(EVERYBODY, self._timer.now_ms):
            self._decisions.wait(_TO_RETRY)
            return
        view = View(
            config=self.config,
            first_request_ms=round_.first_request_ms,
            total_loss_since_ms=min(round_.total_loss_since_ms, self._timer.now_ms),
            highest_step=self._highest_step,
            finishing_groups=self._finishing_groups,
            starts_anew=self._runs.starts_anew,
            # A quorum that takes no steps would wait for its suspects without a limit.
            least_groups=least_groups(self._roster, self._roster.peers.values()) if self._suspects else 0,
        )
        # Each of the next rules may turn a plan into a wait.
        plan = self._plan(view)
        if isinstance(plan, Plan):
            plan = self._pause_grace.hold_back(plan)
        if isinstance(plan, Plan):
            plan = self._link_faults.review(plan)
        if isinstance(plan, Wait):
            self._keep_waiting(round_, plan, view)
            return
        round_.awaited = set()
        plan = succession.without_replaced(plan, self._roster)
        plan = self._apply_blame(plan)
        if plan is not None:
            self._install(plan, round_)

    def _plan(self, view: View) -> Plan | Wait:
        """Plan a quorum without the evicted groups and the suspects, unless none can form that way."""
        plan = forming.decide(view, self._roster, self._suspects)
        evicted = self._blame.awaiting_probe(self._timer.now_ms) if _is_stuck(plan) else []
        if evicted:
            # Skip the probe: the evicted groups cannot stall any training, and they may hold the only state.
            for replica_id in evicted:
                self._blame.readmit(replica_id)
            plan = forming.decide(view, self._roster, self._suspects)
        return self._plan_with_suspects(view, plan) if self._suspects else plan

    def _plan_with_suspects(self, view: View, plan: Plan | Wait) -> Plan | Wait:
        """Return ``plan``, which has no suspects, unless the run depends on them (rule L17)."""
        roster = self._roster
        staying = (peer for peer in roster.peers.values() if roster.counts(peer) and not peer.leaving)
        if isinstance(plan, Plan) and all(peer.replica_id in self._suspects for peer in staying):
            # A suspect may never be able to fetch the state, so its holders must leave in time to save it.
            return Wait("for a group to join: all groups but the suspects have left", release_leavers=True)
        is_too_small = isinstance(plan, Plan) and forming.count_groups(plan.members) < view.least_groups
        is_training_over = any(peer.phase == FINISHED for peer in roster.members())
        needs_suspects = is_too_small or _is_stuck(plan)
        if is_training_over or not needs_suspects:
            return plan
        plan = forming.decide(view, roster, self._blame)  # A search tests this plan first.
        if isinstance(plan, Wait) or not (plan.lost_steps and roster.run_has_ended()):
            return plan
        if all(peer.had_quorum and peer.replica_id in self._suspects for peer in plan.members):
            # The groups that return would have to follow its older state, although they have saved theirs.
            return Wait("for the groups that have left with a later state than the suspects have")
        return plan

    def _keep_waiting(self, round_: QuorumRound, wait: Wait, view: View) -> None:
        """Record why no quorum forms yet, and remove the processes that need not wait."""
        round_.awaited = set(wait.awaited)
        round_.total_loss_since_ms = view.total_loss_since_ms if wait.total_loss else NEVER_MS
        self._timer.poll(wait.until_ms)
        if wait.release_leavers:
            self._release_leavers(staying=())
            self._end_if_all_left()
        if wait.start_over:
            self._start_over()
        self._decisions.wait(wait.text)

    def _end_if_all_left(self) -> None:
        """Store that the run ended gracefully, so that the job's next run does not wait for its members."""
        if self._roster.run_has_ended():
            self._decisions.log("all groups have left: the run has ended")
            self._store()
            for peer in [p for p in self._roster.peers.values() if p.is_absent]:
                doing = "stalled" if peer.overdue else "busy"
                self._roster.retire(peer.process, f"the run ended while this group was {doing}", left=True)

    def _start_over(self) -> None:
        """Restart all requesting processes after a total loss that left only joiners, without even an initial state."""
        self._decisions.announce(
            "total loss: no group has any state, so all groups must restart and load their checkpoint",
            cause="total_loss",
        )
        for peer in list(self._roster.peers.values()):
            if self._roster.counts(peer):
                self._roster.retire(peer.process, MUST_RELOAD)

    def _apply_blame(self, plan: Plan) -> Plan | None:
        """Evict a member from the plan if rule L8 requires it. Return None to wait if no member can be spared."""
        if self.q_last is not None:
            self._blame.quorum_ended(self.q_last, plan.committed)
        members = [peer.process for peer in plan.members]
        candidates = self._blame.candidates(members, plan.holders)
        if not candidates:
            return plan
        if (thinned := succession.without_successors(plan, self._roster)) is not None:
            return thinned
        # A holder that was not in the last quorum counts as the newest member.
        candidates.sort(key=lambda process: self._member_since.get(process, math.inf))
        unsteady = last_to_reconnect(plan.members, self._timer.now_ms)
        blamed = self._blame.most_blamed(members, candidates, unsteady)
        name = blamed.replica_id
        twice = self._blame.failures(members, plan.holders) > 1
        what = f"the same members failed {'twice' if twice else 'again'} to commit a step together"
        why = self._blame.evidence(name)
        can_be_spared = len(plan.members) > least_groups(self._roster, plan.members)
        # To evict a holder on a guess would cost a healthy group its state, and leave the fault where it is.
        # torchft's managers can neither be tested nor give up, so for them a guess is the only way on.
        can_be_tested = all(peer.link_tests is not None for peer in plan.members)
        is_guess = can_be_tested and blamed in plan.holders and not self._blame.has_evidence(name)
        if can_be_spared and not is_guess:
            return self._evict(plan, blamed, what, why)
        if not twice:
            return plan
        delay_ms = self._blame.leave_out(EVERYBODY, self._timer.now_ms)
        blocker = "no fault singles out a group" if can_be_spared else "min_replicas allows no eviction"
        text = f"{what} and {blocker}; retrying in {delay_ms} ms"
        if not is_guess:
            text += f"; {why}"
        self._decisions.announce(text, cause="failed_together")
        self._decisions.wait(_TO_RETRY)
        return None

    def _evict(self, plan: Plan, blamed: Process, what: str, why: str) -> Plan:
        """Evict ``blamed``, and return the plan without it. ``what`` describes the failure, and ``why`` the evidence."""
        name = blamed.replica_id
        delay_ms = self._blame.leave_out(name, self._timer.now_ms)
        evicted = self._roster.peers[name]
        # Its readmission needs a new probe.
        evicted.reached = frozenset()
        evicted.unreached = ()
        evicted.probe_ms = 0
        role = "" if blamed in plan.holders else ", because it is still joining and has no step to lose"
        text = f"{what}; {name} is evicted for at least {delay_ms} ms{role}; {why}"
        self._decisions.announce(text, cause="failed_together", replica_id=name)
        return replace(plan, members=tuple(peer for peer in plan.members if peer is not evicted))

    def _install(self, plan: Plan, round_: QuorumRound) -> None:
        """Store the new quorum, and only then send it to the members (rule L1)."""
        members = succession.members_of(plan, self._roster)
        before = self.q_last
        known_id = self._ids.highest
        reason = plan.reason
        if before is not None:
            reason = f"{round_.reason}; {reason}"
            self._previous = {before.id: {process.replica_id for process in self._roster.ranks}}
        quorum = Quorum(self._ids.take(), members, plan.base, plan.reload, reason)
        self._pause_grace.quorum_ends(plan)
        self._set_last(quorum)
        self._store()
        if plan.lost_steps is not None:
            self._decisions.announce(plan.announce, cause="total_loss", lost_steps=plan.lost_steps)
        elif plan.announce:
            self._decisions.announce(plan.announce)
        elif before is not None:
            self._announce_forgotten(before, known_id)
        formed = QuorumFormed(quorum)
        for peer in plan.members:
            self._roster.send(peer, formed)
            peer.had_quorum = True
            peer.offered = quorum
            peer.request = None
            peer.suspected = False
        succession.retire_predecessors(quorum, self._roster)
        # The members' requests were cleared above, so this releases only leavers outside the new quorum.
        self._release_leavers(staying=())
        self._log_formed(quorum)

    def _set_last(self, quorum: Quorum) -> None:
        """Make ``quorum`` the last one, and reset what belonged to the one before, including the round."""
        self._roster.set_last(quorum)
        self._member_since = {
            process: self._member_since.get(process, quorum.id) for process in self._roster.ranks
        }
        self._highest_step = quorum.base.step
        self._link_faults.on_quorum()
        self._reported = None
        self._round = None
        self._fault = None
        self._decisions.wait("")

    def _log_formed(self, quorum: Quorum) -> None:
        names = ", ".join(m.name if m.contributor else f"{m.name} (joining)" for m in quorum.members)
        text = f"quorum {quorum_number(quorum.id)} formed with {names}: {quorum.reason}"
        fields = {
            "quorum_id": quorum.id,
            "members": [m.name for m in quorum.members],
            "base_step": quorum.base.step,
            "reason": quorum.reason,
        }
        self._decisions.log(text, "formed", fields)

    # --- effects --------------------------------------------------------------------------------------------

    def _store(self) -> None:
        """Append a write of the job's record to the effects. All later effects wait for it (rule L1)."""
        roster = self._roster
        gone = tuple((process, roster.gone[process]) for process in roster.ranks if process in roster.gone)
        ended = roster.run_has_ended()
        record = Record(self.epoch, self.q_last, ended, gone, self._runs.finished, self._offenders.save())
        self._stored_finished = record.finished
        self._roster.effects.append(Store(self.stored_epoch, record))
        self.stored_epoch = self.epoch

    def _take_effects(self) -> list[Effect]:
        taken = list(self._roster.effects)
        self._roster.effects.clear()
        return taken


def _is_stuck(plan: Plan | Wait) -> bool:
    """Return True if no quorum forms, and no missing request or short delay explains that."""
    return isinstance(plan, Wait) and not (plan.awaited or plan.could_form)


def _peer_views(roster: Roster, exclusions: forming.Exclusions, now_ms: int) -> tuple[PeerView, ...]:
    """Return a view of every known process, including pending incarnations and standbys."""
    peers = [_peer_view(peer, roster, exclusions, now_ms) for peer in roster.peers.values()]
    waiting = [
        PeerView(
            process=p.process,
            connected=True,
            asked=p.request is not None,
            state=state,
            position=p.hello.position,
            address=p.hello.address,
            silent_ms=0,
        )
        for state, processes in (("pending", roster.pending), ("standby", roster.standbys))
        for p in processes.values()
    ]
    return (*peers, *waiting)


def _peer_view(peer: Peer, roster: Roster, exclusions: forming.Exclusions, now_ms: int) -> PeerView:
    if peer.lost:
        state = "lost"
    elif peer.overdue:
        state = "overdue"
    elif exclusions.is_out(peer.replica_id, now_ms):
        state = "excluded"
    elif roster.successors.get(peer.replica_id) is peer:
        state = "successor"
    else:
        state = "member" if roster.is_member(peer) else "joiner"
    asked = peer.request is not None
    silent_ms = now_ms - peer.heard_ms
    position = None if peer.position is NOWHERE else peer.position
    return PeerView(peer.process, peer.connected, asked, state, position, peer.address, silent_ms)
