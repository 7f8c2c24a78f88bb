"""Groups of torchtitan's debug model in separate processes, for tests."""

from __future__ import annotations

import importlib.util
import json
import os
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from support.event_logs import events_in
from support.forks import COMMANDS, TITAN, Forked
from support.ports import free_port
from wandb_server import WandbServer

from torchft_plus.titan import assets

ROOT = Path(__file__).parents[3]
PROCESS = Path(__file__).with_name("titan_process.py")
LOSS = "loss_metrics/global_avg_loss"
TENSORBOARD = "--metrics.enable_tensorboard"
RUN = """
[job]
dump_folder = "{folder}/dump"
[metrics]
log_freq = 1
[model]
hf_assets_path = "{folder}/tokenizer"
[lr_scheduler]
warmup_steps = 2
[training]
dataset = "c4_test"
dataset_path = "{folder}/text"
local_batch_size = 1
seq_len = 32
steps = {steps}
mixed_precision_param = "float32"
[activation_checkpoint]
mode = "none"
[comm]
trace_buf_size = 0
[debug]
seed = 42
[fault_tolerance]
enable = true
group_size = {groups}
timeout_ms = 60000
digest_every = 1
"""


def shown(run: Path) -> dict[str, dict[int, float]]:
    """Return what TensorBoard's reader finds, by tag and step. No step may be repeated or out of order."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    reader = EventAccumulator(str(run)).Reload()
    tags = {tag: {e.step: e.value for e in reader.Scalars(tag)} for tag in reader.Tags()["scalars"]}
    for tag, points in tags.items():
        assert [e.step for e in reader.Scalars(tag)] == sorted(points), tag
    return tags


class Runs:
    """Processes of one test; everything has ended after ``close``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.text = RUN
        self.lighthouse_address = f"127.0.0.1:{free_port()}"
        self._processes: list[subprocess.Popen[bytes]] = []
        self.wandb: WandbServer | None = None
        assets.make(folder, count=400)

    def _environment(self, **more: str) -> dict[str, str]:
        everything = {**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", **more}
        return everything | (self.wandb.environment if self.wandb else {})

    def enable_wandb(self) -> None:
        """Groups log to ``wandb`` from now on, if its client is installed: torchtitan 0.2 does not install it."""
        if importlib.util.find_spec("wandb") is not None:
            self.wandb = WandbServer(self.folder)
            self.text = self.text.replace("[metrics]", "[metrics]\nenable_wandb = true")

    def start_lighthouse(self, expected: int) -> None:
        command = ["-m", "lighthouse", "--bind", self.lighthouse_address, "--store", "memory"]
        command += ["--expected_replicas", str(expected), "--timeout_ms", "60000"]
        self._processes.append(Forked(command, self._environment(), self.folder / "lighthouse.log", COMMANDS))
        host, port = self.lighthouse_address.split(":")
        self.until(lambda: socket.socket().connect_ex((host, int(port))) == 0, 60, "the Lighthouse to listen")

    def start(self, name: str, steps: int, *arguments: str, groups: int = 1, **environment: str) -> Any:
        """One rank, by default the only one of its group, started as torchrun would."""
        file = self.folder / f"{name}.toml"
        file.write_text(self.text.format(folder=self.folder, steps=steps, groups=groups))
        environment = dict(
            RANK=environment.pop("RANK", "0"),
            LOCAL_RANK="0",
            WORLD_SIZE=environment.pop("WORLD_SIZE", "1"),
            MASTER_ADDR="127.0.0.1",
            MASTER_PORT=environment.pop("MASTER_PORT", None) or str(free_port()),
            REPLICA_ID=environment.pop("REPLICA_ID", "replica_0"),
            TORCHFT_LIGHTHOUSE=self.lighthouse_address,
            TORCHFT_PLUS_EVENTS=str(self.folder / "events"),
            TITAN_RESULT=str(self.folder / f"{name}.json"),
            **environment,
        )
        job = "--fault_tolerance.job_id=test"  # Each group has a file of its own.
        return self.fork(name, [str(PROCESS), "--job.config_file", str(file), job, *arguments], **environment)

    def fork(self, name: str, command: list[str], **environment: str) -> Any:
        log = self.folder / f"{name}.log"
        self._processes.append(Forked(command, self._environment(**environment), log, TITAN))
        return self._processes[-1]

    def result(self, name: str) -> dict[str, Any]:
        result: dict[str, Any] = json.loads((self.folder / f"{name}.json").read_text())
        return result

    def events(self, replica: str, kind: str) -> list[dict[str, Any]]:
        path = self.folder / "events" / f"{replica}.0.jsonl"
        return [event for event in events_in(path) if event["kind"] == kind]

    def metrics(self) -> dict[str, dict[int, float]]:
        """What TensorBoard shows for the single expected run, by tag and step."""
        (run,) = {file.parent for file in self.folder.glob("dump/**/events.out*")}
        assert run.parent == self.folder / "dump" / "tb"
        return shown(run)

    def until(self, done: Callable[[], bool], timeout_s: float, what: str) -> None:
        end = time.monotonic() + timeout_s
        while not done():
            assert time.monotonic() < end, f"waited {timeout_s} s for {what}; {self.tails()}"
            time.sleep(0.02)

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def tails(self) -> str:
        return "\n".join(f"{p.name}: {p.read_text()[-1500:]}" for p in sorted(self.folder.glob("*.log")))

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
        if self.wandb:
            self.wandb.close()
