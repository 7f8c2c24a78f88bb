"""A simulated run without random faults, whose events a test can read and react to."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from simulator.group import Processes
from simulator.simulation import Simulation
from simulator.trainer import Trainer
from simulator.world import Settings

from lighthouse.common.messages import Process
from lighthouse.common.timeouts import Timeouts

SHORT = Timeouts(1_000, 60_000, 400)


@dataclass(frozen=True)
class Logged:
    """One event. ``kind`` starts with "lighthouse " if the Lighthouse wrote it."""

    at_ms: int
    name: str
    kind: str
    fields: Mapping[str, Any]


class Scripted(Simulation):
    """Takes changes of ``Settings``. The timeouts are the product's defaults unless they are changed."""

    def __init__(self, groups: int = 2, **changes: Any) -> None:
        usual = {"groups": groups, "expected_replicas": groups, "faults": 0, "slow_message_chance": 0}
        super().__init__(Settings(1, busy_timeout_ms=1_800_000).but(**usual).but(**changes))
        self.log: list[Logged] = []
        self._waiting: list[tuple[str, str, dict[str, Any], Callable[[], object]]] = []
        self.cluster.readers.append(self._read)

    def group(self, index: int) -> Processes:
        return self.launcher.groups[f"replica_{index}"]

    def trainer(self, index: int, rank: int = 0) -> Trainer:
        return next(one for one in self.group(index).trainers if one.runtime.settings.group_rank == rank)

    def at(self, time_ms: int, action: Callable[[], object]) -> None:
        self.world.scheduler.after(time_ms, action)

    def once(self, index: int, kind: str, action: Callable[[], object], **fields: Any) -> None:
        """Call ``action`` right after the group's first event of this kind with these fields."""
        self._waiting.append((f"replica_{index}", kind, fields, action))

    def hang(self, index: int, rank: int, place: str, after_step: int) -> None:
        self.once(
            index, "commit", lambda: setattr(self.trainer(index, rank), "hangs_in", place), step=after_step
        )

    def work(self, activity: str, seconds: tuple[float, ...], after_step: int) -> None:
        """Keep the ranks of each group at ``activity`` for that group's ``seconds``, unless those are 0."""

        def begin(index: int) -> None:
            for trainer in self.group(index).trainers if seconds[index] else ():
                trainer.activity = activity
                trainer.busy_ms = round(1000 * seconds[index])

        for index in range(len(seconds)):
            self.once(index, "commit", lambda index=index: begin(index), step=after_step)

    def events(self, kind: str, index: int | None = None) -> list[Logged]:
        return [
            one for one in self.log if one.kind == kind and (index is None or one.name == f"replica_{index}")
        ]

    def stalls_ms(self, index: int, longer_than_ms: int) -> list[int]:
        """Return the long intervals between the group's commits."""
        times = [one.at_ms for one in self.events("commit", index)]
        return [after - before for before, after in pairwise(times) if after - before > longer_than_ms]

    def play(self, until_ms: int, done: Callable[[], object] = lambda: False) -> None:
        """Run without the final check that all groups train."""
        with self.running():
            self.advance(until_ms, lambda: bool(done()))

    def _read(self, writer: str, process: Process, kind: str, fields: Mapping[str, Any]) -> None:
        kind = f"lighthouse {kind}" if writer == "lighthouse" else kind
        self.log.append(Logged(self.world.now_ms, process.replica_id, kind, fields))
        for waiting in list(self._waiting):
            name, wanted, values, action = waiting
            if (name, wanted) == (process.replica_id, kind) and values.items() <= fields.items():
                self._waiting.remove(waiting)
                self.at(0, action)
