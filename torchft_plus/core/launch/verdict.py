"""What ``run_job`` returns."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lighthouse.common.reservations import Concern
from lighthouse.history.summary import ExitCode, Summary
from lighthouse.history.summary_text import summary_lines


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """How a run ended."""

    exit_code: int
    """The exit status of ``torchft-plus run``: 0 for success, or 128 + N if signal N stopped the run."""
    message: str
    """The verdict in one line. Its wording may change between releases."""
    folder: Path
    """The run folder."""
    summary: dict[str, Any] = field(repr=False)
    """The contents of ``summary.json``. Empty if the run ended too early to have one."""
    model_codes: tuple[str, ...] = ()
    """The codes of the reservations that may concern the model or its saves (docs/reservations.md)."""
    time_codes: tuple[str, ...] = ()
    """The codes of those that concern only the time and operation of the run."""


def verdict_of(summary: Summary | None, folder: Path) -> Verdict:
    """Return the verdict for the result of ``supervise``."""
    if summary is None:
        message = "The Lighthouse did not start."
        return Verdict(exit_code=int(ExitCode.NOT_FINISHED), message=message, folder=folder, summary={})
    codes = dict.fromkeys(one.code for one in summary.coded_reservations)
    return Verdict(
        exit_code=int(summary.exit_code),
        message=summary_lines(summary)[-1],
        folder=folder,
        summary=json.loads(json.dumps(summary.as_json())),  # With lists for tuples, as in the file.
        model_codes=tuple(code.value for code in codes if code.concerns is not Concern.TIME),
        time_codes=tuple(code.value for code in codes if code.concerns is Concern.TIME),
    )
