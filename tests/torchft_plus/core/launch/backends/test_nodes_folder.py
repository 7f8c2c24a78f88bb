"""The launcher and the nodes' steps of a run in one SLURM job, which talk through a folder. The clock is virtual."""

from __future__ import annotations

import json
import os
import signal
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from torchft_plus.core.launch.backends import slurm_nodes
from torchft_plus.core.launch.backends.slurm_nodes import STARTED, SlurmNodesBackend
from torchft_plus.core.launch.policy.host_status import HostPhase
from torchft_plus.core.process import launch_file
from torchft_plus.tools.commands.batch import node, one_job
from torchft_plus.tools.commands.batch.launches import Launches, claim_step


class Rig:
    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
        self.folder = folder
        self.now_s = 0.0
        clock = SimpleNamespace(monotonic=lambda: self.now_s)
        for module in (slurm_nodes, node):
            monkeypatch.setattr(module, "time", clock)
        monkeypatch.setattr(node, "start_detached", lambda *_: SimpleNamespace(poll=lambda: None))
        lines = [f"NodeName=n{number} NodeAddr=127.0.0.1\n" for number in range(count)]
        (folder / "nodes").write_text("".join(lines))
        (folder / "wanted").touch()
        self.backend = SlurmNodesBackend(folder)
        self.command = SimpleNamespace(
            host_environment=lambda: os.environ, log_of=folder.joinpath, words=lambda *_, **__: ["python"]
        )
        self.steps: list[node._Node] = []

    def run(self, seconds: int, missing: str = "") -> list[str]:
        """Let time pass, while the launcher misses the agent of one host. Return the reasons of the losses."""
        reasons = []
        for _ in range(seconds):
            self.now_s += 1
            if missing:
                self.backend.start_agent(missing, self.command)
                assert self.backend._io_queue.flush(60)
            reasons += [loss.reason for loss in self.backend.poll()]
            assert self.backend._io_queue.flush(60)
            for step in self.steps:
                step.turn()
        return reasons

    def wanted(self) -> list[str]:
        return (self.folder / "wanted").read_text().split()


def test_only_a_step_that_reads_no_order_is_asked_for_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = Rig(tmp_path, monkeypatch, 256)
    rig.steps = [node._Node(tmp_path, "n1")]
    assert rig.run(400, missing="n1") == [] and rig.wanted() == [], "its agent is only slow"
    rig.backend.admit("n1")
    rig.steps = []
    rig.run(75, missing="n1")
    assert rig.wanted() == ["n1"]
    rig.run(500, missing="n1")
    assert rig.wanted() == ["n1"] * 3, "less and less often"


@pytest.mark.parametrize(
    ("said", "cause"),
    [
        (
            "slurmstepd-n1: error: *** STEP 7.1 ON n1 CANCELLED AT noon ***",
            "STEP 7.1 ON n1 CANCELLED AT noon",
        ),
        (
            "[noon] error: Detected 1 oom_kill event in StepId=7.1.",
            "Detected 1 oom_kill event in StepId=7.1.",
        ),
    ],
)
def test_a_step_that_slurm_has_ended_is_named_once_and_asked_for_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said: str, cause: str
) -> None:
    rig = Rig(tmp_path, monkeypatch, 256)
    (tmp_path / "agent-n1.0.log").write_text(f"{STARTED}\nerror: *** STEP 7.0 ***\n{STARTED}\n{said}\n")
    reason = f"SLURM has ended its agent's job step ({cause})"
    assert rig.run(9, missing="n1") == [reason] and rig.wanted() == ["n1"]
    assert rig.backend.observe()["n1"].reason == reason
    rig.backend.admit("n1")
    rig.run(1)
    assert rig.backend.observe()["n1"].reason == ""


def test_only_a_node_that_the_script_names_is_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(tmp_path, monkeypatch, 4)
    before = rig.backend.observe()
    (tmp_path / "lost").write_text("n1|\nn2|\nn1|Not responding\nn3|")
    rig.run(1)
    gone = {host: one.reason for host, one in rig.backend.observe().items() if one.phase is HostPhase.GONE}
    assert gone == {
        "n1": "SLURM has taken the node from the job (Not responding)",
        "n2": "SLURM has taken the node from the job",
    }
    assert [(one.phase, one.node) for one in before.values()] == [
        (HostPhase.RUNNING, host) for host in before
    ]


def test_the_opens_of_the_folder_are_few_at_256_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """docs/reference/slurm-jobs.md states this count."""
    rig = Rig(tmp_path, monkeypatch, 256)
    rig.steps = [node._Node(tmp_path, host) for host in rig.backend.hosts]
    for host in rig.backend.hosts:
        rig.backend.start_agent(host, rig.command)
        rig.backend.admit(host)
    rig.run(10)
    opens = []
    for owner, name in ((Path, "open"), (os, "scandir")):
        stock = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, stock=stock, **k: opens.append(a) or stock(*a, **k))
    rig.run(64)
    assert len(opens) == 64 * 17


def test_a_step_has_one_process_at_a_time(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as second:
        with socket.socket(socket.AF_UNIX) as first:
            assert claim_step(first, tmp_path, "launcher")
            assert not claim_step(second, tmp_path, "launcher")
        assert claim_step(second, tmp_path, "launcher")


def test_an_order_has_the_run_file_that_the_launcher_has_inherited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(launch_file.VARIABLE, "of the first job")
    Rig(tmp_path, monkeypatch, 2).run(1, missing="n1")
    order = json.loads((tmp_path / "n1.order").read_text())
    assert order["variables"] == {launch_file.VARIABLE: "of the first job"}


def test_an_order_is_private_and_goes_when_the_job_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", {"TORCHFT_PLUS_CHAIN": "7", "TORCHFT_PLUS_STEP": str(tmp_path)})
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(one_job.prctl, "show_as", lambda *_: None)
    rig = Rig(tmp_path, monkeypatch, 2)
    rig.command.host_environment = lambda: {"TORCHFT_PLUS_TOKEN": "pl4nted"}
    modes = []

    def modes_of_secrets() -> list[int]:
        return [path.stat().st_mode & 0o777 for path in tmp_path.iterdir() if "pl4nted" in path.read_text()]

    def launcher(*_: object, **__: object) -> int:
        for host in rig.backend.hosts:
            rig.run(1, missing=host)
        modes.extend(modes_of_secrets())
        return 1

    monkeypatch.setattr(Launches, "call", launcher)
    one_job.main([f"--folder={tmp_path}", "--max-jobs=1", f"--nodes-folder={tmp_path}", "--name=7", "--"])
    assert modes == [0o600, 0o600] and modes_of_secrets() == []
