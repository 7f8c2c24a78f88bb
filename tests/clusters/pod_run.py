"""A run in the Kubernetes cluster, observed through its run folder."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import constant_titan
import yaml
from cluster_run import ROOT
from forked_run import ForkedRun
from guide_commands import commands
from kube.cluster import PLACEMENT, Cluster
from kube.terminal import GUIDE, Terminal
from support import forks

PATCHES = ROOT / "configs/kubernetes"
LOOP_FILE = Path(__file__).with_name("constant_loop.py")
LOOP = ("python", str(LOOP_FILE), "/data")
MOST_WRITES_PER_MINUTE = 20
"""The limit for a run that is idle, queued or over. A kubelet writes 6 times a minute."""


def stage(event: str) -> float:
    """Begin to play the row of the manual's table of failures that has this first column. Return the time."""
    print(f"{time.strftime('%T')} {event}")
    return time.time()


class PodRun(ForkedRun):
    """A run of ``constant_loop.py`` in two groups. Its directory is the data claim.

    ``keys`` and ``fault_tolerance`` are further lines of the run file's tables [launch] and [fault_tolerance].
    """

    def __init__(
        self, kubernetes: Cluster, keys: str = "", fault_tolerance: str = "", command: Sequence[str] = LOOP
    ) -> None:
        super().__init__(kubernetes.data, 2, keys, fault_tolerance)
        self.file = self.directory / "run.toml"
        self._cluster = kubernetes
        self.edit(json.dumps(["python", str(LOOP_FILE.with_name("stand_in.py"))]), json.dumps(command))
        (self.directory / "outputs").mkdir(exist_ok=True)
        (self.directory / "outputs").chmod(0o777)  # The kubelet leaves the owner of a host's folder as it is.

    def use_torchtitan(self, keys: str = "") -> None:
        """Train the job of ``constant_titan`` instead."""
        constant_titan.prepare(self, keys)
        paths = 'dump_folder = "/data/ours"\nhf_assets_path = "/data/assets/tokenizer"\n'
        self.edit("[fault_tolerance]\n", f"{paths}[fault_tolerance]\n")

    def start_as_printed(self, terminal: Terminal) -> Path:
        """Follow the guide's first run. Return the file in which ``kubectl logs`` follows the launcher."""
        *first_commands, follow = commands(GUIDE, "Start a run")
        shutil.copy(self.file, terminal.folder / "my_run.toml")
        terminal.run(*first_commands)
        self.folder = self._cluster.run_folder()
        return terminal.leave_running(follow)

    def install_as_printed(self, terminal: Terminal, *patches: str, **own_values: object) -> None:
        """Follow the guide for Helm. Between its two commands, add these shipped patches and values to the file."""
        print_values, install = commands(GUIDE, "With Helm")
        shutil.copy(self.file, terminal.folder / "my_run.toml")
        terminal.run(print_values)
        shipped = [yaml.safe_load((PATCHES / name).read_text()) for name in ("outputs.yaml", *patches)]
        file = terminal.folder / "values.yaml"
        values = yaml.safe_load(file.read_text()) | own_values | {"podPatches": [PLACEMENT, *shipped]}
        file.write_text(json.dumps(values))
        terminal.run(install)
        self.folder = self._cluster.run_folder()

    def render(self, *options: str) -> str:
        return self._cluster.render(self.file, f"--pod-patch={PATCHES}/outputs.yaml", *options)

    def apply(self, *options: str) -> None:
        self.apply_text(self.render(*options))

    def apply_text(self, manifests: str) -> None:
        self._cluster.manifests = manifests
        self._cluster.apply_again()
        self.folder = self._cluster.run_folder()

    def until(self, condition: Callable[[], object], what: str, timeout_s: float = 400) -> None:
        self._cluster.until(lambda: condition() or (self.folder / "summary.json").exists(), what, timeout_s)
        assert condition(), f"the run ended before {what}"

    def await_launcher(self, since: float) -> None:
        """Wait until a new launcher sees all groups train."""
        self.until(lambda: self.events("launcher", "run", since), "the next launcher")
        self.await_all(time.time())

    def await_spawns(self, count: int, since: float = 0.0) -> None:
        self.until(lambda: len(self.events("launcher", "spawn", since)) >= count, f"{count} groups to start")

    def await_step(self, name: str, since: float, groups: int) -> None:
        """Wait until the group commits a step to which this many groups have contributed."""
        self.until(
            lambda: self.events(f"{name}.0", "commit", since, contributors=groups), f"a step of {name}", 900
        )

    def await_log(self, text: str) -> None:
        """Wait until the newest launcher has printed the text."""
        self.until(lambda: text in self._cluster.pods("launcher")[-1].log, f"{text!r} in the launcher's log")

    def saved_steps(self) -> list[int]:
        """Return the steps of the loop's checkpoints and of its saves on leaving, in ascending order."""
        files = self.directory.glob("checkpoints/**/step-*/rank-0.safetensors")
        return sorted(int(file.parent.name.split("-")[1]) for file in files)

    def await_unsaved_steps(self) -> None:
        """Wait until the newest checkpoint is a few steps old, and the next is not near."""

        def age() -> int:
            step = self.events("replica_0.0", "commit")[-1]["step"]
            return step % 50 if step > 50 else 0

        self.until(lambda: 5 < age() < 25, "steps that no checkpoint has")

    def finish_as_stock(self, stock_ranks: int = 2, least_comparisons: int = 21) -> dict[str, Any]:
        """Let the run finish, compare its weights with the stock job's, and return its summary."""
        import torch

        self.order_end()
        status = self._cluster.await_end()
        torchrun = [
            "python",
            forks.TORCHRUN,
            "--standalone",
            f"--nproc-per-node={stock_ranks}",
            str(LOOP_FILE),
            ".",
        ]
        forks.run(torchrun, preload=forks.TORCH, cwd=self.directory, check=True, timeout=400)
        ours, stock = (torch.load(self.directory / f"{name}.pt") for name in ("outputs/ours", "stock"))
        print("distance from stock:", max((ours[name] - stock[name]).abs().max().item() for name in stock))
        torch.testing.assert_close(ours, stock, rtol=0, atol=1e-12)
        summary = json.loads((self.folder / "summary.json").read_text())
        assert summary["exit_code"] == status
        assert summary["digests"]["compared"] >= least_comparisons and not summary["digests"]["unequal"]
        return summary
