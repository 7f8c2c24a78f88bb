"""One run of the real launcher through kills, SIGTERMs, saves, NaNs, a full disk and the loss of the Lighthouse."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from benchmarks.harness.supervised import children_of
from cluster import ROOT, until
from support import forks
from support.event_logs import parse_events

pytestmark = pytest.mark.e2e
RUN = """
[fault_tolerance]
enable = true
digest_every = 1
[launch]
replicas = 3
module = "weeks_trainer"
log_limit_mb = 2
max_group_failures = 1000
"""
GROUPS = ["replica_0", "replica_1", "replica_2"]
TRAINER = {"STEP_MS": 30, "NAN_EVERY": 47, "SAVE_EVERY": 70, "VALIDATE_EVERY": 110, "SAVE_MS": 400}
FAULTS = ["kill", "full disk", "lighthouse", "terminate", "kill", "kill", "kill", "kill"]
FAULT_COUNT = int(os.environ.get("SOAK_FAULTS", "4"))
"""scripts/soak sets a large number."""


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A real file system of 16 MB."""
    path = tmp_path / "disk"
    path.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m", "soak", path], check=False).returncode:
        pytest.skip("no file system can be mounted here")
    yield path
    subprocess.run(["umount", "-l", path], check=True)


def descendants(pid: int) -> Iterator[int]:
    for child in children_of(pid):
        yield child
        yield from descendants(child)


@dataclass
class Trainer:
    """What one training process has logged so far."""

    group: str
    pid: int
    bytes_read: int = 0
    kinds: Counter[str] = field(default_factory=Counter)
    step: int = 0
    """The last step to which it has contributed."""


class Soak:
    """A run, observed through /proc and through copies of the trainers' events, because its own disk may be full."""

    def __init__(self, home: Path, disk: Path) -> None:
        self.disk, self.stop, self.output, self.copies = disk, home / "stop", home / "output", home / "copies"
        self.trainers: dict[Path, Trainer] = {}
        """All processes so far, oldest first."""
        self.injected: Counter[str] = Counter()
        """The faults that were injected, and from which the run has recovered."""
        (home / "run.toml").write_text(RUN)
        settings = {**TRAINER, "STOP": self.stop, "COPIES": self.copies}
        environment = {f"TRAINER_{name}": str(value) for name, value in settings.items()}
        environment["PYTHONPATH"] = f"{ROOT}:{Path(__file__).parent}"
        command = [sys.executable, forks.LAUNCHER, "run", str(home / "run.toml")]
        command += ["--launch.folder", str(disk / "run")]
        with self.output.open("w") as file:
            self.launcher = forks.Popen(command, env=os.environ | environment, stdout=file, stderr=file)

    def read_events(self) -> None:
        for path in self.copies.glob("*.jsonl"):
            group, pid = path.stem.split(".")
            trainer = self.trainers.setdefault(path, Trainer(group, int(pid)))
            with path.open("rb") as file:
                file.seek(trainer.bytes_read)
                data = file.read()
            trainer.bytes_read += data.rfind(b"\n") + 1
            for event in parse_events(data.decode()):
                trainer.kinds[event["kind"]] += 1
                if event["kind"] == "commit" and event["contributed"]:
                    trainer.step = event["step"]

    def newest(self, group: str) -> Trainer:
        return next(
            (one for one in reversed(self.trainers.values()) if one.group == group), Trainer(group, 0)
        )

    def count(self, kind: str) -> int:
        return sum(trainer.kinds[kind] for trainer in self.trainers.values())

    def wait_until(self, condition: Callable[[], object], failure: str) -> None:
        def holds() -> bool:
            assert self.launcher.poll() is None, "the launcher has exited"
            self.read_events()
            return bool(condition())

        until(holds, 180, failure)

    def train(self, steps: int) -> None:
        """Wait until every group has contributed to a step that is ``steps`` ahead."""
        goal = self.newest(GROUPS[0]).step + steps
        self.wait_until(lambda: all(self.newest(one).step >= goal for one in GROUPS), f"no step {goal}")

    def inject(self, fault: str, victim: str) -> None:
        """Return when a new process of ``victim`` has contributed to a step."""
        old, ballast = self.newest(victim), self.disk / "ballast"
        if fault == "full disk":
            with contextlib.suppress(OSError):
                ballast.write_bytes(bytes(16 << 20))
            self.train(20)  # Enough events to fill the last page of each log.
        if fault in ("lighthouse", "full disk"):
            os.kill(self.lighthouse_pid(), signal.SIGKILL)
        os.kill(old.pid, signal.SIGTERM if fault == "terminate" else signal.SIGKILL)
        self.wait_until(
            lambda: self.newest(victim) is not old and self.newest(victim).step,
            f"{victim} did not return after the fault {fault!r}",
        )
        ballast.unlink(missing_ok=True)
        self.train(2)
        self.injected[fault] += 1

    def lighthouse_pid(self) -> int:
        """Find it by its store, because a forked process has no command line of its own."""
        store, found = str(self.disk / "run/lighthouse.sqlite"), set()
        for pid in descendants(self.launcher.pid):
            for link in Path(f"/proc/{pid}/fd").glob("*"):
                with contextlib.suppress(OSError):
                    if os.readlink(link) == store:
                        found.add(pid)
        (pid,) = found
        return pid

    def footprints(self) -> list[tuple[int, int]]:
        """Return the memory in MB and the open files of the launcher, and of the group that is never killed."""
        folders = [Path(f"/proc/{pid}") for pid in (self.launcher.pid, self.newest(GROUPS[0]).pid)]
        return [
            (int((one / "statm").read_text().split()[1]) // 256, len(os.listdir(one / "fd")))
            for one in folders
        ]

    def finish(self) -> dict:
        self.stop.with_suffix(".new").write_text(str(self.newest(GROUPS[0]).step + 40))
        self.stop.with_suffix(".new").replace(self.stop)
        assert self.launcher.wait(180) == 0
        self.read_events()
        return json.loads((self.disk / "run" / "summary.json").read_text())


@pytest.mark.timeout(300 + 60 * FAULT_COUNT)
def test_every_fault_is_survived_and_reported_and_nothing_grows(tmp_path: Path, disk: Path) -> None:
    count = FAULT_COUNT
    soak, footprints = Soak(tmp_path, disk), []
    try:
        soak.train(3)
        for number, fault in enumerate((FAULTS * count)[:count]):
            soak.inject(fault, GROUPS[1 + number % 2])
            footprints.append(soak.footprints())
        soak.wait_until(lambda: soak.count("busy") and soak.count("nonfinite"), "no save and no NaN")
        summary = soak.finish()
    finally:
        soak.launcher.kill()
        soak.launcher.wait()
        print(soak.output.read_text()[-6000:])
    print("MB and open files, early and late:", footprints[count // 4], footprints[-1])

    injected = soak.injected
    assert injected.keys() == set(FAULTS) and injected.total() == count
    assert len(soak.trainers) == len(GROUPS) + count
    assert summary["digests"]["compared"] > count and not summary["digests"]["unequal"]
    reported = Counter("SIGKILL" in failure["what"] for failure in summary["failures"])
    assert reported == {True: count - injected["terminate"], False: injected["terminate"]}
    incidents: Counter[str] = Counter()
    for incident in summary["incidents"]:
        incidents[incident["kind"]] += incident["count"]
    assert incidents["exit"] == injected["lighthouse"] + injected["full disk"]
    assert incidents["nonfinite"] == soak.count("nonfinite")
    assert incidents["away"] == soak.count("away")
    assert incidents["dropped"] and incidents["busy"] and not incidents["crashed"]
    for (early_mb, early_files), (late_mb, late_files) in zip(
        footprints[count // 4], footprints[-1], strict=True
    ):
        assert late_mb < early_mb + 30 and late_files < early_files + 20
    assert sum(path.stat().st_size for path in (disk / "run").glob("*/*")) <= 2e6
