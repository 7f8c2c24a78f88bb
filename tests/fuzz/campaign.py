"""Runs many loops, a few at a time, and reports the outcomes."""

from __future__ import annotations

import shutil
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from fuzz.features import Loop, LoopOutcome
from fuzz.loop_source import TIMEOUT_S
from fuzz.minimise import minimised
from fuzz.play import Play
from lighthouse.common.events import EventLog
from lighthouse.server.threaded import LighthouseServer


@dataclass
class Report:
    """The outcomes, in loop order."""

    outcomes: list[tuple[Loop, LoopOutcome]] = field(default_factory=list[tuple[Loop, LoopOutcome]])

    @property
    def deviations(self) -> list[tuple[Loop, LoopOutcome]]:
        return [pair for pair in self.outcomes if pair[1].kind == "deviation"]

    def summary(self) -> str:
        """Counts, and each deviation with its seed."""
        kinds = Counter(outcome.kind for _, outcome in self.outcomes)
        refused = Counter(outcome.detail for _, outcome in self.outcomes if outcome.kind == "refused")
        lines = [
            f"{len(self.outcomes)} loops: {kinds['right']} right, {kinds['refused']} refused, "
            f"{kinds['deviation']} deviations; {sum(o.steps for _, o in self.outcomes)} committed steps, "
            f"{sum(o.compared for _, o in self.outcomes)} compared between groups, "
            f"{sum(o.returned for _, o in self.outcomes)} groups came back"
        ]
        lines += [f"  refused, {name}: {count}" for name, count in refused.most_common()]
        lines += [f"  DEVIATION seed {loop.seed}: {outcome.detail}" for loop, outcome in self.deviations]
        return "\n".join(lines)


class Campaign:
    """Owns the Lighthouses.

    Args:
        folder: keeps a subfolder for each deviating loop only.
        jobs: concurrent loops.
        minimise_s: time spent dropping each deviation's features, one by one.
        environment: for all ranks.
    """

    def __init__(
        self, folder: Path, jobs: int = 2, minimise_s: float = 0, environment: dict[str, str] | None = None
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder.resolve()
        self._jobs = jobs
        self._minimise_s = minimise_s
        self._environment = environment or {}
        # One per group count; each loop is a separate job on it.
        self._lighthouses: dict[int, LighthouseServer] = {}
        self._lock = threading.Lock()

    def __enter__(self) -> Campaign:
        return self

    def __exit__(self, *_: object) -> None:
        for lighthouse in self._lighthouses.values():
            lighthouse.shutdown()

    def play(self, loops: Sequence[Loop], tell: Callable[[str], None] = lambda line: None) -> Report:
        """Run all; ``tell`` gets a line as each finishes."""

        def one(loop: Loop) -> tuple[Loop, LoopOutcome]:
            outcome = self._play(loop, f"seed_{loop.seed}")
            tell(line_of(loop, outcome))
            if outcome.kind == "deviation" and self._minimise_s > 0:
                attempts = iter(range(1_000))
                smallest = minimised(
                    loop,
                    lambda less: self._play(less, f"less_{loop.seed}_{next(attempts)}"),
                    self._minimise_s,
                )
                outcome.detail += f" | MINIMISED: {smallest.describe()}"
                tell(f"seed {loop.seed} minimised: {smallest.describe()}")
            return loop, outcome

        with ThreadPoolExecutor(self._jobs) as pool:
            return Report(list(pool.map(one, loops)))

    def _play(self, loop: Loop, name: str) -> LoopOutcome:
        folder = self._folder / name
        shutil.rmtree(folder, ignore_errors=True)
        outcome = Play(loop, folder, self._lighthouse(loop.groups), self._environment).run()
        if outcome.kind != "deviation":
            shutil.rmtree(folder)
        return outcome

    def _lighthouse(self, groups: int) -> str:
        with self._lock:
            if groups not in self._lighthouses:
                log = EventLog(self._folder / f"lighthouse_{groups}.jsonl", "lighthouse")
                self._lighthouses[groups] = LighthouseServer(
                    "127.0.0.1:0", 1, expected_replicas=groups, timeout_ms=TIMEOUT_S * 1000, events=log
                )
            return self._lighthouses[groups].address().removeprefix("http://")


def line_of(loop: Loop, outcome: LoopOutcome) -> str:
    """One line: seed, features, faults, outcome."""
    detail = f" ({outcome.detail})" if outcome.detail else ""
    return (
        f"seed {loop.seed}: {outcome.kind}{detail}; {loop.describe()}; {outcome.steps} steps, "
        f"{outcome.compared} compared, {outcome.skipped} skipped, {outcome.replayed} replayed, "
        f"{outcome.rejected} replays rejected, {outcome.seconds:.1f} s"
    )
