"""A group's stream to the Lighthouse's barrier service (``lighthouse.core.barrier_service``). Only rank 0 has one."""

from __future__ import annotations

import itertools
import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import grpc

from lighthouse.common import wire
from lighthouse.common.addresses import candidates, parse_address
from lighthouse.common.forks import drop_in_children
from lighthouse.common.messages import Process
from lighthouse.common.security import HANDSHAKE_DEADLINE_S
from lighthouse.core.barrier_service import LEAVING, REPORT_EVERY_MS, Answer, BarrierAction, BarrierReport
from lighthouse.core.save_comparison import Agreement
from lighthouse.core.shared_work import Work, result_fields
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import BOARD, Login, open_channel, target_of
from torchft_plus.core.manager.end import process_end
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import deadlines

logger = logging.getLogger(__name__)

_RETRY_PAUSE_S = 0.2
_SLICE_S = 1.0


class BarrierClient:
    """Keeps the barrier service informed of ``current_report``, from a thread that the first ``update`` starts.

    Args:
        settings: this rank's.
        before_exit: may make a last report when the process exits.
    """

    def __init__(self, settings: Settings, before_exit: Callable[[], object] = lambda: None) -> None:
        self._settings = settings
        self._before_exit = before_exit
        self.current_report = BarrierReport(Process(settings.replica_id, settings.incarnation))
        self._changed = threading.Condition()
        self._wanted = 0
        """The version of ``current_report``, which each ``update`` raises. Invariant: _answered <= _sent <= _wanted."""
        self._sent = 0
        """The last version that was sent. A stream has at most one unanswered report, so the next reply is to this one."""
        self._answered = 0
        self._answer: Answer | None = None
        """The answer to version ``_answered``."""
        self._unanswered_s = 0.0
        """How long callers have waited since the last answer."""
        self._refused_s = 0.0
        """For how long of that time connections have kept failing. Those to a paused Lighthouse stay pending instead."""
        self._failed_at_s = -math.inf
        """When the last stream ended, or could not be opened."""
        self._closed = False
        self._channel: grpc.Channel | None = None
        self._thread: threading.Thread | None = None

    @property
    def is_open(self) -> bool:
        """Whether anything has been reported."""
        return self._thread is not None

    def update(self, **changes: Any) -> None:
        """Change fields of ``current_report``, and have it sent. Does not wait."""
        with self._changed:
            self.current_report = replace(self.current_report, **changes)
            self._wanted += 1
            self._changed.notify_all()
            if self._thread is None and not self._closed:
                self._thread = threading.Thread(target=self._run, name="torchft_plus-board", daemon=True)
                self._thread.start()
                process_end.end_with_process(self)

    def ask(self, timeout_s: float, silence_s: float = 0.0, **changes: Any) -> Answer | None:
        """Like ``update``, but return the answer, or None after an outage. Earlier waits in the same outage count too.

        Args:
            timeout_s: how long to wait for a Lighthouse that refuses connections.
            silence_s: how long to wait for one that is silent, if that is longer.
            changes: fields of ``current_report``.
        """
        self.update(**changes)
        limit_s = max(timeout_s, silence_s)
        has_logged_wait = False
        with self._changed:
            wanted = self._wanted
            while self._answered < wanted:
                if self._closed or self._refused_s >= timeout_s or self._unanswered_s >= limit_s:
                    return None
                if not has_logged_wait and self._unanswered_s > deadlines.WRITERS_REPORT_S:
                    has_logged_wait = True
                    logger.warning("waiting for the Lighthouse at %s", self._settings.lighthouse_address)
                began_s = time.monotonic()
                # Slices are counted instead of the clock, which also runs while this process is paused.
                if not self._changed.wait_for(lambda: self._answered >= wanted or self._closed, _SLICE_S):
                    self._unanswered_s += _SLICE_S
                    has_failed_in_slice = self._failed_at_s >= began_s
                    self._refused_s = self._refused_s + _SLICE_S if has_failed_in_slice else 0.0
            return self._answer

    def close(self) -> None:
        """End the stream and its thread."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            channel = self._channel
            thread = self._thread
        if channel is not None:
            channel.close()
        if thread is not None:
            thread.join(deadlines.BARRIER_THREAD_S)

    def end(self, reason: str | None) -> None:
        """See ``process_end.Ending``."""
        del reason
        self._before_exit()
        self.close()

    def _run(self) -> None:
        """Keep a stream open until ``close``, trying the Lighthouse's addresses in turn."""
        for attempt in itertools.count():
            try:
                choices = candidates(self._settings.lighthouse_address)
                self._one_stream(target_of(choices[attempt % len(choices)]))
            except (grpc.RpcError, OSError, ValueError, wire.DecodeError) as error:
                logger.debug("the Lighthouse's board is unreachable: %s", error)
            with self._changed:
                self._failed_at_s = time.monotonic()
                if self._changed.wait_for(lambda: self._closed, _RETRY_PAUSE_S):
                    return

    def _one_stream(self, target: str) -> None:
        drop_in_children(parse_address(target)[1])
        with open_channel(target, self._settings.security) as channel:
            with self._changed:
                if self._closed:
                    return
                self._channel = channel
            login = Login(channel, self._settings.security, HANDSHAKE_DEADLINE_S)
            turn = threading.Semaphore()
            try:
                call = channel.stream_stream(BOARD)(self._requests(channel, turn), metadata=login.metadata)
                for data in call:
                    login.check(call)
                    self._received(pb.BoardReply.FromString(data))
                    turn.release()
            finally:
                with self._changed:
                    self._channel = None
                    self._changed.notify_all()
                turn.release()

    def _requests(self, channel: grpc.Channel, turn: threading.Semaphore) -> Iterator[bytes]:
        """Yield the report when it has changed or is due, each time after the answer to the last one."""
        due_s = 0.0
        while turn.acquire():
            with self._changed:
                self._changed.wait_for(
                    lambda: self._wanted > self._sent or self._channel is not channel,
                    due_s - time.monotonic(),
                )
                if self._channel is not channel:
                    return
                self._sent = self._wanted
                report = self.current_report
            due_s = time.monotonic() + REPORT_EVERY_MS / 1000
            yield _request(self._settings.job_id, report).SerializeToString()

    def _received(self, reply: pb.BoardReply) -> None:
        answer = Answer(
            BarrierAction(reply.verdict),
            reply.writer,
            reply.term,
            reply.previous,
            reply.complete,
            tuple(reply.awaited),
            reply.part if reply.HasField("part") else None,
            {**reply.results, **reply.texts},
            Agreement(reply.agreement or Agreement.ALONE),
        )
        with self._changed:
            self._answered = self._sent
            self._answer = answer
            self._unanswered_s = 0.0
            self._refused_s = 0.0
            self._changed.notify_all()


def _request(job_id: str, report: BarrierReport) -> pb.BoardRequest:
    head = report.head
    work = report.work or Work("", 0)
    return pb.BoardRequest(
        job_id=job_id,
        process=wire.process_out(report.process),
        head=None if head is None else pb.Head(step=head.step, quorum_id=head.quorum_id),
        committed=report.committed,
        writer=report.writer,
        term=report.term,
        members=report.members,
        barriers=report.barriers,
        reached=report.reached,
        written=report.written,
        failed=report.failed,
        waits_for=report.waits_for,
        leaving=head is not None and head.digest == LEAVING,
        work=work.key,
        parts=work.parts,
        digests={key: pb.SaveDigests(**digests._asdict()) for key, digests in report.digests.items()},
        **result_fields(work.results),
    )
