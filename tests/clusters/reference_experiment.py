"""A small copy of the reference experiment, for the two kinds of cluster that have a shipped file.

Two groups train TorchTitan's Llama with DiLoCo. The run file's faults fail a communicator and kill a group, and then the
cluster loses a host. The saved model must equal an outer loop in plain torch over the weights that the groups had at each sync.

    experiment = Experiment(tmp_path, SLURM, launch={"spare_hosts": 1})
    ...  # Start experiment.file as a user would, in experiment.directory.
    experiment.run(cluster)
"""

from __future__ import annotations

import json
import math
import shutil
import time
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from cluster_run import ROOT, Event, read_events

from torchft_plus.titan import assets

SLURM = ROOT / "configs/recipes/reference_mi300_slurm.toml"
KUBERNETES = ROOT / "configs/recipes/reference_mi355_kubernetes.toml"
GROUPS = ("replica_0", "replica_1")
WINDOW = 5
SYNCS = 12
_SAVE_EVERY = 2 * WINDOW
_FAULT_STEPS = {"fail_communicator": WINDOW, "kill": 2 * WINDOW}
_PATIENCE_S = 900

# The pause before each inner step. The survivor must not use up the run while the other group is away.
_ABSENT_S = 16.0
_JOINING_S = 2.0
_TOGETHER_S = 0.3


class Cluster(Protocol):
    """A cluster on which the experiment has been started."""

    def run_folder(self) -> Path | None:
        """Return the launcher's run folder as the test sees it, or None while that is not known."""

    def lose_host(self, host: str) -> None:
        """End all processes of the host that the launcher calls ``host``. A spare or a replacement must take its group."""

    def exit_status(self) -> int | None:
        """Return the status that the cluster shows to the user, or None while the job runs. Called every second."""


class Experiment:
    """Writes ``file`` and all that it needs into ``directory``, which the hosts must share.

    Args:
        directory: A folder for the inputs and outputs.
        reference: The shipped file to shrink.
        mounted_at: The path of ``directory`` on the hosts, if it is another one.
        tables: The cluster's own keys, such as ``launch={"spare_hosts": 1}``. They are merged into the file's tables.
    """

    def __init__(
        self, directory: Path, reference: Path = SLURM, mounted_at: str = "", **tables: dict[str, Any]
    ) -> None:
        self.directory = directory
        self.file = directory / "run.toml"
        self._rig = directory / "rig"
        self._host_lost_at = 0.0
        self._folders: list[Path] = []
        """The run folder of each launch."""
        (self._rig / "windows").mkdir(parents=True)
        for module in ("tests/tiny_llama.py", "tests/clusters/reference_rank.py"):
            shutil.copy(ROOT / module, self._rig)
        assets.make(directory / "assets", count=1000)
        self.set_pace(0)
        shipped = tomllib.loads(reference.read_text())
        small = _merged(_merged(shipped, _small(mounted_at or str(directory))), tables)
        small["chaos"] = [
            {"at_step": step, fault: next(entry[fault] for entry in shipped["chaos"] if fault in entry)}
            for fault, step in _FAULT_STEPS.items()
        ]
        self.file.write_text("".join(f"{key} = {_toml(value)}\n" for key, value in small.items()))

    def run(self, cluster: Cluster) -> dict[str, Any]:
        """Take the started job through its faults to its end, check the result, and return the summary."""
        self._await_return(cluster, GROUPS[-1], self.lose_host(cluster))
        summary = self.finish(cluster)
        assert (summary["first_step"], summary["total_losses"]) == (0, [])
        assert len(self.events("launcher", "spawn", replica_id="lighthouse")) <= 1
        starts = [event for group in GROUPS for event in self.events(f"{group}.0", "start")]
        assert len(starts) == len(GROUPS) + 2, "only the kill and the lost host restart a group"
        assert len(summary["failures"]) >= 2 and all(failure["healed"] for failure in summary["failures"])
        return summary

    def lose_host(self, cluster: Cluster) -> float:
        """Wait until the job has recovered from the run file's faults. Then lose the last group's host, and return the time."""
        self.until(cluster, lambda: self.events("launcher", "chaos", action="kill"), "the file's kill")
        faults = self.events("launcher", "chaos")
        assert [fault["action"] for fault in faults] == list(_FAULT_STEPS)
        self._await_return(cluster, faults[-1]["target"], faults[-1]["time"])

        [host] = self.events("launcher", "spawn", replica_id=GROUPS[-1])[-1]["hosts"]
        self.set_pace(_ABSENT_S)
        self._host_lost_at = time.time()
        cluster.lose_host(host)
        return self._host_lost_at

    def finish(self, cluster: Cluster) -> dict[str, Any]:
        """Let the job end, check its verdict and its files, and return the summary."""
        self.set_pace(0)
        end_s = time.monotonic() + _PATIENCE_S
        while (status := cluster.exit_status()) is None:
            assert time.monotonic() < end_s, "timed out waiting for the end of the job"
            time.sleep(1)
        summary = json.loads((self._folders[-1] / "summary.json").read_text())
        assert (status, summary["exit_code"], summary["finished"]) == (0, 0, True), summary
        assert (summary["steps"], summary["steps_per_commit"]) == (SYNCS, WINDOW), summary
        for key in ("lost_steps", "forked_steps", "missed_faults", "divergences"):
            assert summary[key] == [], summary
        assert summary["digests"]["unequal"] == 0, summary
        assert summary["digests"]["compared"] or summary["digests"]["checked_commits"], summary
        assert summary["loss"] < math.log(512) - 1, "far better than a guess among the tokens"
        self._check_files()
        return summary

    def events(self, log: str, kind: str, after: float = 0.0, **fields: object) -> list[Event]:
        files = [folder / "events" / f"{log}.jsonl" for folder in self._folders]
        return [event for file in files for event in read_events(file, kind, after, fields)]

    def until(self, cluster: Cluster, condition: Callable[[], object], what: str) -> None:
        """Wait for the condition, and meanwhile slow the training down whenever a group is missing."""
        end_s = time.monotonic() + _PATIENCE_S
        while time.monotonic() < end_s:
            if (folder := cluster.run_folder()) and folder not in self._folders:
                self._folders.append(folder)
            for _ in range(2):
                if condition():
                    return
                self.set_pace(max(map(self._pace_for, GROUPS)))
                time.sleep(0.5)
            assert (status := cluster.exit_status()) is None, f"the job ended with {status} before {what}"
        raise AssertionError(f"timed out waiting for {what}")

    def set_pace(self, pause_s: float) -> None:
        (self._rig / "next pace").write_text(str(pause_s))
        (self._rig / "next pace").replace(self._rig / "pace")

    def _pace_for(self, group: str) -> float:
        starts = self.events(f"{group}.0", "start")
        if not starts:
            return _ABSENT_S
        if self.events("lighthouse", "lost", replica_id=group, incarnation=starts[-1]["incarnation"]):
            return _ABSENT_S
        # The run folder has no events of a separate Lighthouse, as on Kubernetes.
        has_exited = self.events("launcher", "exit", incarnation=starts[-1]["incarnation"])
        if has_exited or (group == GROUPS[-1] and starts[-1]["time"] < self._host_lost_at):
            return _ABSENT_S
        has_state = any(self.events(f"{group}.0", kind, starts[-1]["time"]) for kind in ("in_sync", "commit"))
        return _TOGETHER_S if has_state else _JOINING_S

    def _await_return(self, cluster: Cluster, group: str, since: float) -> None:
        log = f"{group}.0"
        self.until(cluster, lambda: self.events(log, "start", since), f"a restart of {group}")
        started = self.events(log, "start", since)[0]["time"]
        self.until(
            cluster,
            lambda: self.events(log, "commit", started, contributors=len(GROUPS)),
            f"{group} to contribute again",
        )
        assert self.events(log, "fetched", started), "its state came from the survivor"

    def _contributors(self) -> dict[int, tuple[str, ...]]:
        """Return the groups in each sync. A killed group may not have logged its last one, and a repeated sync counts once."""
        commits = sorted(
            (event["time"], event["step"], GROUPS if event["contributors"] == len(GROUPS) else (group,))
            for group in GROUPS
            for event in self.events(f"{group}.0", "commit", contributed=True)
        )
        return {sync: groups for _, sync, groups in commits}

    def _check_files(self) -> None:
        import torch
        from safetensors.torch import load_file
        from torch.distributed import checkpoint

        contributors = self._contributors()
        assert {len(groups) for groups in contributors.values()} == {1, 2}, "the number of groups varied"
        windows = self._rig / "windows"
        model = load_file(windows / f"{contributors[1][0]}.0")
        outer = torch.optim.SGD(model.values(), lr=0.7, momentum=0.9, nesterov=True)
        expected = {}
        for sync in range(1, SYNCS + 1):
            ends = [load_file(windows / f"{group}.{sync * WINDOW}") for group in contributors[sync]]
            for name, weight in model.items():
                weight.grad = torch.stack([weight - end[name] for end in ends]).mean(0)
            outer.step()
            expected[f"step-{sync * WINDOW}"] = {name: weight.clone() for name, weight in model.items()}

        folders = sorted((self.directory / "output/checkpoint").glob("step-*"))
        newest = [f"step-{SYNCS * WINDOW - age * _SAVE_EVERY}" for age in (2, 1, 0)]
        assert [folder.name for folder in folders] == newest, folders
        for folder in folders:
            saved = {name: torch.empty_like(weight) for name, weight in model.items()}
            checkpoint.load(saved, checkpoint_id=folder, no_dist=True)
            distance = max(float((saved[name] - expected[folder.name][name]).abs().max()) for name in saved)
            print(f"{folder.name} is {distance:.1e} from the outer loop in plain torch")
            assert distance <= 1e-6
        assert list((self.directory / "output").glob("**/events.out.tfevents.*")), "TensorBoard's curves"


def _small(root: str) -> dict[str, Any]:
    """Return all that differs from a shipped file: sizes, paths, and the settings for GPUs and their memory."""
    return {
        "run": "torchtitan_recipes.tests.models.llama3:llama3_debugmodel",
        "dump_folder": f"{root}/output",
        "hf_assets_path": f"{root}/assets/tokenizer",
        "dataloader": {"dataset_path": f"{root}/assets/text"},
        "metrics": {"log_freq": WINDOW},
        "optim": {"optimizer": {"optimizers": {"0": {"lr": 3e-3}}}, "lr_scheduler": {"warmup_steps": WINDOW}},
        "training": {
            "max_context_length": 32,
            "num_tokens_per_microbatch_per_dp_rank": 32,
            "steps": SYNCS * WINDOW,
        },
        "parallelism": {"data_parallel_shard_degree": 1},
        "activation_remat": False,
        "checkpointer": {"interval": _SAVE_EVERY, "async_mode": "async"},
        "fault_tolerance": {
            "process_group": "gloo",
            "min_replica_size": 1,
            "catch_up_max_mb": 64,
            "sync_steps": WINDOW,
        },
        "launch": {
            "replicas": len(GROUPS),
            "ranks_per_replica": 1,
            "gpus_per_rank": 0,
            "preload": ["reference_rank"],
            "env": {
                "PYTHONPATH": f"{root}/rig:{ROOT}",
                "OMP_NUM_THREADS": "1",
                "HF_HUB_OFFLINE": "1",
                "HF_HOME": f"{root}/rig/cache",
            },
        },
    }


def _merged(table: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    return table | {
        key: _merged(table.get(key, {}), value) if isinstance(value, dict) else value
        for key, value in changes.items()
    }


def _toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{key} = {_toml(one)}" for key, one in value.items()) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(_toml, value)) + "]"
    return json.dumps(value)
