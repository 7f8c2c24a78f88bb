"""One rank of a simulated group: the habits of ``StepLoop``, ``Desk``, ``LaneBuilder``, ``Fetcher`` and ``Manager``.

The training thread is a generator: it yields ``WAIT`` to wait for its mailbox, a number to compute for so many
milliseconds, and a string to meet the group's other ranks in a collective of that name.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator
from typing import TYPE_CHECKING

from lighthouse.messages import Head, Progress
from torchft_plus.manager.control_words import to_head
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.semi_sync.schedule import Schedule
from torchft_plus.testing.collective import Operation, Seat
from torchft_plus.testing.content import Gradient, State, next_content, positions_of
from torchft_plus.testing.donors import Server
from torchft_plus.testing.fetcher import Fetcher
from torchft_plus.testing.network import Life
from torchft_plus.testing.no_script import NoLane, NoScript
from torchft_plus.testing.witness import Witness
from torchft_plus.testing.world import PATIENCE_MS

if TYPE_CHECKING:
    from torchft_plus.process_group.lane import Operation as LaneOperation
    from torchft_plus.testing.group import Group
    from torchft_plus.testing.script import Script, SeatLane

WAIT = object()
Training = Generator[object, None, None]


class Outcome:
    """How a step ended on this rank: what ``StepOutcome`` says, as far as the simulation needs it."""

    __slots__ = ("attempt", "contributed", "head", "kind", "positions", "replaced", "result", "total_weight")

    def __init__(
        self,
        kind: str,
        head: Head,
        positions: dict[str, int] | None = None,
        result: tuple[Gradient, ...] = (),
        total_weight: float = 0.0,
        contributed: bool = False,
        attempt: tuple[int, int, int] = (0, 0, 0),
        replaced: bool = False,
    ) -> None:
        self.kind, self.head, self.positions = kind, head, positions or {}
        self.result, self.total_weight, self.contributed = result, total_weight, contributed
        self.attempt = attempt
        """Quorum, step and round of its data."""
        self.replaced = replaced
        """Skipped since somebody had been shown other results."""


class Rank:
    """One rank process: agent thread's desk, lane builder, fetcher, state server, and the training thread."""

    def __init__(self, group: Group, index: int, life: Life, head: Head, state: State) -> None:
        self.group = group
        self.world = group.world
        self.index = index
        self.life = life
        self.name = f"{group.process.replica_id}.{index}"
        # training thread
        self.head = head
        self.content: str | None = state.content
        """None: being overwritten by a fetch."""
        self.positions = dict(state.positions)
        self.behind = False
        self.leaving = False
        self.asked_to_go_ms = 0
        """When it was told to leave after the step: it waits for an answer for so long."""
        self.quorum: pb.WordConfigure | None = None
        self.phase, self.counter = "start", 0
        self.stall_ms = 0
        """A slow rank: the next step's computing takes so much longer."""
        self.busy_ms = 0
        """It saves or validates for so long after the next step."""
        self._was_busy = False
        self._finite = True
        self.objects = False
        """Something goes wrong locally in the next step (``report_error``)."""
        self._positions_since_join: dict[str, int] = {}
        self._recorded: list[tuple[Gradient, ...]] = []
        self._join_epoch = 0
        self._visits = 0
        self._round = 0
        self._posted: tuple[int, int] | None = None
        self._operation: Operation | None = None
        self._reported = False
        self._reposts = 0
        self._weight = 1.0
        settings = self.world.settings
        self._schedule = Schedule(settings.fragments * max(1, settings.window), settings.fragments)
        self._joined = False
        """It became level between two syncs of the others: the window ends when they come to theirs."""
        self._gradient: Gradient | None = None
        self._objection = False
        self._updating = False
        self._mailbox: deque[pb.Word] = deque()
        self._waiting = False
        self.script = _script_of(self, life)
        self._lane: SeatLane | NoLane | None = None
        self._posted_lane: SeatLane | NoLane | None = None
        self._open = False
        """In a step, before ``finish``: failed reductions are posted again."""
        self._told_broken: tuple[int, int] | None = None
        self._begun_on = 0
        self._training: Training = self._train()
        # agent, builder and fetch threads
        self.witness = Witness(self, state)
        self.server = Server(self.state)
        self.address = f"state/{group.process}/{index}"
        group.directory.add(self.address, life, self.server)
        self._seat: Seat | None = None
        self._seat_quorum = 0
        self._wanted = 0
        self._world_size = 1
        self._fenced = 0
        self.fetcher = Fetcher(
            self.world, group.directory, life, self._first_byte, self._fetch_failed, self._wake
        )
        self._whole = self.index > 0 and self.world.settings.seed % 4 == 0 and not self.world.settings.window
        """This rank has an obstacle, others of its group have none."""
        self._abandoned = False
        """What was recorded since the last join is of no use."""

    def state(self) -> State:
        """What this rank holds."""
        return State(self.content or "torn", positions_of(self.positions), self.witness.flips)

    def start(self) -> None:
        """Enter training."""
        self._resume()

    # --- the agent thread's side: Desk, LaneBuilder, Fetcher ---------------------------------------------------------

    def deliver(self, word: pb.Word) -> None:
        """A word of the leader arrives in the agent thread of this rank."""
        body = word.WhichOneof("body")
        if body == "configure":
            self._configure(word.configure)
            self._put(word)
        elif body == "abort":
            self._fenced = max(self._fenced, word.abort.quorum_id)
            if self._seat is not None and self._seat_quorum <= word.abort.quorum_id:
                self._seat.abort(word.abort.reason)
            self._turn()
        elif body == "pin":
            head = to_head(word.pin.head)
            if word.pin.on:
                self.server.pin(head, word.pin.readers)
                self.life.after(2 * PATIENCE_MS, self._serve)
            else:
                self.server.unpin(head)
            self._wake()
        else:
            self._put(word)

    def _configure(self, word: pb.WordConfigure) -> None:
        self._wanted, self._world_size = word.quorum_id, word.replica_world_size
        if self._seat is not None:
            self._seat.abort("retired")
        self._seat = None
        quorum_id = word.quorum_id

        def built(failure: str | None, peer_rank: int | None) -> None:
            self.life.after(self.world.between((0, 2)), self._built, quorum_id, seat, failure, peer_rank)

        seat = self.group.collectives.join(
            quorum_id, self.index, word.replica_world_size, self.life, word.replica_rank, built
        )

    def _built(self, quorum_id: int, seat: Seat, failure: str | None, peer_rank: int | None) -> None:
        if failure is None:
            if quorum_id != self._wanted or quorum_id <= self._fenced:
                seat.abort("retired")
                return
            self._seat, self._seat_quorum = seat, quorum_id
            self._lane = self.script.lane(
                seat, quorum_id, self._world_size, lambda: self._gradient if self._weight else None
            )
        report = pb.RankConfigured(
            quorum_id=quorum_id, failure=failure or "", peer_rank=-1 if peer_rank is None else peer_rank
        )
        self._report(pb.RankFrame(configured=report))
        self._turn()

    def break_lane(self) -> None:
        """A connection between two lanes is cut."""
        if self._seat is not None:
            self._seat.abort("its connection was cut")
            self._turn()

    def _first_byte(self, donor: str) -> None:
        """The fetch writes into live tensors from now on."""
        self.group.transfer_began(donor)
        self.content = None
        if self._updating:
            self.fetcher.tear()

    def _fetch_failed(self, reason: str) -> None:
        self._report(pb.RankFrame(fetch_failed=pb.RankFetchFailed(reason=reason, epoch=self._join_epoch)))

    def _report(self, frame: pb.RankFrame) -> None:
        self.group.report(self.index, frame)

    # --- mailbox -------------------------------------------------------------------------------------------------------

    def _put(self, word: pb.Word) -> None:
        self._mailbox.append(word)
        self._turn()

    def _turn(self) -> None:
        self._wake()
        self.script.look()

    def wake(self) -> None:
        """Something that the training thread may wait for has changed."""
        self._wake()

    def _wake(self) -> None:
        if self._waiting:
            self._waiting = False
            self.life.after(self.world.between((0, 1)), self._resume)

    def _resume(self) -> None:
        """Run the training thread until it waits."""
        try:
            request = next(self._training)
        except StopIteration:
            return
        if request is WAIT:
            self._waiting = True
        elif isinstance(request, str):
            self.group.meet(self.index, request)
        elif isinstance(request, int):
            self.life.after(request, self._resume)

    def met(self) -> None:
        """All ranks of the group have come to the same collective."""
        self.life.after(self.world.between((0, 1)), self._resume)

    # --- the training thread: Manager ------------------------------------------------------------------------------------

    def progress(self) -> Progress:
        """What a heartbeat says."""
        return Progress(self.head.step, self.phase, self.counter)

    def _touch(self, phase: str) -> None:
        self.phase = phase
        self.counter += 1

    def _train(self) -> Training:
        self._touch("start")
        self._report(
            pb.RankFrame(ready=pb.RankReady(initial_digest=self.content or "", state_address=self.address))
        )
        yield from self._wait_first_quorum()
        while True:
            self._touch("start")
            if self.leaving and (yield from self._may_leave()):
                self.group.oracle.leaves(self)
                self._leave()
                return
            if self.behind and (yield from self._boundary()):
                self._replay()
                self._joined = True
            self._begin()
            self._touch("compute")
            yield from self._compute()
            self._touch("reduce")
            outcome = yield from self._finish()
            self._touch("apply")
            yield from self._apply(outcome)
            self.group.outcome(self, outcome)
            if self.busy_ms:
                yield from self._busy()

    def _busy(self) -> Training:
        busy_ms, self.busy_ms, self._was_busy = self.busy_ms, 0, True
        self._report(pb.RankFrame(busy=pb.RankBusy(activity="saving")))
        yield busy_ms
        self._report(pb.RankFrame(busy=pb.RankBusy()))

    def _wait_first_quorum(self) -> Training:
        while self.quorum is None:
            if not self._mailbox:
                yield from self.wait()
            elif self._handle(self._mailbox.popleft()) is not None:
                self._gradient = None

    def _boundary(self) -> Generator[object, None, bool]:
        self._visits += 1
        self._start_over_if_vain()
        reported: bool | None = None
        while True:
            if not self._mailbox:
                fetch_ended = self.fetcher.ended
                due = reported is None or (fetch_ended and not reported)
                if due and (fetch_ended or not self._must_wait()):
                    reported = fetch_ended
                    self._report_boundary()
                else:
                    yield from self.wait()
                continue
            word = self._mailbox.popleft()
            if word.WhichOneof("body") == "boundary":
                self.behind = not word.boundary.replay
                return word.boundary.replay
            if self._handle(word) is not None:
                reported = None

    def _start_over_if_vain(self) -> None:
        """``Healing``: recorded steps would not bring this rank up to date."""
        if self._whole and self._recorded and not self._abandoned:
            self._abandoned = True
            self.fetcher.reset()
            self._fetch_failed("an obstacle to recorded steps")

    def _must_wait(self) -> bool:
        """``Healing``: plain values come before the first step that is taken behind, with an obstacle the whole state."""
        if self._abandoned or self.world.settings.window:
            return False
        return self._whole or not self.fetcher.values_known

    def _report_boundary(self) -> None:
        boundary = pb.RankBoundary(
            fetched=self.fetcher.report is not None,
            epoch=self._join_epoch,
            step=self.head.step,
            patient=self.world.settings.window > 0,
            visit=self._visits,
            whole=self._whole and not self._abandoned,
        )
        self._report(pb.RankFrame(boundary=boundary))

    def _replay(self) -> None:
        state = self.fetcher.report
        assert state is not None, "boundary said that the state is here"
        content = state.content
        for gradients in self._recorded:
            content = next_content(content, gradients)
        self.content = content
        self.positions = {**dict(state.positions), **self._positions_since_join}
        self._recorded, self._positions_since_join = [], {}
        self.group.oracle.sentinels.fetched(self, state, self.fetcher.running)
        self.witness.replayed(state)
        self.fetcher.reset()
        self.world.trace(self.name, "replayed to {}", self.head)
        self.group.oracle.stands(self)

    # --- the training thread: StepLoop, while a step is open ---------------------------------------------------------------

    def works_changed(self) -> None:
        """The script has started a reduction."""
        for operation in self._operations():
            operation.add_done_callback(self._wake)

    def retry(self) -> None:
        """``StepLoop.retry``, on the helper's thread."""
        recorded = self.script.recorded
        if not self._open or recorded.is_empty():
            return
        while self._mailbox and self._mailbox[0].WhichOneof("body") in ("configure", "donors"):
            self._handle(self._mailbox.popleft())
        if self._mailbox and self._mailbox[0].WhichOneof("body") in ("join", "left", "fatal"):
            recorded.give_up()
        elif (seat := self._usable_seat()) is None:
            self._tell_broken_lane()
        elif recorded.repost(self._lane_of(seat).as_lane()):
            self._begun_on = self._seat_quorum
        recorded.deliver()
        self.works_changed()
        self._wake()

    def stands(self, ended: int, over: bool) -> None:
        """``StepLoop``, on the helper's thread: a script waits for long, or no more."""
        if not over:
            self._serve()
        attempt = self._attempt((self._begun_on, self._round))
        self._report(pb.RankFrame(waiting=pb.RankWaiting(attempt=attempt, operations=ended, over=over)))

    def _serve(self) -> None:
        """The helper's thread, if there are recorded operations: the training thread may be held up within the step."""
        if self._open and not self.behind and not self.script.recorded.is_empty():
            self.server.publish(self.head)

    def _tell_broken_lane(self) -> None:
        quorum_id = 0 if self.quorum is None else self.quorum.quorum_id
        key, seat = (quorum_id, self._round), self._seat
        kept = seat is not None and self._seat_quorum == quorum_id > self._fenced
        if seat is None or not kept or seat.failed is None or key in (self._posted, self._told_broken):
            return
        self._told_broken = key
        done = pb.RankDone(attempt=self._attempt(key), failure=seat.failed, peer_rank=-1)
        self._report(pb.RankFrame(done=done))

    def _lane_of(self, seat: Seat) -> SeatLane | NoLane:
        assert self._lane is not None and seat is self._seat
        return self._lane

    def _begin(self) -> None:
        self._weight = 0.0 if self.behind else 1.0
        self._posted, self._operation, self._reported, self._objection = None, None, False, False
        self._finite = True
        while self._mailbox and self._mailbox[0].WhichOneof("body") == "configure":
            self._handle(self._mailbox.popleft())
        if not self.behind:
            self.server.publish(self.head)
            self.group.save(self)
            self.witness.stands()
        seat = self._usable_seat() if self._round == 0 else None
        self._begun_on = 0 if seat is None else self._seat_quorum
        self.script.begin()
        self.script.recorded.begin(None if seat is None else self._lane_of(seat).as_lane(), self._weight)
        self._open = True

    def _compute(self) -> Training:
        self._gradient = None
        if self.behind:
            yield from self.script.run(None)
            return
        if self.group.ranks_count > 1:
            yield "forward"
        stall_ms, self.stall_ms = self.stall_ms, 0
        yield self.world.between(self.world.settings.compute_ms) + stall_ms
        if self.world.settings.window and not (yield from self._rest_of_window()):
            self._weight = 0.0
        replica_id = self.group.process.replica_id
        batch = self.positions.get(replica_id, 0)
        self._gradient = Gradient(replica_id, batch, self.content or "torn", self.index, self._fragment())
        self.group.oracle.computed(self, self._gradient)
        yield from self.script.run(self._gradient)
        self._objection, self.objects = self.objects, False

    def _fragment(self) -> int:
        """Whose turn it is: a function of the head (F36)."""
        return self._schedule.fragment(self.head.step)

    def _rest_of_window(self) -> Generator[object, None, bool]:
        """The other inner steps of a window (``OuterLoop``); False if it was not a whole one."""
        joined, self._joined = self._joined, False
        for inner in range(1, self._schedule.window):
            self._touch("compute")
            self.server.publish(self.head)
            if joined and (yield from self._is_due(inner)):
                return False
            if self.group.ranks_count > 1:
                yield "forward"
            yield self.world.between(self.world.settings.compute_ms)
        return True

    def _is_due(self, inner_steps: int) -> Generator[object, None, bool]:
        self._report(pb.RankFrame(poll=pb.RankPoll(count=inner_steps)))
        while True:
            for word in self._mailbox:
                if word.WhichOneof("body") == "poll" and word.poll.count == inner_steps:
                    self._mailbox.remove(word)
                    return word.poll.due
            yield from self.wait()

    # --- the training thread: StepLoop -------------------------------------------------------------------------------------

    def _finish(self) -> Generator[object, None, Outcome]:
        self._open = False
        if self._was_busy:
            self._was_busy = False
            self._report(pb.RankFrame(busy=pb.RankBusy(ready=True)))
        while True:
            if self._mailbox:
                outcome = self._handle(self._mailbox.popleft())
                if outcome is not None:
                    return outcome
                continue
            if not self.behind:
                self.server.publish(self.head)
            seat = self._usable_seat()
            if seat is not None and self._posted != (self._seat_quorum, self._round):
                self._post(seat)
            elif self._posted is not None and not self._reported and self._is_over():
                self._report_done()
            else:
                self._tell_broken_lane()
                yield from self.wait()

    def wait(self) -> Training:
        """Until something changes."""
        yield WAIT

    def _operations(self) -> list[LaneOperation]:
        return [work.operation for work in self.script.works]

    def _is_over(self) -> bool:
        """``_Running``: all operations of the attempt have ended well, or one has failed."""
        own = self._operation
        failed = any(one.poll() and one.error is not None for one in self._operations())
        failed = failed or (own is not None and own.error is not None)
        all_ended = all(one.poll() for one in self._operations()) and (own is None or own.ended)
        return failed or all_ended

    def _usable_seat(self) -> Seat | None:
        seat = self._seat
        usable = seat is not None and self._seat_quorum > self._fenced and seat.failed is None
        told = self.quorum is not None and self.quorum.quorum_id == self._seat_quorum
        return seat if usable and told else None

    def _post(self, seat: Seat) -> None:
        key = (self._seat_quorum, self._round)
        recorded = self.script.recorded
        if self._objection and self._posted is not None:
            self._weight = 0.0
            recorded.begin(None, 0.0)
        stale = (self._objection and self._weight > 0) or (self._round == 0 and self.group.is_stale(self))
        harmful = self.group.is_not_finite(self) and self._weight > 0 and not self._objection
        self._finite, self._objection = self._finite and not harmful, self._objection or harmful
        if harmful and self._gradient is not None:
            self.group.oracle.dropped.add((self._gradient.replica_id, self._gradient.batch + 1))
        self.group.oracle.posted((key[0], self.head.step + 1, key[1]), stale, not harmful)
        if self._posted is None:
            self._reposts = recorded.reposts
        lane = self._posted_lane = self._lane_of(seat)
        recorded.post(lane.as_lane())
        self.works_changed()
        replaced = recorded.replaces_shown()
        self.group.oracle.replaced((key[0], self.head.step + 1, key[1]), replaced)
        positions = {} if self._gradient is None else {self._gradient.replica_id: self._gradient.batch + 1}
        report = pb.RankPosted(
            attempt=self._attempt(key),
            stale=stale,
            finite=self._finite,
            weight=self._weight,
            positions=positions,
            objects=self._objection,
            replaced=replaced,
            reposts=self._reposts,
        )
        self.witness.fill(report)
        self._posted, self._reported = key, False
        self._begun_on = self._seat_quorum
        self._report(pb.RankFrame(posted=report))
        gradient = self._gradient if self._weight > 0 else None
        if not self.world.settings.operations:
            self._operation = seat.post((self.head.step + 1, self._round), gradient, self._wake)

    def _report_done(self) -> None:
        assert self._posted is not None
        error, peer = None, None
        if self._operation is not None:
            error, peer = self._operation.error, self._operation.peer_rank
        for one in self._operations():
            if error is None and one.error is not None:
                error, peer = str(one.error), one.error.peer_rank
        done = pb.RankDone(
            attempt=self._attempt(self._posted), failure=error or "", peer_rank=-1 if peer is None else peer
        )
        self._reported = True
        self._report(pb.RankFrame(done=done))

    def _attempt(self, key: tuple[int, int]) -> pb.Attempt:
        return pb.Attempt(quorum_id=key[0], step=self.head.step + 1, round=key[1])

    def _handle(self, word: pb.Word) -> Outcome | None:
        body = word.WhichOneof("body")
        if body == "configure":
            self.quorum, self._round = word.configure, 0
            self.witness.again(pb.WordAgain())
        elif body == "again":
            self._round = word.again.attempt.round
            self._objection = self._objection or word.again.objects
            if not word.again.keep_recorded:
                self.script.recorded.again()
            self.witness.again(word.again)
        elif body == "commit":
            return self._commit(word.commit)
        elif body == "join":
            self.server.withdraw()
            self.fetcher.reset()
            self.witness.joins()
            self._recorded, self._positions_since_join, self._abandoned = [], {}, False
            self.script.recorded.discard()
            self.behind, self.head, self._join_epoch = True, to_head(word.join.head), word.join.epoch
            return Outcome("refused", self.head)
        elif body == "donors":
            self.fetcher.start(to_head(word.donors.head), list(word.donors.addresses))
        elif body == "left":
            self.group.end(0, "left in good order")
        elif body == "fatal":
            self.group.end(word.fatal.status or 1, word.fatal.reason)
        return None

    def _commit(self, word: pb.WordCommit) -> Outcome:
        assert self._posted is not None
        result = self._result(word.head)
        self.head = to_head(word.head)
        self.witness.committed(word)
        self._round = 0
        attempt = (self._posted[0], self.head.step, self._posted[1])
        self.leaving = word.leaving
        self.asked_to_go_ms = self.life.now_ms
        self.server.before_update()
        kind = "skipped" if word.skip else "applied"
        positions, contributed = dict(word.positions), word.contributed
        if word.skip:
            self.script.recorded.discard()
        else:
            self.script.recorded.write_back(word.total_weight)
            self.group.oracle.shown(self, self.script)
        weight = word.total_weight
        return Outcome(kind, self.head, positions, result, weight, contributed, attempt, word.replaced)

    def _result(self, head: pb.PeerHead) -> tuple[Gradient, ...]:
        """What was reduced: the same contributions in every part."""
        own, parts = self._operation, self.script.works
        ended = own is None or (own.ended and own.error is None)
        assert ended and all(part.has_ended_well() for part in parts), (
            f"{self.name} is told to commit {head} without having its data"
        )
        if own is not None:
            return own.result
        lane = self._posted_lane
        assert lane is not None
        results = {lane.results.get(f"part {index + 1}") for index in range(len(parts))}
        result = results.pop()
        if result is None or results:
            self.group.oracle.fail(
                "P1", f"{self.name} commits {head} with parts of different quorums or groups"
            )
        return result or ()

    def _apply(self, outcome: Outcome) -> Training:
        if outcome.kind == "refused":
            self.group.oracle.refused(self, self._gradient)
            return
        self.positions.update(outcome.positions)
        if self.behind:
            self._positions_since_join.update(outcome.positions)
            if outcome.kind == "applied":
                self._recorded.append(outcome.result)
        elif outcome.kind == "applied":
            content, self._updating = self.content, True
            yield self.world.between(self.world.settings.apply_ms)
            self._updating = False
            if self.content is None or self.content != content:
                self.fetcher.tear()  # a fetch wrote into the tensors that the optimizer just changed
            else:
                self.content = next_content(self.content, outcome.result)
        self.group.oracle.applied(self, outcome)

    def _may_leave(self) -> Generator[object, None, bool]:
        self.leaving = False
        deadline_ms = self.asked_to_go_ms + self.world.settings.timeouts.shutdown_ms
        while self.life.now_ms < deadline_ms:
            if not self._mailbox:
                yield 10
                continue
            word = self._mailbox.popleft()
            if word.WhichOneof("body") == "left":
                return True
            self._handle(word)
            if word.WhichOneof("body") == "configure":
                return False
        return True

    def _leave(self) -> None:
        """``Manager.shutdown``."""
        if self.index == 0:
            self.group.leave_idle()
        self.group.rank_left(self.index)


def _script_of(rank: Rank, life: Life) -> Script | NoScript:
    if not rank.world.settings.operations:
        return NoScript()
    from torchft_plus.testing.script import Script  # torch takes seconds to import, and only scripts need it

    return Script(rank, life)
