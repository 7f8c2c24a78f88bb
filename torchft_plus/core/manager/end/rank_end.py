"""Takes a rank out of the run: gracefully in ``shutdown``, or at once when its process exits."""

from __future__ import annotations

import contextlib
import sys

import torch.distributed as dist

from lighthouse.common import exit_status
from lighthouse.common.messages import Finish
from torchft_plus.core.device.usage import peak_usage
from torchft_plus.core.manager.end import closing_verdict, finish_report, process_end
from torchft_plus.core.manager.job.exits.exits import Exits
from torchft_plus.core.manager.job.group.rendezvous import Rendezvous
from torchft_plus.core.manager.job.saves.last_copy import LastCopy
from torchft_plus.core.manager.job.saves.storage_errors import StorageUnavailable
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.stepper import Stepper
from torchft_plus.core.manager.training.publishing import Publishing


class RankEnd:
    """Implements the Manager's methods of the same names, which describe them."""

    def __init__(self, job: JobServices, runtime: Runtime) -> None:
        self._job = job
        self._status = job.status
        self._runtime = runtime
        self._loop = runtime.loop
        process_end.fail_at_exit(None)  # A script that tries again by itself may yet succeed.

    def shutdown(self, wait: bool) -> None:
        """See ``Manager.shutdown``."""
        if self._status.is_shut:
            return
        self._job.parts.get(LastCopy).raised(sys.exception())
        for observer in self._job.parts.observers:
            observer.between_steps()
            observer.before_shutdown()
        unsaved = self._job.end.before_leaving(wait)
        self._status.is_shut = True
        self._runtime.control_thread.shutting_down = True
        self._log_end()
        self._fail_if_given_up()
        has_failed = self._job.end.is_unwinding or unsaved is not None
        finish = None if has_failed else self._final_state()
        self._prepare_verdict(has_finished=finish is not None)
        timeout_ms = self._runtime.timeouts.current.shutdown_ms if wait else 0
        self._job.parts.get(Stepper).compare_last_state()
        self._job.end.left()
        self._runtime.leave(timeout_ms, confirmed=self._status.started and wait)
        self._close(wait)
        if self._status.started:
            finish_report.send_at_exit(self._runtime.settings, finish)
        if unsaved is not None:
            raise unsaved

    def end(self, reason: str | None) -> None:
        """See ``Manager.end``."""
        if self._status.is_shut:
            return
        if reason is None:  # A checkpoint in the background would be lost with the process.
            self._job.saves.checkpoints.complete(hold=False)
        else:
            self._job.parts.get(LastCopy).raised(process_end.unhandled_exception())
        self._status.is_shut = True
        self._log_end(reason, at_exit=True)
        finish = None
        if reason is None:
            self._fail_if_given_up()
            # A script need not call ``shutdown``, and must not escape status 9 that way.
            is_done = bool(self._runtime.events.unaccepted) and self._final_state() is not None
            self._prepare_verdict(has_finished=is_done)
            if self._job.end.script_writes_output:
                finish = self._final_state()
        error = process_end.unhandled_exception()
        if process_end.is_refusal(error) or isinstance(error, StorageUnavailable):
            # The other ranks are about to raise the same. They must not exit first with "a rank was lost".
            self._loop.core.end()
            reason = None
        self._runtime.abandon(reason)
        self._job.end.left()
        self._close(wait=False)
        if finish is not None:
            finish_report.send(self._runtime.settings, finish)

    def _fail_if_given_up(self) -> None:
        """Make the process fail if this group has left because the run cannot continue (rules L18, M34)."""
        # A group that has not left has taken its last step all the same.
        mailbox = self._runtime.mailbox
        if mailbox.failure and self._loop.core.ended:
            _fail_at_exit(mailbox.failure, mailbox.failure_status, self._job.parts.get(Exits).ranks_at_exit)
        elif reason := self._job.parts.get(LastCopy).lost_claim:
            _fail_at_exit(reason, exit_status.REFUSED, None)

    def _prepare_verdict(self, has_finished: bool) -> None:
        role = self._job.writer.role
        # Before its first step, group 0 only presumes that it is the writer.
        has_joined = role.head is not None
        has_seen_difference = bool(self._runtime.events.unaccepted)
        is_due = self._job.end.prints_verdict or has_seen_difference
        if is_due and has_joined and role.is_writer_group:
            settings = self._runtime.settings
            end = closing_verdict.WriterEnd(
                settings.replica_id, self._loop.core.head.step, has_finished, has_seen_difference
            )
            closing_verdict.print_at_exit(settings, end)

    def _final_state(self) -> Finish | None:
        """Return what to report if the script succeeds. None if this group was made to leave, or lacks the state."""
        core = self._loop.core
        role = self._job.writer.role
        if core.ended or core.catching_up or role.head is None or not role.holds_state:
            return None
        return Finish(core.head.step, self._job.end.final_writer)

    def _close(self, wait: bool) -> None:
        self._job.parts.get(Publishing).close()
        for observer in self._job.parts.observers:
            observer.close(wait)

    def _log_end(self, exception: str | None = None, at_exit: bool = False) -> None:
        """Log ``fatal`` if an exception ends the process, and otherwise ``end``."""
        if exception is not None:
            self._runtime.events.emit("fatal", reason=exception, raised=True)
        else:  # Exit status 0 does not tell a launcher whether the script was done, or was made to leave.
            core = self._loop.core
            self._runtime.events.emit(
                "end",
                step=core.head.step,
                done=not core.ended,
                writer=self._job.end.final_writer,
                # As in ``finally: manager.shutdown()``, which also runs after a crash in the middle of training.
                exiting=at_exit or self._job.end.is_unwinding,
                **peak_usage(),
            )


def _fail_at_exit(reason: str, status: int, ranks: Rendezvous | None) -> None:
    """Make the process print the reason last, and exit with ``status`` after a barrier with the other ``ranks``.

    Scripts and frameworks catch ``GracefulExit`` in order to save, and then return. Status 0 would pass that for a
    finished run.
    """
    outcome = (
        "has not finished, and can be started again" if status == exit_status.TRY_AGAIN else "has stopped"
    )
    message = f"torchft-plus: the run {outcome}: {reason}"

    def last_act() -> int:
        if ranks is not None:
            # When the first rank fails, torchrun ends the others, which may still be saving.
            with contextlib.suppress(dist.DistError):
                ranks.barrier_before_exit()
        with contextlib.suppress(OSError, ValueError):
            print(message, file=sys.stderr, flush=True)
        return status

    process_end.fail_at_exit(last_act)
