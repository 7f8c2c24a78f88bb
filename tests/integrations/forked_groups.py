"""Runs a script as the ranks of some groups, without the launcher: ``SCRIPT JOB OPTIONS_AS_JSON``."""

import json
import os
import signal
import time
from pathlib import Path

import torch
from support.event_logs import events_in
from support.forks import FRAMEWORKS, Forked
from support.ports import free_port

from lighthouse.server.threaded import LighthouseServer

HERE = Path(__file__).parent
_DEADLINE_S = 280


def run(folder, script, job, groups=2, ranks=1, *, preload=FRAMEWORKS, variables=None, **options):
    """Run until every rank has ended with status 0. A group that dies of SIGKILL is restarted once.

    The script gets ``folder`` and ``groups`` among its options. With the option ``stock`` it gets no Lighthouse.
    """
    folder.mkdir(exist_ok=True)
    arguments = [str(HERE / script), job, json.dumps(options | {"folder": str(folder), "groups": groups})]

    def start(group):
        common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port(), "NUM_REPLICA_GROUPS": groups}
        common |= {"WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks, **(variables or {})}
        if not options.get("stock"):
            common |= {"REPLICA_ID": f"replica_{group}", "TORCHFT_LIGHTHOUSE": lighthouse.address()}
        own = [common | {"RANK": rank, "LOCAL_RANK": rank} for rank in range(ranks)]
        environments = [os.environ | {name: str(value) for name, value in one.items()} for one in own]
        return [Forked(arguments, one, folder / f"{group}.log", preload) for one in environments]

    def logs():
        return "\n".join(f"== {file.name}\n{file.read_text()[-3500:]}" for file in folder.glob("*.log"))

    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=groups) as lighthouse:
        running = {group: start(group) for group in range(groups)}
        restarted = set()
        deadline = time.monotonic() + _DEADLINE_S
        try:
            while running:
                assert time.monotonic() < deadline, logs()
                time.sleep(0.02)
                for group, processes in list(running.items()):
                    statuses = [one.poll() for one in processes]
                    if None in statuses:
                        continue
                    if -signal.SIGKILL in statuses and group not in restarted:
                        restarted.add(group)
                        running[group] = start(group)
                    else:
                        assert statuses == [0] * ranks, logs()
                        del running[group]
        finally:
            for process in (one for processes in running.values() for one in processes):
                process.kill()
                process.wait()


def rows(folder, kind):
    return [json.loads(line) for line in (folder / f"{kind}.jsonl").read_text().splitlines()]


def weights(folder):
    return [torch.load(file) for file in sorted(folder.glob("weights-*.pt"))]


def run_rl(folder, case, preload, groups=2, ranks=1, **options):
    """Run a case of ``rl_worker.py``. Return what each rank has saved at its end, by group and rank."""
    variables = {"TORCHFT_PLUS_EVENTS": folder, "TORCHFT_PLUS_DIGEST_EVERY": 1}
    run(folder, "rl_worker.py", case, groups, ranks, preload=preload, variables=variables, **options)
    assert (folder / "killed").exists()
    return [
        [torch.load(folder / f"replica_{group}.{rank}.pt") for rank in range(ranks)]
        for group in range(groups)
    ]


def events(folder, group, kind=None):
    return [one for one in events_in(folder / f"replica_{group}.0.jsonl") if kind in (None, one["kind"])]


def assert_equal(first, second):
    torch.testing.assert_close(first, second, rtol=0, atol=0)
