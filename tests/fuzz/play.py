"""Runs one loop: real processes over gloo, a real Lighthouse, the planned faults."""

from __future__ import annotations

import json
import os
import signal
import time
import uuid
from dataclasses import dataclass, field
from pathlib import Path

from torch.distributed import TCPStore

from fuzz.events import Follower, Line
from fuzz.features import Fault, Loop, LoopOutcome
from fuzz.known_sentences import explanation
from fuzz.loop_source import source
from fuzz.processes import Ranks, start_module, start_rank, status_after

POLL_S = 0.02
TOGETHER = 5
"""Steps that all groups train together after the last fault."""
CALM_STEPS = 25
"""The length of a run without faults."""
PATIENCE_S = float(os.environ.get("FUZZ_PATIENCE_S", "90"))
"""A loop counts as stalled after this much silence."""


@dataclass
class _PlayedGroup:
    number: int
    follower: Follower
    child: Ranks | None = None
    store: TCPStore | None = None
    life: int = 0
    step: int = 0
    contributed: int = 0
    """Commits with this incarnation's gradient since any group's last fault."""
    status: int | None = None
    """Its exit status, unless it will be restarted."""
    stopped_until: float | None = None
    pending: list[Fault] = field(default_factory=list[Fault])


class Play:
    """One run of one loop.

    Args:
        loop: what to run.
        folder: empty; everything is kept there.
        lighthouse: "host:port" of one that expects as many groups as the loop has.
        variables: for all ranks.
    """

    def __init__(self, loop: Loop, folder: Path, lighthouse: str, variables: dict[str, str]) -> None:
        self._loop = loop
        self._address = lighthouse
        self._job = uuid.uuid4().hex
        self._folder = folder
        self._variables = variables
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "loop.json").write_text(loop.to_json())
        self._script = folder / f"loop_{loop.seed}.py"
        self._script.write_text(source(loop, "ours"))
        (folder / "plain.py").write_text(source(loop, "plain"))
        self._groups = [
            _PlayedGroup(number, Follower(folder / "events" / f"replica_{number}.0.jsonl"))
            for number in range(loop.groups)
        ]
        for fault in loop.faults:
            self._groups[fault.group].pending.append(fault)
        self._trouble: list[str] = []
        self._news_at = time.monotonic()
        self._armed = False
        self._ending = False
        self._ended_badly_at: float | None = None
        self._returned = 0

    def run(self) -> LoopOutcome:
        """Run it to the end and judge it."""
        began = time.monotonic()
        try:
            for group in self._groups:
                self._start(group)
            while any(group.status is None for group in self._groups):
                self._look()
                if time.monotonic() - self._news_at > PATIENCE_S or self._only_waits():
                    self._give_up()
                    break
                self._pause()
        finally:
            self._kill_all()
        outcome = self._judge()
        outcome.seconds = time.monotonic() - began
        outcome.returned = self._returned
        lines = [line for group in self._groups for line in group.follower.lines]
        outcome.replayed = max(
            (one["recorded_steps"] for one in lines if one["kind"] == "caught_up"), default=0
        )
        outcome.rejected = sum(one["kind"] == "replay_rejected" for one in lines)
        return outcome

    # --- the course --------------------------------------------------------------------------------------------------

    def _start(self, group: _PlayedGroup) -> None:
        environment = self._variables | {
            "FUZZ_FOLDER": str(self._folder),
            "FUZZ_GROUP": str(group.number),
            "FUZZ_LIFE": str(group.life),
            "REPLICA_ID": f"replica_{group.number}",
            "TORCHFT_LIGHTHOUSE": self._address,
            "TORCHFT_PLUS_JOB_ID": self._job,
            "TORCHFT_PLUS_EVENTS": str(self._folder / "events"),
        }
        if self._loop.ranks > 1:
            group.store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
            environment |= {
                "WORLD_SIZE": str(self._loop.ranks),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(group.store.port),
                "TORCHELASTIC_USE_AGENT_STORE": "True",
                "TORCHFT_PLUS_INCARNATION": uuid.uuid4().hex,
            }
        log = self._folder / f"log_{group.number}_{group.life}.txt"
        group.contributed = 0
        group.child = Ranks(
            [
                start_rank(self._script, environment | {"RANK": str(rank)}, log)
                for rank in range(self._loop.ranks)
            ]
        )

    def _pause(self) -> None:
        running = [group.child for group in self._groups if group.status is None and group.child is not None]
        for ranks in running:
            ranks.wait(POLL_S / len(running))

    def _look(self) -> None:
        for group in self._groups:
            for line in group.follower.more():
                self._news_at = time.monotonic()
                self._heard(group, line)
            self._stop_or_resume(group)
            if group.child is not None and group.child.status is not None and group.status is None:
                self._ended(group, group.child.status)
        self._arm()
        if not self._ending and self._is_complete():
            self._end_run()
        if self._ended_badly_at is not None and not self._ending:
            self._end_run()

    def _heard(self, group: _PlayedGroup, line: Line) -> None:
        if line["kind"] == "commit":
            group.step = line["step"]
            group.contributed += bool(line["contributed"])
        elif line["kind"] == "in_sync" and group.life > 0:
            self._returned += 1

    def _arm(self) -> None:
        """A fault of two groups waits until the other one is back: total loss is a separate case (docs/protocol.md)."""
        if self._armed or len(self._loop.faults) < 2:
            return
        first, second = self._loop.faults
        recovered = first not in self._groups[first.group].pending and all(
            group.contributed >= 2 and group.stopped_until is None for group in self._groups
        )
        if recovered or self._loop.groups > 2:
            self._armed = True
            (self._folder / f"armed_{self._loop.faults.index(second)}").touch()

    def _stop_or_resume(self, group: _PlayedGroup) -> None:
        now = time.monotonic()
        assert group.child is not None
        if group.stopped_until is not None:
            if now >= group.stopped_until:
                group.child.signal(signal.SIGCONT)
                group.stopped_until = None
                self._count_anew()
            return
        for fault in list(group.pending):
            due = self._armed or fault is self._loop.faults[0]
            if fault.kind == "stop" and due and group.step >= fault.step and group.life == 0:
                group.child.signal(signal.SIGSTOP)
                group.stopped_until = now + fault.delay_ms / 1000
                group.pending.remove(fault)
                return

    def _ended(self, group: _PlayedGroup, status: int) -> None:
        self._news_at = time.monotonic()
        planned = [fault for fault in group.pending if fault.kind in ("kill", "raise")]
        if group.life == 0 and planned:
            fault = planned[0]
            wanted = -signal.SIGKILL if fault.kind == "kill" else 1
            said = self._log(group)
            if status == wanted and (fault.kind == "kill" or "planned: an exception" in said):
                group.pending.clear()
                group.life += 1
                self._start(group)
                self._count_anew()
                return
            if fault.kind == "raise" and "planned: an exception" in said:
                self._trouble.append(
                    f"an exception in the script ended the process with status {status} instead of 1"
                )
        group.status = status
        if status != 0:
            self._ended_badly_at = self._ended_badly_at or time.monotonic()
        elif not self._ending:
            self._trouble.append(
                f"group {group.number} ended with status 0 at step {group.step}, before its end"
            )
            self._ended_badly_at = time.monotonic()

    def _count_anew(self) -> None:
        for group in self._groups:
            group.contributed = 0

    def _is_complete(self) -> bool:
        if any(group.pending or group.stopped_until is not None for group in self._groups):
            return False
        enough = TOGETHER if self._loop.faults else CALM_STEPS
        return all(group.contributed >= enough for group in self._groups)

    def _end_run(self) -> None:
        self._ending = True
        step = max(group.step for group in self._groups) + TOGETHER
        (self._folder / "stop.new").write_text(str(step))
        (self._folder / "stop.new").rename(self._folder / "stop")

    def _only_waits(self) -> bool:
        """Others exited with an error a while ago, and the remaining groups have no donor."""
        since = self._ended_badly_at
        left = [group for group in self._groups if group.status is None]
        alone = all(group.life > 0 and group.contributed == 0 for group in left)
        return since is not None and alone and time.monotonic() - since > 3

    def _give_up(self) -> None:
        alive = [group for group in self._groups if group.status is None]
        if self._only_waits():
            for group in alive:
                group.status = 0  # as if by its launcher, which ends the run
            return
        where = ", ".join(f"group {group.number} at step {group.step}" for group in alive)
        self._trouble.append(f"stands still: {where} did nothing for {PATIENCE_S:g} s")
        for group in alive:
            assert group.child is not None
            group.child.signal(signal.SIGCONT)
            group.child.signal(signal.SIGUSR1)  # faulthandler dumps the stacks
            group.child.wait(1)

    def _kill_all(self) -> None:
        for group in self._groups:
            if group.child is not None:
                group.child.kill()

    # --- the verdict -------------------------------------------------------------------------------------------------

    def _log(self, group: _PlayedGroup) -> str:
        path = self._folder / f"log_{group.number}_{group.life}.txt"
        return path.read_text(errors="replace") if path.exists() else ""

    def _judge(self) -> LoopOutcome:
        sentences: list[str] = []
        differs = False
        expelled: list[int] = []
        for group in self._groups:
            if group.status in (None, 0):
                continue
            known = explanation(self._log(group), self._loop) if group.status > 0 else None
            if known is None:
                last = self._log(group).strip().splitlines()[-1:] or ["nothing"]
                self._trouble.append(
                    f"group {group.number} ended with status {group.status}, saying {last[0][:300]!r}"
                )
            else:
                sentences.append(known.name)
                differs |= known.differs
                expelled += [group.number] * known.alone
        if len(expelled) == len(self._groups):
            self._trouble.append("a recovery ended the run")
        verdict = self._compare(expelled)
        numbers = {key: verdict[key] for key in ("steps", "compared", "skipped")}
        refused = bool(sentences)
        found = [] if differs else verdict["differences"]
        differences: list[str] = self._trouble + found
        if not refused and not self._trouble and verdict["compared"] < TOGETHER:
            differences.append(f"only {verdict['compared']} steps could be compared")
        if differences:
            return LoopOutcome("deviation", " | ".join(differences[:4]), sentences=sentences, **numbers)
        return LoopOutcome(
            "refused" if refused else "right",
            ", ".join(sorted(set(sentences))),
            sentences=sentences,
            **numbers,
        )

    def _compare(self, expelled: list[int]) -> dict[str, object]:
        log = self._folder / "judge.txt"
        environment = {"FUZZ_FOLDER": str(self._folder), "FUZZ_EXPELLED": json.dumps(expelled)}
        child = start_module(["fuzz.judge"], environment, log)
        path = self._folder / "verdict.json"
        if status_after(child, PATIENCE_S) != 0 or not path.exists():
            child.kill()
            said = log.read_text(errors="replace")[-600:] if log.exists() else "nothing"
            return {
                "steps": 0,
                "compared": 0,
                "skipped": 0,
                "differences": [f"THE FUZZER: the judge failed: {said}"],
            }
        return json.loads(path.read_text())
