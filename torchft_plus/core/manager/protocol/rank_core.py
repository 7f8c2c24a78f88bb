"""The rank core: the training thread's half of a step, without tensors, I/O, clock or threads.

A rank makes no decision on which the ranks of its group could disagree (rule M7). It follows the leader's commands,
and tracks what it has posted, with which weight, and what it still has to report. ``StepLoop`` is its shell.

An ordinary step calls ``begin``, ``finish``, ``communicator_ready`` and ``posted``, and then ``command`` with the commit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from lighthouse.common.messages import Head
from torchft_plus.core.manager.protocol.control_blocks import to_head
from torchft_plus.core.manager.protocol.microbatches import waiting
from torchft_plus.core.manager.protocol.nonfinite import is_repaired
from torchft_plus.pb import peer_pb2 as pb

DECISION_LOG_LINES = 50


@dataclass(frozen=True, slots=True)
class Begin:
    """Give the reductions their weight; ``at_once`` lets them post while the step is being computed."""

    weight: float
    at_once: bool


@dataclass(frozen=True, slots=True)
class Reweigh:
    """Change the reductions' weight for the new quorum, and keep their inputs."""

    weight: float


@dataclass(frozen=True, slots=True)
class Post:
    """Post everything not yet posted in this attempt, and then call ``posted``."""


@dataclass(frozen=True, slots=True)
class Serve:
    """Serve the head's state to joiners, although the training thread is inside a step."""


RankEffect = pb.RankFrame | pb.Command | Begin | Reweigh | Post | Serve
"""A frame is sent to the leader. A command is carried out on the tensors."""


class RankPhase(Enum):
    """The training thread's phase within a step."""

    BETWEEN_STEPS = auto()
    COMPUTING = auto()
    """The script is running. A helper thread may repeat its reductions, but takes no command that ends the step."""
    VOTING = auto()
    """The script has finished. The rank posts its reductions, and waits for the leader's decision."""


@dataclass(slots=True)
class _Step:
    """The state of one step across all its attempts. An attempt is identified by quorum id and round."""

    weight: float = 0.0
    withheld: float = 0.0
    """The weight that a successor gets if its predecessor leaves before the commit (rule M26)."""
    top_up: tuple[int, ...] = ()
    """Micro-batches assigned to this group in addition to those of its plan."""
    opened: Sequence[int] = ()
    """The coming micro-batches whose readers are ready on this rank."""
    fingerprint: pb.Fingerprint | None = None
    proof: pb.RankPosted | None = None
    """The fields of the report that hold this rank's results for the step's comparison."""
    abstention: str | None = None
    """The first reason why this rank contributes nothing. Once set, it stays for the rest of the step."""
    finite: bool = True
    """False if the script has reported that its gradients are not finite, or if the batch is dropped for that."""
    can_start_over: bool = False
    """The loop can compute its micro-batches again within the step (rule M11)."""
    starts_over: bool = False
    """It has to do so in the running round."""
    begun_on: int = 0
    """The id of the quorum on whose communicator something may have been posted; 0 if there is none."""
    posted: tuple[int, int] | None = None
    """The quorum id and the round of the last attempt that this rank has posted."""
    report: pb.RankPosted | None = None
    """The last report sent to the leader."""
    reported_broken: tuple[int, int] | None = None
    """The quorum id and the round of the last attempt whose communicator was reported as broken."""
    reposts: int | None = None
    """How often the script's reductions were posted again before the step's first report; None until then."""
    reported_wait: pb.RankWaiting | None = None
    """The wait of the script that the leader knows of, and whose end it must be told."""
    look_ms: int | None = None
    """While the script or a joiner is waiting, the time of the next check."""


class RankCore:
    """The state machine of one rank; see the module docstring.

    Args:
        patience_ms: A wait within a step is reported after this many milliseconds.
    """

    def __init__(self, patience_ms: int) -> None:
        self.head = Head()
        """The last committed step of which this rank has learned. It follows the leader's, and may lag behind it."""
        self.phase = RankPhase.BETWEEN_STEPS
        self.quorum: pb.ConfigureCommand | None = None
        """The last quorum that this rank has received from its leader."""
        self.quorum_id = 0
        """The id of ``quorum``, or 0 before the first."""
        self.catching_up = False
        """This rank lacks the state of its head, so it takes its steps without weight (rule M6)."""
        self.unverified = False
        """The running step was computed on a replayed state, which may not have passed its check yet (rule M15)."""
        self.check_may_come = False
        """A joiner has recorded the step of the head, so this rank may be asked for digests of the head's state."""
        self.check_comes = False
        """This rank will certainly be asked for those digests (rule M17)."""
        self.state_may_be_fetched = False
        """The last commit has announced that a joiner may ask for the head's state. Unlike a pin, all ranks have that."""
        self.join_epoch = 0
        """The number of the last join command. Reports quote it, so that the leader can ignore outdated ones."""
        self.digest_slices = 0
        """The number of slices of the state for the head's digest; 0 if no digest is computed."""
        self.leaving = False
        """The group has fenced its quorum in order to leave, and does not yet know whether it may."""
        self.ended = False
        """The leader's final command has been received, so there is nothing left to wait for."""
        self.declared_batch = pb.BatchPolicy()
        """The policy with which the rank reports that it is ready."""
        self.batch = self.declared_batch
        """The policy in force. ``keep_own`` may turn a constant batch into one that waits."""
        self.on_nonfinite: pb.Nonfinite.Response = pb.Nonfinite.SKIP
        """What happens to a step whose gradients stay not finite (rule M11)."""
        self.average_is_finite = True
        """False if the last commit has left an average that is not finite to the script."""
        self._waits_for_good = False
        self._assigned: tuple[int, ...] = ()
        self._coming: tuple[int, ...] = ()
        self._proof: pb.ProofOrder | None = None
        self._pinned: int | None = None
        """With ``batch.wait``, the micro-batch that this group computes whatever a command assigns."""
        self._halt: pb.Halt | None = None
        self._audits_canary = False
        self._patience_ms = patience_ms
        self._round = 0
        """The round of the attempt. A retry or a check sets it, and a commit or a new quorum resets it."""
        self._step = _Step()
        """The running step, or between steps the last one. ``begin`` replaces it."""
        self._visits = 0
        """The boundaries at which this rank has been answered. See ``RankBoundary.visit``."""
        self._reported_fetch: tuple[bool, bool] | None = None
        """``fetch_ended`` and ``fetched`` as last reported at this boundary."""
        self._was_busy = False
        """This rank has reported an activity since it last finished computing a step (rule M9)."""
        self._decision_log: deque[tuple[str, int]] = deque(maxlen=DECISION_LOG_LINES)

    @property
    def microbatches(self) -> tuple[int, ...]:
        """With a constant batch, this group's micro-batches for the step after the head (rule M13)."""
        if not self.batch.wait or self._pinned is None:
            return self._assigned
        return () if self.catching_up else (self._pinned,)

    @property
    def computed(self) -> tuple[int, ...]:
        """This group's micro-batches in the running step, including its top-ups."""
        return self.microbatches + self._step.top_up

    @property
    def coming(self) -> tuple[int, ...]:
        """Micro-batches that this group gets once all its ranks have opened their readers."""
        return () if self.batch.wait else self._coming

    @property
    def proof(self) -> pb.ProofOrder | None:
        """This group's part in the comparison of the step after the head, if it has one (rule M29)."""
        return None if self.batch.wait else self._proof

    @property
    def has_failed(self) -> bool:
        """Whether this group abstains from the running step, or its script has reported gradients that are not finite."""
        return self._step.abstention is not None or not self._step.finite

    @property
    def starts_over(self) -> bool:
        """Whether the last top-up replaces all that this rank has computed in the step (rule M11)."""
        return self._step.starts_over

    @property
    def abstention(self) -> str | None:
        """Why this group contributes nothing to the running step, or None."""
        return self._step.abstention

    @property
    def weight(self) -> float:
        """This rank's weight in the running step."""
        return self._step.weight

    @property
    def is_spare(self) -> bool:
        """Whether the batch is constant, and this group has no part of it in the running step."""
        return self.batch.shards > 0 and not (self.microbatches or self._step.top_up)

    @property
    def audit_is_due(self) -> bool:
        """Whether this group takes part in an audit in the step after the head (rule M14)."""
        return (self._audits_canary or self._has_regular_audit()) and not self.catching_up

    def _has_regular_audit(self) -> bool:
        return self.batch.audit_every > 0 and (self.head.step + 1) % self.batch.audit_every == 0

    @property
    def is_successor(self) -> bool:
        """Whether this group's predecessor is in its quorum, and computes the same micro-batches (rule M26)."""
        return self.quorum is not None and self.quorum.successor

    @property
    def compares_moves(self) -> bool:
        """Whether the groups compare the tensors that change outside the optimizer's step (rule M30)."""
        return self.quorum is not None and self.quorum.histories_differ

    def deadline_ms(self) -> int | None:
        """Return when to call ``waits`` again, or None."""
        return self._step.look_ms if self.phase is RankPhase.COMPUTING else None

    def decision_log(self) -> list[str]:
        """Return the most recent commands, one line each."""
        return [f"received '{body}' after step {step}" for body, step in self._decision_log]

    def validate(self) -> None:
        """Raise AssertionError if the state breaks an invariant."""
        step = self._step
        phase = self.phase
        assert phase is RankPhase.BETWEEN_STEPS or not (self.catching_up and step.weight), (
            "a joiner has no weight"
        )
        assert phase is RankPhase.COMPUTING or step.reported_wait is None, "a wait ends before the vote"

    def command(self, command: pb.Command) -> list[RankEffect]:
        """Apply the leader's next command, and return the effects."""
        body = str(command.WhichOneof("body"))
        self._decision_log.append((body, self.head.step))
        if body == "commit":
            # This case runs on the training thread in every step, so it is not a call of its own.
            commit = command.commit
            self.head = to_head(commit.head)
            self._round = 0
            self.leaving = commit.leaving
            self.digest_slices = commit.digest_slices
            self.average_is_finite = not commit.nonfinite
            if self.batch.shards:
                self._assigned = tuple(commit.shards[:])
                self._coming = tuple(commit.coming[:])
                self._audits_canary = commit.audits_canary
                self._proof = commit.proof if commit.HasField("proof") else None
            self.unverified = False
            self.check_may_come = commit.joiners
            self.check_comes = commit.trial
            self.state_may_be_fetched = commit.state_may_be_fetched
            self.phase = RankPhase.BETWEEN_STEPS
        elif body == "configure":
            self._on_configure(command.configure)
            step = self._step
            if step.withheld and self.phase is not RankPhase.BETWEEN_STEPS and not self.is_successor:
                # The predecessor has gone within the step, so this group's gradient now counts in its place (rule M26).
                step.weight = step.withheld if step.abstention is None else 0.0
                step.withheld = 0.0
                return [command, Reweigh(step.weight)]
        elif body == "retry":
            self._on_retry(command.retry)
        elif body == "check":
            self._round = command.check.attempt.round
            # A check round reduces nothing, so it counts as posted (rule M15).
            self._step.posted = (self.quorum_id, self._round)
        elif body == "join":
            self._on_join(command.join)
        elif body == "boundary":
            self._on_boundary(command.boundary)
        elif body in ("left", "fatal"):
            self.ended = True
        return [command]

    def _on_configure(self, configure: pb.ConfigureCommand) -> None:
        """Enter a new quorum."""
        if self.quorum is None:
            # Ranks receive later quorums at different points, so only the first may set the micro-batches (F45).
            self._assigned = tuple(configure.shards)
        if configure.waits:
            self.keep_own(True)
            self._waits_for_good = True
        self.quorum = configure
        self.quorum_id = configure.quorum_id
        self._round = 0
        self.leaving = False  # The group is still needed (F35).
        if self.head.step == 0:
            # Only the leader knows the digest by which joiners ask for this head (F13).
            self.head = to_head(configure.base)

    def _on_retry(self, retry: pb.RetryCommand) -> None:
        """Begin another round of the running step."""
        self._round = retry.attempt.round
        if retry.rejected:
            self.catching_up = True
            self.unverified = False
            # The gradients came from a wrong state, so the batch must not be dropped as non-finite.
            self._step.weight = 0.0
            self._step.finite = True
            self.abstain("this group's replayed state was rejected")
        if retry.abstains:
            self.abstain("another rank of this group abstains")
        self._step.starts_over = retry.starts_over
        if retry.starts_over:
            self._step.abstention = None
            self._step.finite = True
        if retry.top_up or retry.starts_over:
            # The step is open again. The script adds these micro-batches to the gradients that it has (rule M13).
            self._step.top_up += tuple(retry.top_up)
            self.phase = RankPhase.COMPUTING
            self._step.posted = None

    def _on_join(self, join: pb.JoinCommand) -> None:
        """Drop the running step, and become a joiner at the command's head."""
        self.unverified = False
        self.check_may_come = False
        self.check_comes = False
        self.catching_up = True
        self.head = to_head(join.head)
        self.join_epoch = join.epoch
        self.phase = RankPhase.BETWEEN_STEPS
        self._reported_fetch = None
        self._assigned = ()
        self._coming = ()
        self._proof = None
        self._audits_canary = False

    def _on_boundary(self, boundary: pb.BoundaryCommand) -> None:
        """Leave a joiner's boundary, either to replay or to take a step without the state."""
        self.catching_up = not boundary.replay
        self._reported_fetch = None
        self.unverified = boundary.unverified
        self._coming = tuple(boundary.coming)
        if self.catching_up:
            self._assigned = ()  # It has failed to fetch the initial state, so the others compute them.
        if self.unverified:
            # A logged digest of a state that is then rejected would look like a divergence.
            self.digest_slices = 0
        self._visits += 1

    # --- between steps ---------------------------------------------------------------------------------------

    def restore(self, head: Head) -> None:
        """Continue from ``head``, whose state was loaded from a checkpoint. Call before the first step."""
        self.head = head

    def use_constant_batch(self, policy: pb.BatchPolicy, pinned: int | None = None) -> None:
        """Train with a constant batch (rule M13). Call before the first step. A batch that waits needs ``pinned``."""
        if policy != self.declared_batch:
            self.declared_batch = policy
            self.batch = policy
        self._pinned = pinned

    def keep_own(self, keeps: bool) -> None:
        """Turn a constant batch into one that waits, or undo that unless the leader knows. The step must have no inputs."""
        if self.declared_batch.shards and not (self.declared_batch.wait or self._waits_for_good):
            self.batch = waiting(self.declared_batch) if keeps else self.declared_batch

    def halt(self, halt: pb.Halt) -> None:
        """Let no group commit a step that this rank posts from now on (rule M34). Any thread may call this."""
        self._halt = halt

    def end(self) -> None:
        """Record that all ranks of the group end here, so no final command needs to be awaited."""
        self.ended = True

    def at_boundary(self, fetch_ended: bool, report: pb.RankBoundary) -> list[RankEffect]:
        """Report that a joiner is ready for its next step. ``report`` has the fetch status, sent only on a change."""
        if self._reported_fetch == (fetch_ended, report.fetched):
            return []
        self._reported_fetch = (fetch_ended, report.fetched)
        report.fetch_ended = fetch_ended
        report.epoch = self.join_epoch
        report.step = self.head.step
        report.visit = self._visits + 1
        return [pb.RankFrame(boundary=report)]

    def busy(self, activity: str) -> list[RankEffect]:
        """Report that this rank starts an activity other than training. An empty ``activity`` ends it."""
        self._was_busy = True
        return [pb.RankFrame(busy=pb.RankBusy(activity=activity))]

    def begin(self, weight: float, has_communicator: bool) -> list[RankEffect]:
        """Start a step."""
        self.phase = RankPhase.COMPUTING
        self._step = _Step()
        return self.weigh(weight, has_communicator)

    # --- while the script runs -------------------------------------------------------------------------------

    def weigh(self, weight: float, has_communicator: bool) -> list[RankEffect]:
        """Set this group's weight in the step. For a window, the weight is known only at its end."""
        step = self._step
        is_weightless = self.catching_up or self.is_spare or step.abstention is not None
        step.weight = 0.0 if is_weightless else weight
        # A successor computes its predecessor's batch, which must not count twice (F76). If the quorum assigns the
        # micro-batches, it gets none instead.
        if self.is_successor and (self.batch.wait or not self.batch.shards):
            step.withheld = step.weight
            step.weight = 0.0
        step.begun_on = self.quorum_id if has_communicator else 0
        return [Begin(step.weight, has_communicator)]

    def abstain(self, reason: str, finite: bool = True) -> None:
        """Contribute zeros with weight 0 to this step, after a local failure.

        The batch will be read again, unless ``finite`` is False. Then it is dropped, or with a constant batch the
        quorum decides whether this group abstains (rule M11).
        """
        step = self._step
        # A joiner lacks the state, so its gradient shows nothing about a batch.
        if not finite and not self.catching_up:
            step.finite = False
            if is_repaired(self.batch):
                return
        step.abstention = step.abstention or reason

    def allow_start_over(self) -> None:
        """Declare that the loop follows ``starts_over`` in the running step."""
        self._step.can_start_over = True

    def audited(self, fingerprint: pb.Fingerprint) -> None:
        """Record this rank's gradient fingerprint for the step's audit."""
        fingerprint.for_canary = self._audits_canary and not self._has_regular_audit()
        self._step.fingerprint = fingerprint

    def compared(self, results: Sequence[pb.TurnResult], names: Sequence[str]) -> None:
        """Record this rank's results for the micro-batch of ``proof``. ``names`` are the parameters of their norms."""
        assert self.proof is not None
        proof = pb.Proof(shard=self.proof.shard, results=results)
        self._step.proof = pb.RankPosted(proof=proof, proof_names=names)

    def opened(self, microbatches: Sequence[int]) -> None:
        """Record the coming micro-batches whose readers are ready on this rank."""
        self._step.opened = microbatches

    def reposted(self) -> None:
        """Record that the script's reductions were posted again, on the adopted quorum's communicator."""
        self._step.begun_on = self.quorum_id

    def waits(self, ended: int | None, state_wanted: bool, now_ms: int) -> list[RankEffect]:
        """Check on the waits within the step.

        A long wait of the script is reported, so that the member that causes it can be named (P6). The state is
        served to a waiting joiner meanwhile, because the script may be waiting for that joiner.

        Args:
            ended: The number of reductions before the one that the script waits for; None if it is not waiting.
            state_wanted: Whether a joiner is waiting for the head's state.
            now_ms: Monotonic time.
        """
        step = self._step
        serve = state_wanted and not self.catching_up
        effects = self._end_wait() if ended is None else []
        if ended is None and not serve:
            step.look_ms = None
        elif step.look_ms is None:
            step.look_ms = now_ms + self._patience_ms
        elif now_ms >= step.look_ms:
            step.look_ms = now_ms + self._patience_ms
            if serve:
                effects.append(Serve())
            wait = pb.RankWaiting(attempt=self._attempt(step.begun_on), operations=ended)
            if ended is not None and wait != step.reported_wait:
                step.reported_wait = wait
                effects.append(pb.RankFrame(waiting=wait))
        return effects

    def start_over(self, has_posted: bool) -> list[RankEffect]:
        """Abandon the step for the script. Posted data cannot be withdrawn, so if there is any, the quorum ends."""
        self.phase = RankPhase.BETWEEN_STEPS
        effects = self._end_wait()
        if has_posted and self._step.begun_on:
            effects.append(done(self._attempt(self._step.begun_on), "the training loop restarted the step"))
        return effects

    def communicator_broke(self, failure: str, peer_rank: int | None) -> list[RankEffect]:
        """Report a failure of the adopted quorum's communicator. A posted attempt's operations report it instead."""
        step = self._step
        attempt = (self.quorum_id, self._round)
        if attempt in (step.posted, step.reported_broken):
            return []
        step.reported_broken = attempt
        return [done(self._attempt(self.quorum_id), failure, peer_rank)]

    # --- the vote --------------------------------------------------------------------------------------------

    def finish(self) -> list[RankEffect]:
        """Enter the voting phase, after the script has finished computing."""
        self.phase = RankPhase.VOTING
        was_busy = self._was_busy
        self._was_busy = False
        # A group that has been busy joins a quorum again only once it has computed a step (rule M9).
        effects: list[RankEffect] = [pb.RankFrame(busy=pb.RankBusy(ready=True))] if was_busy else []
        return effects + self._end_wait()

    def communicator_ready(self) -> list[RankEffect]:
        """Post the attempt if needed. Call when all commands are applied and the quorum's communicator works."""
        step = self._step
        if step.posted == (self.quorum_id, self._round):
            return []
        if step.abstention is None or step.posted is None:
            return [Post()]
        # This rank has posted before, and abstains now. ``weigh`` makes the reductions post zeros instead.
        return [*self.weigh(step.weight, has_communicator=False), Post()]

    def posted(self, report: pb.RankPosted) -> list[pb.RankFrame]:
        """Handle the result of ``Post``: complete ``report``, which the shell has filled in, and send it."""
        step = self._step
        if step.reposts is None:
            step.reposts = report.reposts  # The leader counts the later ones.
        if not (report.finite and step.finite):
            self._report_nonfinite(report)
        step.posted = (self.quorum_id, self._round)
        step.begun_on = self.quorum_id
        report.attempt.CopyFrom(self._attempt(self.quorum_id))
        report.abstains = step.abstention is not None
        # Data posted before an abstention makes the round stale. The next round posts zeros.
        report.stale = report.stale or (report.abstains and step.weight > 0)
        report.weight = step.weight
        report.reposts = step.reposts
        if self._halt is not None:
            report.halt.CopyFrom(self._halt)
        if self.batch.shards:
            report.MergeFrom(pb.RankPosted(shards=self.computed, fingerprint=step.fingerprint))
            report.opened.extend(step.opened)
            report.can_start_over = step.can_start_over
            report.waits = self.batch.wait
            self._waits_for_good |= self.batch.wait
            if step.proof is not None:
                report.MergeFrom(step.proof)
        step.report = report
        return [pb.RankFrame(posted=report)]

    def _report_nonfinite(self, report: pb.RankPosted) -> None:
        """Complete a report if the script or the reductions have found gradients that are not finite (rule M11)."""
        step = self._step
        is_posted = step.weight > 0 and step.abstention is None and not report.finite
        # A script that reports such gradients itself may have run no backward, so there is no average to show.
        cannot_show = self.on_nonfinite == pb.Nonfinite.SHOW and not step.finite
        if is_posted and not is_repaired(self.batch):
            self.abstain("this group's gradients are not finite", finite=False)
        report.finite = step.finite and not is_posted
        if not report.finite:
            report.on_nonfinite = pb.Nonfinite.HALT if cannot_show else self.on_nonfinite

    def digested(self, digests: Mapping[str, int], with_names: bool) -> list[RankEffect]:
        """Answer a check command: resend the last report with ``digests``, the state's digests by name."""
        frame = pb.RankFrame(posted=self._step.report)
        frame.posted.attempt.round = self._round
        frame.posted.state.digests.extend(digests.values())
        frame.posted.state_names.extend(digests if with_names else ())
        return [frame]

    def _end_wait(self) -> list[RankEffect]:
        """Report the end of the script's wait to the leader, if its start was reported."""
        wait = self._step.reported_wait
        self._step.reported_wait = None
        if wait is None:
            return []
        wait.over = True
        return [pb.RankFrame(waiting=wait)]

    def _attempt(self, quorum_id: int) -> pb.Attempt:
        return pb.Attempt(quorum_id=quorum_id, step=self.head.step + 1, round=self._round)


def done(attempt: pb.Attempt, failure: str | None, peer_rank: int | None = None) -> pb.RankFrame:
    """Build the report that an attempt's operations have ended. A ``failure`` may blame ``peer_rank``."""
    text = ""
    if failure is not None:
        # On the wire an empty text means success, so a failure without a message needs one.
        text = failure or "failed"
    return pb.RankFrame(
        done=pb.RankDone(attempt=attempt, failure=text, peer_rank=-1 if peer_rank is None else peer_rank)
    )
