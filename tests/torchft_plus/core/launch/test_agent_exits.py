"""Every way in which an agent's process ends. The test is its launcher, and a shell script its rank."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from support.launching import DEADLINE_S, ROOT, eventually

from lighthouse.common.kubernetes import ADMITTED_FILE, POD_UID_VARIABLE
from lighthouse.common.security import Security
from torchft_plus.core.launch.cluster.agent_server import AgentServer, Stream
from torchft_plus.core.launch.host.main import BEING_DELETED, REPLACED
from torchft_plus.pb import host_pb2 as pb

pytestmark = pytest.mark.slow
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="a PID namespace needs root")
TOKEN = "a-token-for-tests-0123456789"
MODULE = (sys.executable, "-m", "torchft_plus")
AS_PID_1 = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
SHORT_OUTAGE = ("--fault_tolerance.timeout_ms=3000", "--fault_tolerance.outage_limit_ms=3000")
RANK = """
trap 'touch saving; until [ -e storage ]; do sleep 0.05; done; touch saved; printf "has saved"; exit 0' TERM
head -c "${FLOOD:-0}" /dev/zero | tr '\\0' x
touch training
while :; do sleep 0.05; done
"""
FAILING_AGENT = """
import os, sys
from torchft_plus.cli import main
from torchft_plus.core.launch.host.agent import HostAgent

def poll(self, *arguments, poll=HostAgent.poll, **named):
    if os.path.exists("training") and not os.path.exists("saved"):
        raise RuntimeError("a planted bug")
    return poll(self, *arguments, **named)

HostAgent.poll = poll
sys.exit(main())
"""
SLOW_IMPORT = """
import pathlib, sys, time

class Finder:
    def find_spec(self, name, *_):
        if name == "lighthouse":
            pathlib.Path("importing").touch()
            time.sleep(600)

sys.meta_path.insert(0, Finder())
"""


class Host:
    """An agent, and the launcher's end of its stream."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.server = AgentServer("127.0.0.1:0", Security(TOKEN))
        self.stream: Stream | None = None
        self.reports: list[pb.HostReport] = []
        self.state = pb.LauncherState(lighthouse="127.0.0.1:1")
        self.process: subprocess.Popen[bytes] | None = None

    def start(
        self,
        *options: str,
        program: Sequence[str] = MODULE,
        stdout: int | None = None,
        launch: str = f"zygote = false\ncommand = {json.dumps(['sh', '-c', RANK])}",
        **variables: str,
    ) -> subprocess.Popen[bytes]:
        (self.folder / "run.toml").write_text(
            f'[fault_tolerance]\nenable = true\n[launch]\nreplicas = 1\nbackend = "agents"\n{launch}\n'
        )
        words = ["agent", "run.toml", "--host=a", "--folder=run", f"--launcher=127.0.0.1:{self.server.port}"]
        paths = os.pathsep.join([str(self.folder), str(ROOT), os.environ.get("PYTHONPATH", "")])
        with (self.folder / "output").open("wb") as file:
            output = file.fileno() if stdout is None else stdout
            self.process = subprocess.Popen(
                [*program, *words, *options],
                cwd=self.folder,
                env={**os.environ, "PYTHONPATH": paths, "TORCHFT_PLUS_TOKEN": TOKEN, **variables},
                stdout=output,
                stderr=output,
                # A shell's background job ignores SIGINT, and so would its children.
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )
        return self.process

    def answer(self) -> None:
        for stream, report in self.server.take():
            if report is not None:
                self.stream = stream
                self.reports.append(report)
                stream.send(pb.HostOrder(state=self.state))

    def await_file(self, name: str, answering: bool = True) -> None:
        eventually(lambda: (answering and self.answer()) or (self.folder / name).exists())

    def await_arrival(self) -> pb.HostReport:
        self.reports.clear()
        eventually(lambda: self.answer() or any(report.all_incarnations for report in self.reports))
        return next(report for report in self.reports if report.all_incarnations)

    def send(self, order: pb.HostOrder) -> None:
        assert self.stream is not None
        self.stream.send(order)

    def start_rank(self, incarnation: str = "first") -> None:
        self.send(pb.HostOrder(start=pb.StartIncarnation(incarnation=incarnation, number=1)))
        self.await_file("training")

    def let_save(self) -> None:
        self.await_file("saving", answering=False)
        (self.folder / "storage").touch()
        self.await_file("saved", answering=False)

    def output(self) -> list[str]:
        return (self.folder / "output").read_text().splitlines()


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    host = Host(tmp_path)
    yield host
    if host.process is not None:
        host.process.kill()
        host.process.wait()
    host.server.close()
    print(*host.output()[-30:], sep="\n")


def first_process(unshare: subprocess.Popen[bytes]) -> int:
    return int(Path(f"/proc/{unshare.pid}/task/{unshare.pid}/children").read_text())


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(("cause", "status"), [("the run is over", 0), (REPLACED, 3), ("SIGINT", 130)])
def test_the_ranks_save_before_the_agent_exits(host: Host, cause: str, status: int) -> None:
    agent = host.start()
    host.await_arrival()
    host.start_rank()
    if cause == "SIGINT":
        agent.send_signal(signal.SIGINT)
    else:
        host.send(pb.HostOrder(leave=cause))
    host.let_save()
    assert agent.wait(DEADLINE_S) == status
    assert not [line for line in host.output() if "has saved" in line], "this backend has log files"
    assert not (host.folder / "run" / ADMITTED_FILE).exists()


def test_the_ranks_get_the_launchers_settings_and_a_contradicting_agent_exits(host: Host) -> None:
    host.state.settings.update(TORCHFT_PLUS_JOB_ID="ours", TORCHFT_PLUS_STOP_GRACE_MS="4500")
    agent = host.start("--fault_tolerance.job_id=other")
    eventually(lambda: host.answer() or agent.poll() is not None)
    assert agent.returncode == 2 and "job_id differs from the launcher's" in host.output()[-1]

    command = json.dumps(["sh", "-c", "env > variables; touch training"])
    of_host = {"TORCHFT_PLUS_JOB_ID": "other", "TORCHFT_PLUS_BATCH": "elastic", "TORCHFT_PLUS_BIND": "lo"}
    host.start(launch=f"zygote = false\ncommand = {command}", **of_host)
    host.await_arrival()
    host.start_rank()
    lines = (host.folder / "variables").read_text().splitlines()
    assert {"TORCHFT_PLUS_JOB_ID=ours", "TORCHFT_PLUS_STOP_GRACE_MS=4500", "TORCHFT_PLUS_BIND=lo"} <= set(
        lines
    )
    assert "TORCHFT_PLUS_BATCH=elastic" not in lines


@pytest.mark.long
def test_an_agent_that_has_missed_its_sigterm_does_not_complete_its_pod(host: Host) -> None:
    agent = host.start("--launch.backend=kubernetes")
    host.await_arrival()
    host.send(pb.HostOrder(leave=BEING_DELETED))
    assert agent.wait(DEADLINE_S) == 143


def test_the_ranks_save_if_the_agent_fails_and_its_error_ends_the_output(host: Host) -> None:
    agent = host.start("--launch.backend=kubernetes", program=(sys.executable, "-c", FAILING_AGENT))
    host.await_arrival()
    host.start_rank()
    host.let_save()
    assert agent.wait(DEADLINE_S) == 1
    assert "[replica_0.0] has saved" in host.output()
    assert host.output()[-1] == "RuntimeError: a planted bug"


def test_an_orphan_in_a_pod_saves_and_says_why_it_completes(host: Host) -> None:
    agent = host.start(*SHORT_OUTAGE, "--launch.backend=kubernetes", **{POD_UID_VARIABLE: "uid-1"})
    host.await_arrival()
    assert host.reports[0].hello.instance == "uid-1"
    assert (host.folder / "run" / ADMITTED_FILE).exists()
    host.start_rank()
    host.let_save()
    assert agent.wait(DEADLINE_S) == 0
    assert "[replica_0.0] has saved" in host.output()
    assert "exits with status 0: no launcher has answered" in host.output()[-1]


@pytest.mark.long
def test_an_orphan_stays_if_a_launcher_has_returned_during_the_save(host: Host) -> None:
    host.start(*SHORT_OUTAGE)
    host.await_arrival()
    host.start_rank()
    host.await_file("saving", answering=False)
    host.server.take()
    (host.folder / "storage").touch()
    [state] = host.await_arrival().incarnations
    assert (state.gone, state.terminated, state.exits[0].status) == (True, True, 0)
    (host.folder / "training").unlink()
    host.start_rank("second")


@pytest.mark.long
def test_a_blocked_output_stalls_neither_the_rank_nor_the_agent(host: Host) -> None:
    reading, writing = os.pipe()
    with os.fdopen(reading), os.fdopen(writing, "w"):
        agent = host.start("--launch.backend=kubernetes", stdout=writing, FLOOD="20000000")
        host.await_arrival()
        host.start_rank()
        agent.terminate()
        host.let_save()
        assert agent.wait(DEADLINE_S) == 143
    host.answer()
    assert [state.gone for report in host.reports for state in report.incarnations][-1], "the launcher knows"


@needs_root
@pytest.mark.parametrize("program", [MODULE, (str(Path(sys.executable).with_name("torchft-plus")),)])
def test_the_command_ends_on_sigterm_as_pid_1_while_it_imports(host: Host, program: Sequence[str]) -> None:
    (host.folder / "sitecustomize.py").write_text(SLOW_IMPORT)
    agent = host.start(program=(*AS_PID_1, *program))
    host.await_file("importing")
    os.kill(first_process(agent), signal.SIGTERM)
    assert agent.wait(DEADLINE_S) == 143


@pytest.mark.long
@needs_root
def test_an_agent_ends_on_sigterm_as_pid_1_while_its_zygote_imports(host: Host) -> None:
    (host.folder / "slow.py").write_text("import time\nopen('importing', 'w').close()\ntime.sleep(600)")
    agent = host.start(
        program=(*AS_PID_1, *MODULE), launch='command = ["python", "slow.py"]\npreload = ["slow"]'
    )
    host.await_file("importing")
    os.kill(first_process(agent), signal.SIGTERM)
    assert agent.wait(DEADLINE_S) == 143


@pytest.mark.long
def test_the_imports_of_the_zygote_are_no_outage_of_the_launcher(host: Host) -> None:
    (host.folder / "slow.py").write_text("import time\ntime.sleep(4)")
    agent = host.start(*SHORT_OUTAGE, launch='command = ["python", "slow.py"]\npreload = ["slow"]')
    eventually(lambda: host.answer() or host.reports or agent.poll() is not None)
    assert host.reports, (host.folder / "output").read_text()


@needs_root
def test_a_program_that_imports_the_package_as_pid_1_keeps_its_handlers(tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/__init__.py").write_text("import torchft_plus.cli")
    (tmp_path / "mine/__main__.py").write_text(
        "import os, signal\nprint(os.getpid(), signal.getsignal(signal.SIGTERM) is signal.SIG_DFL)"
    )
    command = [*AS_PID_1, sys.executable, "-m", "mine", "-m", "torchft_plus"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=DEADLINE_S) == "1 True\n"
