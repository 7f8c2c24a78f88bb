"""Synchronizes a job's groups outside their steps: barriers, shared work, and who writes a save (E1-E4, E10). Pure.

Groups have no quorum before the first step and after the last one. There each group reports its whole state, and the
reply says whether it should wait, continue or write. The service stores nothing on disk: after a restart of the
Lighthouse, the reports restore it.

The service is outside the step protocol. An open stream counts as alive, because a serializer may hold the GIL for a
whole file. While the Lighthouse is down, the writer saves without it, and nobody takes over.

During training, the service tells a new writer which saves of the previous step are missing.
"""

from __future__ import annotations

import re
from collections import OrderedDict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from lighthouse.common.deadlines import FIRST_WRITER_S, SILENCES
from lighthouse.common.messages import Head, Process
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.interface import JobView
from lighthouse.core.save_comparison import Agreement, SaveDigests, agreement_of
from lighthouse.core.shared_work import Result, SharedWork, Work
from lighthouse.core.storage_reports import STORAGE_ANSWERS, STORAGE_SILENT, StorageReports

BARRIER = "barrier"
WRITER_BARRIER = "writer"
"""Values of ``BarrierReport.waits_for``: a barrier of all groups, and one that waits only for the writer."""
OVERDUE = "overdue "
"""Precedes a save in ``waits_for``: the next step has made this group the writer, and it asks if the save is missing."""
COMPARED = "compared "
"""Precedes a save in ``waits_for``: the group asks how its state compares with the others'."""
RESUMED = "resumed {step} {quorum_id}"
"""A value of ``waits_for``: the group has loaded this head, finds no step left, and asks who else holds that step."""
_RESUMED = re.compile(RESUMED.format(step=r"(\d{1,20})", quorum_id=r"(\d{1,20})"))
RAISED = "raised"
WHO_HAS_RAISED = "who has raised"
"""Values of ``waits_for`` in the single report of any rank, which is not its group's state (rule E11).

The first says that an exception ends the group at ``head``. The answer to both is FAILED if a group has said so, and its
``awaited`` has the live groups that have not, and may hold that head. A process that has raised on a batch describes that in
``reached``. The answer's ``results`` have one such line for each process at that step, with its replica_id in front.
"""
FINISHED = "finished"
"""In ``BarrierReport.reached``: the group has finished training, so a launcher starts no further process."""
NO_STEP_LEFT = "no step left after {step}"
"""In ``BarrierReport.reached``: the first group has resumed from this step, and has come to a last save."""
_NO_STEP_LEFT = re.compile(NO_STEP_LEFT.format(step=r"(\d{1,20})"))
WRITER_SEEN = "writer seen"
"""In ``BarrierReport.reached``: the group has passed a barrier before its first step, so the writer has started."""
LOADING = "loading"
"""In ``BarrierReport.reached``: the group is loading a checkpoint. As ``waits_for``: it waits for such groups."""
START = "start"
"""In ``BarrierReport.failed``: the process is exiting with an error before its first step."""
LEAVING = "leaving"
"""The digest of ``BarrierReport.head`` once the group has left the run. Such groups elect a writer among themselves."""
SCRIPT_ENDED = 2**62
"""The value of ``BarrierReport.barriers`` of a group that makes no further calls."""
REPORT_EVERY_MS = 1_000
MIN_ABSENCE_MS = 2_000
"""A group has at least this long to reconnect."""
_KEPT_HEADS = 8
_KEPT_WORK = 256


class BarrierAction(StrEnum):
    """What a group should do about the barrier or save for which it waits."""

    WAIT = "wait"
    CONTINUE = "continue"
    WRITE = "write"
    FAILED = "failed"
    """Every group that could write the save has failed."""
    RELIEVED = "relieved"
    """For a group that has left: others have taken further steps, so its state is not needed.

    For one that has ``RESUMED``: the groups in ``awaited`` hold that state, and write the output.

    For one that reports ``STORAGE_SILENT``: it must end.
    """
    NO_WRITER = "no writer"
    """Before the first step, the writer has not appeared in time, or will not be started again."""


@dataclass(frozen=True, slots=True)
class BarrierReport:
    """The state of one group. Only groups that hold the state of ``head`` report it."""

    process: Process
    head: Head | None = None
    """The group's last commit, or None before its first step. It waits only for groups with the same head."""
    committed: bool = False
    """This process committed ``head`` itself, instead of loading or fetching it."""
    writer: str = ""
    """The writer, as far as the group knows. Before the first step, only the writer itself names one."""
    term: int = 0
    """How often the role has moved since ``head``. The report with the highest term names the writer."""
    members: tuple[str, ...] = ()
    """The groups of the last quorum."""
    barriers: int = 0
    """How many barriers the group has reached since ``head``."""
    reached: frozenset[str] = frozenset()
    """The saves that the group has reached. Invariant: it includes ``written`` and ``failed``."""
    written: frozenset[str] = frozenset()
    failed: frozenset[str] = frozenset()
    waits_for: str = ""
    """A barrier, one of ``reached``, or empty."""
    work: Work | None = None
    """The computation that the group shares with the others right now. It then waits for nothing else."""
    digests: Mapping[str, SaveDigests] = field(default_factory=dict[str, SaveDigests])
    """Those of the group's state, for each save that it has been asked for."""

    @property
    def finished_step(self) -> int | None:
        """The step whose output the group may write, if it has finished training or has found no step left."""
        if self.head is not None:
            return self.head.step if FINISHED in self.reached else None
        marks = filter(None, map(_NO_STEP_LEFT.fullmatch, self.reached if self.writer else ()))
        return max((int(mark[1]) for mark in marks), default=None)


@dataclass(frozen=True, slots=True)
class Answer:
    """The reply to a ``BarrierReport``."""

    verdict: BarrierAction
    writer: str = ""
    term: int = 0
    previous: str = ""
    """The writer of the term before."""
    complete: bool = True
    """Every earlier writer had reached the call in which it was replaced."""
    awaited: tuple[str, ...] = ()
    part: int | None = None
    """The part of ``BarrierReport.work`` to compute now."""
    results: dict[int, Result] = field(default_factory=dict[int, Result])
    """Those of all groups for ``BarrierReport.work``."""
    agreement: Agreement = Agreement.ALONE
    """For a ``COMPARED`` save, by the digests so far. The verdict is WAIT while those of ``awaited`` could change it."""


_Decision = tuple[BarrierAction, tuple[str, ...]]
"""The values for ``Answer.verdict`` and ``Answer.awaited``."""


@dataclass(slots=True)
class _GroupsAtHead:
    """The groups at one head."""

    # The group that writes this head's saves, or empty while no report has named one.
    writer: str = ""
    # How often the role has moved. A takeover raises it, and so does a report with a higher term.
    term: int = 0
    # The writer before the last takeover.
    previous: str = ""
    # False once any takeover was incomplete (rule E5).
    complete: bool = True
    # The newest report of each group, kept after the group has gone.
    reports: dict[str, BarrierReport] = field(default_factory=dict[str, BarrierReport])
    # The saves that any group has reported as written. It only grows.
    written: set[str] = field(default_factory=set[str])
    # When each awaited group was first found absent. Its next report removes the entry.
    absent_since_ms: dict[str, int] = field(default_factory=dict[str, int])
    # By key and number of parts.
    work: dict[tuple[str, int], SharedWork] = field(default_factory=dict[tuple[str, int], SharedWork])


@dataclass(slots=True)
class _Connection:
    stream: object
    report: BarrierReport
    heard_ms: int


def is_first_group(replica_id: str) -> bool:
    """Return whether this is the group of index 0, which is the writer before the first step."""
    return re.search(r"(?<!\d)0+$", replica_id) is not None


class BarrierService:
    """The barriers of one job. ``timeouts`` are the Lighthouse's."""

    def __init__(self, timeouts: Timeouts) -> None:
        self._timeouts = timeouts
        # A group whose stream is open counts as alive until it has been silent for this long.
        self._silence_ms = SILENCES * max(timeouts.timeout_ms, MIN_ABSENCE_MS)
        # By replica_id, the open stream that has reported last, with that report.
        self._connections: dict[str, _Connection] = {}
        # The ``_KEPT_HEADS`` heads that were reported last, oldest first. None stands for the time before the first
        # step.
        self._by_head: OrderedDict[Head | None, _GroupsAtHead] = OrderedDict()
        # The last report of a writer that has failed before its first step, and its time. None once it has
        # restarted.
        self._failed_writer: tuple[BarrierReport, int] | None = None
        # Before the first step: the barriers that the writer has reached, for each process that was there to see
        # it.
        self._released: dict[Process, int] = {}
        # The earliest time for ``_release_late_groups``. It visits all groups, so it does not follow every report.
        self._next_release_ms = 0
        # Whether a process of the group of index 0 has reported before its first step, or has exited. A report with
        # ``WRITER_SEEN`` restores it after a restart of the Lighthouse.
        self._writer_has_started = False
        # The processes that were connected when the launcher last said that it does not start that group again.
        self._without_writer: set[Process] = set()
        # By replica_id, the last process that has reported ``RAISED``, with its head.
        self._raised: dict[str, tuple[Process | None, Head]] = {}
        # The last processes that have raised on a batch: the step of the head, the replica_id, the process and its report.
        self._failed_batches: deque[tuple[int, str, Process | None, str]] = deque(maxlen=_KEPT_WORK)
        self._storage = StorageReports()

    # --- events ---------------------------------------------------------------------------------------------

    def report(self, stream: object, report: BarrierReport, now_ms: int) -> None:
        """Record a report that arrived on ``stream``, which identifies the connection."""
        if report.waits_for in (RAISED, WHO_HAS_RAISED, STORAGE_ANSWERS, STORAGE_SILENT):
            return
        name = report.process.replica_id
        at_head = self._by_head.get(report.head)
        if at_head is None or self._belongs_to_earlier_run(at_head, report):
            at_head = _GroupsAtHead()
            self._by_head[report.head] = at_head
        self._by_head.move_to_end(report.head)
        if len(self._by_head) > _KEPT_HEADS:
            self._by_head.popitem(last=False)
        self._connections[name] = _Connection(stream, report, now_ms)
        at_head.reports[name] = report
        if report.head is None and report.writer:  # Before the first step, only the writer names one.
            self._writer_has_started = True
            self._failed_writer = (report, now_ms) if START in report.failed else None
            self._released = {other.report.process: report.barriers for other in self._connections.values()}
        has_finished = report.head is not None and FINISHED in report.reached
        if has_finished and now_ms >= self._next_release_ms:
            self._next_release_ms = now_ms + REPORT_EVERY_MS
            self._release_late_groups(at_head)
        self._writer_has_started |= WRITER_SEEN in report.reached
        at_head.written |= report.written
        at_head.absent_since_ms.pop(name, None)
        if report.term > at_head.term or not at_head.writer:
            at_head.writer = report.writer
            at_head.term = report.term

    def closed(self, stream: object) -> None:
        """Record that a stream has ended."""
        self._connections = {
            name: connection
            for name, connection in self._connections.items()
            if connection.stream is not stream
        }

    def exited(self, process: Process) -> None:
        """Record that a process is dead, although its stream may look open. An empty incarnation matches any."""
        self._writer_has_started |= is_first_group(process.replica_id)
        connection = self._connections.get(process.replica_id)
        if connection is not None and process.incarnation in ("", connection.report.process.incarnation):
            del self._connections[process.replica_id]

    def groups_ended(self, names: Iterable[str]) -> None:
        """Record which groups the launcher does not start again. It repeats this about once a second.

        It applies only to the processes that are connected now, because a later one may belong to another launch.
        """
        self._without_writer = set()
        if any(map(is_first_group, names)):
            self._without_writer = {connection.report.process for connection in self._connections.values()}

    def _belongs_to_earlier_run(self, at_head: _GroupsAtHead, report: BarrierReport) -> bool:
        """Whether ``at_head`` is left over from a run before that of ``report``.

        A job that is launched again from its last checkpoint has the same head, and must write its output again.
        """
        known = at_head.reports.get(report.process.replica_id)
        if report.committed or (known is not None and known.process == report.process):
            return False
        return not any(connection.report.head == report.head for connection in self._connections.values())

    def _release_late_groups(self, ended: _GroupsAtHead) -> None:
        """Release the other groups from all barriers before the first step, because one has finished training.

        The writer must have passed these barriers.
        """
        # The new process of a group that has finished too belongs to another launch.
        finished = {name for name, report in ended.reports.items() if FINISHED in report.reached}
        self._released = {
            connection.report.process: SCRIPT_ENDED
            for name, connection in self._connections.items()
            if name not in finished
        }

    # --- answers --------------------------------------------------------------------------------------------

    def answer(self, report: BarrierReport, view: JobView | None, now_ms: int) -> Answer:
        """Decide on a report that ``report`` has just recorded. ``view`` is the job's, and is needed only if it waits."""
        if report.waits_for in (RAISED, WHO_HAS_RAISED):
            return self._after_exception(report, report.head or Head(), view)
        if report.waits_for in (STORAGE_ANSWERS, STORAGE_SILENT):
            return Answer(self._about_storage(report, report.head or Head(), now_ms))
        at_head = self._by_head[report.head]
        if report.work is not None:
            return self._assign_part(at_head, report, report.work, now_ms)
        if report.head is not None and report.waits_for.startswith(COMPARED):
            return self._compare(at_head, report, report.head, view, now_ms)
        verdict, awaited = self._decide(at_head, report, view, now_ms)
        return Answer(verdict, at_head.writer, at_head.term, at_head.previous, at_head.complete, awaited)

    def _after_exception(self, report: BarrierReport, head: Head, view: JobView | None) -> Answer:
        """Record and answer in one go, so that of several groups that raise, exactly the last finds no other."""
        # Only rank 0 of a group knows its incarnation.
        processes = {peer.process.replica_id: peer.process for peer in (view.peers if view else ())}
        if report.waits_for == RAISED:
            name = report.process.replica_id
            self._raised[name] = (processes.get(name), head)
            if len(self._raised) > _KEPT_WORK:
                del self._raised[next(iter(self._raised))]
            if report.reached:
                self._note_failed_batch(head.step, name, processes.get(name), min(report.reached))
        ending = {process for process, _ in self._raised.values()}
        others = tuple(name for name in _training_steps(view, head) if processes[name] not in ending)
        has_raised = any(at == head for _, at in self._raised.values())
        lines = [f"{name} {batch}" for step, name, _, batch in self._failed_batches if step == head.step]
        verdict = BarrierAction.FAILED if has_raised else BarrierAction.CONTINUE
        return Answer(verdict, awaited=others, results=dict[int, Result](enumerate(lines)))

    def _note_failed_batch(self, step: int, name: str, process: Process | None, batch: str) -> None:
        """Keep the first report of a group's ranks. A later one may arrive when its process is no longer known."""
        earlier = [one for at, group, one, _ in self._failed_batches if (at, group) == (step, name)]
        if not earlier or process not in (None, *earlier):
            self._failed_batches.append((step, name, process, batch))

    def _about_storage(self, report: BarrierReport, head: Head, now_ms: int) -> BarrierAction:
        """Relieve a group with silent storage if another could write the state, or has done so as the writer (rule E12)."""
        name = report.process.replica_id
        if report.waits_for == STORAGE_ANSWERS:
            self._storage.answered(name, head, report.barriers, now_ms)
            return BarrierAction.CONTINUE
        at_head = self._by_head.get(replace(head, digest=LEAVING)) or self._by_head.get(head)
        writer = None if at_head is None or at_head.writer == name else at_head.reports.get(at_head.writer)
        is_written = writer is not None and bool(writer.written) and not _is_saving(writer)
        # The writer may yet fail a further save, so a brief stall must not end the others.
        is_written &= report.barriers >= self._timeouts.timeout_ms
        is_relieved = self._storage.relieves(name, head, report.barriers, now_ms)
        return BarrierAction.RELIEVED if is_relieved or is_written else BarrierAction.CONTINUE

    def _assign_part(self, at_head: _GroupsAtHead, report: BarrierReport, work: Work, now_ms: int) -> Answer:
        """Collect the group's results for ``work``, and give it the next part to compute."""
        shared = at_head.work.setdefault((work.key, work.parts), SharedWork(work.parts, now_ms))
        if len(at_head.work) > _KEPT_WORK:
            del at_head.work[next(iter(at_head.work))]
        working: list[str] = []
        for name, connection in self._connections.items():
            other = connection.report
            if other.head == report.head and other.work is not None and other.work.key == work.key:
                working.append(name)
        part = shared.deal(report.process.replica_id, work.results, working, now_ms)
        verdict = BarrierAction.CONTINUE if shared.is_complete else BarrierAction.WAIT
        return Answer(verdict, part=part, results=dict(shared.results))

    def _compare(
        self, at_head: _GroupsAtHead, report: BarrierReport, head: Head, view: JobView | None, now_ms: int
    ) -> Answer:
        """Compare the group's state at a save with those of the others, and name those that may yet report (rule E10)."""
        key = report.waits_for.removeprefix(COMPARED)
        digests = {
            name: other.digests[key] for name, other in at_head.reports.items() if key in other.digests
        }
        own = digests.pop(report.process.replica_id, None)
        if own is None:
            return Answer(BarrierAction.CONTINUE)
        agreement = agreement_of(own, digests.values())
        if agreement.is_final:
            return Answer(BarrierAction.CONTINUE, agreement=agreement)
        verdict, awaited = _wait_for(
            tuple(
                name
                for name in self._live_holders(at_head, head, view, now_ms)
                if name not in at_head.reports or _may_yet_reach(at_head.reports[name], key, report)
            )
        )
        return Answer(verdict, awaited=awaited, agreement=agreement)

    def _live_holders(
        self, at_head: _GroupsAtHead, head: Head, view: JobView | None, now_ms: int
    ) -> list[str]:
        """Return the groups that can be expected at a save of ``head``. Leavers expect only those that have left."""
        has_left = head.digest == LEAVING
        paused = self._paused(now_ms)
        ended = [
            name
            for name, other in at_head.reports.items()
            if (has_left or FINISHED in other.reached)
            and self._is_reporting(at_head, name, now_ms)
            and name not in paused
        ]
        if has_left:
            return ended
        leavers = {
            name
            for name, connection in self._connections.items()
            if connection.report.head is not None and connection.report.head.digest == LEAVING
        }
        training = [name for name, step in _training_steps(view, head).items() if step <= head.step]
        return [name for name in dict.fromkeys((*training, *ended)) if name not in leavers]

    def _decide(
        self, at_head: _GroupsAtHead, report: BarrierReport, view: JobView | None, now_ms: int
    ) -> _Decision:
        """Choose the rule for what the group waits for. The decision may make that group the writer."""
        if not report.waits_for:
            return BarrierAction.CONTINUE, ()
        if resumed := _RESUMED.fullmatch(report.waits_for):
            step, quorum_id = map(int, resumed.groups())
            holders = self._holders(Head(step, quorum_id), view, now_ms)
            # The quorum may not have lost the asking group's earlier process yet.
            others = tuple(name for name in holders if name != report.process.replica_id)
            return (BarrierAction.RELIEVED if others else BarrierAction.CONTINUE), others
        if report.head is None:
            return self._before_first_step(at_head, report, view, now_ms)
        if report.waits_for.startswith(OVERDUE):
            return self._at_overdue_save(at_head, report.waits_for.removeprefix(OVERDUE), view, now_ms)
        if resumed_writers := self._resumed_writers(report, now_ms):
            return BarrierAction.WAIT, resumed_writers
        return self._after_step(at_head, report, report.head, view, now_ms)

    def _holders(self, head: Head, view: JobView | None, now_ms: int) -> tuple[str, ...]:
        """Return the live groups that hold ``head``'s step, before or after their Manager's shutdown.

        They may have fetched it, or trained it again after a total loss.
        """
        reporting: list[str] = []
        for name, connection in self._connections.items():
            own = connection.report.head
            holds_step = own is not None and own.step == head.step and own.digest != LEAVING
            if holds_step and self._is_heard(name, now_ms):
                reporting.append(name)
        quorum = None if view is None else view.quorum
        members = set() if quorum is None else {member.process.replica_id for member in quorum.members}
        training = [name for name in _training_steps(view, head) if name in members]
        return tuple(dict.fromkeys((*reporting, *training)))

    def _before_first_step(
        self, at_head: _GroupsAtHead, report: BarrierReport, view: JobView | None, now_ms: int
    ) -> _Decision:
        """Decide on a barrier before the first step, which waits for the writer and the groups that have started.

        The writer's role cannot move here, because the others have skipped its work (rule E4).
        """
        # A group that has reached its first step has passed all these barriers, and so has the writer.
        if view is not None and any(peer.connected and peer.state != "lost" for peer in view.peers):
            return BarrierAction.CONTINUE, ()
        starting = {
            name: connection.report
            for name, connection in self._connections.items()
            if connection.report.head is None and self._is_heard(name, now_ms)
        }
        if report.waits_for == LOADING:
            loading = tuple(name for name, other in starting.items() if LOADING in other.reached)
            return _wait_for(loading)
        if at_head.writer not in starting and not self._writer_has_passed(report, now_ms):
            since_ms = at_head.absent_since_ms.setdefault(at_head.writer, now_ms)
            # A group that has failed, or was removed from a running job, may never start again.
            is_expected = self._failed_writer is None and (view is None or view.quorum is None)
            if self._writer_has_started and FINISHED in report.reached:
                is_expected = False
            limit_ms = round(1000 * FIRST_WRITER_S) if is_expected else self._timeouts.timeout_ms
            is_overdue = now_ms - since_ms >= limit_ms
            has_ended = report.process in self._without_writer
            verdict = BarrierAction.NO_WRITER if is_overdue or has_ended else BarrierAction.WAIT
            return verdict, (at_head.writer or "the writer",)
        return _wait_for(tuple(name for name, other in starting.items() if other.barriers < report.barriers))

    def _writer_has_passed(self, report: BarrierReport, now_ms: int) -> bool:
        """Whether an absent writer had reached the barrier of ``report`` in this launch, so that what it prepares exists."""
        if self._released.get(report.process, -1) >= report.barriers:
            return True
        if self._failed_writer is None:
            return False
        failed, at_ms = self._failed_writer
        return failed.barriers >= report.barriers and now_ms - at_ms < self._timeouts.timeout_ms

    def _at_overdue_save(
        self, at_head: _GroupsAtHead, key: str, view: JobView | None, now_ms: int
    ) -> _Decision:
        """Decide whether a new writer must make up for the save ``key``. The quorum has already chosen who asks.

        It must, unless the save is complete or another group is writing it.
        """
        if key in at_head.written:
            return BarrierAction.CONTINUE, ()
        # Rank 0 of a group that has lost another rank may keep its stream open for a while.
        peers = () if view is None else view.peers
        healthy = {peer.process for peer in peers if peer.connected and peer.state != "lost"}
        paused = self._paused(now_ms)
        writing = tuple(
            name
            for name, connection in self._connections.items()
            if connection.report is at_head.reports.get(name)
            and key in connection.report.reached - connection.report.failed
            and (connection.report.process in healthy or name in paused)
        )
        return (BarrierAction.WAIT if writing else BarrierAction.WRITE), writing

    def _resumed_writers(self, waiting: BarrierReport, now_ms: int) -> tuple[str, ...]:
        """Return the first group if it writes the output from the last checkpoint, unaware that ``waiting`` holds the state."""
        if waiting.waits_for == WRITER_BARRIER or waiting.head is None or waiting.head.digest == LEAVING:
            return ()
        return tuple(
            name
            for name, connection in self._connections.items()
            if connection.report.head is None
            and connection.report.finished_step == waiting.head.step
            and self._is_heard(name, now_ms)
        )

    def _after_step(
        self, at_head: _GroupsAtHead, report: BarrierReport, head: Head, view: JobView | None, now_ms: int
    ) -> _Decision:
        """Decide on a barrier or a save that follows the commit of ``head`` (rules E2-E4)."""
        has_left = head.digest == LEAVING
        if has_left and self._is_overtaken(head, now_ms):
            return BarrierAction.RELIEVED, ()
        training = _training_steps(view, head)
        if self._run_continues(head, training):
            return (BarrierAction.RELIEVED if has_left else BarrierAction.CONTINUE), ()
        paused = self._paused(now_ms)
        if report.waits_for == WRITER_BARRIER and view is not None:
            # Training must not wait for a group that the quorum has lost. A pause of all groups loses none.
            paused &= {peer.process.replica_id for peer in view.peers if peer.state != "lost"}
        alive = training.keys() | paused
        names = dict.fromkeys((at_head.writer, *report.members, *at_head.reports))
        present = [name for name in names if self._is_present(at_head, name, alive, now_ms)]
        if report.waits_for in (BARRIER, WRITER_BARRIER):
            return _at_barrier(at_head, report, present)
        return _at_save(at_head, report, present)

    def _is_overtaken(self, head: Head, now_ms: int) -> bool:
        """Whether groups have left with a later state of the same run, and have saved it or can still do so."""
        for other, at_head in self._by_head.items():
            if other is None or other.digest != LEAVING:
                continue
            # After a total loss, the later steps of an earlier quorum are no longer the run's.
            if other.step <= head.step or other.quorum_id < head.quorum_id:
                continue
            able = (name for name, report in at_head.reports.items() if not report.failed)
            if at_head.written or any(self._is_reporting(at_head, name, now_ms) for name in able):
                return True
        return False

    def _run_continues(self, head: Head, training: Mapping[str, int]) -> bool:
        """Whether others have taken further steps, so that the asking group merely leaves early."""
        return any(step > head.step for step in training.values())

    # --- presence (rule E3) ---------------------------------------------------------------------------------

    def _is_present(self, at_head: _GroupsAtHead, name: str, alive: set[str], now_ms: int) -> bool:
        """Whether a group that holds the state is alive, or has been absent too briefly to tell."""
        if self._is_reporting(at_head, name, now_ms) or name in alive:
            at_head.absent_since_ms.pop(name, None)
            return True
        since_ms = at_head.absent_since_ms.setdefault(name, now_ms)
        return now_ms - since_ms < max(self._timeouts.heartbeat_timeout_ms, MIN_ABSENCE_MS)

    def _is_reporting(self, at_head: _GroupsAtHead, name: str, now_ms: int) -> bool:
        """Whether the group is alive, and its newest report is for this head."""
        connection = self._connections.get(name)
        is_here = connection is not None and connection.report is at_head.reports.get(name)
        return is_here and self._is_heard(name, now_ms)

    def _is_heard(self, name: str, now_ms: int) -> bool:
        connection = self._connections.get(name)
        return connection is not None and now_ms - connection.heard_ms < self._silence_ms

    def _paused(self, now_ms: int) -> set[str]:
        """Return the groups whose stream is open but silent. They may not have reported their last commit yet."""
        return {
            name
            for name, connection in self._connections.items()
            if MIN_ABSENCE_MS <= now_ms - connection.heard_ms < self._silence_ms
        }


def _training_steps(view: JobView | None, head: Head) -> dict[str, int]:
    """Return the step of each connected group that may hold ``head``. A restarted one that is behind does not."""
    if view is None:
        return {}
    quorum = view.quorum
    members = () if quorum is None else quorum.members
    committed_head = quorum is not None and quorum.id == head.quorum_id
    continues_head = quorum is not None and quorum.base.step >= head.step
    holders = {
        member.process for member in members if committed_head or (member.contributor and continues_head)
    }
    # A joiner's position is that of its request, so it may look in sync.
    joiners = {member.process for member in members} - holders
    return {
        peer.process.replica_id: peer.position.progress.step
        for peer in view.peers
        if peer.connected
        and peer.state != "lost"
        and peer.position is not None
        and peer.process not in joiners
        and (peer.process in holders or (peer.position.in_sync and peer.position.progress.step >= head.step))
    }


def _wait_for(awaited: tuple[str, ...]) -> _Decision:
    """Return the decision to wait for ``awaited``, or to continue if it is empty."""
    return (BarrierAction.WAIT if awaited else BarrierAction.CONTINUE), awaited


def _barriers_reached(at_head: _GroupsAtHead, name: str) -> int:
    return at_head.reports[name].barriers if name in at_head.reports else 0


def _is_saving(report: BarrierReport) -> bool:
    unfinished = report.reached - report.written - report.failed - {FINISHED}
    return bool(unfinished) and report.waits_for not in (BARRIER, WRITER_BARRIER)


def _may_yet_reach(other: BarrierReport, key: str, asking: BarrierReport) -> bool:
    """Whether a group that has no digest for the save ``key`` is behind the asking one, and not past that call."""
    waits_for = other.waits_for.removeprefix(COMPARED)
    is_in_other_save = waits_for not in ("", BARRIER, WRITER_BARRIER, *asking.reached, *asking.digests)
    return not (key in other.digests or other.barriers > asking.barriers or is_in_other_save)


def _take_over(at_head: _GroupsAtHead, name: str, complete: bool) -> None:
    at_head.previous = at_head.writer
    at_head.writer = name
    at_head.term += 1
    at_head.complete &= complete


def _at_barrier(at_head: _GroupsAtHead, report: BarrierReport, present: list[str]) -> _Decision:
    """Decide on a barrier after a step. The asking group takes over from an absent writer (rule E4)."""
    # A writer that has passed the barrier may have finished its script.
    if at_head.writer not in present and _barriers_reached(at_head, at_head.writer) < report.barriers:
        _take_over(at_head, report.process.replica_id, complete=False)
    if report.waits_for == WRITER_BARRIER:
        present = [at_head.writer]
    return _wait_for(tuple(name for name in present if _barriers_reached(at_head, name) < report.barriers))


def _at_save(at_head: _GroupsAtHead, report: BarrierReport, present: list[str]) -> _Decision:
    """Decide on a save. The asking group takes over if the writer is absent or has failed (rule E2)."""
    name = report.process.replica_id
    key = report.waits_for
    writer = at_head.writer
    if key in at_head.written:
        return BarrierAction.CONTINUE, ()

    def may_write(group: str) -> bool:
        other = at_head.reports.get(group)
        if other is None:
            return True
        # A group in a later barrier has not made this call, and waits for the asking one.
        return key not in other.failed and (key in other.reached or other.barriers <= report.barriers)

    candidates = tuple(filter(may_write, present))
    if writer in candidates:
        return (BarrierAction.WRITE, ()) if writer == name else (BarrierAction.WAIT, (writer,))
    reached = writer in at_head.reports and key in at_head.reports[writer].reached
    if name not in candidates:
        return (BarrierAction.WAIT if candidates else BarrierAction.FAILED), candidates
    # A restarted writer that has joined after the last step has skipped that step's saves, whether wanted or not.
    is_late = writer in at_head.reports and report.committed and not at_head.reports[writer].committed
    if not (reached or is_late) and _barriers_reached(at_head, writer) > report.barriers:
        return BarrierAction.CONTINUE, ()  # The writer has passed this point without saving (rule E2).
    if is_late and writer in present and _is_saving(at_head.reports[writer]):
        return BarrierAction.WAIT, (writer,)
    _take_over(at_head, name, complete=reached)
    return BarrierAction.WRITE, ()
