"""An update on hosts with agents of their own, during which a group is killed and the launcher dies."""

from __future__ import annotations

import time
from collections.abc import Callable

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
