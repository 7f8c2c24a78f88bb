"""The rank core: the training thread's half of a step, without tensors, I/O, clock or threads.

A rank decides nothing on which the ranks of its group could part ways (rule M7). It follows the leader's commands, and it knows
what it has posted, with which weight, and what it has yet to report. ``StepLoop`` is its shell.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto

from lighthouse.common.messages import Head
from torchft_plus.manager.core.control_blocks import to_head
from torchft_plus.pb import peer_pb2 as pb

STORY_LINES = 50


@dataclass(frozen=True, slots=True)
class Begin:
    """Give the reductions their weight; ``at_once`` lets them post while the step is being computed."""

    weight: float
    at_once: bool


@dataclass(frozen=True, slots=True)
class Post:
    """Post all that is not yet posted in this attempt, and answer with the event ``posted``."""


@dataclass(frozen=True, slots=True)
class Serve:
    """Give the state of the head to joiners, although the training thread is within a step."""


RankEffect = pb.RankFrame | pb.Command | Begin | Post | Serve
"""A frame goes to the leader. A command is carried out on the tensors."""


class RankPhase(Enum):
    """Where the training thread is."""

    BETWEEN_STEPS = auto()
    COMPUTING = auto()
    """The script runs. A helper thread may repeat its reductions, but takes no command that ends the step."""
    VOTING = auto()


@dataclass(slots=True)
class _Step:
    """What holds for one step, over all its attempts. An attempt is named by its quorum id and its round."""

    weight: float = 0.0
    top_up: tuple[int, ...] = ()
    """Shards that it was given beside those of its plan."""
    fingerprint: pb.Fingerprint | None = None
    abstention: str | None = None
    finite: bool = True
    begun_on: int = 0
    """The quorum on whose communicator something may have been posted; 0: none."""
    posted: tuple[int, int] | None = None
    report: pb.RankPosted | None = None
    """The last one."""
    reported_broken: tuple[int, int] | None = None
    reposts: int | None = None
    reported_wait: pb.RankWaiting | None = None
    look_ms: int | None = None
    """While the script or a joiner waits: when to look after it."""


class RankCore:
    """See the module's docstring.

    Args:
        patience_ms: a wait within a step that lasts so long is reported.
    """

    def __init__(self, patience_ms: int) -> None:
        self.head = Head()
        self.phase = RankPhase.BETWEEN_STEPS
        self.quorum: pb.ConfigureCommand | None = None
        """The adopted quorum, as far as this rank has been told."""
        self.quorum_id = 0
        self.catching_up = False
        self.unverified = False
        """The running step was computed on a replayed state, which may not have passed its check yet (rule M15)."""
        self.check_may_come = False
        """A joiner has recorded the step of the head, so this rank may be asked for digests of the head's state."""
        self.check_comes = False
        """It will be asked for certain (rule M17)."""
        self.join_epoch = 0
        self.digest_slices = 0
        """Into how many slices the state of the head is cut for its digest; 0: there is none."""
        self.leaving = False
        """The group has given up its quorum in order to leave, and does not know yet whether it may."""
        self.ended = False
        """The leader's last command was taken, so nothing is left to wait for."""
        self.batch = pb.BatchPolicy()
        self.shards: tuple[int, ...] = ()
        """With a constant batch, those of this group in the step after the head (rule M13)."""
        self._patience_ms = patience_ms
        self._round = 0
        self._step = _Step()
        self._visits = 0
        self._reported_fetch: tuple[bool, bool] | None = None
        self._was_busy = False
        self._story: deque[tuple[str, int]] = deque(maxlen=STORY_LINES)

    @property
    def abstention(self) -> str | None:
        """Why this group contributes nothing to the running step, or None."""
        return self._step.abstention

    def deadline_ms(self) -> int | None:
        """When ``waits`` is due again."""
        return self._step.look_ms if self.phase is RankPhase.COMPUTING else None

    def story(self) -> list[str]:
        """The last commands, one sentence each."""
        return [f"was told '{body}' after step {step}" for body, step in self._story]

    def validate(self) -> None:
        """Raise AssertionError if the state breaks an invariant."""
        step, phase = self._step, self.phase
        assert phase is RankPhase.BETWEEN_STEPS or not (self.catching_up and step.weight), (
            "a joiner has no weight"
        )
        assert phase is RankPhase.COMPUTING or step.reported_wait is None, "a wait ends before the vote"

    def command(self, command: pb.Command) -> list[RankEffect]:
        """The leader's next command."""
        body = str(command.WhichOneof("body"))
        self._story.append((body, self.head.step))
        if body == "commit":
            self.head, self._round = to_head(command.commit.head), 0
            self.leaving, self.digest_slices = command.commit.leaving, command.commit.digest_slices
            self.shards = tuple(command.commit.shards[:])
            self.unverified, self.check_may_come = False, command.commit.joiners
            self.check_comes = command.commit.trial
            self.phase = RankPhase.BETWEEN_STEPS
        elif body == "configure":
            if self.quorum is None:
                # Ranks take later quorums at different places, so those must not change what they compute (F45).
                self.shards = tuple(command.configure.shards)
            self.quorum, self.quorum_id, self._round = command.configure, command.configure.quorum_id, 0
            self.leaving = False  # It is needed after all (F35).
            if self.head.step == 0:
                # Only the leader knows the digest by which joiners ask for this head (F13).
                self.head = to_head(command.configure.base)
        elif body == "retry":
            self._round = command.retry.attempt.round
            if command.retry.rejected:
                self.catching_up, self.unverified = True, False
                # Its batch is not to blame for what a wrong state made of it.
                self._step.weight, self._step.finite = 0.0, True
                self.abstain("the state that it has replayed was rejected")
            if command.retry.abstains:
                self.abstain("another rank of this group abstains")
            if command.retry.top_up:
                self._step.top_up += tuple(command.retry.top_up)
                self.phase, self._step.posted = RankPhase.COMPUTING, None
        elif body == "check":
            self._round = command.check.attempt.round
            self._step.posted = (self.quorum_id, self._round)
        elif body == "join":
            self.unverified = self.check_may_come = self.check_comes = False
            self.catching_up, self.head, self.join_epoch = (
                True,
                to_head(command.join.head),
                command.join.epoch,
            )
            self.phase, self._reported_fetch, self.shards = RankPhase.BETWEEN_STEPS, None, ()
        elif body == "boundary":
            self.catching_up, self._reported_fetch = not command.boundary.replay, None
            self.unverified = command.boundary.unverified
            if self.unverified:
                # A logged digest of a state that is then rejected would look like a divergence.
                self.digest_slices = 0
            self._visits += 1
        elif body in ("left", "fatal"):
            self.ended = True
        return [command]

    # --- between steps ---------------------------------------------------------------------------------------

    def at_boundary(self, fetch_ended: bool, report: pb.RankBoundary) -> list[RankEffect]:
        """A joiner could go on to its next step. ``report`` says how its fetch stands; it is sent if that is news."""
        if self._reported_fetch == (fetch_ended, report.fetched):
            return []
        self._reported_fetch = (fetch_ended, report.fetched)
        report.epoch, report.step, report.visit = self.join_epoch, self.head.step, self._visits + 1
        return [pb.RankFrame(boundary=report)]

    def busy(self, activity: str) -> list[RankEffect]:
        """This rank begins to do something other than steps; an empty ``activity`` ends that."""
        self._was_busy = True
        return [pb.RankFrame(busy=pb.RankBusy(activity=activity))]

    def begin(self, weight: float, has_communicator: bool) -> list[RankEffect]:
        """A step starts."""
        self.phase, self._step = RankPhase.COMPUTING, _Step()
        return self.weigh(weight, has_communicator)

    # --- while the script runs -------------------------------------------------------------------------------

    def weigh(self, weight: float, has_communicator: bool) -> list[RankEffect]:
        """The weight of this group in the step is known; that of a window is known only at its end."""
        step = self._step
        is_spare = self.batch.shards and not (self.shards or step.top_up)
        step.weight = 0.0 if self.catching_up or is_spare or step.abstention is not None else weight
        step.begun_on = self.quorum_id if has_communicator else 0
        return [Begin(step.weight, has_communicator)]

    def abstain(self, reason: str, finite: bool = True) -> None:
        """Something local went wrong in this step, so this group contributes zeros without weight.

        Its batch is given again, unless the trouble is that numbers are not ``finite``.
        """
        step = self._step
        step.abstention = step.abstention or reason
        step.finite = step.finite and (finite or self.catching_up)

    def audited(self, fingerprint: pb.Fingerprint) -> None:
        """This step has an audit, and that is what this rank found."""
        self._step.fingerprint = fingerprint

    def reposted(self) -> None:
        """The script's reductions were posted again, on the communicator of the adopted quorum."""
        self._step.begun_on = self.quorum_id

    def waits(self, ended: int | None, state_wanted: bool, now_ms: int) -> list[RankEffect]:
        """A look at who waits within the step.

        A long wait of the script is reported, so that whoever holds all up is named (P6). A joiner is served meanwhile,
        because it may be the one that is waited for.

        Args:
            ended: how many reductions have ended before the one that the script waits for; None: it does not wait.
            state_wanted: a joiner waits for the state of the head.
            now_ms: monotonic time.
        """
        step, serve = self._step, state_wanted and not self.catching_up
        effects = self._end_wait() if ended is None else []
        if ended is None and not serve:
            step.look_ms = None
        elif step.look_ms is None:
            step.look_ms = now_ms + self._patience_ms
        elif now_ms >= step.look_ms:
            step.look_ms = now_ms + self._patience_ms
            if serve:
                effects.append(Serve())
            waiting = pb.RankWaiting(attempt=self._attempt(step.begun_on), operations=ended)
            if ended is not None and waiting != step.reported_wait:
                step.reported_wait = waiting
                effects.append(pb.RankFrame(waiting=waiting))
        return effects

    def start_over(self, has_posted: bool) -> list[RankEffect]:
        """The script drops the step. What it has posted cannot be taken back, so then the quorum has to end."""
        self.phase = RankPhase.BETWEEN_STEPS
        effects = self._end_wait()
        if has_posted and self._step.begun_on:
            effects.append(
                done(self._attempt(self._step.begun_on), "the training loop started the step over")
            )
        return effects

    def communicator_broke(self, failure: str, peer_rank: int | None) -> list[RankEffect]:
        """The communicator of the adopted quorum has failed. Once an attempt is posted, its operations report that."""
        step, attempt = self._step, (self.quorum_id, self._round)
        if attempt in (step.posted, step.reported_broken):
            return []
        step.reported_broken = attempt
        return [done(self._attempt(self.quorum_id), failure, peer_rank)]

    # --- the vote --------------------------------------------------------------------------------------------

    def finish(self) -> list[RankEffect]:
        """The script has computed everything."""
        self.phase, was_busy, self._was_busy = RankPhase.VOTING, self._was_busy, False
        effects: list[RankEffect] = [pb.RankFrame(busy=pb.RankBusy(ready=True))] if was_busy else []
        return effects + self._end_wait()

    def communicator_ready(self) -> list[RankEffect]:
        """All commands are taken, and the communicator of the adopted quorum works."""
        step = self._step
        if step.posted == (self.quorum_id, self._round):
            return []
        if step.abstention is None or step.posted is None:
            return [Post()]
        return [*self.weigh(step.weight, has_communicator=False), Post()]

    def posted(self, report: pb.RankPosted) -> list[RankEffect]:
        """The answer to ``Post``. ``report`` has what the reductions and the script say, and is completed here."""
        step = self._step
        if step.reposts is None:
            step.reposts = report.reposts  # The leader counts the later ones.
        if step.weight > 0 and step.abstention is None and not report.finite:
            self.abstain("its gradients are not finite", finite=False)
        step.posted, step.begun_on = (self.quorum_id, self._round), self.quorum_id
        report.attempt.CopyFrom(self._attempt(self.quorum_id))
        report.abstains = step.abstention is not None
        # Data that went out before an abstention makes the round stale, and the next one has zeros.
        report.stale = report.stale or (report.abstains and step.weight > 0)
        report.weight, report.finite, report.reposts = step.weight, step.finite, step.reposts
        if self.batch.shards:
            report.MergeFrom(pb.RankPosted(shards=self.shards + step.top_up, fingerprint=step.fingerprint))
        step.report = report
        return [pb.RankFrame(posted=report)]

    def digested(self, digests: Mapping[str, int], with_names: bool) -> list[RankEffect]:
        """The answer to a check command: the last report again, with the digests of the state by name."""
        frame = pb.RankFrame(posted=self._step.report)
        frame.posted.attempt.round = self._round
        frame.posted.state.digests.extend(digests.values())
        frame.posted.state_names.extend(digests if with_names else ())
        return [frame]

    def _end_wait(self) -> list[RankEffect]:
        waiting, self._step.reported_wait = self._step.reported_wait, None
        if waiting is None:
            return []
        waiting.over = True
        return [pb.RankFrame(waiting=waiting)]

    def _attempt(self, quorum_id: int) -> pb.Attempt:
        return pb.Attempt(quorum_id=quorum_id, step=self.head.step + 1, round=self._round)


def done(attempt: pb.Attempt, failure: str | None, peer_rank: int | None = None) -> pb.RankFrame:
    """The report that the operations of an attempt have ended: well, or with a ``failure`` for which a peer may be blamed."""
    text = "" if failure is None else failure or "failed"
    return pb.RankFrame(
        done=pb.RankDone(attempt=attempt, failure=text, peer_rank=-1 if peer_rank is None else peer_rank)
    )
