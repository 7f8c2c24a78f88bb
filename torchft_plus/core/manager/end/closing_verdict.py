"""Prints the verdict in the writer of a run that has no launcher, and gives it status 9 if the model is known to differ.

The Lighthouse computes it, as for ``top`` and ``report``. It calls a run finished as soon as one group is, so the writer
waits until the last events of the others have arrived too.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, fetch_report
from lighthouse.common import exit_status
from lighthouse.common.deadlines import STATUS_CALL_S
from lighthouse.history.progress import Activity
from torchft_plus.core.manager.end import exit_report, process_end
from torchft_plus.core.manager.settings import Settings

EVENTS_SETTLE_S = 1.0
"""The wait for the Lighthouse to add a writer's last events to its history. It holds each for half a second, to order them."""
_VERDICT_S = 10.0
"""The wait for the last events of all groups, in a writer that has finished training without a launcher."""
_EARLY_VERDICT_S = 2.0
"""The wait for the end of the run, in a writer that leaves early without a launcher."""
_PAUSE_S = 0.2
_ENDED = (Activity.LEFT.value, Activity.LOST.value)
_WITHOUT_PART = (Activity.STARTING.value, Activity.JOINING.value, Activity.SUSPECT.value)
"""Such a group is in no step, so it has nothing to add. If it is late, it even waits for the writer's exit (rule L15)."""


@dataclass(frozen=True, slots=True)
class WriterEnd:
    """How the writer has left the run."""

    replica_id: str
    step: int
    """Its last committed step."""
    has_finished: bool
    """False if it was made to leave or has failed, so that the others may continue."""
    has_seen_difference: bool = False
    """Its own events show a difference from the stock job that is not accepted."""

    def model_differs(self, report: Mapping[str, Any] | None) -> bool:
        """Return whether the process must exit with status 9. Only a final report knows what the others have repaired."""
        if not self.has_finished:
            return False
        if report is not None and self.is_final(report):
            return bool(report["unaccepted"])
        return self.has_seen_difference

    def awaited(self, report: Mapping[str, Any]) -> list[str]:
        """Return the groups whose end ``report`` does not show yet."""
        groups = {group["replica_id"]: group for group in report["groups"]}
        own = groups.pop(self.replica_id, None)
        # A report that ends at another step is incomplete, or is that of another run.
        shows_own_end = own is not None and own["state"] in _ENDED and own["step"] == self.step
        others = [name for name, group in groups.items() if group["state"] not in (*_ENDED, *_WITHOUT_PART)]
        return others if shows_own_end else [self.replica_id, *others]

    def is_outlived(self, report: Mapping[str, Any]) -> bool:
        """Return whether the run has gone on, so that its verdict is up to a later writer."""
        return report["steps"] > self.step

    def is_final(self, report: Mapping[str, Any]) -> bool:
        """Return whether ``report`` has the verdict on the run that this writer has ended."""
        # A script that fails logs its end before its failure, so the run briefly looks finished.
        states = ("finished", "ended") if self.has_finished else ("ended",)
        return report["state"] in states and not self.awaited(report)

    def lines(self, report: Mapping[str, Any]) -> list[str]:
        """Return what to print, if ``report`` is the last one that the writer waits for."""
        if self.is_outlived(report):
            return []
        if self.is_final(report):
            *facts, verdict = report["summary"]
            # That is the status of a launcher, and not of this process.
            verdict = verdict.removeprefix(f"Exit status {report['exit_code']}: ")
            return [*facts, f"Verdict: {verdict}"]
        names = ", ".join(self.awaited(report)) or "the run"
        known = [
            f"Reservation so far: {reservation['text']} [{reservation['code']}]."
            for reservation in report.get("coded_reservations", ())
        ]
        return self.without_verdict(f"the Lighthouse has not seen the end of {names}", *known)

    def without_verdict(self, reason: str, *known: str) -> list[str]:
        """Return what to print instead of the verdict. A writer that leaves early need not be the last one."""
        if not self.has_finished:
            return []
        return [
            *known,
            f"No verdict: {reason}. Try `torchft-plus report` on the Lighthouse or on the folder of the event logs.",
        ]


def print_at_exit(settings: Settings, end: WriterEnd) -> None:
    """Print the verdict when the process ends, unless that is by an exception. Call on the ranks of the writer."""
    if settings.group_rank == 0 and not settings.has_watchdog:
        process_end.say_last(partial(_print, settings, end))


def _print(settings: Settings, end: WriterEnd) -> None:
    if exit_report.exit_code():
        end = replace(end, has_finished=False)
    model_differs = end.model_differs(None)
    try:
        report = _last_report(settings, end)
        lines = end.lines(report)
        model_differs = end.model_differs(report)
    except (LighthouseUnreachable, LighthouseRefused, ValueError) as error:
        lines = end.without_verdict(str(error).removesuffix("."))
    except (LookupError, TypeError):
        lines = end.without_verdict("this release cannot read the Lighthouse's report")
    print("".join(f"torchft-plus: {line}\n" for line in lines), end="", file=sys.stderr, flush=True)
    if model_differs:
        process_end.fail_at_exit(lambda: exit_status.MODEL_DIFFERS)


def _last_report(settings: Settings, end: WriterEnd) -> dict[str, Any]:
    """Poll the Lighthouse until its report is final, the run has gone on, or the time is up."""
    # No state in the report shows that the writer's events are complete: a stopped group saves after it has left.
    time.sleep(EVENTS_SETTLE_S)
    limit_s = _VERDICT_S if end.has_finished else _EARLY_VERDICT_S
    end_s = time.monotonic() + limit_s
    call_s = min(limit_s, STATUS_CALL_S)
    while True:
        report = fetch_report(
            settings.lighthouse_address, settings.job_id, security=settings.security, timeout_s=call_s
        )
        if end.is_outlived(report) or end.is_final(report) or time.monotonic() >= end_s:
            return report
        time.sleep(_PAUSE_S)
