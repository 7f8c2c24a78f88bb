"""Hours of a bad cluster in one run of the real launcher: kills, SIGTERMs, saves, NaNs, a disk that fills, no Lighthouse."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import ROOT, until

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
TRAINER = {"STEP_MS": 60, "NAN_EVERY": 97, "SAVE_EVERY": 150, "VALIDATE_EVERY": 230, "SAVE_MS": 400}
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


class Soak:
    """The launcher, watched through what it prints and through /proc: its disk may be full."""

    def __init__(self, home: Path, disk: Path) -> None:
        self.disk, self.stop, self.output = disk, home / "stop", home / "output"
        (home / "run.toml").write_text(RUN)
        environment = {
            f"TRAINER_{name}": str(value) for name, value in {**TRAINER, "STOP": self.stop}.items()
        }
        environment["PYTHONPATH"] = f"{ROOT}:{Path(__file__).parent}"
        command = [
            sys.executable,
            "-m",
            "torchft_plus",
            "run",
            home / "run.toml",
            "--launch.folder",
            disk / "run",
        ]
        with self.output.open("w") as file:
            self.launcher = subprocess.Popen(command, env=os.environ | environment, stdout=file, stderr=file)

    def pid(self, name: str) -> int:
        wanted = ["-f", " -m lighthouse "] if name == "lighthouse" else ["-x", f"{name}.0"]
        return int(subprocess.check_output(["pgrep", "-P", str(self.launcher.pid), *wanted]))

    def wait_for(self, pattern: str, since: int = 0) -> None:
        def printed() -> bool:
            assert self.launcher.poll() is None, self.output.read_text()[-3000:]
            return re.search(pattern, self.output.read_text()[since:], re.DOTALL) is not None

        until(printed, 180, f"{self.output} has no {pattern!r}")

    def strike(self, fault: str, victim: str) -> None:
        """Returns when the run has got over it."""
        since, ballast = len(self.output.read_text()), self.disk / "ballast"
        if fault == "full disk":
            with contextlib.suppress(OSError):
                ballast.write_bytes(bytes(16 << 20))
            self.wait_for("logs could not be written", since)
        if fault in ("lighthouse", "full disk"):
            os.kill(self.pid("lighthouse"), signal.SIGKILL)
        os.kill(self.pid(victim), signal.SIGTERM if fault == "terminate" else signal.SIGKILL)
        self.wait_for(f"{victim} is restarted.*{victim} is in sync again", since)
        ballast.unlink(missing_ok=True)

    def footprints(self) -> list[tuple[int, int]]:
        """Megabytes of memory and open files of the launcher, and of the group that is never struck."""
        folders = [Path(f"/proc/{pid}") for pid in (self.launcher.pid, self.pid("replica_0"))]
        return [
            (int((one / "statm").read_text().split()[1]) // 256, len(os.listdir(one / "fd")))
            for one in folders
        ]

    def finish(self) -> dict:
        step = max(map(int, re.findall(r"step (\d+)", self.output.read_text())))
        self.stop.with_suffix(".new").write_text(str(step + 40))
        self.stop.with_suffix(".new").replace(self.stop)
        assert self.launcher.wait(180) == 0, self.output.read_text()[-6000:]
        return json.loads((self.disk / "run" / "summary.json").read_text())


@pytest.mark.long
@pytest.mark.timeout(300 + 60 * FAULT_COUNT)
def test_every_fault_is_survived_and_told_and_nothing_grows(tmp_path: Path, disk: Path) -> None:
    count = FAULT_COUNT
    soak, faults = Soak(tmp_path, disk), (FAULTS * count)[:count]
    try:
        soak.wait_for("replica_2 training")
        footprints = []
        for number, fault in enumerate(faults):
            soak.strike(fault, f"replica_{1 + number % 2}")
            footprints.append(soak.footprints())
        soak.wait_for(r"s  step (1[6-9]\d|[2-9]\d\d|\d{4})")  # Wait until the events include a save.
        summary = soak.finish()
    finally:
        soak.launcher.kill()
        soak.launcher.wait()
    output, made = soak.output.read_text(), Counter(faults)
    print(output.rpartition("\n\n")[2], footprints[count // 4], footprints[-1])
    assert summary["digests"]["compared"] > count and not summary["digests"]["unequal"]
    told = Counter(failure["what"].split(" ", 1)[1] for failure in summary["failures"])
    assert told == {"died (SIGKILL)": count - made["terminate"], "was asked to leave": made["terminate"]}
    incidents: Counter[str] = Counter()
    for incident in summary["incidents"]:
        incidents[incident["kind"]] += incident["count"]
    assert incidents["exit"] == made["lighthouse"] + made["full disk"]
    assert incidents["nonfinite"] == output.count("are not finite") > 0
    assert incidents["away"] == output.count("the other groups continue without it")
    assert incidents["dropped"] and incidents["busy"]
    for (early_mb, early_files), (late_mb, late_files) in zip(
        footprints[count // 4], footprints[-1], strict=True
    ):
        assert late_mb < early_mb + 30 and late_files < early_files + 20
    assert sum(path.stat().st_size for path in (disk / "run").glob("*/*")) <= 2e6
