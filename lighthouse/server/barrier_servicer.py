"""The ``Board`` call: validates the groups' reports, and answers each from its job's ``BarrierService``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict

import grpc

from lighthouse.common import wire
from lighthouse.common.messages import Head, Process
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.barrier_service import LEAVING, BarrierReport, BarrierService
from lighthouse.core.interface import FinishingGroupDisconnected, FinishingGroupHeard, JobView
from lighthouse.core.save_comparison import SaveDigests
from lighthouse.core.shared_work import Result, Work, result_fields
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.server.guard import Context


class BarrierServicer:
    """Serves one ``BarrierService`` for each job.

    Args:
        timeouts: The Lighthouse's timeouts.
        now_ms: The Lighthouse's clock.
        view: Returns the view of a job, or None if no group of it has connected.
        may_answer: Waits until this Lighthouse may answer. Raises ValueError if it stops meanwhile.
        tell_core: Passes an event to a job's quorum core, if there is one.
    """

    def __init__(
        self,
        timeouts: Timeouts,
        now_ms: Callable[[], int],
        view: Callable[[str], JobView | None],
        may_answer: Callable[[], Awaitable[None]],
        tell_core: Callable[[str, FinishingGroupHeard | FinishingGroupDisconnected], None],
    ) -> None:
        self._timeouts = timeouts
        self._now_ms = now_ms
        self._view = view
        self._may_answer = may_answer
        self._tell_core = tell_core
        self._services: dict[str, BarrierService] = {}

    async def call(self, _requests: object, context: Context) -> None:
        """Handle one stream."""
        stream = object()
        used = set[BarrierService]()
        finishing_groups = set[tuple[str, Process]]()
        try:
            while isinstance(data := await context.read(), bytes):
                try:
                    request = pb.BoardRequest.FromString(data)
                    job_id = wire.job_id_in(request.job_id)
                    report = _parse_report(request)
                except (wire.DecodeError, ValueError) as error:
                    return await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
                try:
                    await self._may_answer()
                except ValueError as error:
                    return await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
                barrier_service = self._services.setdefault(job_id, BarrierService(self._timeouts))
                used.add(barrier_service)
                barrier_service.report(stream, report, self._now_ms())
                if (step := report.finished_step) is not None:
                    finishing_groups.add((job_id, report.process))
                    self._tell_core(job_id, FinishingGroupHeard(report.process, step))
                view = self._view(job_id) if report.waits_for else None
                answer = barrier_service.answer(report, view, self._now_ms())
                reply = pb.BoardReply(**asdict(answer) | result_fields(answer.results))
                await context.write(reply.SerializeToString())
        finally:
            for barrier_service in used:
                barrier_service.closed(stream)
            for job_id, process in finishing_groups:
                self._tell_core(job_id, FinishingGroupDisconnected(process))
        return None

    def exited(self, job_id: str, process: Process) -> None:
        """Record that a launcher has seen ``process`` exit."""
        if job_id in self._services:
            self._services[job_id].exited(process)

    def groups_ended(self, job_id: str, names: Sequence[str]) -> None:
        """Record which groups the job's launcher does not start again."""
        if job_id in self._services:
            self._services[job_id].groups_ended(names)


def _parse_report(request: pb.BoardRequest) -> BarrierReport:
    head = Head(
        wire.number_in(request.head.step, "head.step"),
        wire.number_in(request.head.quorum_id, "head.quorum_id"),
        LEAVING if request.leaving else "",
    )
    return BarrierReport(
        process=wire.process_in(request.process),
        head=head if request.HasField("head") else None,
        committed=request.committed,
        writer=wire.name_in(request.writer, "writer") if request.writer else "",
        term=wire.number_in(request.term, "term"),
        members=_names(request.members, "members"),
        barriers=wire.number_in(request.barriers, "barriers"),
        reached=frozenset(_names(request.reached, "reached")),
        written=frozenset(_names(request.written, "written")),
        failed=frozenset(_names(request.failed, "failed")),
        waits_for=wire.name_in(request.waits_for, "waits_for") if request.waits_for else "",
        work=_work(request) if request.work else None,
        digests=_digests(request),
    )


def _work(request: pb.BoardRequest) -> Work:
    results: dict[int, Result] = {**request.results, **request.texts}
    if not 0 < request.parts <= wire.MAX_MEMBERS or any(part >= request.parts for part in results):
        raise wire.WireError(f"parts must be from 1 to {wire.MAX_MEMBERS}, and results may name only these")
    return Work(wire.name_in(request.work, "work"), request.parts, results)


def _digests(request: pb.BoardRequest) -> dict[str, SaveDigests]:
    found = {key: request.digests[key] for key in _names(list(request.digests), "digests")}
    return {key: SaveDigests(one.layout, one.steady, one.whole) for key, one in found.items()}


def _names(values: Sequence[str], field: str) -> tuple[str, ...]:
    if len(values) > wire.MAX_MEMBERS:
        raise wire.WireError(f"{field} has {len(values)} entries, more than {wire.MAX_MEMBERS}")
    return tuple(wire.name_in(value, field) for value in values)
