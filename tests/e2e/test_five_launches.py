"""One TorchTitan training of five launches gives the stock job's weights, and one report that adds them all up."""

import json
import os
import shutil
import signal
import socket
import time
from pathlib import Path

import pytest
import torch
from cluster import ROOT, until
from support import forks
from support.event_logs import events_in
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from torchft_plus.titan import assets

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

STEPS = 24
ROLLED_BACK_TO = 8
SKIPPED = [10, 19, 20]
RUN_FILE = """\
run = "held_recipe:recipe"
dump_folder = "dump"
[fault_tolerance]
enable = true
process_group = "gloo"
[launch]
replicas = 2
"""
ENVIRONMENT = {"PYTHONPATH": f"{ROOT}:{ROOT}/tests:{ROOT}/tests/e2e", "GLOO_SOCKET_IFNAME": "lo"}
# The survivor waits, so that the killed group is back before the launch ends.
WAITING = "--fault_tolerance.min_replica_size=2"


def kill(group, step):
    return f'--chaos=[{{at_step = {step}, kill = "{group}"}}]'


def launch(name, *flags, hold_at=0, ended_by=None):
    """Run a launch, and send the signal ``ended_by`` in step ``hold_at``. Return its status and its output."""
    output = Path(f"{name}.log")
    command = [forks.LAUNCHER, "run", "run.toml", f"--launch.folder=outputs/{name}", *flags]
    environment = os.environ | ENVIRONMENT | {"HOLD_AT": str(hold_at)}
    launcher = forks.Forked(command, environment, output, forks.TITAN, cwd=Path.cwd())
    try:
        if ended_by is not None:
            until(lambda: Path("held").exists() or launcher.poll() is not None, 300, f"no step {hold_at}")
            assert launcher.poll() is None
            launcher.send_signal(ended_by)
            if ended_by == signal.SIGKILL:
                spawns = [one for one in events(name, "launcher") if one["kind"] == "spawn"]
                pids = [pid for spawn in spawns for pid in spawn["pids"]]
                until(lambda: not any(map(is_running, pids)), 60, "the ranks have outlived their launcher")
            Path("held").unlink()
        return launcher.wait(300), output.read_text()
    finally:
        launcher.kill()
        launcher.wait()
        print(output.read_text()[-5000:])


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def events(name, logs):
    return [one for log in Path("outputs", name, "events").glob(f"{logs}.jsonl") for one in events_in(log)]


def committed(name):
    """Return the time of each step's commit in one launch."""
    commits = [one for one in events(name, "replica_*") if one["kind"] == "commit"]
    return {one["step"]: one["time"] for one in sorted(commits, key=lambda one: -one["time"])}


def changes_in(output):
    """Return the keys that a launch has printed as changed."""
    lines = [line.partition(" -> ")[0] for line in output.splitlines() if " -> " in line]
    return {line.partition(": ")[0].split()[-1] for line in lines}


def train_stock_job():
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        port = reserved.getsockname()[1]
    Path("stock.toml").write_text(
        'run = "held_recipe:recipe"\ndump_folder = "stock"\n[parallelism]\ndata_parallel_replicate_degree = 2\n'
    )
    place = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    environment = os.environ | ENVIRONMENT | place | {"DROPPED": json.dumps(SKIPPED)}
    command = ["-m", "torchft_plus.titan", "--job.config_file", "stock.toml"]
    ranks = [
        forks.Forked(
            command,
            environment | {"RANK": rank, "LOCAL_RANK": rank},
            Path("stock.log"),
            forks.TITAN,
            cwd=Path.cwd(),
        )
        for rank in "01"
    ]
    try:
        assert [rank.wait(300) for rank in ranks] == [0, 0], Path("stock.log").read_text()[-5000:]
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()


def weights(dump):
    dcp_to_torch_save(f"{dump}/checkpoint/step-{STEPS}", "whole.pt")
    state = torch.load("whole.pt", weights_only=False)
    return {name: value for name, value in state.items() if name.endswith("weight")}


def report(place):
    command = ["python", forks.LAUNCHER, "report", place, "--json"]
    options = {"preload": forks.TITAN, "cwd": Path.cwd(), "capture_output": True, "text": True}
    return json.loads(forks.run(command, timeout=120, check=True, **options).stdout)["training"]


def test_five_launches_are_one_training(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assets.make(tmp_path / "assets", count=200)
    Path("run.toml").write_text(RUN_FILE)
    names = ["crash", "time_limit", "spike", "rollback", "smaller"]
    rate = "--optim.optimizer.optimizers.0.lr"

    began = time.time()
    ends = [
        launch("crash", WAITING, kill("replica_1", 2), hold_at=7, ended_by=signal.SIGKILL),
        launch("time_limit", hold_at=10, ended_by=signal.SIGUSR1),
        launch("spike", f"{rate}=0.5", hold_at=14, ended_by=signal.SIGTERM),
        launch(
            "rollback",
            *(WAITING, kill("replica_0", 10), f"--checkpointer.load_step={ROLLED_BACK_TO}"),
            f"--fault_tolerance.skip_data={','.join(map(str, SKIPPED))}",
            hold_at=14,
            ended_by=signal.SIGUSR1,
        ),
        launch("smaller", "--launch.replicas=1"),
    ]
    assert [status for status, _ in ends] == [-9, 128 + 10, 128 + 15, 128 + 10, 0]

    train_stock_job()
    ours, stock = weights("dump"), weights("stock")
    assert len(stock) > 10
    torch.testing.assert_close(ours, stock, rtol=0, atol=0)

    # The rollback is compared with the launch that wrote its checkpoint, so the rate is no change.
    _, _, spike, rollback, smaller = (changes_in(output) for _, output in ends)
    assert spike == {rate.removeprefix("--")}
    added = {
        "chaos",
        "checkpointer.load_step",
        "fault_tolerance.min_replica_size",
        "fault_tolerance.skip_data",
    }
    assert (rollback, smaller) == (added, {*added, "launch.replicas"})

    commits = [committed(name) for name in names]
    firsts = [min(steps) - 1 for steps in commits]
    lasts = [max(steps) for steps in commits]
    assert firsts == [0, 4, lasts[1], ROLLED_BACK_TO, lasts[3]]
    kills = [one for name in names for one in events(name, "launcher") if one["kind"] == "chaos"]
    times = [one["time"] for name in names for one in events(name, "*")]
    total = report("run.toml")
    assert [Path(one["folder"]).name for one in total["launches"]] == names
    assert [(one["first_step"], one["steps"]) for one in total["launches"]] == list(
        zip(firsts, lasts, strict=True)
    )
    assert [one["groups"] for one in total["launches"]] == [2, 2, 2, 2, 1]
    assert (total["steps"], total["steps_committed"]) == (STEPS, sum(map(len, commits)))
    assert (total["steps_lost"], total["steps_rolled_back"]) == (lasts[0] - 4, lasts[2] - ROLLED_BACK_TO)
    assert total["failure_count"] == len(kills) == 2
    assert [one["replica_id"] for one in total["failures"]] == [one["target"] for one in kills]
    assert [one["kind"] for one in total["data"]] == ["skipped"]

    # The time adds up to that of the logs. Only the launches' steps that the model has kept can be useful.
    seconds = total["account_s"]
    assert began < total["began"] <= min(times)
    assert sum(seconds.values()) == pytest.approx(max(times) - total["began"], abs=0.1)
    assert total["goodput"] == pytest.approx(seconds["useful"] / sum(seconds.values()), abs=1e-3)
    kept = [(0, 4), (1, ROLLED_BACK_TO), (3, lasts[3]), (4, STEPS)]
    formed = [
        min(one["time"] for one in events(name, "replica_*") if one["kind"] == "quorum") for name in names
    ]
    assert 0 < seconds["useful"] < sum(commits[index][step] - formed[index] for index, step in kept)

    assert report("dump/checkpoint") == total
    shutil.move("dump", "archive")
    assert report("archive/checkpoint") == total
