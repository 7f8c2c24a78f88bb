"""The step core: every decision of a replica group's leader, without I/O, clock or threads.

Rules M1-M11 of the design. Methods are events; each returns the effects to carry out, in order. ``now_ms`` is monotonic
time, given by the caller. ``story()`` tells how it came to be where it is; ``validate()`` checks it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from lighthouse.messages import (
    FINISHED,
    WAITING_PHASES,
    Ask,
    Fault,
    Head,
    Hello,
    Position,
    Process,
    Progress,
    Quorum,
    Up,
    Vote,
)
from lighthouse.timeouts import DEFAULT_BUSY_TIMEOUT_MS, Timeouts
from torchft_plus import exit_status
from torchft_plus.config import DEFAULT_NONFINITE_STEPS
from torchft_plus.manager import words
from torchft_plus.manager.attempt import Attempt, Round
from torchft_plus.manager.attendance import LEAVE_PATIENCE_MS, LOOK_MS, Busy, Stopwatch
from torchft_plus.manager.control_words import (
    Summary,
    from_head,
    merge_scalars,
    same_head,
    summarise,
    wrong_head,
)
from torchft_plus.manager.effects import ConnectMesh, Effect, Emit, Exit, SendPeers, SendUp, Tell, TellEach
from torchft_plus.manager.pins import Pins
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.reduce.scale import first_exponent, next_exponent
from torchft_plus.sentinel.verdict import Action, Finding
from torchft_plus.sentinel.watch import Watch

STORY_LINES = 200
SCRIPT_PHASE = "reduce"


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """What does not change during one life of a group."""

    process: Process
    job_id: str
    address: str
    """Peer service of the leader, host:port."""
    group_world_size: int
    min_replica_size: int = 1
    windowed: bool = False
    """A step is a window of many inner steps: what may happen at a boundary happens at once while nothing is posted."""
    busy_timeout_ms: int = DEFAULT_BUSY_TIMEOUT_MS
    """So long the group may take no step while somebody waits for it."""
    max_nonfinite_steps: int = DEFAULT_NONFINITE_STEPS
    """So many steps in a row its gradients may be infinite or NaN."""
    has_state: bool = True
    """False: it has left its checkpoint on the disk, because peers hold something newer."""


class StepCore:
    """Decides for one replica group. See the module's docstring."""

    def __init__(
        self, group: GroupInfo, timeouts: Timeouts, head: Head, disk_head: Head | None = None
    ) -> None:
        self.group = group
        self.timeouts = timeouts
        self.head = head
        self.disk_head = disk_head
        self.level = group.has_state
        self.floor = 0
        self.voted: Vote | None = None
        self.adopted: Quorum | None = None
        self.replica_rank = -1
        self.progress = Progress()
        self.last_heard_ms: int | None = None
        """Until when the Lighthouse has certainly heard this process: when the newest heartbeat that it answered was
        sent. Set by the shell. When its answer came would be too late: it may have lain in a socket through a pause."""
        self.ended: str | None = None
        """Set once this process is out: why."""
        self._held: Summary | None = None
        self._hellos: dict[int, pb.PeerHello] = {}
        self._configured: set[int] = set()
        self._configure_deadline_ms: int | None = None
        self._inbox: dict[tuple[int, int], Round] = {}
        self._attempt = Attempt(head.step + 1)
        self._retries = 0
        self._scale_exponent = 0
        """Of the adopted quorum: see ``reduce/scale.py``."""
        self._gone: set[int] = set()
        """Replica ranks that fenced or died after their yes: this quorum ends with the current step."""
        self._change_wanted = False
        self._leaving = False
        self._finished = False
        self._formed_when_finished = 0
        self._asked = False
        self._fetch_head: Head | None = None
        self._fetch_failed = not group.has_state
        self._boundary: dict[int, pb.RankBoundary] = {}
        self._visits = 0
        """So many boundaries have been answered."""
        self._polls: dict[int, pb.RankPoll] = {}
        self._script_waits: set[int] = set()
        """Ranks whose scripts wait for a result, under whatever quorum."""
        self._turns = 0
        """So often that, or anything else of the group's phase, has changed."""
        self._busy = Busy()
        self._standing, self._lingering = Stopwatch(), Stopwatch()
        self._look_ms: int | None = None
        """After a signal: when to look next whether this group only waits."""
        self._kept_back = False
        """It wants to leave, and is in a quorum all the same, as the only one with the state."""
        self._nonfinite_steps = self._nonfinite_skips = 0
        """Steps in a row in which its gradients were not finite, and in which nobody's were."""
        self._joins = 0
        self._watch = Watch()
        self._pins = Pins()
        self._effects: list[Effect] = []
        self._story: deque[str] = deque(maxlen=STORY_LINES)

    # --- what the shell asks -----------------------------------------------------------------------------------

    def position(self) -> Position:
        """The part of the state that hello and ask carry."""
        progress = self.progress_from(self.progress)
        return Position(self.floor, self.head, self.voted, self.level, self.disk_head, progress)

    def progress_from(self, training: Progress) -> Progress:
        """What the Lighthouse is told of a training thread: who waits for others within a step does not stand still (L6)."""
        phase = SCRIPT_PHASE if self._script_waits else training.phase
        phase = FINISHED if self._finished else self._busy.phase or phase
        return Progress(training.step, phase, training.counter + self._turns)

    def greet(self) -> list[Up]:
        """First words on every new stream: the whole state, so that nothing depends on what was sent before."""
        hello = Hello(self.position(), self.group.address, self.group.group_world_size, self.adopted)
        return [hello, Ask(self.position(), self._leaving)] if self._asked else [hello]

    def in_force(self) -> bool:
        """True if there is a quorum under which this member may act."""
        return self.adopted is not None and self.adopted.id > self.floor and self.ended is None

    def story(self) -> list[str]:
        """The last decisions, one sentence each."""
        return list(self._story)

    def validate(self) -> None:
        """Raise AssertionError if the state breaks an invariant."""
        attempt = self._attempt
        assert attempt.step == self.head.step + 1, "the attempt is for the step after the head"
        if self.voted is not None:
            assert self.voted.step == attempt.step, "a vote is for the step after the head"
            assert self._held is not None, "who voted holds everything that applying needs"
        if attempt.voted:
            assert len(attempt.done) == self.group.group_world_size, "a yes needs the data of every rank"
            assert self.voted is not None, "voted is set before the yes is posted"

    # --- start, Lighthouse -------------------------------------------------------------------------------------

    def start(self) -> list[Effect]:
        """Everything is registered: ask for the first quorum."""
        self._ask()
        return self._take()

    def heard(self, now_ms: int) -> list[Effect]:
        """Something came from the Lighthouse: votes that rule M8 held back may be due."""
        return self._advance(now_ms)

    def form(self, quorum: Quorum, now_ms: int) -> list[Effect]:
        """Adopt a quorum (rule M5)."""
        rank = quorum.rank_of(self.group.process)
        newest = max(self.floor, self.adopted.id if self.adopted else 0)
        if rank is None or quorum.id <= newest or self.ended is not None:
            return self._take()
        if self.in_force():
            self._abort_lanes(newest, f"quorum {quorum.id} took its place")
        if not self._move_to_base(quorum):
            return self._take()
        self.adopted, self.replica_rank = quorum, rank
        self._asked = False
        others_hold = any(m.contributor and m.process != self.group.process for m in quorum.members)
        self._kept_back = self._leaving and not others_hold
        # Who stays because nobody else has the state (F35) lets the joiners fetch it, and does not end each quorum.
        # Alone it asks again: the quorum may have been formed before the Lighthouse heard that it leaves.
        self._change_wanted = self._leaving and (others_hold or len(quorum.members) == 1)
        self._hellos, self._configured, self._inbox, self._gone = {}, set(), {}, set()
        self._watch.new_quorum()
        self._attempt = Attempt(self.head.step + 1)
        self._note(f"adopted quorum {quorum.id} of {len(quorum.members)} as rank {rank}: {quorum.reason}")
        self._emit_quorum(quorum)
        if self._finished:
            self._leave_finished(quorum)
            return self._take()
        if self._busy.away:
            self._fence(quorum.id, "it was formed before the Lighthouse knew that this group is busy")
            return self._take()
        joiners = sum(not member.contributor for member in quorum.members)
        if self.level and joiners:
            self._tell(self._pins.keep(quorum.base, joiners))
        self._tell(self._pins.expect(None))
        if len(quorum.members) >= self.group.min_replica_size:
            self._configure_deadline_ms = now_ms + self.timeouts.configure_ms
            self._effects.append(ConnectMesh(quorum))
        return self._take()

    def revoke(self, quorum_id: int, now: bool, reason: str) -> list[Effect]:
        """The Lighthouse wants this quorum to end (rule M4)."""
        if quorum_id <= self.floor:
            if self.adopted is None or self.adopted.id <= self.floor:
                self._ask()  # it may have lost the ask; an ask states and may be repeated
            return self._take()
        self._effects.append(Emit("revoked", {"quorum_id": quorum_id, "now": now, "reason": reason}))
        idle = self.adopted is None or len(self.adopted.members) < self.group.min_replica_size
        if now or idle or self._between_syncs() or self.adopted is None or self.adopted.id != quorum_id:
            self._fence(quorum_id, f"revoked: {reason}")
        else:
            self._change_wanted = True
            if self.level:
                self._tell(self._pins.expect(Head(self._attempt.step, quorum_id)))
        return self._take()

    def retired(self, reason: str, left: bool) -> list[Effect]:
        """The Lighthouse counts this process out for good."""
        if self.ended is None:
            self._end(reason)
            word = pb.Word(left=pb.WordLeft()) if left else words.fatal(f"this process was retired: {reason}")
            self._effects.append(Tell(word))
            self._effects.append(Emit("left" if left else "fatal", {"reason": reason}))
        return self._take()

    # --- the leaders' mesh ---------------------------------------------------------------------------------------

    def mesh_ready(
        self, quorum_id: int, hellos: Mapping[int, pb.PeerHello], layout_digest: str
    ) -> list[Effect]:
        """Connected to every other leader; ``hellos`` by replica rank, the own one included."""
        if self.adopted is None or not self._current(quorum_id):
            return self._take()
        for rank, hello in sorted(hellos.items()):
            if hello.layout_digest != layout_digest:
                return self._layout_differs(rank, hello)
        self._hellos = dict(hellos)
        self._scale_exponent = first_exponent(hello.weight for hello in hellos.values())
        quorum = self.adopted
        configure = pb.WordConfigure(
            quorum_id=quorum.id,
            replica_rank=self.replica_rank,
            replica_world_size=len(quorum.members),
            store_address=hellos[0].store_address,
            members=[member.process.replica_id for member in quorum.members],
            contributors=sum(member.contributor for member in quorum.members),
            base=from_head(quorum.base),
            scale_exponent=self._scale_exponent,
        )
        self._effects.append(Tell(pb.Word(configure=configure)))
        if not self.level and self._fetch_head is not None:
            self._effects.append(TellEach(self._donor_words(quorum, self._fetch_head)))
        return self._take()

    def mesh_failed(self, quorum_id: int, reason: str, peer_rank: int | None) -> list[Effect]:
        """The mesh of a quorum could not be built in time."""
        if self._current(quorum_id):
            self._fail(f"leaders' mesh: {reason}", peer_rank)
        return self._take()

    def peer_frame(self, quorum_id: int, rank: int, frame: pb.PeerFrame, now_ms: int) -> list[Effect]:
        """A frame from the leader of replica ``rank``."""
        body = frame.WhichOneof("body")
        if body == "fenced" and self.adopted is not None and self.adopted.id == quorum_id:
            self._hear_verdict(frame.fenced)
        if not self._current(quorum_id):
            if body == "fenced" and self.adopted is not None and self.adopted.id == quorum_id:
                self._gone.add(rank)  # it stopped like this group: when it disconnects, it is not to blame
            return self._take()
        if body == "block":
            here = self._round(frame.block.step, frame.block.round)
            if rank not in here.blocks:
                here.blocks[rank] = frame.block
                here.arrivals_ms.append(now_ms)
            self._answer_boundary()
        elif body == "vote":
            self._round(frame.vote.step, frame.vote.round).yes.add(rank)
        elif body == "waiting":
            waiting = frame.waiting
            here = self._round(waiting.step, waiting.round)
            here.ended[rank, waiting.group_rank] = waiting.operations
        elif body == "fenced":
            self._peer_gone(rank, None)
        return self._advance(now_ms)

    def peer_lost(self, quorum_id: int, rank: int, reason: str) -> list[Effect]:
        """The connection to a leader broke."""
        if self.adopted is None or self.adopted.id != quorum_id or rank in self._gone:
            return self._take()
        if self.in_force():
            self._peer_gone(rank, reason)
        else:
            # A failed reduction came first and could name nobody; now the Lighthouse need not wait for its grace.
            self._gone.add(rank)
            self._effects.append(
                SendUp(Fault(quorum_id, self._name(rank), f"its connection broke: {reason}"))
            )
        return self._take()

    # --- ranks of the own group ------------------------------------------------------------------------------------

    def rank_configured(self, rank: int, report: pb.RankConfigured) -> list[Effect]:
        """A rank has built its lane, or could not."""
        if self._current(report.quorum_id):
            if report.failure:
                peer = report.peer_rank if report.peer_rank >= 0 else None
                self._fail(f"rank {rank} could not build its lane: {report.failure}", peer)
            else:
                self._configured.add(rank)
                if len(self._configured) == self.group.group_world_size:
                    self._configure_deadline_ms = None
        return self._take()

    def rank_posted(self, rank: int, report: pb.RankPosted, now_ms: int) -> list[Effect]:
        """A rank has posted all that it had to post in this attempt."""
        if self._is_current(report.attempt):
            self._attempt.posted[rank] = report
        return self._advance(now_ms)

    def rank_waiting(self, rank: int, report: pb.RankWaiting, now_ms: int) -> list[Effect]:
        """The script of a rank waits for a result before it has posted all (or waits no more): others are owed it now."""
        self._turns += 1
        (self._script_waits.discard if report.over else self._script_waits.add)(rank)
        if not report.over:
            # The other ranks may sit in a collective with this one, and never come to the end of their step.
            for one in [rank] if self._busy.activity else range(self.group.group_world_size):
                self._rank_ready(one)
        attempt, ended = self._attempt, None if report.over else report.operations
        if not self._is_current(report.attempt) or not attempt.script_waits(rank, ended, now_ms):
            return self._take()
        if ended is None:
            return self._take()
        waiting = pb.PeerWaiting(
            quorum_id=report.attempt.quorum_id,
            step=attempt.step,
            round=attempt.round,
            operations=ended,
            group_rank=rank,
        )
        self._effects.append(SendPeers(waiting.quorum_id, pb.PeerFrame(waiting=waiting)))
        return self._take()

    def rank_done(self, rank: int, report: pb.RankDone, now_ms: int) -> list[Effect]:
        """All operations of a rank have ended, well or not."""
        if not self._is_current(report.attempt):
            return self._take()
        if report.failure:
            peer = report.peer_rank if report.peer_rank >= 0 else None
            self._fail(f"reduction on rank {rank}: {report.failure}", peer)
        else:
            self._attempt.done.add(rank)
        return self._advance(now_ms)

    def rank_boundary(self, rank: int, report: pb.RankBoundary) -> list[Effect]:
        """A rank of a group that is behind stands before its next step; all go on together."""
        self._rank_ready(rank)
        here = (report.epoch, report.step) == (self._joins, self.head.step)
        if here and report.visit > self._visits:
            self._boundary[rank] = report
            self._answer_boundary()
        return self._take()

    def rank_poll(self, rank: int, report: pb.RankPoll, now_ms: int) -> list[Effect]:
        """A rank asks between two inner steps whether the window ends here; all ranks get one answer."""
        self._polls[rank] = report
        polls = [poll for poll in self._polls.values() if poll.count == report.count]
        if len(polls) == self.group.group_world_size:
            due = any(poll.ready for poll in polls)
            due = due or self._awaited_by_peers(max(1, report.least_peers), now_ms - report.grace_ms)
            if report.to_leave:
                due = self._leaving and not self._is_donor()
                if due and self.ended is None:
                    self._end_left("it was told to leave within a window")
            self._polls = {}
            self._effects.append(Tell(pb.Word(poll=pb.WordPoll(count=report.count, due=due))))
        return self._take()

    def rank_fetch_failed(self, rank: int, report: pb.RankFetchFailed) -> list[Effect]:
        """The state could not be fetched: start over at the next head, in the same quorum (rule M6)."""
        if not self.level and report.epoch == self._joins:
            self._fetch_failed = True
            self._note(f"rank {rank} could not fetch the state: {report.reason}")
            self._answer_boundary()
        return self._take()

    def rank_busy(self, rank: int, report: pb.RankBusy, now_ms: int) -> list[Effect]:
        """A rank begins or ends to save or validate, or is ready for a quorum after that (rule M9)."""
        before = self._busy.activity
        self._turns += 1
        self._busy.set(rank, report.activity)
        if self._busy.activity != before:
            self._effects.append(Emit("busy", {"step": self.head.step, "activity": self._busy.activity}))
        if report.ready:
            self._rank_ready(rank)
        return self._advance(now_ms)

    def leave_wanted(self, idle: bool) -> list[Effect]:
        """Leave in good order: at the next boundary, or at once if the group is ``idle``: it will take no more steps."""
        self._leaving = self._change_wanted = True
        self._finished = self._finished or idle
        self._turns += idle
        if not idle and self._look_ms is None:
            self._look_ms = 0
        if idle and self.in_force() and self.adopted is not None:
            self._fence(self.adopted.id, "leaving")
        elif not self.in_force():
            self._ask()
        return self._take()

    def disk_saved(self, head: Head) -> list[Effect]:
        """A checkpoint of ``head`` is complete on disk."""
        self.disk_head = head
        self._ask_again()
        return self._take()

    # --- time --------------------------------------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """When ``tick`` has something to do, if nothing else happens."""
        times = [self._look_ms if self.ended is None else None]
        if self.in_force():
            times += [self._configure_deadline_ms, self._wait_deadline_ms()]
        return min((time for time in times if time is not None), default=None)

    def tick(self, now_ms: int) -> list[Effect]:
        """Deadlines of what others owe us."""
        if self.in_force():
            if self._configure_deadline_ms is not None and now_ms >= self._configure_deadline_ms:
                missing = sorted(set(range(self.group.group_world_size)) - self._configured)
                self._fail(f"lanes of ranks {missing} not built within {self.timeouts.configure_ms} ms", None)
            wait_deadline_ms = self._wait_deadline_ms()
            if wait_deadline_ms is not None and now_ms >= wait_deadline_ms:
                late = self._late_peer()
                name = self._name(late) if late is not None else "nobody known"
                self._fail(f"waited too long in step {self._attempt.step}, for {name}", late)
        if self._look_ms is not None and now_ms >= self._look_ms and self.ended is None:
            self._look_ms = now_ms + LOOK_MS
            self._leave_if_it_only_waits(now_ms)
        return self._take()

    def heartbeat(self, training: Progress, now_ms: int) -> list[Effect]:
        """A look at the training thread: a group that hangs ends, so that a new one can take its place (rule M9)."""
        self.progress = training
        self._step_aside(now_ms)
        rank_missing = self.in_force() and bool(self._attempt.posted) and not self._attempt.block_sent
        still = rank_missing or self.progress_from(training).phase not in (*WAITING_PHASES, FINISHED)
        still_ms = self._standing.look(training.counter, still, now_ms, self.timeouts.heartbeat_timeout_ms)
        awaited = rank_missing or self._change_wanted or not self.in_force()
        limit_ms = max(self.group.busy_timeout_ms, self.timeouts.timeout_ms)
        if awaited and still_ms >= limit_ms and self.ended is None:
            reason = (
                f"it has been {self._busy.activity or 'standing still'} after step {self.head.step} for {limit_ms} ms"
                " while it is waited for (if that is healthy, raise busy_timeout_ms)"
            )
            self._end(reason)
            self._effects.append(Exit(reason))
        return self._take()

    # --- inside ------------------------------------------------------------------------------------------------------

    def _step_aside(self, now_ms: int) -> None:
        """A busy group leaves its quorum once another one waits for it: a short save, or one of all, changes nothing.

        A joiner has nothing else to do, so it may wait for half of its deadline.
        """
        if not self._busy.activity or not self.in_force() or self.adopted is None:
            return
        here = self._round(self._attempt.step, self._attempt.round)
        at_work = here.ended or any(block.weight > 0 for block in here.blocks.values())
        if at_work or self._awaited_by_peers(1, now_ms - self.timeouts.timeout_ms // 2):
            self._busy.away = True
            self._turns += 1
            self._effects.append(Emit("away", {"step": self.head.step, "activity": self._busy.activity}))
            self._fence(self.adopted.id, f"busy: {self._busy.activity}")

    def _rank_ready(self, rank: int) -> None:
        if self._busy.ready(rank):
            self._turns += 1
            self._ask_again()

    def _is_donor(self) -> bool:
        return self.level and (bool(self._pins) or self._kept_back)

    def _leave_if_it_only_waits(self, now_ms: int) -> None:
        """Waiting is a boundary, too (rule M10). Not for a donor: it may be the last one that holds the state (F35)."""
        donor = self._is_donor()
        building = len(self._configured) < self.group.group_world_size
        held_up = building or self._attempt.block_sent or bool(self._script_waits) or not self.level
        too_few = self.adopted is not None and len(self.adopted.members) < self.group.min_replica_size
        waits = not self.in_force() or too_few or (held_up and not donor)
        patience_ms = self.timeouts.shutdown_ms if donor else LEAVE_PATIENCE_MS
        if self._lingering.look(self.head, waits, now_ms, 2 * LOOK_MS) >= patience_ms:
            self._end_left("it was told to leave while it waited")

    def _move_to_base(self, quorum: Quorum) -> bool:
        """Take the verdict of a quorum about the step in flight. False if this process cannot go on."""
        base, vote = quorum.base, self.voted
        only_on_disk = quorum.members[quorum.rank_of(self.group.process) or 0].contributor
        if quorum.reload and not self.level and (only_on_disk or not same_head(self.head, base)):
            self._end_fatal("total loss: this process holds no state, a restart loads the checkpoint")
            return False
        if self._fetch_failed:
            self._join(base)
        elif same_head(self.head, base):
            self._retries += 1 if self._attempt.posted else 0
        elif vote and self._held and (vote.step, vote.quorum_id) == (base.step, base.quorum_id):
            self._note(f"rolls step {base.step} forward")
            self._commit(Head(base.step, base.quorum_id), self._held)
        else:
            self._join(base)
        self.voted, self._held = None, None
        return True

    def _between_syncs(self) -> bool:
        """In a window, and nothing of this group is posted: a change of membership costs nothing now (F36)."""
        return self.group.windowed and not self._attempt.posted

    def _awaited_by_peers(self, least: int = 1, since_ms: int | None = None) -> bool:
        """True if so many other groups have posted their part of the step after the head, no later than ``since_ms``."""
        arrivals_ms = self._round(self._attempt.step, self._attempt.round).arrivals_ms
        return len(arrivals_ms) >= least and (since_ms is None or arrivals_ms[least - 1] <= since_ms)

    def _answer_boundary(self) -> None:
        """Send the ranks of a group that is behind on, all together: to replay, or into a step without the state."""
        reports = self._boundary.values()
        if len(reports) < self.group.group_world_size:
            return
        replay = not self.level and all(report.fetched for report in reports) and not self._fetch_failed
        patient = any(report.patient for report in reports)
        if patient and not replay and not self._fetch_failed and not self._awaited_by_peers():
            return
        if any(report.whole for report in reports) and not replay and not self._fetch_failed:
            return  # one rank's obstacle is that of all: what a step behind it would be started over, for ever
        self._visits = max(report.visit for report in reports)
        self._boundary = {}
        if replay:
            self.level = True
            self._fetch_head = None
            self._ask_again()
            self._effects.append(Emit("level", {"step": self.head.step}))
            self._note(f"level at step {self.head.step}")
        self._effects.append(Tell(pb.Word(boundary=pb.WordBoundary(replay=replay))))

    def _leave_finished(self, quorum: Quorum) -> None:
        """In a quorum although this group takes no more steps: the ask that says so came too late, so ask again.

        If it is in one again, nobody else holds the state; but who does not step cannot bring anybody level either.
        """
        self._formed_when_finished += 1
        if self._formed_when_finished == 1:
            self._fence(quorum.id, "this group has finished")
        else:
            self._end_left("this group has finished")

    def _join(self, base: Head) -> None:
        """Become a joiner at ``base``: own step and saved gradients are dropped (rules M5, M6)."""
        self._note(f"behind: joins at step {base.step} of quorum {base.quorum_id}, was at {self.head}")
        if self._attempt.posted:
            reason = f"this group was left behind at step {self.head.step}"
            self._effects.append(Emit("refused", {"step": self._attempt.step, "reason": reason}))
        self.level, self.head = False, base
        self._fetch_head, self._fetch_failed = base, False
        self._boundary, self._retries = {}, 0
        self._joins += 1
        self._effects.append(Tell(pb.Word(join=pb.WordJoin(head=from_head(base), epoch=self._joins))))
        self._effects.append(Emit("behind", {"base_step": base.step}))

    def _donor_words(self, quorum: Quorum, head: Head) -> tuple[pb.Word, ...]:
        donors = [self._hellos[rank] for rank, member in enumerate(quorum.members) if member.contributor]
        return tuple(
            pb.Word(
                donors=pb.WordDonors(
                    head=from_head(head),
                    addresses=[d.state_addresses[rank] for d in donors if rank < len(d.state_addresses)],
                )
            )
            for rank in range(self.group.group_world_size)
        )

    def _layout_differs(self, rank: int, hello: pb.PeerHello) -> list[Effect]:
        assert self.adopted is not None
        theirs, ours = self.adopted.members[rank], self.adopted.members[self.replica_rank]
        reason = (
            f"model, optimizer flags or buckets of {hello.replica_id} ({hello.layout_digest}) differ from ours: "
            "start every replica group from the same configuration"
        )
        if (theirs.contributor, -rank) > (ours.contributor, -self.replica_rank):
            self._end_fatal(reason)
        else:
            self._fail(reason, rank)
        return self._take()

    def _advance(self, now_ms: int) -> list[Effect]:
        """Do whatever has become possible in the current attempt; nothing is decided in an outage (rule M8)."""
        self._step_aside(now_ms)
        if self.in_force():
            self._send_block(now_ms)
            if self._outage(now_ms):
                return self._take()
            if self._data_complete():
                self._vote(now_ms)
            if self._attempt.voted:
                self._finish()
        return self._take()

    def _send_block(self, now_ms: int) -> None:
        attempt = self._attempt
        if attempt.block_sent or len(attempt.posted) < self.group.group_world_size:
            return
        assert self.adopted is not None
        reports = [attempt.posted[rank] for rank in sorted(attempt.posted)]
        positions: dict[str, int] = {}
        for report in reports:
            positions.update(report.positions)
        finite = all(report.finite for report in reports)
        attempt.objects = not finite or any(report.objects for report in reports)
        outvoted = attempt.objects and any(report.weight > 0 for report in reports)
        block = pb.ControlBlock(
            quorum_id=self.adopted.id,
            step=attempt.step,
            round=attempt.round,
            head=from_head(self.head),
            weight=reports[0].weight if self.level and not attempt.objects else 0.0,
            stale=outvoted or any(report.stale for report in reports),
            finite=finite,
            nonfinite_too_often=self._nonfinite_skips + 1 >= self.group.max_nonfinite_steps,
            fetching=None if self.level or self._fetch_head is None else from_head(self._fetch_head),
            fetch_failed=self._fetch_failed,
            reader_states=[state for report in reports for state in report.reader_states],
            replaced=any(report.replaced for report in reports),
            objects=attempt.objects,
            change_wanted=self._change_wanted,
            scalars=merge_scalars([report.scalars for report in reports]),
            positions=positions,
        )
        if self.level:
            self._watch.fill(block, reports, attempt.inspects)
        attempt.block_sent = True
        attempt.waiting_since_ms = now_ms
        self._round(attempt.step, attempt.round).blocks[self.replica_rank] = block
        self._effects.append(SendPeers(self.adopted.id, pb.PeerFrame(block=block)))

    def _data_complete(self) -> bool:
        assert self.adopted is not None
        attempt = self._attempt
        blocks = self._round(attempt.step, attempt.round).blocks
        return (
            not attempt.voted
            and len(attempt.done) == self.group.group_world_size
            and len(blocks) == len(self.adopted.members)
        )

    def _vote(self, now_ms: int) -> None:
        """All data is here: check it, note the vote, then post the yes (rule M2)."""
        assert self.adopted is not None
        quorum, attempt = self.adopted, self._attempt
        received = self._round(attempt.step, attempt.round).blocks
        blocks = [received[rank] for rank in range(len(quorum.members))]
        stranger = wrong_head(blocks, self.head)
        if stranger is not None:
            self._fail(f"{self._name(stranger)} contributed at another head", stranger)
            return
        summary = summarise(blocks)
        exponent = next_exponent(self._scale_exponent, (block.weight for block in blocks))
        if summary.stale or exponent != self._scale_exponent:
            self._again(exponent, keep_recorded=not summary.objected)
            return
        if not self._replicas_agree(blocks):
            return
        self.voted, self._held = Vote(attempt.step, quorum.id), summary
        attempt.voted = True
        attempt.waiting_since_ms = now_ms
        self._round(attempt.step, attempt.round).yes.add(self.replica_rank)
        vote = pb.PeerVote(quorum_id=quorum.id, step=attempt.step, round=attempt.round)
        self._effects.append(SendPeers(quorum.id, pb.PeerFrame(vote=vote)))

    def _again(
        self, scale_exponent: int, keep_recorded: bool = True, inspect: pb.SliceDigest | None = None
    ) -> None:
        """Somebody's data was stale, weights do not fit, or replicas differ: the same step and quorum, gradients once more.

        Recorded reductions have all ended well here, from inputs that are still the same: their results may have been shown,
        and stay (P1), unless somebody takes a contribution back.
        """
        assert self.adopted is not None
        step, round_, objects = self._attempt.step, self._attempt.round + 1, self._attempt.objects
        self._attempt = Attempt(step, round_, inspects=inspect is not None)
        self._scale_exponent = scale_exponent
        again = pb.WordAgain(
            attempt=pb.Attempt(quorum_id=self.adopted.id, step=step, round=round_),
            objects=objects,
            scale_exponent=scale_exponent,
            keep_recorded=keep_recorded,
            inspect=inspect,
        )
        self._effects.append(Tell(pb.Word(again=again)))

    def _replicas_agree(self, blocks: list[pb.ControlBlock]) -> bool:
        """The sentinel's verdict on a complete round (P11); False if it is not to be voted on."""
        assert self.adopted is not None
        names = [member.process.replica_id for member in self.adopted.members]
        finding, events = self._watch.examine(blocks, names, self.head.step)
        self._effects += [Emit(kind, fields) for kind, fields in events]
        if finding.action is Action.INSPECT:
            self._note(f"replicas differ at step {self.head.step}: the round is repeated to learn in what")
            self._again(self._scale_exponent, inspect=finding.inspect)
        elif finding.action is Action.END:
            self._end_fatal(self._watch.ends, exit_status.REPLICAS_DIFFER)
        elif finding.action is Action.HEAL:
            self._heal(finding)
        return finding.action in (Action.GO_ON, Action.WARN)

    def _heal(self, finding: Finding) -> None:
        """The minority takes the state of the majority, which reduces the step again without it.

        Whoever was fetching may have begun with the state of the minority, so it begins anew.
        """
        assert self.adopted is not None
        if self.replica_rank in finding.condemned:
            self.level = False
        self._fetch_failed = self._fetch_failed or not self.level
        self._fence(self.adopted.id, f"replicas differ: {', '.join(self._watch.condemned)}")

    def _hear_verdict(self, fenced: pb.PeerFenced) -> None:
        """A peer had all blocks of a round before this group did, and tells what they said."""
        if fenced.ends and self.ended is None:
            self._watch.ends = fenced.ends
            self._end_fatal(fenced.ends, exit_status.REPLICAS_DIFFER)
        if fenced.condemned:
            self._watch.condemned = tuple(fenced.condemned)
            condemned = self.group.process.replica_id in fenced.condemned
            if condemned and self.level:
                self._note(f"condemned: it differs from the majority at step {self.head.step}")
            self.level = self.level and not condemned
            if not self.level:
                self._fetch_failed = True
                if self._asked:
                    self._ask()

    def _finish(self) -> None:
        """Commit when every member has said yes (rule M3)."""
        assert self.adopted is not None and self._held is not None
        quorum, summary = self.adopted, self._held
        if len(self._round(self._attempt.step, self._attempt.round).yes) < len(quorum.members):
            return
        head = Head(self._attempt.step, quorum.id)
        self._commit(head, summary)
        if summary.hopeless or (
            summary.contributors and self._nonfinite_steps >= self.group.max_nonfinite_steps
        ):
            self._end_nonfinite(summary)
        elif summary.change_wanted:
            self._fence(quorum.id, "membership changes at this boundary")
        elif self._gone:
            self._fail(f"{self._name(min(self._gone))} left after its vote", min(self._gone))
        elif self.replica_rank in summary.refetching:
            self._join(head)
            self._effects.append(TellEach(self._donor_words(quorum, head)))

    def _end_nonfinite(self, summary: Summary) -> None:
        """Rule M11: what only this group brings is its own trouble, and what all bring is the run's."""
        names = (
            ", ".join(self._name(rank) for rank in summary.nonfinite) if summary.hopeless else "this group"
        )
        reason = (
            f"the gradients of {names} were not finite in {self.group.max_nonfinite_steps} steps in a row"
            f" (max_nonfinite_steps), up to step {self.head.step}"
        )
        if summary.hopeless:
            mend = "nothing is learnt any more; go on from a checkpoint, with a lower learning rate or other data"
            self._end_fatal(f"{reason}: {mend}", exit_status.NOT_FINITE)
        else:
            self._end_fatal(
                f"{reason}, while those of others were: look at its host and its data", exit_status.TRY_AGAIN
            )

    def _commit(self, head: Head, summary: Summary) -> None:
        block = self._round(self._attempt.step, self._attempt.round).blocks.get(self.replica_rank)
        contributed = block is not None and block.weight > 0
        retries = self._retries + max((r.reposts for r in self._attempt.posted.values()), default=0)
        self._change_wanted = self._change_wanted or (self._leaving and summary.contributors > contributed)
        self.head, self.voted, self._held = head, None, None
        word = pb.WordCommit(
            head=from_head(head),
            skip=summary.skip,
            total_weight=summary.total_weight,
            contributors=summary.contributors,
            contributed=contributed,
            scalars=summary.scalars,
            positions=summary.positions,
            leaving=self._leaving and summary.change_wanted,
            retries=retries,
            replaced=summary.replaced,
            digest_slices=summary.digest_slices,
        )
        self._follow_fetches(head, summary)
        states, ranks = summary.reader_states, self.group.group_world_size
        self._effects.append(
            TellEach(words.commits(word, states, ranks)) if states else Tell(pb.Word(commit=word))
        )
        self._nonfinite_skips = 0 if summary.contributors else self._nonfinite_skips + bool(summary.nonfinite)
        if self.replica_rank in summary.nonfinite:
            self._nonfinite_steps += 1
            self._effects.append(Emit("nonfinite", {"step": head.step, "in_a_row": self._nonfinite_steps}))
        elif contributed:
            self._nonfinite_steps = 0
        self._emit_commit(head, summary, contributed, retries)
        self._retries = 0
        self._inbox = {key: value for key, value in self._inbox.items() if key[0] > head.step}
        self._attempt = Attempt(head.step + 1)

    def _follow_fetches(self, head: Head, summary: Summary) -> None:
        """Before the ranks hear of a commit, so that they keep its head from its boundary on if somebody comes for it."""
        self._tell(self._pins.keep_only(summary.bases))
        if self.level and summary.refetching and not summary.change_wanted:
            self._tell(self._pins.keep(head, len(summary.refetching)))
        self._fetch_failed = self._fetch_failed or self.replica_rank in summary.refetching

    def _peer_gone(self, rank: int, lost: str | None) -> None:
        """A peer fenced (``lost`` is None) or its connection broke."""
        self._gone.add(rank)
        attempt = self._attempt
        has_yes = rank in self._round(attempt.step, attempt.round).yes
        if attempt.voted and has_yes:
            return  # its yes counts; the others' may still complete the step
        if lost is not None:
            self._fail(f"connection to {self._name(rank)} broke: {lost}", rank)
            return
        if attempt.voted:
            self.voted, self._held = None, None  # a known no: nobody can commit
        assert self.adopted is not None
        self._fence(self.adopted.id, f"{self._name(rank)} stopped")

    def _fail(self, reason: str, peer_rank: int | None) -> None:
        """This quorum failed here: tell the Lighthouse, and be free for the next."""
        assert self.adopted is not None
        peer = self._name(peer_rank) if peer_rank is not None else None
        quorum_id = self.adopted.id
        self._effects.append(Emit("fault", {"quorum_id": quorum_id, "peer": peer, "reason": reason}))
        self._effects.append(SendUp(Fault(quorum_id, peer, reason)))
        self._fence(quorum_id, reason)

    def _fence(self, quorum_id: int, reason: str) -> None:
        """Promise never to act at or below ``quorum_id`` again, and ask at once (rule M4)."""
        self._note(f"fenced at {quorum_id}: {reason}")
        if self.in_force() and self.adopted is not None and self.adopted.id <= quorum_id:
            self._abort_lanes(self.adopted.id, reason)
        self.floor = max(self.floor, quorum_id)
        self._configure_deadline_ms = None
        self._attempt.voted = False
        self._ask()

    def _abort_lanes(self, quorum_id: int, reason: str) -> None:
        fenced = pb.PeerFrame(fenced=self._watch.fenced(quorum_id))
        self._effects.append(SendPeers(quorum_id, fenced))
        self._effects.append(Tell(pb.Word(abort=pb.WordAbort(quorum_id=quorum_id, reason=reason))))

    def _ask(self) -> None:
        self._asked = True
        self._effects.append(SendUp(Ask(self.position(), self._leaving)))

    def _ask_again(self) -> None:
        """What the standing ask says about the state that this process holds has changed for the better."""
        if self._asked:
            self._ask()

    def _end(self, reason: str) -> None:
        self._note(f"ended: {reason}")
        if self.adopted is not None and self.in_force():
            self._abort_lanes(self.adopted.id, reason)
        self.ended = reason

    def _end_left(self, reason: str) -> None:
        self._end(reason)
        self._effects += [Emit("left", {"reason": reason}), Tell(pb.Word(left=pb.WordLeft()))]

    def _end_fatal(self, reason: str, status: int = 0) -> None:
        self._end(reason)
        self._effects += [
            Emit("fatal", {"reason": reason, "status": status}),
            Tell(words.fatal(reason, status)),
        ]

    def _outage(self, now_ms: int) -> bool:
        """True if the Lighthouse may have counted this process out: no votes and no commits then (rule M8)."""
        heard_ms = self.last_heard_ms
        return heard_ms is not None and now_ms - heard_ms > self.timeouts.outage_limit_ms

    def _wait_deadline_ms(self) -> int | None:
        if not self.in_force():
            return None
        return self._attempt.deadline_ms(self.timeouts.timeout_ms, self.timeouts.vote_ms)

    def _late_peer(self) -> int | None:
        assert self.adopted is not None
        here = self._round(self._attempt.step, self._attempt.round)
        return self._attempt.late(len(self.adopted.members), self.replica_rank, here)

    def _current(self, quorum_id: int) -> bool:
        return self.in_force() and self.adopted is not None and self.adopted.id == quorum_id

    def _is_current(self, attempt: pb.Attempt) -> bool:
        here = (self._attempt.step, self._attempt.round)
        return self._current(attempt.quorum_id) and (attempt.step, attempt.round) == here

    def _round(self, step: int, round_: int) -> Round:
        return self._inbox.setdefault((step, round_), Round())

    def _name(self, rank: int) -> str:
        assert self.adopted is not None
        return self.adopted.members[rank].process.replica_id

    def _tell(self, news: Iterable[pb.Word]) -> None:
        self._effects.extend(Tell(word) for word in news)

    def _note(self, sentence: str) -> None:
        self._story.append(sentence)

    def _emit_quorum(self, quorum: Quorum) -> None:
        fields = {
            "quorum_id": quorum.id,
            "replica_rank": self.replica_rank,
            "members": [member.process.replica_id for member in quorum.members],
            "base_step": quorum.base.step,
            "level": self.level,
            "reason": quorum.reason,
        }
        self._effects.append(Emit("quorum", fields))

    def _emit_commit(self, head: Head, summary: Summary, contributed: bool, retries: int) -> None:
        if summary.skip:
            self._effects.append(Emit("skip", {"step": head.step, "reason": summary.skip_reason}))
        fields = {
            "step": head.step,
            "quorum_id": head.quorum_id,
            "contributors": summary.contributors,
            "contributed": contributed,
            "skipped": summary.skip,
            "retries": retries,
            "scalars": summary.scalars,
        }
        self._effects.append(Emit("commit", fields))

    def _take(self) -> list[Effect]:
        effects, self._effects = self._effects, []
        return effects
