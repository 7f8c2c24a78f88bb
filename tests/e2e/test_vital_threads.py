"""No thread that proves liveness or decides touches a file. A preloaded library records every such call of a real run."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from run_security import TOKEN
from support.event_logs import events_in
from support.file_calls import FileCalls, until

PROGRAM = [sys.executable, "-m", "torchft_plus"]
TRAINER = Path(__file__).with_name("logging_trainer.py")

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]


def start(disk: FileCalls, cleanup: contextlib.ExitStack) -> list[subprocess.Popen[bytes]]:
    """Start the launcher. Its output goes to the shared folder too."""
    file, run = disk.shared / "run.toml", disk.shared / "run"
    text = f'[launch]\nreplicas = 2\nranks_per_replica = 2\nfolder = "{run}"\n'
    text += f'command = ["python", "{TRAINER}", "{disk.folder}"]\n'
    commands = [["run", file]]
    file.write_text(text)
    variables, processes = disk.environment | {"TORCHFT_PLUS_TOKEN": TOKEN}, []
    with (disk.shared / "output").open("a") as output:
        for command in commands:
            process = subprocess.Popen([*PROGRAM, *command], env=variables, stdout=output, stderr=output)
            cleanup.callback(cleanup.enter_context(process).kill)
            processes.append(process)
    return processes


@pytest.mark.long
def test_vital_threads_touch_no_file_through_a_pause_and_a_kill(tmp_path: Path) -> None:
    disk = FileCalls(tmp_path)

    def logged(log: str, kind: str) -> list[dict]:
        assert supervisors[0].poll() in (None, 0), (disk.shared / "output").read_text()
        return [one for one in events_in(disk.shared / f"run/events/{log}.jsonl") if one["kind"] == kind]

    def step() -> int:
        return max((int(n) for file in tmp_path.glob("steps-*") for n in file.read_text().split()), default=0)

    def both_train(after: int) -> bool:
        return any(
            one["contributors"] == 2 and one["step"] > after for one in logged("replica_1.0", "commit")
        )

    with contextlib.ExitStack() as cleanup:
        supervisors = start(disk, cleanup)
        until(lambda: both_train(0))
        first_call = len(disk.calls())
        leader, other = (logged(f"replica_1.{rank}", "start")[0]["pid"] for rank in (0, 1))
        with disk.paused():
            paused_at = step()
            until(lambda: step() > paused_at + 10)
            os.kill(leader, signal.SIGKILL)
            until(lambda: not Path(f"/proc/{leader}").exists() and not Path(f"/proc/{other}").exists())
            killed_at = step()
        until(lambda: both_train(killed_at + 1))
        supervising = disk.calls()[first_call:]
        (tmp_path / "last").write_text(str(step() + 10))
        (tmp_path / "last").rename(tmp_path / "stop")
        assert supervisors[0].wait(240) == 0, (disk.shared / "output").read_text()

    steps = {one["step"] for one in logged("replica_1.0", "commit")}
    assert steps >= set(range(paused_at + 1, paused_at + 10)), "the killed rank's events are lost"
    assert len(logged("replica_0.0", "start")) == 1
    assert "connected to the Lighthouse" in (disk.shared / "script.log").read_text()

    # The control threads and the Lighthouse run event loops. The launcher decides on its main thread.
    pids = {process.pid for process in supervisors}
    (lighthouse,) = {call.pid for call in supervising if call.path.endswith("lighthouse.sqlite")}
    of_loops = [call for call in supervising if call.in_loop or call.thread in {lighthouse, *pids}]
    # A training thread also polls, in its blocking gRPC calls.
    of_ranks = [
        call for call in disk.calls() if call.in_loop and call.pid not in {call.thread, lighthouse, *pids}
    ]
    assert any(call.in_loop for call in disk.calls()), "the library must see the Lighthouse's start or end"
    assert not of_loops + of_ranks, "\n".join(map(str, dict.fromkeys(of_loops + of_ranks)))
