"""With ``launch.restart = "rank"``, a rank that raises is replaced alone, even if it is slow to exit."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from cluster import ROOT
from support import forks
from support.event_logs import parse_events

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]


def test_the_other_ranks_wait_for_a_slow_exit(tmp_path: Path) -> None:
    script = Path(__file__).with_name("raising_trainer.py")
    (tmp_path / "run.toml").write_text(f"""
[fault_tolerance]
enable = true
digest_every = 1
[lighthouse]
min_replicas = 2
[launch]
folder = {json.dumps(str(tmp_path / "run"))}
command = {json.dumps(["python", str(script)])}
replicas = 2
ranks_per_replica = 2
restart = "rank"
stop_grace_s = 60
""")
    command = [sys.executable, forks.LAUNCHER, "run", str(tmp_path / "run.toml")]
    ended = forks.run(command, cwd=ROOT, capture_output=True, text=True, timeout=380)
    assert ended.returncode == 0, ended.stdout[-6000:] + ended.stderr[-3000:]
    events = parse_events((tmp_path / "run/events/launcher.jsonl").read_text())
    first, second = (one for one in events if one["kind"] == "spawn" and one["replica_id"] == "replica_1")
    assert second["start"] == "rank", ended.stdout[-6000:]
    assert second["pids"][:-1] == first["pids"][:-1] and second["pids"][-1] != first["pids"][-1]
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["steps"] == 8 and summary["digests"]["compared"] and not summary["digests"]["unequal"]
