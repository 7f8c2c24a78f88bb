"""The training thread's side of a step: posts data, waits, and does what the leader's word says.

Everything on which ranks of a group could part ways is decided by words, and words that change the course are taken
only in ``finish`` (or in ``start`` while behind, where all ranks go in lock-step). While a step is open, a new quorum and
its lane are taken too, for results that its script waits for: that changes no course.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NoReturn

from lighthouse.messages import Head
from torchft_plus.manager.agent import Agent
from torchft_plus.manager.control_words import to_head
from torchft_plus.manager.fetcher import Fetcher
from torchft_plus.manager.lanes import LaneBuilder
from torchft_plus.manager.mailbox import Mailbox
from torchft_plus.manager.outcome import Ended, Left, ManagerError, StepOutcome
from torchft_plus.manager.retrier import Retrier
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.process_group.lane import Lane, LaneError, Operation
from torchft_plus.reduce.recorded import RecordedOperations
from torchft_plus.reduce.recorded_work import PATIENCE_S
from torchft_plus.reduce.reduction import Reduction
from torchft_plus.sentinel.sentinel import Sentinel
from torchft_plus.state.catch_up import CatchUp
from torchft_plus.state.server import StateServer

logger = logging.getLogger(__name__)

_ENDS = ("join", "left", "fatal")
"""Words that end a step, or the process, while it is open: only ``finish`` takes them."""
WAIT_SLICE_MS = 1_000
"""The waits of a step are ended by the core's deadlines; between two looks at the agent's health passes this long."""


class _Running:
    """The operations of one attempt; reports that all have ended well, or that one has failed, once.

    It reports from the thread that ended the operation: the training thread need not wake up for it.
    """

    def __init__(
        self, operations: tuple[Operation, ...], attempt: pb.Attempt, report: Callable[[pb.RankFrame], None]
    ) -> None:
        self._attempt = attempt
        self._report = report
        self._left = len(operations)
        self._reported = False
        self._lock = threading.Lock()
        if not operations:
            self._report_done(None)
        for operation in operations:
            operation.add_done_callback(partial(self._ended, operation))

    def _ended(self, operation: Operation) -> None:
        failure = operation.error
        with self._lock:
            self._left -= 1
            if self._reported or (self._left > 0 and failure is None):
                return
            self._reported = True
        self._report_done(failure)

    def _report_done(self, failure: LaneError | None) -> None:
        done = pb.RankDone(
            attempt=self._attempt,
            failure="" if failure is None else (str(failure) or "failed"),
            peer_rank=-1 if failure is None or failure.peer_rank is None else failure.peer_rank,
        )
        self._report(pb.RankFrame(done=done))


class StepLoop:
    """Runs steps of one rank. Methods are for the training thread, but those of a ``Repeater`` and ``retry``."""

    def __init__(
        self,
        agent: Agent,
        mailbox: Mailbox,
        lanes: LaneBuilder,
        fetcher: Fetcher,
        catch_up: CatchUp,
        server: StateServer,
        recorded: RecordedOperations,
        sentinel: Sentinel,
    ) -> None:
        self._agent = agent
        self._mailbox = mailbox
        self._lanes = lanes
        self._fetcher = fetcher
        self._catch_up = catch_up
        self._server = server
        self._sentinel = sentinel
        self.digest_slices = 0
        """Into how many slices the state of the head is cut for its digest; 0: there is none."""
        self.head = Head()
        self.behind = False
        self.leaving = False
        """The quorum was given up in order to leave: see ``may_leave`` before the next step."""
        self.quorum: pb.WordConfigure | None = None
        """The adopted quorum, as far as this thread has been told."""
        self._recorded = recorded
        self.reductions: list[Reduction] = [recorded]
        self._retrier = Retrier(mailbox, self.retry)
        recorded.repeat_by(self)
        self._course = threading.RLock()
        """Before the locks of the reductions. Held by whoever takes words and lanes while a step is open."""
        self._open = False
        """Between ``begin`` and ``finish``."""
        self._told_waiting: tuple[tuple[int, int], int] | None = None
        self._retry_failure: Exception | None = None
        self._waits_since_s: float | None = None
        """Since then the script or a reader has been waiting, as far as the retrier has seen."""
        self._reposts = 0
        self.join_epoch = 0
        self._visits = 0
        self._round = 0
        self._posted: tuple[int, int] | None = None
        self._told_broken: tuple[int, int] | None = None
        self._begun_on: int | None = None
        self._objection: str | None = None
        self._weight = 1.0
        self._scalars: Mapping[str, float] = {}
        self._positions: Mapping[str, int] = {}
        self._reader_states: Sequence[pb.ReaderState] = ()
        self._finite = True
        self._was_busy = False
        self.ended = False
        """The leader's last word was taken: nothing is left to wait for."""

    # --- start ---------------------------------------------------------------------------------------------------

    def wait_first_quorum(self, timeout_s: float | None = None) -> None:
        """Block until this group is in a quorum, and know whether it is behind. Nothing else may be computed before.

        Args:
            timeout_s: how long at most; None: for ever.

        Raises:
            TimeoutError: there was none; waiting may go on.
        """
        end_s = None if timeout_s is None else time.monotonic() + timeout_s
        while self.quorum is None:
            mark = self._mailbox.mark()
            word = self._mailbox.take()
            if word is None:
                left_ms = WAIT_SLICE_MS if end_s is None else round(1_000 * (end_s - time.monotonic()))
                if left_ms < 0:
                    raise TimeoutError(f"there was no quorum within {timeout_s} s")
                self._wait(mark, min(WAIT_SLICE_MS, left_ms))
            elif self._handle(word) is not None:
                self._drop_inputs()

    def boundary(
        self,
        wait_for_state: Callable[[], bool],
        whole: Callable[[], bool],
        has_data: Callable[[], bool],
        patient: bool = False,
    ) -> bool:
        """While behind: stand before the next step together with the group's other ranks.

        Args:
            wait_for_state: while it says so, stay until the state has arrived, and let the others wait.
            whole: recorded steps cannot bring this rank up to date: none of the group's ranks takes a step without the state.
            has_data: this rank's readers stand at their positions.
            patient: stay until the state has arrived or the others have posted their part of the step.

        Returns:
            True if every rank holds the fetched state, and the queue is to be replayed now.
        """
        self._visits += 1
        reported: tuple[bool, bool] | None = None
        while True:
            mark = self._mailbox.mark()
            word = self._mailbox.take()
            if word is None:
                # After a failed fetch the step is taken without state; its commit begins the fetch anew.
                arrived = self._fetcher.report is not None
                fetch_ended, ready = arrived or self._fetcher.failed, has_data() and arrived
                if reported != (fetch_ended, ready) and (fetch_ended or not wait_for_state()):
                    reported = (fetch_ended, ready)
                    self._report_boundary(ready, patient, whole())
                else:
                    self._wait(mark)
            elif word.WhichOneof("body") == "boundary":
                self.behind = not word.boundary.replay
                return word.boundary.replay
            elif self._handle(word) is not None:
                reported = None

    def begin(self, weight: float) -> None:
        """A step starts. If the lane is there, data is posted while it is computed."""
        self._posted, self._objection, self._finite = None, None, True
        with self._course:
            self._told_waiting, self._retry_failure, self._reposts = None, None, 0
            self._waits_since_s = None
            self._begin_reductions(weight)
            self._open = True
        if not self.behind:  # after the words: of a quorum that is known now, joiners find the base at once
            self._server.publish(self.head)

    def _begin_reductions(self, weight: float) -> Lane | None:
        self._weight = 0.0 if self.behind else weight
        while (word := self._mailbox.take_if("configure")) is not None:
            self._handle(word)
        lane = self._usable_lane() if self._round == 0 else None
        self._begun_on = None if lane is None else lane.spec.quorum_id
        for reduction in self.reductions:
            reduction.begin(lane, self._weight)
        return lane

    def launch(self, weight: float) -> None:
        """The inputs of a window are complete, and its weight is known: post now what ``finish`` would, if there is a lane."""
        with self._course:
            lane = self._begin_reductions(0.0 if self._objection is not None else weight)
            if lane is not None:
                for reduction in self.reductions:
                    reduction.post(lane)

    def poll(self, poll: pb.RankPoll, timeout_ms: int) -> bool:
        """Between two inner steps: does the window end here? The same answer on every rank of this group.

        Args:
            poll: the question.
            timeout_ms: in which the group's other ranks have to come to the same inner step.

        Raises:
            ManagerError: they did not.
        """
        count = poll.count
        self._agent.report(pb.RankFrame(poll=poll))
        end = time.monotonic() + timeout_ms / 1000
        while True:
            mark = self._mailbox.mark()
            word = self._mailbox.take_first("poll")
            if word is None:
                if time.monotonic() >= end:
                    raise ManagerError(
                        f"not all ranks of this group came to inner step {count} within {timeout_ms} ms: one of them "
                        "stands still, or timeout_ms is shorter than a healthy inner step"
                    )
                self._wait(mark)
            elif word.poll.count == count:
                return word.poll.due

    # --- while the step is open: any thread ------------------------------------------------------------------------

    def look(self) -> None:
        """See ``Repeater``."""
        if self._open:
            self._retrier.look()

    def retry(self) -> bool:
        """If there is a new lane, post on it what was recorded: results that the script waits for are those of its quorum.

        Only words are taken that part nobody's way. Any other word ends the step in its own time: no results until then.

        Returns:
            True if something is waited for: look again soon.
        """
        with self._course:
            if not self._open or self._recorded.is_empty():
                return False
            try:
                self._take_turn()
                awaited = self._look_after_waits()
            except Exception as error:  # noqa: BLE001 - told by finish(), on the training thread
                self._retry_failure, awaited = error, False
                self._recorded.give_up()
        self._recorded.deliver()
        return awaited

    def close(self, timeout_ms: int) -> None:
        """End the thread that repeats."""
        with self._course:
            self._open = False
            self._recorded.give_up()
        self._recorded.deliver()
        self._retrier.close(timeout_ms)

    def _take_turn(self) -> None:
        while (word := self._mailbox.take_if("configure", "donors")) is not None:
            self._handle(word)
        if self._mailbox.first() in _ENDS or not self._agent.alive:
            self._recorded.give_up()
            return
        lane = self._usable_lane()
        if lane is None:
            self._tell_broken_lane()
        elif self._recorded.repost(lane):
            self._begun_on = lane.spec.quorum_id

    def _look_after_waits(self) -> bool:
        """True while the script waits for a result, be it in C++ for a future, or a reader for the state.

        If that takes long, the leader and the peers are told of the script, so that whoever holds all up is named (P6). And
        the state is served: the reader may be the one that is waited for, and this training thread may be held up in a
        collective with another rank that waits.
        """
        ended = self._recorded.awaited()
        asked = not self.behind and self._server.is_asked_for(self.head)
        if ended is None:
            self._waits_no_more()
        now_s = time.monotonic()
        if ended is None and not asked:
            self._waits_since_s = None
            return False
        if self._waits_since_s is None:
            self._waits_since_s = now_s
        elif now_s - self._waits_since_s >= PATIENCE_S:
            if asked:
                with self._recorded.after_inputs():
                    self._server.publish(self.head)
            if ended is not None:
                self._tell_wait(ended)
        return True

    def _tell_wait(self, ended: int) -> None:
        key = (0 if self._begun_on is None else self._begun_on, self._round)
        if (key, ended) != self._told_waiting:
            self._told_waiting = (key, ended)
            self._report_waiting(key, ended, over=False)

    def _waits_no_more(self) -> None:
        told, self._told_waiting = self._told_waiting, None
        if told is not None:
            self._report_waiting(*told, over=True)

    def _report_waiting(self, key: tuple[int, int], ended: int, over: bool) -> None:
        waiting = pb.RankWaiting(attempt=self._attempt(key), operations=ended, over=over)
        self._agent.report(pb.RankFrame(waiting=waiting))

    # --- finish --------------------------------------------------------------------------------------------------

    @property
    def objection(self) -> str | None:
        """Why this group contributes nothing to the running step, or None."""
        return self._objection

    def start_over(self) -> None:
        """The caller computes the step again: what it had computed is dropped.

        What is posted on the lane cannot be taken back: if there is something, this quorum ends, and the next one reduces
        the step afresh.
        """
        with self._course:
            self._open = False
            self._waits_no_more()
        posted = any(reduction.has_posted() for reduction in self.reductions)
        self._drop_inputs()
        if self._begun_on is not None and posted:
            done = pb.RankDone(
                attempt=self._attempt((self._begun_on, self._round)),
                failure="the training loop started the step over",
                peer_rank=-1,
            )
            self._agent.report(pb.RankFrame(done=done))

    def object(self, reason: str, finite: bool = True) -> None:
        """Something local went wrong in this step: this group contributes zeros without weight.

        Its batch is given again, unless the trouble is that numbers are not ``finite``.
        """
        self._objection = self._objection or reason
        self._finite = self._finite and (finite or self.behind)

    def busy(self, activity: str) -> None:
        """This rank begins to do something else than steps; with an empty ``activity`` that is over."""
        self._was_busy = True
        self._agent.report(pb.RankFrame(busy=pb.RankBusy(activity=activity)))

    def finish(
        self,
        scalars: Mapping[str, float],
        positions: Mapping[str, int],
        reader_states: Sequence[pb.ReaderState],
    ) -> StepOutcome:
        """Reduce, vote and learn the outcome, over as many quorums as it takes."""
        self._scalars, self._positions, self._reader_states = scalars, positions, reader_states
        if self._was_busy:
            self._was_busy = False
            self._agent.report(pb.RankFrame(busy=pb.RankBusy(ready=True)))
        with self._course:
            self._open = False
            self._waits_no_more()
        if self._retry_failure is not None:
            raise self._retry_failure
        while True:
            mark = self._mailbox.mark()
            word = self._mailbox.take()
            if word is not None:
                outcome = self._handle(word)
                if outcome is not None:
                    return outcome
                continue
            if not self.behind:
                self._server.publish(self.head, update_follows=True)
            lane = self._usable_lane()
            if lane is not None and self._posted != (lane.spec.quorum_id, self._round):
                self._post(lane)
            else:
                self._tell_broken_lane()
                self._wait(mark)

    def _post(self, lane: Lane) -> None:
        key = (lane.spec.quorum_id, self._round)
        if self._objection is not None and self._posted is not None:
            for reduction in self.reductions:
                reduction.begin(None, 0.0)
            self._weight = 0.0
        posted = [reduction.post(lane) for reduction in self.reductions]
        if self._posted is None:
            self._reposts = self._recorded.reposts
        operations = tuple(operation for part in posted for operation in part.operations)
        if (
            self._weight > 0
            and self._objection is None
            and not all(part.finite or part.stale for part in posted)
        ):
            self.object("its gradients are not finite", finite=False)
        # An objection that came after data had been posted: let this round end as stale, and repeat it with zeros.
        stale = any(part.stale for part in posted) or (self._objection is not None and self._weight > 0)
        report = pb.RankPosted(
            attempt=self._attempt(key),
            stale=stale,
            finite=self._finite,
            reader_states=self._reader_states,
            weight=self._weight,
            scalars=dict(self._scalars),
            positions=dict(self._positions),
            objects=self._objection is not None,
            replaced=self._recorded.replaces_shown(),
            reposts=self._reposts,
        )
        self._sentinel.fill(report)
        self._posted, self._begun_on = key, lane.spec.quorum_id
        self._agent.report(pb.RankFrame(posted=report))
        _Running(operations, self._attempt(key), self._agent.report)

    def _tell_broken_lane(self) -> None:
        """A lane broke before all was posted on it, while gradients were computed: no operation of an attempt tells it."""
        quorum_id = 0 if self.quorum is None else self.quorum.quorum_id
        key = (quorum_id, self._round)
        failure = self._lanes.broken(quorum_id)
        if failure is None or key in (self._posted, self._told_broken):
            return
        self._told_broken = key
        done = pb.RankDone(
            attempt=self._attempt(key),
            failure=str(failure) or "failed",
            peer_rank=-1 if failure.peer_rank is None else failure.peer_rank,
        )
        self._agent.report(pb.RankFrame(done=done))

    def _attempt(self, key: tuple[int, int]) -> pb.Attempt:
        return pb.Attempt(quorum_id=key[0], step=self.head.step + 1, round=key[1])

    # --- words ---------------------------------------------------------------------------------------------------

    def _handle(self, word: pb.Word) -> StepOutcome | None:
        """Act on a word; an outcome if it ends the step."""
        body = word.WhichOneof("body")
        self.ended = self.ended or body in ("left", "fatal")
        if body == "configure":
            self.quorum, self._round = word.configure, 0
            self._set_scale(word.configure.scale_exponent)
            self._sentinel.again(pb.WordAgain())
        elif body == "again":
            self._again(word.again)
        elif body == "commit":
            return self._commit(word.commit)
        elif body == "join":
            return self._join(word.join)
        elif body == "donors":
            self._fetcher.start(to_head(word.donors.head), list(word.donors.addresses))
        elif body == "left":
            raise Left
        elif body == "fatal":
            _end(word.fatal)
        return None

    def _again(self, word: pb.WordAgain) -> None:
        self._round = word.attempt.round
        self._set_scale(word.scale_exponent)
        if word.objects:
            self.object("another rank of this group objects")
        for reduction in self.reductions:
            if reduction is not self._recorded or not word.keep_recorded:
                reduction.again()
        self._sentinel.again(word)

    def _set_scale(self, exponent: int) -> None:
        for reduction in self.reductions:
            reduction.set_scale(exponent)

    def _commit(self, word: pb.WordCommit) -> StepOutcome:
        self.head = to_head(word.head)
        self._round = 0
        self.leaving = word.leaving
        if word.skip:
            self._drop_inputs()
        else:
            for reduction in self.reductions:
                reduction.write_back(word.total_weight)
        self.digest_slices = word.digest_slices
        self._sentinel.before_update()
        self._server.before_update()
        return StepOutcome(
            head=self.head,
            applied=not word.skip,
            skipped=word.skip,
            replaced=word.replaced,
            behind=self.behind,
            contributed=word.contributed,
            contributors=word.contributors,
            total_weight=word.total_weight,
            retries=word.retries,
            scalars=dict(word.scalars),
            positions=dict(word.positions),
            reader_states=tuple(word.reader_states),
        )

    def _join(self, word: pb.WordJoin) -> StepOutcome:
        self._server.withdraw()
        self._sentinel.reset()
        self._fetcher.reset()
        self.behind, self.head, self.join_epoch = True, to_head(word.head), word.epoch
        self._catch_up.begin(self.head)
        self._drop_inputs()
        return StepOutcome(head=self.head, refused=True, behind=True)

    def _drop_inputs(self) -> None:
        for reduction in self.reductions:
            reduction.discard()

    # --- waiting ---------------------------------------------------------------------------------------------------

    def may_leave(self, timeout_ms: int) -> bool:
        """Before a step, after this group gave up its quorum in order to leave: True if nobody needs it.

        False if it is in the next quorum all the same: it is the last one that holds the state, and stays until another
        one does (F35). After ``timeout_ms`` without an answer it may go.
        """
        self.leaving = False
        for _ in range(max(1, timeout_ms // 100)):
            mark = self._mailbox.mark()
            word = self._mailbox.take()
            if word is None:
                self._mailbox.wait(mark, 100)
            elif word.WhichOneof("body") == "left":
                break
            else:
                self._handle(word)
                if word.WhichOneof("body") == "configure":
                    return False
        self.ended = True
        return True

    def wait_left(self, timeout_ms: int) -> bool:
        """Wait until the Lighthouse has confirmed that this group left; False if it did not in time."""
        slices = max(1, timeout_ms // 100)
        for _ in range(slices):
            mark = self._mailbox.mark()
            word = self._mailbox.take()
            if word is None:
                self._mailbox.wait(mark, 100)
            elif word.WhichOneof("body") in ("left", "fatal"):
                return word.WhichOneof("body") == "left"
        return False

    def _usable_lane(self) -> Lane | None:
        """The lane of the quorum that this thread has been told of."""
        lane = self._lanes.current()
        told = lane is not None and self.quorum is not None and lane.spec.quorum_id == self.quorum.quorum_id
        return lane if told else None

    def _report_boundary(self, ready: bool, patient: bool, whole: bool) -> None:
        boundary = pb.RankBoundary(
            fetched=ready and (patient or self._catch_up.nearly_level),
            epoch=self.join_epoch,
            step=self.head.step,
            patient=patient,
            visit=self._visits,
            whole=whole,
        )
        self._agent.report(pb.RankFrame(boundary=boundary))

    def _wait(self, mark: int, slice_ms: int = WAIT_SLICE_MS) -> None:
        if not self._mailbox.wait(mark, slice_ms) and not self._agent.alive:
            raise ManagerError(f"the agent thread has ended: {self._agent.failure}")


def _end(fatal: pb.WordFatal) -> NoReturn:
    if not fatal.status:
        raise ManagerError(fatal.reason)
    with contextlib.suppress(OSError):
        print(f"torchft_plus: {fatal.reason}", file=sys.stderr, flush=True)
    raise Ended(fatal.reason, fatal.status)
