"""TorchTitan, with default settings, ends with the stock job's weights on shared storage that hangs, fails and goes stale."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import on_mount
import pytest
import torch
from cluster import Event, until
from support import forks, netfs
from support.event_logs import events_in
from support.ports import free_port
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from torchft_plus.titan import assets

pytestmark = [pytest.mark.e2e, pytest.mark.titan, netfs.needs_fuse, pytest.mark.timeout(900)]

JOB = """
run = "on_mount:recipe"
dump_folder = "{dump}"
training = {{ steps = {steps}, num_tokens_per_train_step = 32 }}
optim.lr_scheduler = {{ warmup_steps = 2, min_lr_factor = 1.0 }}
checkpointer = {{ interval = 100_000, last_save_model_only = false }}
"""
TWO_GROUPS = """
fault_tolerance.enable = true
launch.replicas = 2
"""


def variables() -> dict[str, str]:
    paths = (Path(__file__).parent, Path(__file__).parents[1], os.environ.get("PYTHONPATH"))
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, filter(None, paths)))}


class Launch:
    """A launcher on its own host, whose run folder and checkpoints are on the shared storage."""

    def __init__(self, home: Path, name: str) -> None:
        self.folder = home / "shared" / name
        self.console = home / f"{name}.log"
        command = [on_mount.__file__, "run", "run.toml", f"--launch.folder={self.folder}"]
        self.process = forks.Forked(command, variables(), self.console, forks.TITAN, cwd=home)

    def events(self, group: int, kind: str) -> list[Event]:
        events = events_in(self.folder / f"events/replica_{group}.0.jsonl")
        return [event for event in events if event["kind"] == kind]

    def has_trained(self) -> bool:
        assert self.process.poll() is None
        return all(sum(one["contributed"] for one in self.events(group, "commit")) >= 3 for group in (0, 1))

    def has_returned(self, group: int) -> bool:
        assert self.process.poll() is None
        started = self.events(group, "start")[-1]["time"]
        return any(one["contributed"] and one["time"] > started for one in self.events(group, "commit"))

    def has_said(self, pattern: str) -> bool:
        assert self.process.poll() is None
        return bool(re.search(pattern, self.console.read_text(), re.DOTALL))

    def stop(self) -> str:
        """Stop the run as a scheduler does, and return the console's text."""
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(120) == 128 + signal.SIGTERM
        return self.console.read_text()


@contextlib.contextmanager
def launched(home: Path, name: str) -> Iterator[Launch]:
    launch = Launch(home, name)
    try:
        until(launch.has_trained, 300, "the groups did not train")
        yield launch
    finally:
        launch.process.kill()
        launch.process.wait()
        print(launch.console.read_text()[-6000:])


def fails_first_read_of_tensors(failed: list[str]) -> Callable[[str, str], int | None]:
    def fault(operation: str, path: str) -> int | None:
        if operation != "read" or not path.endswith(".distcp") or failed:
            return None
        failed.append(path)
        return errno.EIO

    return fault


def saved_steps(dump: Path) -> list[int]:
    return sorted(int(path.parent.name.removeprefix("step-")) for path in dump.glob("*/step-*/.metadata"))


def tensors_of(dump: Path, step: int) -> dict[str, torch.Tensor]:
    dcp_to_torch_save(dump / f"checkpoint/step-{step}", dump / "whole.pt")
    state = torch.load(dump / "whole.pt", weights_only=False)
    return {name: value for name, value in (state | state["optimizer"]).items() if torch.is_tensor(value)}


def run_stock(home: Path, steps: int) -> None:
    (home / "stock.toml").write_text(JOB.format(dump="stock", steps=steps))
    command = ["python", "-m", "torchft_plus.titan", "--job.config_file=stock.toml"]
    command += ["--parallelism.data_parallel_replicate_degree=2"]
    world = variables() | {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}

    def run_rank(rank: str) -> None:
        own = world | {"RANK": rank, "LOCAL_RANK": rank}
        forks.run(command, env=own, cwd=home, check=True, timeout=300, preload=forks.TITAN)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run_rank, "01"))


def test_torchtitan_ends_with_the_stock_jobs_weights_on_failing_storage(tmp_path: Path) -> None:
    assets.make(tmp_path / "assets", count=400)
    (tmp_path / "run.toml").write_text(JOB.format(dump="shared/output", steps=100_000) + TWO_GROUPS)
    dump = tmp_path / "shared/output"
    with netfs.serving(tmp_path / "shared") as server:
        of_launcher, *of_groups = (server.mount(host, cache_s=1) for host in ("launcher", "0", "1"))

        # The writer's mount hangs, so the other group must save at the stop.
        with launched(tmp_path, "first") as launch:
            writer = int(launch.events(0, "quorum")[-1]["members"][0][-1])
            of_groups[writer].hangs = True
            console = launch.stop()
            stopped_at = launch.events(1 - writer, "commit")[-1]["step"]
        assert saved_steps(dump) == [stopped_at]
        assert "has not answered on this host" in console
        of_groups[writer].hangs = False

        # Each host's first read of that checkpoint fails. Then the run folder goes stale, and a group dies.
        failed_reads: list[list[str]] = [[], []]
        for mount, failed in zip(of_groups, failed_reads, strict=True):
            mount.fault = fails_first_read_of_tensors(failed)
        with launched(tmp_path, "second") as launch:
            assert any(failed_reads)
            assert min(launch.events(group, "commit")[0]["step"] for group in (0, 1)) == stopped_at + 1
            of_launcher.fault = lambda operation, path: errno.ESTALE
            os.kill(launch.events(1, "start")[-1]["pid"], signal.SIGKILL)
            until(
                partial(launch.has_said, "replica_1 is in sync again"), 300, "the killed group did not return"
            )
            until(partial(launch.has_returned, 1), 300, "the killed group did not contribute again")
            console = launch.stop()
        last_step = int(re.findall(r"(\d+) of 100000 steps committed", console)[-1])
        assert saved_steps(dump) == [stopped_at, last_step]
        assert str(launch.folder) in console and "damaged" not in console
        assert "Steps lost by survivors: 0." in console

    run_stock(tmp_path, last_step)
    ours = tensors_of(dump, last_step)
    assert "norm.weight" in ours and any("exp_avg" in name for name in ours)
    # A sum of two gradients is the same in either order, so not even the rounding may differ.
    torch.testing.assert_close(ours, tensors_of(tmp_path / "stock", last_step), rtol=0, atol=0)
