"""The watchdog and the end of a run on hosts with agents of their own, as on every cluster backend."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.launching import ROOT, Launched, eventually, fork_command, scripted

from torchft_plus.core.launch.host.ports import PortPicker

pytestmark = pytest.mark.slow
Start = Callable[..., Launched]
# Each host has its own folder, so the ranks follow the run in the launcher's.
VARIABLES = {"TORCHFT_PLUS_TOKEN": "a-token-for-tests-0123456789", "SEEN": "run/events"}


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start a launcher, and with the first one the agents."""
    address, processes = f"127.0.0.1:{PortPicker().pick()}", list[subprocess.Popen]()

    def start(table: str = "", **variables: str) -> Launched:
        run = scripted(
            tmp_path, f'backend = "agents"\nadopt = true\nbind = "{address}"\n{table}', **VARIABLES
        )
        agent = [
            sys.executable,
            "-m",
            "torchft_plus",
            "agent",
            "run.toml",
            "--launcher",
            address,
            "--folder",
            "far",
        ]
        environment = {**os.environ, "PYTHONPATH": str(ROOT), **VARIABLES, **variables}
        for host in () if processes else ("host-0-0", "host-1-0"):
            processes.append(fork_command([*agent, "--host", host], cwd=tmp_path, env=environment))
        processes.append(run.process)
        return run

    yield start
    for process in processes:
        process.kill()
        process.wait()


@pytest.mark.parametrize(
    ("ending", "expected"), [("pass", 0), pytest.param("die()", 8, marks=pytest.mark.long)]
)
def test_a_launcher_that_adopts_the_run_waits_for_the_writer(
    start: Start, ending: str, expected: int
) -> None:
    after = (
        f"end()\nif not GROUP: wait(lambda: seen('launcher', 'run', adopted=True)); time.sleep(3); {ending}"
    )
    first = start("stop_grace_s = 0.2", AFTER=after)
    eventually(lambda: first.events("exit") and len(first.events("end")) == 2)
    first.process.kill()
    first.finish()
    run = start("stop_grace_s = 0.2")
    status, output = run.finish()
    assert status == expected and len(run.events("spawn")) == 2 and not run.events("stopping"), output


@pytest.mark.long
def test_the_hosts_distinguish_a_group_that_writes_from_one_that_hangs(start: Start, tmp_path: Path) -> None:
    step = """
if (GROUP, step) == (0, 2): keep_moving()
if (GROUP, LIFE, step) == (1, 1, 2):
    emit('left')
    for _ in range(50): Path('data').write_bytes(bytes(50_000)); time.sleep(0.1)
    Path('written').touch(); time.sleep(50)"""
    run = start("evicted_timeout_s = 4", STEP=step)
    status, output = run.finish()
    assert status == 0 and (tmp_path / "written").exists() and len(run.events("killing")) == 1, output


@pytest.mark.variants(long=1)
@pytest.mark.long
@pytest.mark.parametrize("paused", ["agents", "launcher"])
def test_a_pause_before_the_first_step_costs_no_host(start: Start, tmp_path: Path, paused: str) -> None:
    run = start(BEFORE="wait(Path('go').exists)")
    eventually(lambda: len(run.events("spawn")) == 2)
    agents, launcher = [event["pid"] for event in run.events("host")], [run.process.pid]
    pids = agents if paused == "agents" else launcher
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    time.sleep(8)
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    (tmp_path / "go").touch()
    status, output = run.finish()
    assert status == 0 and len(run.events("spawn")) == 2 and "is lost" not in output, output
