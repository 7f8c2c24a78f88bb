"""Real jobs whose run folder fails on all hosts, or whose last holder is killed while another group restarts."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from run_security import TOKEN
from support import netfs
from support.event_logs import events_in
from support.file_calls import until

from torchft_plus.core.launch.host.ports import PortPicker

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

SCRIPT = """
import os, time
from pathlib import Path
import torch
import torchft_plus as ft

group = os.environ["REPLICA_ID"]
manager, model = ft.Manager(), torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
wrapped, optimizer = ft.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=1))
if Path(f"skip-{group}").exists():  # As TorchTitan and an autosave do while other groups hold the state.
    manager.require_state_from_peers()
    Path(f"skip-{group}").rename("skipped")
    while not Path("go").exists():
        time.sleep(0.05)
else:
    manager.load_checkpoint("checkpoints")
stop = Path("stop")
while not (stop.exists() and manager.current_step() >= int(stop.read_text())):
    optimizer.zero_grad()
    wrapped(torch.ones(1)).sum().backward()
    optimizer.step()
    if manager.current_step() % 5 == 0:
        manager.save_checkpoint("checkpoints", keep=2)
    with open(f"steps-{group}", "a") as file:
        print(os.getpid(), manager.current_step(), file=file)
    time.sleep(0.1)
manager.shutdown()
Path(f"weight-{group}").write_text(f"{model.weight.item()} {manager.current_step()}")
"""


class Job:
    """Two groups in ``home``, which holds all files except those of the run folder."""

    def __init__(self, home: Path, folder: Path, cleanup: contextlib.ExitStack, has_agents: bool) -> None:
        self.home = home
        self._cleanup = cleanup
        address = f"127.0.0.1:{PortPicker().pick()}"
        cluster = f'backend = "agents"\nbind = "{address}"\n' if has_agents else ""
        (home / "train.py").write_text(SCRIPT)
        (home / "run.toml").write_text(
            f'[launch]\nreplicas = 2\nfolder = "{folder}"\ncommand = ["python", "train.py"]\n{cluster}'
            '[lighthouse]\nbind = "127.0.0.1:0"\n'
        )
        self.launcher = self._start("console", "run", "run.toml")
        until(lambda: (folder / "logs").exists())
        options = ("--launcher", address, "--folder", str(folder))
        hosts = ("host-0-0", "host-1-0") if has_agents else ()
        self.agents = [self._start(host, "agent", "run.toml", "--host", host, *options) for host in hosts]
        until(lambda: min(self.last(0)[1], self.last(1)[1]) > 6)

    def _start(self, log: str, *words: str) -> subprocess.Popen[bytes]:
        variables = os.environ | {"TORCHFT_PLUS_TOKEN": TOKEN, "TORCHFT_PLUS_BIND": "lo"}
        with (self.home / log).open("w") as output:
            command = [sys.executable, "-m", "torchft_plus", *words]
            process = subprocess.Popen(command, cwd=self.home, env=variables, stdout=output, stderr=output)
        self._cleanup.callback(self._cleanup.enter_context(process).kill)
        return process

    @property
    def console(self) -> str:
        return (self.home / "console").read_text()

    def last(self, group: int) -> tuple[int, int]:
        """Return the process that has taken the group's last step, and that step."""
        assert self.launcher.poll() is None, self.console
        path = self.home / f"steps-replica_{group}"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        pid, step = lines[-1].split() if lines else (0, 0)
        return int(pid), int(step)

    def kill(self, group: int) -> int:
        pid, _ = self.last(group)
        os.kill(pid, signal.SIGKILL)
        return pid

    def await_return(self, group: int, dead_pid: int) -> None:
        until(lambda: self.last(group)[0] != dead_pid)
        _, step = self.last(group)
        until(lambda: self.last(group)[1] > step + 5)

    def finish(self) -> int:
        """End the job, check the model, and return the launcher's status."""
        last_step = self.last(0)[1] + 20
        (self.home / "last").write_text(str(last_step))
        (self.home / "last").rename(self.home / "stop")
        status = self.launcher.wait(300)
        weights = [path.read_text() for path in self.home.glob("weight-*")]
        assert weights == [f"{-float(last_step)} {last_step}"] * 2, self.console
        return status


@pytest.mark.parametrize(
    "fault", [pytest.param(fault, marks=netfs.needs_fuse) for fault in ("stale", "hangs", "read-only")]
)
def test_groups_and_the_lighthouse_recover_without_the_run_folder(tmp_path: Path, fault: str) -> None:
    with netfs.serving(tmp_path / "shared") as server, contextlib.ExitStack() as cleanup:
        mount = server.mount("all")
        job = Job(tmp_path, mount.path / "run", cleanup, has_agents=True)
        spawns = (
            one for one in events_in(server.folder / "run/events/launcher.jsonl") if one["kind"] == "spawn"
        )
        (lighthouse,) = next(one["pids"] for one in spawns if one["replica_id"] == "lighthouse")
        if fault == "hangs":
            mount.hangs = True
        elif fault == "stale":
            mount.fault = lambda operation, path: errno.ESTALE
        else:
            mount.fault = lambda operation, path: errno.EROFS if operation in netfs.CHANGES else None

        job.await_return(1, job.kill(1))
        # The next Lighthouse has no store, and a member of the last quorum never reports to it.
        os.kill(lighthouse, signal.SIGSTOP)
        dead_pid = job.kill(0)
        os.kill(lighthouse, signal.SIGKILL)
        job.await_return(0, dead_pid)

        assert job.finish() == 0, job.console
        assert [agent.wait(300) for agent in job.agents] == [0, 0]
    folder = mount.path / "run"
    assert f"continues without its store: the store {folder}/lighthouse.sqlite" in job.console
    assert f"logs could not be written to {folder}/hosts/host-1-0/events" in job.console
    assert f"{folder}/summary.json cannot be written" in job.console
    assert "The cause: SIGKILL" in job.console and "Steps lost by survivors: 0." in job.console


def test_a_group_that_has_skipped_the_checkpoint_loads_it_after_a_total_loss(tmp_path: Path) -> None:
    with contextlib.ExitStack() as cleanup:
        job = Job(tmp_path, tmp_path / "run", cleanup, has_agents=False)
        (tmp_path / "skip-replica_1").touch()
        first_pid = job.kill(1)
        until((tmp_path / "skipped").exists)
        job.kill(0)
        (tmp_path / "go").touch()
        job.await_return(1, first_pid)
        assert job.finish() == 4, job.console

    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert [failure["what"] for failure in summary["failures"]] == [
        "replica_1.0 died (SIGKILL)",
        "replica_0.0 died (SIGKILL)",
    ]
    assert len(summary["total_losses"]) == 1 and summary["rolled_back_step_count"] <= 5
    assert "this group restarts to load the checkpoint" in job.console
    assert "did not start again" not in job.console
    assert "Traceback" not in job.console + (tmp_path / "run/logs/replica_1.0.log").read_text()
