"""Starts the groups of a job as forks of one preloaded process, and restarts those that are killed."""

import json
import os
import time
from importlib.metadata import version
from pathlib import Path

import torch
from forks import FRAMEWORKS, Forked
from ports import free_port

from lighthouse.server.threaded import LighthouseServer

HERE = Path(__file__).parent
HAS_GRPO = not version("trl").startswith("0.")
"""The oldest TRL cannot import its own GRPOTrainer with transformers 5."""
PRELOAD = (
    *FRAMEWORKS,
    "transformers.models.gpt2.modeling_gpt2",
    "trl.trainer.sft_trainer",
    *(["torchft_plus.rl.trl"] if HAS_GRPO else []),
)


class Run:
    """What a finished job has left in its folder."""

    def __init__(self, folder):
        self.folder = folder

    def rows(self, kind):
        return [json.loads(line) for line in (self.folder / f"{kind}.jsonl").read_text().splitlines()]

    def weights(self):
        return [torch.load(file) for file in sorted(self.folder.glob("weights-*.pt"))]

    def ranks_by_step(self):
        """The data ranks that contributed to each step."""
        ranks = {}
        for row in self.rows("steps"):
            ranks.setdefault(row["step"], set()).update([row["rank"]] if row["contributed"] else [])
        return [sorted(ranks[step]) for step in range(1, max(ranks) + 1)]


def run(
    folder,
    framework,
    groups=2,
    ranks=1,
    script=HERE / "framework_worker.py",
    deadline_s=200,
    preload=PRELOAD,
    **options,
):
    folder.mkdir(exist_ok=True)
    arguments = [str(script), framework, json.dumps(options | {"folder": str(folder)})]

    def start(group):
        port = free_port()
        common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "WORLD_SIZE": ranks, "OMP_NUM_THREADS": 1}
        common |= {"LOCAL_WORLD_SIZE": ranks, "NUM_REPLICA_GROUPS": groups}
        if not options.get("stock"):
            common |= {"REPLICA_ID": f"replica_{group}", "TORCHFT_LIGHTHOUSE": lighthouse.address()}
        own = [common | {"RANK": rank, "LOCAL_RANK": rank} for rank in range(ranks)]
        environments = [os.environ | {name: str(value) for name, value in one.items()} for one in own]
        return [Forked(arguments, one, folder / f"{group}.log", preload) for one in environments]

    def logs():
        return "\n".join(f"== {file.name}\n{file.read_text()[-3500:]}" for file in folder.glob("*.log"))

    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=groups) as lighthouse:
        running, deadline, restarts = (
            {group: start(group) for group in range(groups)},
            time.monotonic() + deadline_s,
            0,
        )
        try:
            while running:
                assert time.monotonic() < deadline, logs()
                time.sleep(0.02)
                for group, processes in list(running.items()):
                    statuses = [one.poll() for one in processes]
                    if None in statuses:
                        continue
                    if len(list(folder.glob(f"fault-replica_{group}.0-*"))) > len(
                        list(folder.glob(f"restart-{group}-*"))
                    ):
                        restarts += 1
                        (folder / f"restart-{group}-{restarts}").touch()
                        running[group] = start(group)
                    else:
                        assert statuses == [0] * ranks, logs()
                        del running[group]
        finally:
            for process in (one for processes in running.values() for one in processes):
                process.kill()
                process.wait()
    return Run(folder)
