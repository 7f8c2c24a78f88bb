"""Runs ``hanging_trainer`` under the launcher, makes its ranks hang one after the other, and judges each hang."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import hanging_trainer
import torch
from support import forks
from support.event_logs import events_in

ROOT = Path(__file__).parents[2]
GROUPS = ("replica_0", "replica_1")
LIMITS = (
    "timeout_ms = 48_000\nbusy_timeout_ms = 48_000\n[launch]\nevicted_timeout_s = 5\nhang_timeout_s = 300"
)
"""A shorter ``timeout_ms`` would shorten the heartbeat limit, which must outlast the stalls of a busy machine."""
_DEADLINE_S = 150


class HangRun:
    """A run of two groups of two ranks. Use it as a context manager."""

    def __init__(self, tmp_path: Path, launch: str = "", **variables: str) -> None:
        self.folder, self._output, self._is_sharded = (
            tmp_path / "run",
            tmp_path / "output.txt",
            "TRAINER_FSDP" in variables,
        )
        (tmp_path / "run.toml").write_text(
            f"[fault_tolerance]\nenable = true\ndigest_every = 1\n{LIMITS}\n"
            f"replicas = 2\nranks_per_replica = 2\nmax_restarts = 20\n{launch}\n"
            f'folder = "{self.folder}"\ncommand = ["python", "{hanging_trainer.__file__}"]\n'
        )
        path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
        with self._output.open("w") as output:
            self._process = forks.Popen(
                [sys.executable, forks.LAUNCHER, "run", str(tmp_path / "run.toml")],
                env=os.environ | variables | {"PYTHONPATH": path},
                stdout=output,
                stderr=output,
            )

    def __enter__(self) -> HangRun:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        print(self._output.read_text()[-12_000:])

    def events(self, log: str, kind: str, since_s: float = 0.0) -> list[dict[str, Any]]:
        path = self.folder / "events" / f"{log}.jsonl"
        return [one for one in events_in(path) if one["kind"] == kind and one["time"] > since_s]

    def until(self, condition: Callable[[], Any], what: str) -> Any:
        deadline_s = time.monotonic() + _DEADLINE_S
        while not (result := condition()):
            assert self._process.poll() is None and time.monotonic() < deadline_s, what
            time.sleep(0.2)
        return result

    def wait_for_both(self, since_s: float) -> None:
        """Wait until both groups have contributed to enough steps to have learned a limit."""

        def trains(group: str) -> bool:
            return sum(one["contributors"] == 2 for one in self.events(f"{group}.0", "commit", since_s)) >= 10

        self.until(lambda: all(map(trains, GROUPS)), "the groups do not train together")

    def hang(self, place: str, rank: int) -> None:
        """Make a rank hang. Check that it is named, that the other group stalls once, and that its group returns."""
        began_s = time.time()
        (self.folder / f"hang-{place}-{rank}").touch()
        [mark] = self.until(
            lambda: list(self.folder.glob(f"hung-{place}-{rank}-*")), f"no rank reached {place}"
        )
        group = mark.name.rpartition("-")[2]
        [other] = set(GROUPS) - {group}
        [spawn] = self.until(
            lambda: self.events("launcher", "spawn", began_s), f"no restart after {mark.name}"
        )
        self.wait_for_both(spawn["time"])

        function, host = f"hang_in_{place}", f"host_{GROUPS.index(group)}"
        found = self.events("launcher", "stacks", began_s)
        found = [one for one in found if one["function"] == function]
        assert [(one["replica_id"], one["rank"], one["host"], one["file"]) for one in found] == [
            (group, rank, host, hanging_trainer.__file__)
        ], mark.name
        assert f"{hanging_trainer.__file__}:{found[0]['line']} in {function}" in self._output.read_text()
        assert [one["replica_id"] for one in self.events("launcher", "spawn", began_s)] == [group]
        # The other group would stall again if it were in a quorum with the hung process again.
        quorums = [one for one in self.events(f"{other}.0", "quorum", began_s) if one["time"] < spawn["time"]]
        sizes = [len(one["members"]) for one in quorums]
        assert sizes and sizes == sorted(sizes, reverse=True) and sizes[-1] == 1, (mark.name, sizes)

    def finish(self) -> dict[str, Any]:
        """Stop the run, compare its result with that of plain torch, and return its summary."""
        self._process.send_signal(signal.SIGINT)
        self._process.wait(_DEADLINE_S)
        (steps, first), (_, second) = (torch.load(self.folder / f"replica_0.{rank}.pt") for rank in (0, 1))
        result = [torch.cat(pair) for pair in zip(first, second, strict=True)] if self._is_sharded else first
        torch.testing.assert_close(result, hanging_trainer.by_torch_alone(steps), rtol=0, atol=1e-10)
        summary = json.loads((self.folder / "summary.json").read_text())
        assert not (summary["total_losses"] or summary["digests"]["unequal"])
        return summary


def play(tmp_path: Path, hangs: Iterable[tuple[str, int]], launch: str = "", **variables: str) -> None:
    """Run the hangs, each a place and a rank, in one run."""
    with HangRun(tmp_path, launch=launch, **variables) as run:
        run.wait_for_both(0.0)
        for place, rank in (hangs := list(hangs)):
            run.hang(place, rank)
        named = [(one["function"], one["rank"]) for one in run.finish()["hangs"]]
    assert [one for one in named if one[0].startswith("hang_in")] == [(f"hang_in_{a}", b) for a, b in hangs]
