"""The shell of the rank core: it waits for the leader's commands, and applies them to reductions and state.

Commands decide everything on which the ranks of a group could disagree. Those that change the control flow are taken
only in ``finish``, or in ``wait_for_release`` while catching up, where all ranks run in lock-step. While a step is
open, a new quorum and its communicator are also adopted, to produce the results that the script waits for. That does
not change the control flow.

An ordinary step is ``begin`` and then ``finish``, which posts the reductions (``_post``) and takes commands until one
ends the step (``_commit``). Each command goes to ``RankCore`` first, and ``_carry_out`` runs the effects that it returns.
"""

from __future__ import annotations

import contextlib
import logging
import math
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NoReturn

from torchft_plus.core.communicators.base import Communicator, Operation
from torchft_plus.core.manager.control.communicator_builder import CommunicatorBuilder
from torchft_plus.core.manager.control.control_thread import ControlThread
from torchft_plus.core.manager.control.mailbox import Mailbox
from torchft_plus.core.manager.control.system import SYSTEM, System
from torchft_plus.core.manager.protocol.control_blocks import to_dict, to_head
from torchft_plus.core.manager.protocol.rank_core import (
    Begin,
    Post,
    RankCore,
    RankEffect,
    RankPhase,
    Reweigh,
    done,
)
from torchft_plus.core.manager.training.communicator_transport import CommunicatorTransport
from torchft_plus.core.manager.training.exact_step import ExactStep
from torchft_plus.core.manager.training.fetcher import Fetcher, Route
from torchft_plus.core.manager.training.outcome import (
    Ended,
    Left,
    ManagerError,
    Speed,
    StepOutcome,
    left_after,
)
from torchft_plus.core.manager.training.retrier import Retrier
from torchft_plus.core.manager.training.spike_support import NormHistory
from torchft_plus.core.manager.training.step_meter import StepMeter
from torchft_plus.core.reduce.recorded import RecordedOperations
from torchft_plus.core.reduce.recorded_work import PATIENCE_S
from torchft_plus.core.reduce.reduction import Reduction
from torchft_plus.core.sentinel.sentinel import Sentinel
from torchft_plus.core.sentinel.whole_digest import WholeDigest
from torchft_plus.core.state.donor.server import StateServer
from torchft_plus.core.state.joiner import kept
from torchft_plus.core.state.joiner.catch_up import CatchUp
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)

_ENDING_COMMANDS = ("join", "left", "fatal")
"""Commands that end a step, or the process, while it is open: only ``finish`` takes them."""
WAIT_SLICE_MS = 1_000
"""The interval between checks that the control thread is alive. The core's deadlines are what ends a step's waits."""


class StepLoop:
    """Runs the steps of one rank. Training thread only, except for ``retry`` and the ``Repeater`` methods."""

    def __init__(
        self,
        control_thread: ControlThread,
        mailbox: Mailbox,
        communicators: CommunicatorBuilder,
        fetcher: Fetcher,
        catch_up: CatchUp,
        server: StateServer,
        recorded: RecordedOperations,
        sentinel: Sentinel,
        whole: WholeDigest,
        system: System = SYSTEM,
    ) -> None:
        self.transport = CommunicatorTransport(server, communicators, mailbox, control_thread.report, system)
        self._first_quorum_id = 0
        """The first quorum of this process, which all ranks of the group adopt before they compute. 0 until then."""
        self._control_thread = control_thread
        self._mailbox = mailbox
        self._communicators = communicators
        self._fetcher = fetcher
        self._catch_up = catch_up
        self._server = server
        self._sentinel = sentinel
        self._whole = whole
        self._now_s = system.now_s
        self.core = RankCore(round(1000 * PATIENCE_S))
        """This rank's state machine."""
        self.meter = StepMeter(system.now_s)
        self.norms = NormHistory()
        self.exact: ExactStep | None = None
        """Set if and only if the run has ``exact_sums``."""
        self.without_communicator: Callable[[], None] = lambda: None
        """Called while a finished step waits for a communicator, to post what does not need one."""
        self._recorded = recorded
        recorded.clock = system.now_s
        self.reductions: list[Reduction] = [recorded]
        """All that a step reduces: the script's own ``allreduce`` calls, and then what ``Manager.attach`` has added."""
        self._retrier = Retrier(mailbox, self.retry, system)
        recorded.repeat_by(self)
        self._lock = threading.RLock()
        """Guards the core while a step is open. It is taken before the locks of the reductions."""
        self._retry_failure: Exception | None = None
        """What ``retry`` has raised in the open step. ``finish`` raises it on the training thread; ``begin`` clears it."""
        self._from_script = pb.RankPosted()
        """The script's scalars, data positions and reader states. ``finish`` sets them, and each attempt reports them."""

    # --- an ordinary step ---

    def wait_first_quorum(self, timeout_s: float | None = None) -> None:
        """Block until this group is in a quorum and knows whether it is catching up. Call before computing anything.

        Args:
            timeout_s: The longest wait in seconds; None waits indefinitely.

        Raises:
            TimeoutError: If no quorum formed in time. The caller may wait again.
        """
        for command in self._commands(math.inf if timeout_s is None else 1000 * timeout_s):
            self._take(command)
            if self.core.quorum is not None:
                self._first_quorum_id = self.core.quorum_id
                return
        raise TimeoutError(f"no quorum formed within {timeout_s} s")

    def begin(self, weight: float) -> None:
        """Start a step. If the communicator is ready, data is posted while it is being computed."""
        if self.exact is not None:
            self.exact.step_begins(self.core.batch)
        # A check round needs the digests of the head's state, from before this step changes it (rules M15, M17).
        may_be_checked = self.core.check_may_come or self.core.check_comes
        if may_be_checked and not self.core.catching_up:
            self._whole.step_begins(self.core.head, at_once=self.core.check_comes)
        if self.core.quorum_id == self._first_quorum_id:
            self._send_before_first_step()
        with self._lock:
            self._retry_failure = None
            communicator = self._adopt("configure")
            self._carry_out(self.core.begin(weight, communicator is not None), communicator)
        # This comes after the commands, so that joiners find the base of a new quorum at once.
        if not self.core.catching_up:
            self._server.publish(self.core.head)

    def _send_before_first_step(self) -> None:
        """Send the state now, so that the joiners compute their first step, which may be long, beside this group's.

        This is safe only in the first quorum, which all ranks of the group adopt here. A later one may find a rank
        inside a collective, where it would wait for the ranks that send.
        """
        quorum = self.core.quorum
        if quorum is None or not self.transport.may_still_send(quorum):
            return
        self._server.publish(self.core.head)
        for command in self._commands(only=("left", "fatal")):
            self._take(command)
            if not self.transport.may_still_send(quorum):
                return
            self.transport.send(quorum)

    def weigh(self, weight: float, at_once: bool) -> Communicator | None:
        """Set the weight before anything of an attempt is posted, and return the current communicator, if any.

        With ``at_once``, hooks may post on that communicator.
        """
        with self._lock:
            self._control_thread.weight = weight
            communicator = self._adopt("configure")
            may_post = at_once and communicator is not None
            self._carry_out(self.core.weigh(weight, may_post), communicator)
            return communicator

    def finish(
        self,
        scalars: Mapping[str, float],
        positions: Mapping[str, int],
        reader_states: Sequence[pb.ReaderState],
        loop_phase: int = 0,
    ) -> StepOutcome:
        """Reduce, vote and learn the outcome, over as many quorums as it takes."""
        core = self.core
        if self.exact is not None:
            self.exact.check(core.weight, has_own_reductions=not self._recorded.is_empty())
            scalars = {**scalars, **self.exact.scalars()}
        self._from_script = pb.RankPosted(
            scalars=dict(scalars),
            positions=dict(positions),
            reader_states=reader_states,
            loop_phase=loop_phase,
            shard_norms=None if self.exact is None else self.exact.microbatch_norms(),
        )
        with self._lock:
            self._carry_out(core.finish())
        if self._retry_failure is not None:
            raise self._retry_failure
        commands = self._commands()
        while True:
            command = next(commands)
            outcome = self._take(command)
            if outcome is not None:
                return outcome
            if command is not None:
                # Post only once the mailbox is empty, because a queued command may replace the attempt.
                continue
            if not core.catching_up:
                self._server.publish(core.head, update_follows=True)
            communicator = self._communicator()
            if communicator is None:
                self._work_without_communicator()
            else:
                self._carry_out(core.communicator_ready(), communicator)

    def _work_without_communicator(self) -> None:
        """Do what a finished step can do while its communicator is being built, is reserved for the state, or has failed."""
        self.without_communicator()
        if self.core.quorum is not None:
            self.transport.send(self.core.quorum)
        self._report_broken_communicator()

    def _post(self, communicator: Communicator) -> None:
        """Post what the reductions have not posted in this attempt. Report that to the leader, and later its end."""
        operations: list[Operation] = []
        stale = False
        finite = True
        norm = 0.0
        for reduction in self.reductions:
            part = reduction.post(communicator)
            operations += part.operations
            stale = stale or part.stale
            # Stale data is posted again, so it is no reason to drop the batch.
            finite = finite and (part.finite or part.stale)
            norm = math.hypot(norm, part.norm)
        report = pb.RankPosted(
            stale=stale,
            finite=finite,
            norm=norm,
            history=self.norms.newest,
            replaced=self._recorded.replaces_shown(),
            reposts=self._recorded.reposts,
        )
        report.MergeFrom(self._from_script)
        self._sentinel.fill(report)
        self.meter.fill(report, self._recorded.waited_s)
        frames = self.core.posted(report)
        # A failed operation is watched too, so that ``_OperationWatch`` reports its error.
        watched = [
            operation for operation in operations if not operation.poll() or operation.error is not None
        ]
        if watched:
            self._control_thread.report(*frames)
            _OperationWatch(watched, report.attempt, self._control_thread.report)
        else:
            self._control_thread.report(*frames, done(report.attempt, None))

    def _commit(self, command: pb.CommitCommand) -> StepOutcome:
        """Write the averages into the gradients, or drop the inputs of a skipped step, and return the outcome."""
        self.meter.restart(self._recorded.waited_s)
        self.norms.update(command.history)
        if command.contributed:
            # Free a shard kept from the last incarnation. A fetch would use it up, but a group that resumed from a
            # checkpoint made none.
            kept.forget()
        total_weight = command.total_weight
        scalars = to_dict(command.scalars)
        if self.exact is not None:
            total_weight, scalars = self.exact.totals(total_weight, scalars)
        if command.skip:
            self.drop_inputs()
        else:
            for reduction in self.reductions:
                reduction.write_back(total_weight)
        self._sentinel.before_update()
        self._server.before_update()
        return StepOutcome(
            head=self.core.head,
            applied=not command.skip,
            skipped=command.skip,
            replaced=command.replaced,
            catching_up=self.core.catching_up,
            contributed=command.contributed,
            _as_successor=self.core.is_successor,
            contributors=command.contributors,
            total_weight=total_weight,
            retries=command.retries,
            scalars=scalars,
            positions=to_dict(command.positions),
            reader_states=tuple(command.reader_states[:]),
            micro_batches=command.micro_batches,
            speeds={
                speed.replica_id: Speed(speed.own_us / 1e6, speed.units, speed.tokens)
                for speed in command.speeds[:]
                if speed.own_us and 0 < speed.units < math.inf
            },
        )

    def start_over(self) -> None:
        """Discard the step's inputs, because the caller will compute the step again."""
        self.meter.compute_s = 0.0
        with self._lock:
            has_posted = any(reduction.has_posted() for reduction in self.reductions)
            effects = self.core.start_over(has_posted)
        self.drop_inputs()
        self._carry_out(effects)

    def drop_inputs(self) -> None:
        """Forget the step's gradients, and roll the buffers back."""
        for reduction in self.reductions:
            reduction.discard()

    # --- a window of inner steps ---

    def poll(self, poll: pb.RankPoll, timeout_ms: int) -> bool:
        """Return whether the window ends after this inner step. Every rank of the group gets the same answer.

        Args:
            poll: This rank's request to the leader.
            timeout_ms: How long the group's other ranks may take to reach the same inner step.

        Raises:
            ManagerError: If they do not reach it in time, or the group has failed.
            Left: If the group has left the run.
        """
        self._control_thread.report(pb.RankFrame(poll=poll))
        for command in self._commands(timeout_ms, only=("poll", "left", "fatal")):
            if command is None or not command.HasField("poll"):
                self._take(command)
            elif command.poll.count == poll.count:
                return command.poll.due
        raise ManagerError(
            f"not all ranks of this group reached inner step {poll.count} within {timeout_ms} ms: a rank has "
            "stalled (if that is expected, raise busy_timeout_ms)"
        )

    def launch(self, weight: float) -> None:
        """Post a window's complete inputs with their final weight now, if there is a communicator."""
        with self._lock:
            communicator = self.weigh(weight, at_once=True)
            # A reduction that cannot be ordered against the inner steps' collectives waits for ``finish``.
            gates = [getattr(reduction, "may_post_early", None) for reduction in self.reductions]
            if communicator is not None and all(is_open(communicator) for is_open in gates if is_open):
                for reduction in self.reductions:
                    reduction.post(communicator)

    # --- a joiner's recovery ---

    def _join(self) -> StepOutcome:
        """Give up the step, and begin to catch up from the head that the leader has named."""
        self.meter.discard()
        self._forget_state()
        self._fetcher.reset()
        self._catch_up.begin(self.core.head)
        self.drop_inputs()
        return StepOutcome(head=self.core.head, refused=True, catching_up=True)

    def _forget_state(self) -> None:
        """Stop serving and comparing this rank's state, which a recovery will replace."""
        self._server.withdraw()
        self._sentinel.reset()
        self._whole.reset()

    def _start_fetch(self, donors: pb.DonorsCommand) -> None:
        """Fetch the state in the background: over the communicator if the leader names senders, or else by download."""
        route = None
        if donors.senders:
            route = Route(list(donors.senders), partial(self.transport.receive, donors))
        self._fetcher.start(
            to_head(donors.head),
            list(donors.addresses),
            list(donors.siblings),
            why=donors.why or self.transport.why_not,
            route=route,
        )

    def wait_for_release(
        self,
        must_wait: Callable[[], bool],
        needs_whole_state: Callable[[], bool],
        has_data: Callable[[], bool],
        make_room: Callable[[], None],
        patient: bool = False,
    ) -> bool:
        """While catching up, wait before the next step until the leader releases all ranks of the group.

        Args:
            must_wait: While this returns True, wait for the state even if other groups have to wait.
            needs_whole_state: Returns True if a replay cannot update this rank, so no rank may take a step without the state.
            has_data: Returns True if this rank's readers are at their positions.
            make_room: Called once the state has arrived, to replay steps if the record is full.
            patient: Wait until the state has arrived or another group has posted its part of the step.

        Returns:
            True if every rank holds the fetched state, and the recorded steps must be replayed now.
        """
        self.report_recovery(pb.RankRecovery.WAITING)
        for command in self._commands():
            self._take(command)
            if command is None:
                # After a failed fetch the step is taken without the state, and its commit restarts the fetch.
                arrived = self._fetcher.report is not None
                if arrived:
                    make_room()
                fetch_ended = arrived or self._fetcher.failed
                ready = has_data() and arrived
                if fetch_ended or not must_wait():
                    # The other groups wait for the last replay, so an impatient rank first replays ahead.
                    fetched = ready and (patient or self._catch_up.nearly_in_sync)
                    report = pb.RankBoundary(fetched=fetched, patient=patient, whole=needs_whole_state())
                    self._carry_out(self.core.at_boundary(fetch_ended, report))
            elif command.HasField("boundary"):
                break
        self.report_recovery(pb.RankRecovery.NONE)
        self.meter.discard()
        return not self.core.catching_up

    def report_recovery(self, activity: pb.RankRecovery.Activity) -> None:
        """Report to the leader what this rank of a joiner is doing between two steps."""
        self._control_thread.report(pb.RankFrame(recovery=pb.RankRecovery(activity=activity)))

    # --- pausing and leaving ---

    def busy(self, activity: str) -> None:
        """Report that this rank starts an activity other than training. An empty ``activity`` ends it."""
        self.meter.pause(bool(activity))
        self._carry_out(self.core.busy(activity))

    def try_to_leave(self, timeout_ms: int) -> bool:
        """Wait to learn whether this group may leave. Call before a step, after it fenced in order to leave.

        Returns:
            True if the group is not needed, or no answer came within ``timeout_ms``. False if it is in the next
            quorum anyway, as the last holder of the state. It then stays until another group is in sync (F35).
        """
        if self.core.ended:
            return True
        with contextlib.suppress(Left):
            for command in self._commands(timeout_ms, needs_all_ranks=False):
                self._take(command)
                if not self.core.leaving:
                    return False
        self.core.end()
        return True

    def wait_left(self, timeout_ms: int) -> bool:
        """Wait until the Lighthouse has confirmed that this group left; False if it did not in time."""
        with contextlib.suppress(ManagerError):
            for command in self._commands(timeout_ms, needs_all_ranks=False):
                if command is not None and command.WhichOneof("body") in ("left", "fatal"):
                    return command.HasField("left")
        return False

    def close(self, timeout_ms: int) -> None:
        """Abandon the open step, and stop the retrier thread."""
        with self._lock:
            self.core.start_over(has_posted=False)
            self._recorded.give_up()
        self._recorded.deliver()
        self._retrier.close(timeout_ms)

    # --- repeating reductions while the step is open: any thread ---

    def wake(self) -> None:
        """Have the retrier thread call ``retry``, if the script is computing. See ``Repeater``."""
        if self.core.phase is RankPhase.COMPUTING:
            self._retrier.wake()

    def retry(self) -> int | None:
        """Repost the recorded reductions if there is a new communicator, so that the script gets its results.

        Returns:
            The core's deadline, by which this must be called again, or None.
        """
        with self._lock:
            if self.core.phase is not RankPhase.COMPUTING or self._recorded.is_empty():
                return None
            try:
                self._repost()
                is_state_wanted = self._server.is_asked_for(self.core.head)
                awaited = self._recorded.awaited()
                now_ms = int(1000 * self._now_s())
                self._carry_out(self.core.waits(awaited, is_state_wanted, now_ms))
                deadline_ms = self.core.deadline_ms()
            except Exception as error:  # noqa: BLE001 - finish() raises it on the training thread.
                self._retry_failure = error
                deadline_ms = None
                self._recorded.give_up()
        self._recorded.deliver()
        return deadline_ms

    def _repost(self) -> None:
        """Adopt a new quorum and post the script's reductions on it, or end the script's wait if no result can come."""
        communicator = self._adopt("configure", "donors")
        quorum = self.core.quorum
        if quorum is not None and self.transport.may_still_send(quorum) and self._recorded.may_repost():
            # The script may be waiting for a result, which needs the joiner.
            self.without_communicator()
            self.transport.send(quorum)
        # No further quorum can be configured without the finished rank.
        lacks_rank = communicator is None and self._mailbox.finished_rank is not None
        if lacks_rank or self._mailbox.first() in _ENDING_COMMANDS or not self._control_thread.alive:
            # The script's wait must end, so that it reaches ``finish``, which takes the command or raises the error.
            self._recorded.give_up()
        elif communicator is None:
            self._report_broken_communicator()
        elif self._recorded.repost(communicator):
            self.core.reposted()

    # --- the leader's commands and their effects ---

    def _commands(
        self, timeout_ms: float = math.inf, only: tuple[str, ...] = (), needs_all_ranks: bool = True
    ) -> Iterator[pb.Command | None]:
        """Yield the leader's commands until the timeout, and None whenever the mailbox is empty, before waiting.

        Args:
            timeout_ms: How long to wait in total.
            only: The kinds of commands to take. Empty for all.
            needs_all_ranks: Whether the awaited command depends on a report from every rank.

        Raises:
            ManagerError: If the awaited command can no longer come, because the control thread or another rank has ended.
        """
        end_ms = 1000 * self._now_s() + timeout_ms
        while True:
            # Both are read before the queue. So no wake-up is lost, and no command from before a rank's end is missed.
            mark = self._mailbox.mark()
            finished_rank = self._mailbox.finished_rank
            command = self._mailbox.take_first(*only) if only else self._mailbox.take()
            yield command
            if command is not None:
                continue
            if self._control_thread.lost:
                raise ManagerError(f"this group has lost a rank: {self._control_thread.lost}")
            if needs_all_ranks and finished_rank is not None:
                raise ManagerError(
                    f"this group has lost a rank: rank {finished_rank} has called shutdown() or exited, but this "
                    f"rank needs it for step {self.core.head.step + 1}. Check its log for an error, and make all "
                    "ranks of a group take the same steps"
                )
            since_s = self._now_s()
            wait_ms = math.ceil(min(WAIT_SLICE_MS, end_ms - 1000 * since_s))
            if wait_ms <= 0:
                return
            was_woken = self._mailbox.wait(mark, wait_ms)
            if not was_woken and not self._control_thread.alive:
                raise ManagerError(f"the agent thread has ended: {self._control_thread.failure}")
            # The meter leaves out waits for other groups. ``only`` is set by a poll, which waits for this
            # group's ranks, and before the first step, which is not measured.
            if not only:
                self.meter.waited_s += self._now_s() - since_s

    def _take(self, command: pb.Command | None) -> StepOutcome | None:
        """Apply ``command`` to the core and carry out its effects. Return the outcome if it ends the step."""
        if command is None:
            return None
        return self._carry_out(self.core.command(command))

    def _adopt(self, *bodies: str) -> Communicator | None:
        """Apply the next commands while they are of these kinds. Return the communicator to use afterwards."""
        while (command := self._mailbox.take_if(*bodies)) is not None:
            self._take(command)
        return self._communicator()

    def _carry_out(
        self, effects: list[RankEffect], communicator: Communicator | None = None
    ) -> StepOutcome | None:
        """Carry out the effects. Return the step's outcome if one of them ends the step."""
        outcome = None
        for effect in effects:
            if isinstance(effect, pb.RankFrame):
                self._control_thread.report(effect)
            elif isinstance(effect, pb.Command):
                outcome = self._handle_command(effect)
            elif isinstance(effect, Begin):
                for reduction in self.reductions:
                    reduction.begin(communicator if effect.at_once else None, effect.weight)
            elif isinstance(effect, Reweigh):
                for reduction in self.reductions:
                    # Only a reduction whose ``begin`` forgets its inputs needs a ``reweigh``.
                    reweigh = getattr(reduction, "reweigh", partial(reduction.begin, None))
                    reweigh(effect.weight)
            elif isinstance(effect, Post):
                assert communicator is not None
                self._post(communicator)
            else:
                # The effect is ``Serve``.
                with self._recorded.after_inputs():
                    self._server.publish(self.core.head)
        return outcome

    def _handle_command(self, command: pb.Command) -> StepOutcome | None:
        """Apply to the tensors a command that the core has seen. Return an outcome if ``finish`` must return."""
        body = command.WhichOneof("body")
        if body == "commit":
            return self._commit(command.commit)
        if body == "join":
            return self._join()
        if body == "retry":
            return self._begin_next_round(command.retry)
        if body == "configure":
            self._set_scale(command.configure.scale_exponent)
            # A new quorum begins with round 0, which inspects nothing.
            self._sentinel.retry(pb.RetryCommand())
        elif body == "check":
            digests = self._whole.digests(self.core.head, command.check.max_digests)
            self._carry_out(self.core.digested(digests, command.check.with_names))
        elif body == "donors":
            self._start_fetch(command.donors)
        elif body == "left":
            raise left_after(self._mailbox)
        elif body == "fatal":
            _raise_fatal(command.fatal)
        return None

    def _begin_next_round(self, retry: pb.RetryCommand) -> StepOutcome | None:
        """Prepare to post the step again. Return an outcome if the script must first compute further micro-batches."""
        self._set_scale(retry.scale_exponent)
        for reduction in self.reductions:
            # The script may have seen the results of its own reductions, so they stay if they can (P1).
            keeps_results = reduction is self._recorded and retry.keep_recorded
            if not keeps_results:
                reduction.retry()
        self._sentinel.retry(retry)
        if retry.rejected:
            self._forget_state()
            self._catch_up.abandon()  # The command to join follows the commit.
        if retry.starts_over:
            self._drop_gradients()
            return StepOutcome(self.core.head, top_up=self.core.computed)
        if retry.top_up:
            return StepOutcome(self.core.head, top_up=tuple(retry.top_up))
        return None

    def _drop_gradients(self) -> None:
        """Forget what this rank has computed in the open step, and roll the buffers back (rule M11)."""
        self.meter.compute_s = 0.0
        if self.exact is not None:
            self.exact.step_begins(self.core.batch)
        for reduction in self.reductions:
            if reduction is not self._recorded:
                reduction.discard()

    def _set_scale(self, exponent: int) -> None:
        for reduction in self.reductions:
            reduction.set_scale(exponent)

    def _communicator(self) -> Communicator | None:
        """Return the communicator of the core's current quorum, or None if it is not ready for reductions or has failed."""
        # The transfer of the state is the communicator's first use (rule M32).
        if self.core.quorum is not None and self.transport.is_pending(self.core.quorum):
            return None
        # The builder may already have the communicator of a quorum whose command is still in the mailbox.
        return self._communicators.current(self.core.quorum_id)

    def _report_broken_communicator(self) -> None:
        """Tell the leader if the communicator of the core's current quorum has failed."""
        failure = self._communicators.broken(self.core.quorum_id)
        if failure is not None:
            self._carry_out(self.core.communicator_broke(str(failure), failure.peer_rank))


class _OperationWatch:
    """Watches the operations of one attempt, and reports once: when all have succeeded, or when one has failed.

    The report is sent from the thread that ended the operation, so the training thread need not wake up.
    """

    def __init__(
        self, operations: Sequence[Operation], attempt: pb.Attempt, report: Callable[[pb.RankFrame], None]
    ) -> None:
        self._attempt = attempt
        self._report = report
        self._running = len(operations)
        self._reported = False
        self._lock = threading.Lock()
        for operation in operations:
            operation.add_done_callback(partial(self._ended, operation))

    def _ended(self, operation: Operation) -> None:
        failure = operation.error
        with self._lock:
            self._running -= 1
            is_decided = self._running <= 0 or failure is not None
            if self._reported or not is_decided:
                return
            self._reported = True
        if failure is None:
            self._report(done(self._attempt, None))
        else:
            self._report(done(self._attempt, str(failure), failure.peer_rank))


def _raise_fatal(fatal: pb.FatalCommand) -> NoReturn:
    """Raise ``Ended`` if the command names an exit status, and otherwise ``ManagerError``."""
    if not fatal.status:
        raise ManagerError(fatal.reason)
    with contextlib.suppress(OSError):
        print(f"torchft-plus: {fatal.reason}", file=sys.stderr, flush=True)
    raise Ended(fatal.reason, fatal.status)
