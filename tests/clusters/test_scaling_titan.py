"""``torchft-plus scale`` with TorchTitan: 2, 4 and then 3 groups."""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path

import pytest
from cluster_run import ROOT, kill
from forked_run import ForkedRun
from support import forks
from support.summaries import codes_of

from torchft_plus.titan import assets

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

RECORDER = '''
"""Runs the plugin, and writes down the tokens of each micro-batch whose step this group committed."""
import hashlib, json, os, re, runpy

from torchft_plus.core.data.step import StepRunner
from torchft_plus.core.manager.manager import Manager
from torchft_plus.titan.training.constant_batch import ConstantSteps

drawn, compute, finish = [], ConstantSteps._forward_backward, Manager.finish_step


def recording_compute(self, micro_batch):
    for batch in micro_batch.data:
        drawn.append(hashlib.sha256("".join(re.findall(r"tensor\\(.*?\\)", repr(batch), re.S)).encode()).hexdigest())
    return compute(self, micro_batch)


def recording_finish(self, *arguments, **named):
    outcome = finish(self, *arguments, **named)
    if not outcome.top_up:
        if outcome.applied:
            line = {"step": outcome.head.step, "positions": self.positions, "drawn": drawn * outcome.contributed}
            with open(os.environ["REPLICA_ID"] + ".batches", "a") as file:
                file.write(json.dumps(line) + "\\n")
        drawn.clear()
    return outcome


def clearing_start(self, start=Manager.start_step):
    drawn.clear()
    return start(self)


def unrecorded_proof(self, order, prove=StepRunner._prove):
    before = len(drawn)
    yield from prove(self, order)
    del drawn[before:]


StepRunner._prove = unrecorded_proof
ConstantSteps._forward_backward = recording_compute
Manager.finish_step, Manager.start_step = recording_finish, clearing_start
runpy.run_module("torchft_plus.titan", run_name="__main__")
'''


@pytest.mark.turn(1)
def test_torchtitan_scales_from_two_to_four_to_three_groups_with_a_constant_batch(
    make_run: Callable[..., ForkedRun], tmp_path: Path
) -> None:
    run = make_run(2)
    run.preload = forks.TITAN
    assets.make(tmp_path / "outputs/assets")
    (tmp_path / "recorder.py").write_text(RECORDER)
    text = (ROOT / "configs/llama3_debug_cpu.toml").read_text().partition("[launch]")[0]
    text = text.replace("steps = 120", "steps = 100000").replace("seq_len = 64", "seq_len = 32")
    keys = "balance = false"  # Under load, balancing could leave a group without a shard.
    (tmp_path / "run.toml").write_text(
        f'{text}{keys}\n[launch]\nreplicas = 2\nmax_replicas = 4\nfolder = "run"\n'
        'command = ["python", "recorder.py", "--job.config_file", "run.toml"]\n'
        'preload = ["torchft_plus.titan.preload"]\n'
    )

    def scale(count: int) -> None:
        reply = run.tool("scale", str(count), "--address", str(run.folder))
        assert "ConstantBatch" not in reply
        since, run.names = run.events("launcher", "scale")[-1]["time"], [f"replica_{i}" for i in range(count)]
        run.until(
            lambda: all(run.events(f"{name}.0", "commit", since) for name in run.names), "all groups", 300
        )
        run.await_all(time.time())

    run.launch()
    run.await_all()
    scale(4)
    since = kill(run.life("replica_2")["pids"] + run.life("replica_3")["pids"])
    run.await_life("replica_3", since)
    scale(3)
    run.tool("stop", "--address", str(run.folder))
    run.launcher.wait(120)
    summary = json.loads((run.folder / "summary.json").read_text())
    assert (summary["lost_steps"], summary["digests"]["unequal"]) == ([], 0) and summary["digests"][
        "compared"
    ] > 20
    assert sorted(one["replica_id"] for one in summary["failures"]) == ["replica_2", "replica_3"], (
        "only the kills"
    )

    assert "data_unread" not in codes_of(summary)

    lines = [
        json.loads(line) for file in tmp_path.glob("*.batches") for line in file.read_text().splitlines()
    ]
    drawn, by_step = Counter(one for line in lines for one in line["drawn"]), defaultdict(int)
    for line in lines:
        by_step[line["step"]] += len(line["drawn"])
    positions = max(lines, key=lambda line: line["step"])["positions"]
    assert set(drawn.values()) == {1} and len(positions) == 4
    # A killed group may have committed its last step without logging it.
    assert 0 <= sum(positions.values()) - len(drawn) <= 4
    assert set(positions.values()) == {max(by_step)}
