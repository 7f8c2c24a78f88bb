"""Waits for the other groups outside the steps, at the Lighthouse's barrier service, and follows the writer's role as it moves."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import xxhash

from lighthouse.common.deadlines import FIRST_WRITER_S, SILENCES, SLOWEST_GROUP, START_S
from lighthouse.common.messages import Head
from lighthouse.common.reservations import Code, Reservation, warning_fields
from lighthouse.core.barrier_service import (
    BARRIER,
    COMPARED,
    FINISHED,
    LEAVING,
    LOADING,
    NO_STEP_LEFT,
    OVERDUE,
    RESUMED,
    SCRIPT_ENDED,
    START,
    WRITER_BARRIER,
    WRITER_SEEN,
    Answer,
    BarrierAction,
)
from lighthouse.core.save_comparison import Agreement, SaveDigests
from lighthouse.core.shared_work import Work
from torchft_plus.core.manager.end import process_end
from torchft_plus.core.manager.job.peers.barrier_client import BarrierClient
from torchft_plus.core.manager.job.peers.writer_role import WriterRole
from torchft_plus.core.manager.settings import Settings, SharedTimeouts
from torchft_plus.core.process import deadlines

logger = logging.getLogger(__name__)

_OTHER_LOADS_S = START_S / 2
"""The wait for the other groups to load their checkpoint, or three times the duration of one's own load if that is less.
Then the group asks for a quorum.
"""
_SHORTEST_POLL_S = 0.005
_LONGEST_POLL_S = 0.25
"""The pause between two questions."""
_BUSY_AFTER_MS = 1_000
_KEPT_SAVES = 64
_LONG_LOAD_S = 5.0
"""After a shorter load, the Lighthouse's own wait for the other groups is enough."""


def key_of_call(name: str, number: int) -> str:
    """Return the barrier service's key for a call. Those with the same name are numbered from 1 after each commit."""
    return f"{xxhash.xxh3_64(name.encode(errors='replace')).hexdigest()} {number}"


class Barriers:
    """One rank's part in barriers and final saves. Only rank 0 talks to the barrier service.

    Callers pass its results on to the other ranks with ``ReplicaGroup.from_leader``. Each report holds the group's whole
    state (``_report_fields``), so a restarted Lighthouse needs no earlier one.

    Args:
        settings, timeouts: this rank's.
        role: the election, which the barrier service's answers update.
        emit: logs an event.
        busy: marks this rank as busy, so that a long wait does not look like a hang.
    """

    def __init__(
        self,
        settings: Settings,
        timeouts: SharedTimeouts,
        role: WriterRole,
        emit: Callable[..., None],
        busy: Callable[[str], AbstractContextManager[object]],
    ) -> None:
        self._settings = settings
        self._timeouts = timeouts
        self._role = role
        self._emit = emit
        self._busy = busy
        self._link = BarrierClient(settings, self._report_failed_start) if settings.group_rank == 0 else None
        """None on the other ranks, and after ``close``."""
        self._head: Head | None = None
        """The head to which the fields below belong, except for ``_writer_is_absent``. See ``_follow_head``."""
        self._calls: Counter[str] = Counter()
        """How many keys ``key_of`` has returned for each name."""
        self._marks: dict[str, str] = {}
        """For each save's key, "reached", "written" or "failed". It also has the service's own keys, like ``FINISHED``."""
        self._digests: dict[str, SaveDigests] = {}
        """For each save's key, the digests of this group's state."""
        self._barrier_count = 0
        """How many barriers the group has reached, or ``SCRIPT_ENDED`` if it reaches no more at this head."""
        self._writer_is_absent = False
        """A barrier before the first step has ended without group 0. The later ones then do not wait for it."""
        self._passed: set[str] = set()
        """The saves that the script has left behind, with any code after them that only the writer runs."""

    @property
    def is_writer_group(self) -> bool:
        """See ``WriterRole``."""
        return self._role.is_writer_group

    @property
    def is_before_first_step(self) -> bool:
        """Whether this rank talks to the barrier service, and its group has neither begun a step nor finished."""
        return self._link is not None and self._role.head is None and FINISHED not in self._marks

    # --- before the first step ------------------------------------------------------------------------------

    def continue_from(self, earlier: Barriers) -> None:
        """Take the place of the object with which this process has passed barriers before it had a Manager."""
        if earlier._link is not None:
            earlier._link.close()
        self._barrier_count = earlier._barrier_count
        self._writer_is_absent = earlier._writer_is_absent
        self.report_presence(wait=False)

    def report_presence(self, wait: bool) -> None:
        """Let the other groups see that this one is alive, and with ``wait`` make sure that they can."""
        if self._link is not None and self._role.holds_state:
            if wait:
                self._link.ask(deadlines.WRITERS_REPORT_S, **self._report_fields())
            else:
                self._link.update(**self._report_fields())

    @contextmanager
    def loading(self) -> Generator[None]:
        """Wrap the load of a checkpoint. Afterwards, wait for the groups that are still loading theirs (rule M31)."""
        if (link := self._link) is None or not self.is_before_first_step:
            yield
            return
        began_s = time.monotonic()
        report = self._report_fields() | {"reached": frozenset([*self._marks, LOADING])}
        # Only a long load is reported.
        timer = threading.Timer(_LONG_LOAD_S, link.update, kwargs=report)
        timer.start()
        try:
            yield
            if LOADING in link.current_report.reached:
                patience_s = min((SLOWEST_GROUP - 1) * (time.monotonic() - began_s), _OTHER_LOADS_S)
                logger.info("waiting up to %.0f s for the groups that are still loading", patience_s)
                self._ask_until(LOADING, time.monotonic() + patience_s, _LONGEST_POLL_S)
        finally:
            timer.cancel()
            timer.join(deadlines.BARRIER_THREAD_S)
            if link.is_open:
                link.update(**self._report_fields())

    def yield_to_holders(self, loaded: Head) -> None:
        """In a first group that has found no step left, leave the output to the groups that have trained, if any live.

        They take it for absent, so they would write the same files.
        """
        if (link := self._link) is None:
            return
        self._marks[NO_STEP_LEFT.format(step=loaded.step)] = "reached"
        question = RESUMED.format(step=loaded.step, quorum_id=loaded.quorum_id)
        answer = link.ask(deadlines.WRITERS_REPORT_S, **self._report_fields(question))
        if answer is not None and answer.verdict is BarrierAction.RELIEVED:
            self._role.writer = answer.awaited[0]
            logger.info("%s leaves the output to the groups that have trained", self._settings.replica_id)
        link.update(**self._report_fields())

    # --- saves and shared work ------------------------------------------------------------------------------

    def key_of(self, name: str) -> str:
        """Return the key of the next save called ``name``. All groups that make the same calls get the same keys."""
        self._follow_head()
        self._calls[name] += 1
        return key_of_call(name, self._calls[name])

    def mark(self, key: str, state: str) -> None:
        """Tell the barrier service that this group has "reached", "written" or "failed" a save. Does not wait."""
        self._follow_head()
        self._marks[key] = state
        if len(self._marks) > _KEPT_SAVES:
            del self._marks[next(iter(self._marks))]
        self.report_presence(wait=False)

    def offer_digests(self, key: str, digests: SaveDigests) -> None:
        """Report this group's digests for a save. Waits for the answer, so that they arrive before its next step does."""
        self._follow_head()
        self._digests[key] = digests
        if len(self._digests) > _KEPT_SAVES:
            del self._digests[next(iter(self._digests))]
        self.report_presence(wait=True)

    def agreement(
        self, key: str, patience_s: float, others_have_gone_on: Callable[[], bool] = lambda: False
    ) -> tuple[Agreement, tuple[str, ...]]:
        """Return how this group's digests for a save compare, and the groups whose digests it has stopped waiting for."""
        link = self._link
        found: tuple[Agreement, tuple[str, ...]] = Agreement.ALONE, ()
        if link is None:
            return found
        began_s = time.monotonic()
        try:
            while True:
                # This is read first, because a group reports its digests before it goes on.
                have_gone_on = others_have_gone_on()
                answer = link.ask(deadlines.WRITERS_REPORT_S, **self._report_fields(COMPARED + key))
                if answer is None:
                    return found
                found = answer.agreement, answer.awaited
                waited_s = time.monotonic() - began_s
                is_only_caller = have_gone_on and answer.agreement is Agreement.ALONE
                if answer.verdict is not BarrierAction.WAIT or is_only_caller or waited_s >= patience_s:
                    return found
                time.sleep(min(max(_SHORTEST_POLL_S, waited_s / 5), _LONGEST_POLL_S))
        finally:
            link.update(**self._report_fields())

    def mark_passed(self, key: str) -> None:
        """Record that a takeover of this save would come too late for the code that follows it in the script."""
        self._passed.add(key)

    def await_save(self, key: str, on_settled: Callable[[], object]) -> BarrierAction:
        """Wait until a final save is complete (CONTINUE), is this group's to WRITE, or has FAILED in all groups.

        ``on_settled`` is called if the barrier service says that the writer has written the save, or has gone on
        without wanting it.
        """
        self._follow_head()
        state = self._marks.setdefault(key, "reached")
        verdict = None if self._role.head is None else self._wait(key, "the final save")
        if verdict is not None:
            if verdict is BarrierAction.CONTINUE and state == "reached":
                # If this group becomes the writer later, nobody may wait for it to write this save.
                del self._marks[key]
                self.report_presence(wait=False)
                on_settled()
            return verdict
        # The barrier service has given no verdict, so each group decides alone, and nobody takes over (rule E2).
        if state == "failed":
            return BarrierAction.FAILED
        if state == "reached" and self._role.is_writer_group:
            return BarrierAction.WRITE
        return BarrierAction.CONTINUE

    def fate_of(self, head: Head, key: str, wait: bool) -> BarrierAction | None:
        """Return whether a save of the earlier ``head`` is complete (CONTINUE), being written (WAIT) or missing (WRITE).

        With ``wait``, a group that is still writing it is waited for. None if the barrier service is silent.
        """
        if (link := self._link) is None:
            return None
        question = self._report_fields() | {"head": head, "writer": "", "waits_for": OVERDUE + key}
        end_s = time.monotonic() + (self._settings.busy_timeout_ms / 1000 if wait else 0)
        patience_s = self._patience_s(BARRIER) if wait else (deadlines.WRITERS_REPORT_S,)
        try:
            while (answer := link.ask(*patience_s, **question)) is not None:
                if answer.verdict is not BarrierAction.WAIT or time.monotonic() >= end_s:
                    return answer.verdict
                time.sleep(_LONGEST_POLL_S)
            return None
        finally:
            link.update(**self._report_fields())

    def report_work(self, work: Work | None) -> Answer | None:
        """Report on a shared computation, and return the answer, if there is one. Pass None to end this group's part."""
        if self._link is None or work is None:
            self.report_presence(wait=False)
            return None
        question: dict[str, Any] = self._report_fields() | {"work": work}
        return self._link.ask(deadlines.WRITERS_REPORT_S, **question)

    # --- barriers -------------------------------------------------------------------------------------------

    def barrier(self, only_writer: bool) -> None:
        """Wait until the writer and the other live groups have reached this barrier.

        Between steps, groups that lack the state make no report. So with ``only_writer``, the writer waits for nobody.
        """
        self._follow_head()
        self._barrier_count += 1
        if only_writer and self._role.is_writer_group:
            self.report_presence(wait=False)
            return
        # Before the first step the writer is group 0 (rule E1). Without an index no group is, and an absent one is
        # waited for only once (rule E4).
        if self._role.head is None and (self._writer_is_absent or not self._role.has_index):
            return
        verdict = self._wait(WRITER_BARRIER if only_writer else BARRIER, "a barrier")
        if verdict is BarrierAction.CONTINUE and self._role.head is None:
            self._marks[WRITER_SEEN] = "reached"
        elif verdict is BarrierAction.NO_WRITER:
            self._writer_is_absent = True
            self._warn(
                "continues past a barrier although the group of index 0, which is the main process before the first"
                " step, is absent: what that group prepares may be missing or out of date",
                reservation=Reservation(
                    Code.BARRIER_SKIPPED, "a group did not wait for what the main process prepares"
                ),
            )

    def count_barrier(self) -> None:
        """Pass a barrier without waiting. The writer thereby releases groups from earlier saves that it has not made."""
        self._follow_head()
        self._barrier_count += 1
        self.report_presence(wait=False)

    def pass_barriers(self) -> None:
        """Tell the barrier service that this group reaches no further barrier before its next commit."""
        self._follow_head()
        self._barrier_count = SCRIPT_ENDED
        self.report_presence(wait=False)

    # --- after leaving the run ------------------------------------------------------------------------------

    def barrier_with_leavers(self, may_be_behind: bool = False) -> bool:
        """After leaving the run, return whether no group trains on. If so, one that has left is the writer afterwards.

        The writer keeps its role if it leaves too. One that hangs or stays loses it only among those that have left.
        A group that ``may_be_behind`` first gives those with a newer state the time to report.
        """
        role = self._role
        role.is_leaving = True
        # The groups that have left report a head of their own (``LEAVING``), at which all counts start over.
        role.term = 0
        self._calls = Counter()
        self._marks = {}
        self._digests = {}
        self._barrier_count = 1
        end_s = time.monotonic() + deadlines.OTHER_LEAVERS_S
        answer = self._ask_until(BARRIER, end_s)
        while may_be_behind and time.monotonic() < end_s:
            if answer is None or answer.verdict is not BarrierAction.CONTINUE:
                break
            time.sleep(_LONGEST_POLL_S / 10)
            answer = self._ask_until(BARRIER, end_s)
        # The writer has not left in time, or nobody can tell, so this group takes the role (rule M10).
        if answer is None or (answer.verdict is BarrierAction.WAIT and role.writer in answer.awaited):
            role.writer = self._settings.replica_id
            role.term += 1
            if answer is not None:  # If several groups do this at once, the barrier service names the first.
                answer = self._ask_until(BARRIER, 0.0)
        role.is_self_appointed = answer is None
        self.report_presence(wait=False)
        return answer is None or answer.verdict is not BarrierAction.RELIEVED

    def is_left_to_leavers(self, key: str) -> bool:
        """Return whether the groups that have left must see to a save of their head. False if the barrier service is silent.

        A group that is writing it, and has not left, is waited for.
        """
        link = self._link
        role = self._role
        if link is None:
            return False
        question = self._report_fields() | {
            "head": role.head,
            "writer": "",
            "term": 0,
            "waits_for": OVERDUE + key,
        }
        end_s = time.monotonic() + self._settings.busy_timeout_ms / 1000
        limit_s = deadlines.OTHER_LEAVERS_S
        still_writing = ""
        try:
            while (answer := link.ask(limit_s, limit_s, **question)) is not None:
                if answer.verdict is BarrierAction.WRITE and still_writing:
                    # It may only have left, and still write in the background. So it gets back the role that it has
                    # lost by leaving late. If it is dead, the role moves on.
                    role.writer = still_writing
                    role.term += 1
                if answer.verdict is not BarrierAction.WAIT or time.monotonic() >= end_s:
                    return answer.verdict is not BarrierAction.CONTINUE
                still_writing = answer.awaited[0]
                among_leavers = self._ask_until(BARRIER, 0.0)
                if among_leavers is not None and among_leavers.verdict is BarrierAction.RELIEVED:
                    break
                time.sleep(_LONGEST_POLL_S)
            return False
        finally:
            link.update(**self._report_fields())

    # --- the end --------------------------------------------------------------------------------------------

    def note_finished(self) -> None:
        """Tell the barrier service that training is over, and wait until the other groups can see that this one is alive."""
        self._follow_head()
        self._marks[FINISHED] = "reached"
        self.report_presence(wait=True)

    def close(self, script_ended: bool) -> None:
        """Stop reporting, once the barrier service has the last marks. Later barriers and saves concern only this group."""
        link = self._link
        if link is not None and link.is_open:
            self._follow_head()
            if script_ended:
                self._barrier_count = SCRIPT_ENDED
            if script_ended and self._role.is_writer_group and self._marks:
                # Otherwise the others would take a writer that has finished for dead.
                link.ask(*self._patience_s(BARRIER), **self._report_fields())
            elif not self._report_failed_start():
                self.report_presence(wait=True)
        self._link = None
        if link is not None:
            link.close()

    def _report_failed_start(self) -> bool:
        """If an error ends the process before its first step, say so, and return True. Later groups then need not wait."""
        failed = self._role.head is None and process_end.unhandled_exception() is not None
        if failed:
            self._marks[START] = "failed"
            self.report_presence(wait=True)
        return failed

    # --- questions to the barrier service -------------------------------------------------------------------

    def _wait(self, what: str, label: str) -> BarrierAction | None:
        """Poll until the verdict on a barrier or a save's key is other than WAIT. Return it, or None if none comes in time."""
        link = self._link
        role = self._role
        timeouts = self._timeouts.current
        if link is None or not role.holds_state:
            return None
        limit_ms = self._settings.busy_timeout_ms
        if role.head is None:  # The barrier service reports an absent writer first.
            limit_ms = max(limit_ms, round(1000 * FIRST_WRITER_S) + timeouts.timeout_ms)
        began_s = time.monotonic()
        has_logged_wait = False
        is_busy = what != WRITER_BARRIER  # The other waits are in a save, or outside training.
        with ExitStack() as stack:
            stack.callback(lambda: link.update(**self._report_fields()))
            while True:
                answer = link.ask(*self._patience_s(what), **self._report_fields(what))
                if answer is None:
                    if not role.is_writer_group:
                        self._warn(f"does not wait for {label}, because the Lighthouse does not answer")
                    return None
                self._adopt(answer)
                if answer.verdict is not BarrierAction.WAIT:
                    return answer.verdict
                waited_ms = 1000 * (time.monotonic() - began_s)
                names = ", ".join(answer.awaited[:8])
                if waited_ms >= limit_ms:
                    self._warn(
                        f"no longer waits for {names} in {label}: raise busy_timeout_ms to wait longer"
                    )
                    return None
                if not is_busy and waited_ms >= _BUSY_AFTER_MS:
                    is_busy = True
                    stack.enter_context(self._busy("waiting for the writer"))
                if not has_logged_wait and waited_ms >= timeouts.shutdown_ms:
                    has_logged_wait = True
                    logger.warning("%s is waiting for %s in %s", self._settings.replica_id, names, label)
                pause_s = waited_ms / 5000  # A fifth of the wait so far.
                time.sleep(min(max(_SHORTEST_POLL_S, pause_s), _LONGEST_POLL_S))

    def _ask_until(self, what: str, end_s: float, pause_s: float = _LONGEST_POLL_S / 10) -> Answer | None:
        """Return the first answer that is not WAIT, or the last before ``end_s``, or None if there is none."""
        assert self._link is not None
        limit_s = deadlines.OTHER_LEAVERS_S
        while (answer := self._link.ask(limit_s, limit_s, **self._report_fields(what))) is not None:
            self._adopt(answer)
            if answer.verdict is not BarrierAction.WAIT or time.monotonic() >= end_s:
                break
            time.sleep(pause_s)
        return answer

    def _patience_s(self, what: str) -> tuple[float, float]:
        """Return how long to wait for a Lighthouse that refuses connections, and for one that is silent."""
        timeouts = self._timeouts.current
        brief_s = deadlines.WRITERS_REPORT_S
        silence_s = SILENCES * timeouts.timeout_ms / 1000
        if self._role.is_writer_group and self._role.is_leaving:
            # At worst another group repeats its save. Those others keep waiting, because they may have to write it.
            silence_s = min(silence_s, deadlines.OTHER_LEAVERS_S)
        if self._role.is_writer_group:
            is_about_to_write = self._marks.get(what) == "reached"
            if is_about_to_write:  # Without the Lighthouse, the writer saves all the same (rule E2).
                return brief_s, brief_s
            return brief_s, silence_s
        if self._role.head is None:
            return FIRST_WRITER_S, FIRST_WRITER_S
        absence_s = max(timeouts.shutdown_ms / 1000, brief_s)
        if what == WRITER_BARRIER:  # Training continues during an outage.
            return absence_s, absence_s
        return absence_s, silence_s

    def _adopt(self, answer: Answer) -> None:
        """Take the writer from an answer, and log a takeover by this group. Before the first step the role cannot move."""
        role = self._role
        if role.head is None or not answer.writer:
            return
        moved = answer.term > role.term
        role.writer = answer.writer
        role.term = answer.term
        if moved and role.is_writer_group and not role.is_leaving:
            logger.warning("%s takes over as the writer from %s", answer.writer, answer.previous)
            # A takeover cannot make up for the script's own code (rule E5).
            is_late = self._link is not None and self._link.current_report.waits_for in self._passed
            complete = answer.complete and not is_late
            self._emit("took_over", step=role.head.step, previous=answer.previous, complete=complete)

    def _follow_head(self) -> None:
        """Forget the saves and barriers of an earlier commit."""
        if self._head != self._role.head:
            self._head = self._role.head
            self._calls = Counter()
            self._marks = {}
            self._digests = {}
            self._barrier_count = 0
            self._passed = set()

    def _report_fields(self, waits_for: str = "") -> dict[str, Any]:
        """Return this group's whole state, as fields of ``BarrierReport``."""
        self._follow_head()
        role = self._role
        marks = self._marks
        head = role.head
        if head and role.is_leaving:
            head = replace(head, digest=LEAVING)
        # Before the first step, only the writer itself names the writer.
        names_writer = head is not None or role.is_writer_group
        return {
            "head": head,
            "committed": role.committed,
            "work": None,
            "writer": role.writer if names_writer else "",
            "term": role.term,
            "members": role.members if waits_for else (),
            "barriers": self._barrier_count,
            "reached": frozenset(marks),
            "written": frozenset(key for key, state in marks.items() if state == "written"),
            "failed": frozenset(key for key, state in marks.items() if state == "failed"),
            "waits_for": waits_for,
            "digests": dict(self._digests),
        }

    def _warn(self, text: str, reservation: Reservation | None = None) -> None:
        logger.warning("%s %s", self._settings.replica_id, text)
        self._emit("warning", **warning_fields(f"{self._settings.replica_id} {text}", reservation))
