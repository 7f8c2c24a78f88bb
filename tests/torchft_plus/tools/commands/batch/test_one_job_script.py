"""The batch script of one job with its real programs. SLURM's commands are stubs, and the script's clock is virtual.

tests/clusters/test_slurm_events.py plays the same events on real daemons.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from torchft_plus.cli import main

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[5]

_COMMANDS = r"""
unset SECONDS; SECONDS=${NOW:-0} tenths=0
sleep() {  # Only the script's own pauses move its clock.
    if [ $BASHPID != $$ ]; then command sleep 0.3; return; fi
    if [ "$1" = 0.1 ]; then tenths=$((tenths + 1)); else tenths=$((tenths + 10 * $1)); command sleep 0.01; fi
    export SECONDS=$((tenths / 10)) NOW=$((tenths / 10))
}
note() { echo "$SECONDS $*" >>calls; }
squeue() {
    note squeue
    [ -e controller-down ] && return 1
    case $* in
        *JobID:*) cat job ;;
        *--steps*) cat steps ;;
    esac
}
scontrol() {
    case $* in
        "show hostnames") seq -f n%g "$NODES" ;;
        "show hostnames "*) tr , '\n' <<<"$3" ;;
        *"show node"*) note scontrol; [ -e addresses ] && cat addresses ;;
        *"show job"*) note scontrol; cat details ;;
        *) note "$@" ;;
    esac
}
sinfo() { note sinfo; echo "n2|Kill task failed"; }
sbatch() { note sbatch; }
"""
_SRUN = r"""#!/bin/bash
while [[ $1 = -* ]]; do
    case $1 in --nodelist=*) node=${1#*=} ;; --job-name=*) name=${1#*=} ;; esac
    shift
done
note srun "$name" "$node"
case $name in
    launcher) setsid "$@" & wait $! ;;
    guard) printf %s "$3" >guard.sh ;&
    *) echo 'torchft-plus: the step has started' ;;
esac
"""
_PYTHON = """\
import errno, os, sys
from lighthouse.common import ownership
from torchft_plus.tools.commands.batch import launches, one_job

def write_own(*arguments, stock=ownership.write_own):
    if os.path.exists("full"):
        raise OSError(errno.ENOSPC, "No space left on device")
    stock(*arguments)

ownership.write_own = write_own
launches._PACKAGE = ("-S", "launcher.py")
one_job.main(sys.argv[3:])
"""
_LAUNCHER = """\
import os, signal, sys
if sys.argv[1] == "run":
    numbers = {signal.SIGUSR1, signal.SIGTERM}
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    with open("launchers", "a") as file:
        file.write(f"{os.getppid()} {os.getpid()}\\n")
    sys.exit(128 + signal.sigtimedwait(numbers, 300).si_signo)
"""


def _is_alive(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    return False


class Job:
    """A running batch script in the current folder."""

    def __init__(self, script: str, nodes: int) -> None:
        files = {"job.sh": script, "commands": _COMMANDS, "srun": _SRUN, "launcher.py": _LAUNCHER}
        files |= {"python": f"#!{sys.executable}\n{_PYTHON}", "sbatch": "#!/bin/bash\nsbatch\n"}
        for name, text in (files | {"calls": "", "launchers": ""}).items():
            Path(name).write_text(text)
            Path(name).chmod(0o755)
        self.nodes = [f"n{number}" for number in range(1, nodes + 1)]
        self.set_state("RUNNING", self.nodes)
        self.environment = os.environ | {
            "BASH_ENV": str(Path("commands").absolute()),
            "PATH": f"{Path.cwd()}:{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")]),
            "NODES": str(nodes),
            "SLURM_JOB_ID": "7",
            "SLURMD_NODENAME": "n1",
        }

    def start(self) -> None:
        with open("output", "w") as output:
            self.script = subprocess.Popen(
                ["bash", "job.sh"], env=self.environment, stdout=output, stderr=output
            )

    def set_state(self, state: str, nodes: list[str], restarts: int = 0, reason: str = "None") -> None:
        Path("job.new").write_text(f"7|{state}|{restarts}|N/A|{reason}|{','.join(nodes)}|\n")
        Path("job.new").replace("job")

    def calls(self, start: str = "") -> list[tuple[int, str]]:
        """Return the calls to the controller, each with its time."""
        lines = (line.partition(" ") for line in Path("calls").read_text().splitlines())
        return [(int(at_s), call) for at_s, _, call in lines if call.startswith(start)]

    def launchers(self) -> list[list[int]]:
        """Return the pid of each launcher's step, and that of the launcher."""
        return [list(map(int, line.split())) for line in Path("launchers").read_text().splitlines()]

    def file(self, name: str) -> Path:
        return next(Path().glob("run/nodes-7.*")) / name

    def until(self, condition: Callable[[], object]) -> None:
        end_s = time.monotonic() + 200
        while not condition():
            assert time.monotonic() < end_s, Path("output").read_text()
            time.sleep(0.05)

    def await_looks(self, count: int) -> None:
        wanted = len(self.calls("squeue")) + 2 * count
        self.until(lambda: len(self.calls("squeue")) >= wanted)

    def close(self) -> None:
        self.script.kill()
        self.script.wait()
        for pid in filter(_is_alive, (pid for pids in self.launchers() for pid in pids)):
            os.kill(pid, signal.SIGKILL)


Submit = Callable[..., Job]


@pytest.fixture
def submit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[Submit]:
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text('[launch]\nreplicas = 1\nfolder = "run"\ncommand = ["true"]\n')
    with contextlib.ExitStack() as jobs:

        def start(nodes: int, script: str = "", steps: str = "") -> Job:
            python = f"--launch.host_python={tmp_path}/python"
            assert main(["slurm", "run.toml", "--no-check", "--max-jobs=2", python]) == 0
            job = Job(script or capsys.readouterr().out, nodes)
            Path("steps").write_text(steps)
            job.start()
            jobs.callback(job.close)
            job.until(job.launchers)
            return job

        yield start


@pytest.mark.long
def test_the_calls_to_the_controller_are_few_at_256_nodes(submit: Submit) -> None:
    """docs/reference/slurm-jobs.md states these counts."""
    job = submit(256)
    job.until(lambda: len(job.calls("srun")) >= 260)
    job.await_looks(10)
    starts = job.calls("srun")
    assert Counter(call.split()[1] for _, call in starts) == {"agent": 256, "guard": 3, "launcher": 1}
    assert max(Counter(at_s for at_s, _ in starts).values()) <= 10
    others = [(at_s, call) for at_s, call in job.calls() if not call.startswith("srun")]
    assert [call for at_s, call in others if at_s == 0] == ["squeue", "scontrol"]
    assert others[2:22] == [(at_s, "squeue") for at_s in range(30, 301, 30) for _ in range(2)]
    assert Path("guard.sh").read_text().endswith("guard 3"), "each of the three asks every 30 s"


def test_the_steps_get_the_sites_variables_and_none_of_the_job(
    submit: Submit, monkeypatch: pytest.MonkeyPatch
) -> None:
    of_site = {"SLURM_CONF_SERVER": "controller", "SLURM_JWT": "token", "SLURM_SACK_SOCKET": "/run/sack"}
    of_job = {"SLURM_MEM_PER_CPU": "1", "SLURM_CLUSTERS": "other,own", "SLURM_CLUSTER_NAME": "own"}
    for name, value in (of_site | of_job).items():
        monkeypatch.setenv(name, value)
    launcher = submit(1).launchers()[0][1]
    variables = Path(f"/proc/{launcher}/environ").read_text().split("\0")
    passed = dict(one.split("=", 1) for one in variables if one.startswith("SLURM_"))
    assert passed == of_site | {"SLURM_CLUSTERS": "own"}


def test_lost_steps_start_again_within_a_budget_and_never_beside_the_old_launcher(submit: Submit) -> None:
    job = submit(5)
    job.until(lambda: len(job.calls("srun")) == 9)
    job.set_state("RUNNING", ["n1", "n3", "n4", "n5"])
    job.until(lambda: job.calls("srun guard n3"))
    assert job.file("lost").read_text().splitlines()[-1] == "n2|Kill task failed"

    job.file("wanted").write_text("n2\nn4\n")
    job.until(lambda: len(job.calls("srun agent n4")) == 2)
    Path("steps").write_text("launcher n1|\nguard n3|\nguard n4|\n")
    job.until(lambda: len(job.calls("srun guard n5")) >= 2)
    Path("steps").write_text("")
    assert len(job.calls("srun agent n2")) == 1, "the job has lost that node"

    Path("controller-down").touch()
    job.await_looks(1)
    step, launcher = job.launchers()[0]
    os.kill(step, signal.SIGKILL)
    job.await_looks(10)
    assert len(job.calls("srun launcher")) == 1 and not _is_alive(launcher)
    Path("controller-down").unlink()
    job.until(lambda: len(job.launchers()) == 2)

    with Path("commands").open("a") as commands:
        commands.write('[ "${0##*/}" != srun ] || setsid() { return 1; }\n')
    os.kill(job.launchers()[1][0], signal.SIGKILL)
    assert job.script.wait(200) == 1 and "five times in ten minutes" in Path("output").read_text()
    assert not job.calls("requeue") and not job.calls("sbatch")


@pytest.mark.parametrize(
    ("number", "status", "successors"), [(signal.SIGUSR1, 0, 1), (signal.SIGTERM, 143, 0)]
)
def test_signals_and_the_status_need_no_room(
    submit: Submit, number: int, status: int, successors: int
) -> None:
    job = submit(1)
    Path("full").touch()
    before = {path: path.stat().st_size for path in job.file("").glob("*") if path.suffix != ".log"}
    job.script.send_signal(number)
    assert (job.script.wait(200), len(job.calls("sbatch"))) == (status, successors)
    assert {path: path.stat().st_size for path in job.file("").glob("*") if path.suffix != ".log"} == before


def test_a_launcher_dies_with_its_step_even_if_the_script_has_not_seen_that(submit: Submit) -> None:
    job = submit(1)
    step, launcher = job.launchers()[0]
    job.script.send_signal(signal.SIGSTOP)
    os.kill(step, signal.SIGKILL)
    job.until(lambda: not _is_alive(launcher))
    job.script.send_signal(signal.SIGCONT)
    job.until(lambda: len(job.launchers()) == 2)


def test_a_step_that_was_lost_after_the_runs_end_leaves_its_status(submit: Submit) -> None:
    job = submit(1)
    Path("run/7").mkdir()
    Path("run/7/summary.json").write_text('{"exit_code": 0}')
    os.kill(job.launchers()[0][0], signal.SIGKILL)
    assert job.script.wait(200) == 0 and len(job.launchers()) == 1


def test_a_script_whose_node_was_taken_requeues_only_its_own_start(submit: Submit) -> None:
    job = submit(2)
    job.set_state("RUNNING", ["n2"])
    job.until(lambda: job.calls("requeue"))
    job.set_state("RUNNING", ["n2", "n3"], restarts=1)
    assert job.script.wait(200) == 143
    assert job.calls()[-1][1] == "squeue", "the later start was not requeued"

    def requeues(state: str, nodes: list[str], restarts: int, reason: str, is_ending: bool) -> bool:
        job.set_state(state, nodes, restarts, reason)
        resize_s = 100 if "n1" in nodes else 899  # A job that has its first node lost another one long ago.
        Path("details").write_text(f"   ResizeTime={resize_s}\n   StartTime=1 EndTime=900\n")
        Path("calls").write_text("")
        # The guard gets SIGTERM during its first or its second pause.
        pause = f"wait() {{ ((turns++ < {int(not is_ending)})) || {{ kill -TERM $$; return 1; }}; }}; sleep() {{ :; }}"
        words = ["bash", "-c", f"{pause}\n{Path('guard.sh').read_text()}"]
        subprocess.run(words, env=job.environment, timeout=200, stdout=subprocess.DEVNULL)
        return bool(job.calls("requeue"))

    cases = {
        "all is well": ("RUNNING", ["n1", "n2"], 0, "None", False),
        "the node is lost": ("RUNNING", ["n2"], 0, "None", False),
        "a later start": ("RUNNING", ["n2"], 1, "None", False),
        "the script died with its node": ("COMPLETING", ["n2"], 0, "JobLaunchFailure", True),
        "scancel --batch": ("COMPLETING", ["n1", "n2"], 0, "RaisedSignal:9(Killed)", True),
        "scancel after the node's loss": ("COMPLETING", ["n2"], 0, "None", True),
        "a stop": ("COMPLETING", ["n1", "n2"], 0, "NonZeroExitCode", True),
    }
    found = [name for name, case in cases.items() if requeues(*case)]
    assert found == ["the node is lost", "the script died with its node"]


def test_the_script_of_release_0_7_passes_on_its_warning(submit: Submit, tmp_path: Path) -> None:
    script = (ROOT / "tests/compat/fixtures/0.7.0/slurm_one_job.sh").read_text()
    script = script.replace("@DIRECTORY@", shlex.quote(str(tmp_path))).replace("@PYTHON@", "./python")
    job = submit(1, script, steps="launcher")
    job.script.send_signal(signal.SIGUSR1)
    assert job.script.wait(200) == 0 and job.calls("sbatch")
