"""Updates and changed programs on hosts with agents of their own."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from cluster_run import PROGRAM, TOKEN, ClusterRun, kill

from torchft_plus.launch.host.ports import PortPicker

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(400)]


@pytest.mark.parametrize("spares", [0, 1])
def test_the_next_launcher_completes_an_update(make_run: Callable[..., ClusterRun], spares: int) -> None:
    address = f"127.0.0.1:{PortPicker().pick()}"
    run = make_run(
        3, f'backend = "agents"\nadopt = true\ncopy_code = true\nbind = "{address}"\nspare_hosts = {spares}'
    )
    run.environment["TORCHFT_PLUS_TOKEN"] = TOKEN
    run.launch()
    run.until((run.folder / "versions/state.json").exists, "the copy")
    for host in ("host-0-0", "host-1-0", "host-2-0", "host-3-0")[: 3 + spares]:
        run.start(
            host, [*PROGRAM, "agent", "run.toml", "--launcher", address, "--folder", "run", "--host", host]
        )
    run.await_all()
    update = run.start("update", [*PROGRAM, "update", "run"])
    run.until(lambda: run.events("launcher", "update", state="passed"), "the canary")
    run.until(lambda: len(run.events("launcher", "migration", state="started")) >= 2 * spares, "a successor")
    kill([run.launcher.pid, *run.life("replica_0")["pids"]])
    run.launch()
    run.until(lambda: update.poll() is not None, "the end of the update")
    assert update.returncode == 0
    run.await_all(time.time())
    assert [run.events(f"{name}.0", "commit")[-1]["version"] for name in run.names] == [2, 2, 2]
    run.finish()


def test_a_changed_program_is_refused_on_a_host_that_has_run_nothing_yet(make_run):
    address = f"127.0.0.1:{PortPicker().pick()}"
    run = make_run(
        2, f'backend = "agents"\nbind = "{address}"\nspare_hosts = 1', 'on_program_change = "refuse"'
    )
    original, script = Path(__file__).with_name("stand_in.py"), run.directory / "train.py"
    script.write_text(original.read_text())
    run_file = run.directory / "run.toml"
    run_file.write_text(run_file.read_text().replace(json.dumps(str(original)), '"train.py"'))
    run.environment["TORCHFT_PLUS_TOKEN"] = TOKEN
    run.launch()
    for host in ("host-0-0", "host-1-0", "host-2-0"):
        run.start(
            host, [*PROGRAM, "agent", "run.toml", "--launcher", address, "--folder", "run", "--host", host]
        )
    run.await_all()
    used = {host for name in run.names for host in run.life(name)["hosts"]}
    script.write_text(f"{original.read_text()}# edited\n")
    run.tool("drain", "replica_1", "--address", "run")

    def is_refused():
        logs = (log for log in run.folder.glob("hosts/*/logs/*.log") if log.parents[1].name not in used)
        return any("differs from the run's in train.py" in log.read_text() for log in logs)

    run.until(is_refused, "the refusal on the spare host", 60)
