"""The launcher with standbys and a real script: takeovers, kills of all warm processes, and the loss of all groups."""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import ROOT, until
from support import forks
from support.event_logs import events_in

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]
SCRIPT = """
import os, time, torch
from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo

torch.distributed.init_process_group("gloo")
manager = Manager(ProcessGroupGloo())
model = torch.nn.Linear(4, 4)
manager.state.register_module("model", model)
wrapped, optimizer = DistributedDataParallel(manager, model), Optimizer(manager, torch.optim.SGD(model.parameters(), 0.01))
if os.path.exists(checkpoint := f"checkpoint.{os.environ['RANK']}"):
    saved = torch.load(checkpoint)
    model.load_state_dict(saved["model"])
    manager.load_state_dict(saved["manager"])
while not os.path.exists("stop") or manager.current_step() < int(open("stop").read()):
    manager.start_quorum()
    optimizer.zero_grad()
    wrapped(torch.randn(4)).square().sum().backward()
    optimizer.step()
    time.sleep(0.03)
    if os.path.exists("save") and manager.current_step() == int(open("save").read()) and manager.participating_rank() == 0:
        torch.save({"model": model.state_dict(), "manager": manager.state_dict()}, checkpoint)
manager.shutdown()
"""


class Run:
    def __init__(self, folder: Path, groups: int, keys: str) -> None:
        self.folder, self.names = folder, [f"replica_{index}" for index in range(groups)]
        (folder / "train.py").write_text(SCRIPT)
        (folder / "run.toml").write_text(
            "[fault_tolerance]\nenable = true\ndigest_every = 1\n"
            f'[launch]\nreplicas = {groups}\nstandbys = 1\nfolder = "run"\ncommand = ["python", "train.py"]\n{keys}'
        )
        command = [sys.executable, forks.LAUNCHER, "run", "run.toml"]
        with (folder / "output").open("w") as output:
            self.launcher = forks.Popen(
                command, cwd=folder, env=os.environ | {"PYTHONPATH": str(ROOT)}, stdout=output, stderr=output
            )

    def events(self, log: str, kind: str, **fields: object) -> list[dict[str, Any]]:
        path = self.folder / "run" / "events" / f"{log}.jsonl"
        return [one for one in events_in(path) if one["kind"] == kind and fields.items() <= one.items()]

    def last(self, kind: str, name: str) -> dict[str, Any]:
        return ([{}, *self.events("launcher", kind, replica_id=name)])[-1]

    def await_calm(self) -> None:
        """Wait until each group's current incarnation has contributed and has a ready standby."""

        def is_calm(name: str) -> bool:
            spawn, standby = self.last("spawn", name), self.last("standby", name)
            if standby.get("state") != "ready" or standby["pids"] == spawn["pids"]:
                return False
            commits = self.events(f"{name}.0", "commit", contributed=True)
            trains = bool(commits) and commits[-1]["time"] > spawn["time"]
            return trains and all(map(is_alive, spawn["pids"] + standby["pids"]))

        self.until(lambda: all(map(is_calm, self.names)))

    def until(self, condition: Callable[[], bool]) -> None:
        try:
            until(lambda: self.launcher.poll() is not None or condition(), 90, "it did not happen")
            assert self.launcher.poll() is None
        except AssertionError:
            print((self.folder / "output").read_text()[-5000:])
            raise

    def kill(self, pid: int) -> None:
        os.kill(pid, signal.SIGKILL)
        until(lambda: not is_alive(pid), 30, "it did not die")

    def order(self, name: str) -> int:
        """Order the script to do something at a future step."""
        step = self.events("replica_0.0", "commit")[-1]["step"] + 25
        (self.folder / "new").write_text(str(step))
        (self.folder / "new").rename(self.folder / name)
        return step

    def finish(self) -> tuple[int, dict[str, Any]]:
        self.order("stop")
        status = self.launcher.wait(120)
        print((self.folder / "output").read_text()[-5000:])
        told = [event for kind in ("spawn", "standby", "zygote") for event in self.events("launcher", kind)]
        assert not [
            pid for one in told for pid in one.get("pids", [one.get("pid")]) if Path(f"/proc/{pid}").exists()
        ]
        return status, json.loads((self.folder / "run" / "summary.json").read_text())


def is_alive(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Run]]:
    runs: list[Run] = []

    def one(groups: int, keys: str = "") -> Run:
        runs.append(Run(tmp_path, groups, keys))
        runs[0].await_calm()
        return runs[0]

    yield one
    for run in runs:
        run.launcher.kill()
        run.launcher.wait()


@pytest.mark.long
def test_kills_of_ranks_standbys_and_the_zygote_lose_no_step_and_leak_nothing(
    start: Callable[..., Run],
) -> None:
    run, draw = start(2, 'ranks_per_replica = 2\nstandby_memory = "none"'), random.Random(0)
    faults = ["spawn", "standby", "spawn", "frozen", "both", "zygote"]
    for number, fault in enumerate(faults):
        run.await_calm()
        name, rank = run.names[number % 2], draw.randrange(2)
        if fault == "zygote":
            run.kill(run.events("launcher", "zygote")[-1]["pid"])
            run.until(lambda: bool(run.events("launcher", "zygote", state="lost")))
            continue
        if fault in ("frozen", "both"):
            os.kill(
                run.last("standby", name)["pids"][rank],
                signal.SIGSTOP if fault == "frozen" else signal.SIGKILL,
            )
        run.kill(run.last("standby" if fault == "standby" else "spawn", name)["pids"][rank])
    status, summary = run.finish()
    assert status == 0 and not summary["lost_steps"] and summary["digests"]["compared"] > 20
    assert len(run.events("launcher", "spawn", start="standby")) >= 2 and not run.events(
        "launcher", "spawn", start="cold"
    )
    assert len(run.events("replica_0.1", "start")) <= len(
        run.events("launcher", "spawn", replica_id="replica_0")
    )
    made = {
        path.name for path in (run.folder / "run").iterdir() if not path.name.startswith("lighthouse.sqlite")
    }
    assert made == {"events", "logs", "provenance.json", "summary.json", "token"}


def test_after_a_total_loss_training_resumes_from_the_newest_checkpoint_and_not_from_a_standby(
    start: Callable[..., Run],
) -> None:
    run = start(2)
    run.kill(run.last("spawn", "replica_1")["pids"][0])
    run.await_calm()
    assert run.last("spawn", "replica_1")["start"] == "standby"
    saved = run.order("save")
    run.until(lambda: run.events("replica_0.0", "commit")[-1]["step"] > saved + 3)
    pids = [run.last("spawn", name)["pids"][0] for name in run.names]
    for fault in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            os.kill(pid, fault)
    run.until(lambda: not any(map(is_alive, pids)))
    run.await_calm()
    status, summary = run.finish()
    assert status == 4 and f"resumes from step {saved}," in summary["total_losses"][-1]
    assert not summary["digests"]["unequal"]
