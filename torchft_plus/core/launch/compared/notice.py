"""Tells the user and the event log whether the run's program has passed a comparison with its stock job."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict

from lighthouse.history.run import RunHistory
from lighthouse.history.stock_comparison import StockComparison
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.compared.comparison_status import State, comparison_status
from torchft_plus.core.launch.compared.results import Results


class ComparisonNotice:
    """Reads the stored result once, so that the launcher's loop never waits for the user's home folder."""

    def __init__(
        self, run: RunFile, history: RunHistory, emit: Callable[..., object], say: Callable[[str], None]
    ) -> None:
        self._run = run
        self._history = history
        self._emit = emit
        self._say = say
        self._results = Results(run)
        self._last = self._results.last()
        self._logged: StockComparison | None = None
        self._has_seen_step = False

    def tick(self) -> None:
        """Give the notice at the start, and check it at the first step, when the ranks have reported their code."""
        has_step = self._history.record.last_commit is not None
        if self._logged is not None and has_step == self._has_seen_step:
            return
        self._has_seen_step = has_step
        earlier = self._logged
        now = self.update()
        is_pending = now.state == State.UNCONFIRMED and not has_step
        if not is_pending and (earlier is None or earlier.state != now.state):
            self._say("\n".join(now.lines()))

    def update(self) -> StockComparison:
        """Log what is known now, if that is new, and return it. A group may have restarted with edited code."""
        results = self._results
        programs = self._history.record.programs
        now = comparison_status(self._run, results.folder, results.launcher_parts, self._last, programs)
        if now != self._logged:
            self._logged = now
            self._emit("stock_comparison", **asdict(now))
        return now
