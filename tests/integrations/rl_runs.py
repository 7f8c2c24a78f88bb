"""Runs the groups of ``rl_worker.py`` as forks of one preloaded process. replica_1 kills itself once, and is restarted."""

import json
import os
import time
from pathlib import Path

import torch
from forks import FRAMEWORKS, PLAIN, Forked
from ports import free_port

from lighthouse.server.threaded import LighthouseServer

WORKER = Path(__file__).with_name("rl_worker.py")
PRELOAD = {
    "torchrl": (
        *PLAIN,
        "torchft_plus.rl.torchrl",
        "torchrl.trainers.algorithms",
        "gymnasium",
    ),
    "deepspeed": (*FRAMEWORKS, "torchft_plus.rl.openrlhf"),
}


def run(folder, case, groups=2, ranks=1, **options):
    """Return what each rank has saved at its end, by group and rank."""
    arguments = [str(WORKER), case, json.dumps(options | {"folder": str(folder), "groups": groups})]

    def start(group):
        port = free_port()
        common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "WORLD_SIZE": ranks, "LOCAL_RANK": 0}
        common |= {"REPLICA_ID": f"replica_{group}", "TORCHFT_LIGHTHOUSE": lighthouse.address()}
        common |= {"TORCHFT_PLUS_EVENTS": folder, "TORCHFT_PLUS_DIGEST_EVERY": 1}
        own = [
            {name: str(value) for name, value in (common | {"RANK": rank}).items()} for rank in range(ranks)
        ]
        preload = PRELOAD["deepspeed" if case == "openrlhf" else "torchrl"]
        return [Forked(arguments, os.environ | one, folder / f"{group}.log", preload) for one in own]

    def logs():
        return "\n".join(f"== {file.name}\n{file.read_text()[-3000:]}" for file in folder.glob("*.log"))

    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=groups) as lighthouse:
        running, restarted = {group: start(group) for group in range(groups)}, False
        deadline = time.monotonic() + 240
        try:
            while running:
                assert time.monotonic() < deadline, logs()
                time.sleep(0.02)
                for group, processes in list(running.items()):
                    if None in (statuses := [one.poll() for one in processes]):
                        continue
                    if group == 1 and (folder / "killed").exists() and not restarted:
                        running[group], restarted = start(group), True
                    else:
                        assert statuses == [0] * ranks, logs()
                        del running[group]
        finally:
            for process in (one for processes in running.values() for one in processes):
                process.kill()
                process.wait()
    assert restarted
    return [
        [torch.load(folder / f"replica_{group}.{rank}.pt") for rank in range(ranks)]
        for group in range(groups)
    ]


def events(folder, group, kind=None):
    lines = (folder / f"replica_{group}.0.jsonl").read_text().splitlines()
    return [event for event in map(json.loads, lines) if kind in (None, event["kind"])]


def assert_equal(first, second):
    torch.testing.assert_close(first, second, rtol=0, atol=0)
