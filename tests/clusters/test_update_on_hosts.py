"""A changed program on hosts with agents of their own."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(400)]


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
    script.write_text(f"{original.read_text()}EDITED = True\n")
    run.tool("drain", "replica_1", "--address", "run")

    def is_refused():
        logs = (log for log in run.folder.glob("hosts/*/logs/*.log") if log.parents[1].name not in used)
        return any("differs from the run's in train.py" in log.read_text() for log in logs)

    run.until(is_refused, "the refusal on the spare host", 60)
