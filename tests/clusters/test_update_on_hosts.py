"""Updates and changed programs on hosts with agents of their own."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from cluster_run import kill
from forked_run import ForkedRun

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(400)]


def test_the_next_launcher_completes_an_update(make_run: Callable[..., ForkedRun]) -> None:
    run = make_run(3, "adopt = true\ncopy_code = true\nspare_hosts = 1")
    run.use_own_agents()
    run.launch()
    run.until((run.folder / "versions/state.json").exists, "the copy")
    for index in range(4):
        run.start_agent(f"host-{index}-0")
    run.await_all()
    update = run.fork("update", "update", "run")
    run.until(lambda: run.events("launcher", "update", state="passed"), "the canary")
    run.until(lambda: len(run.events("launcher", "migration", state="started")) >= 2, "a successor")
    kill([run.launcher.pid, *run.life("replica_0")["pids"]])
    run.launch()
    run.until(lambda: update.poll() is not None, "the end of the update")
    assert update.returncode == 0
    run.await_all(time.time())
    assert [run.events(f"{name}.0", "commit")[-1]["version"] for name in run.names] == [2, 2, 2]
    run.finish()


def test_a_changed_program_is_refused_on_a_host_that_has_run_nothing_yet(make_run):
    run = make_run(2, "spare_hosts = 1", 'on_program_change = "refuse"')
    run.use_own_agents()
    original, script = Path(__file__).with_name("stand_in.py"), run.directory / "train.py"
    script.write_text(original.read_text())
    run.edit(json.dumps(str(original)), '"train.py"')
    run.launch()
    for index in range(3):
        run.start_agent(f"host-{index}-0")
    run.await_all()
    used = {host for name in run.names for host in run.life(name)["hosts"]}
    script.write_text(f"{original.read_text()}# edited\n")
    run.tool("drain", "replica_1", "--address", "run")

    def is_refused():
        logs = (log for log in run.folder.glob("hosts/*/logs/*.log") if log.parents[1].name not in used)
        return any("differs from the run's in train.py" in log.read_text() for log in logs)

    run.until(is_refused, "the refusal on the spare host", 60)
