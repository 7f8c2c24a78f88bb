"""``run_job`` within a user's process. tests/clusters/test_monarch.py passes it a ``HostMesh``."""

import gc
import json
import os
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from torchft_plus import ConfigError, run_job
from torchft_plus.core.launch.host.ports import PortPicker


@pytest.fixture(autouse=True)
def run_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text('[launch]\nreplicas = 1\nmax_restarts = 0\ncommand = ["sh", "job.sh"]\n')


def process_state():
    handlers = {number: signal.getsignal(number) for number in signal.Signals}
    return handlers, dict(os.environ), os.getcwd()


def descriptors():
    gc.collect()
    return len(os.listdir("/proc/self/fd"))


@pytest.mark.slow
def test_two_runs_return_their_verdicts_and_leave_the_process_as_it_was(capfd):
    before = process_state()
    children = [subprocess.Popen(["sh", "-c", "exit 7"], start_new_session=new) for new in (False, True)]
    # This script ends only when its orphan has been reaped.
    Path("job.sh").write_text(
        "(sleep 0.1 & echo $! > orphan); while [ -e /proc/$(cat orphan) ]; do sleep 0.1; done; exit 2"
    )
    refused = run_job("run.toml")
    assert refused.exit_code == 2
    assert refused.message == capfd.readouterr().out.splitlines()[-1]
    assert refused.summary == json.loads((refused.folder / "summary.json").read_text())

    count = descriptors()
    Path("job.sh").write_text(f"kill -INT {os.getpid()}; exec sleep 600")
    stopped = run_job(Path("run.toml"), ["--launch.folder", "second"])
    assert (stopped.exit_code, stopped.folder) == (130, Path("second").resolve())
    assert descriptors() <= count
    assert process_state() == before
    assert [child.wait() for child in children] == [7, 7]


def test_a_refused_run_frees_its_port(monkeypatch):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    port = PortPicker().pick()
    with pytest.raises(ConfigError, match="slurm"):
        run_job("run.toml", ["--launch.backend=slurm", f"--launch.http_bind=127.0.0.1:{port}"])
    socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"file": "absent.toml"}, ConfigError, "absent.toml"),
        ({"overrides": ["--launch.replicas=many"]}, ConfigError, "launch.replicas"),
        ({"overrides": ["--replicas=2"]}, ConfigError, "did you mean --launch.replicas"),
        ({"overrides": "--launch.replicas=2"}, TypeError, "a list of strings"),
        ({"overrides": {"launch.replicas": 2}}, TypeError, "a list of strings"),
        ({"overrides": ["--launch.replicas", 2]}, TypeError, "a list of strings"),
        ({"overrides": ["--launch.backend=local"], "hosts": object()}, ConfigError, "remove one of the two"),
    ],
)
def test_a_wrong_argument_raises_and_creates_nothing(arguments, error, message):
    with pytest.raises(error, match=message):
        run_job(**{"file": "run.toml"} | arguments)
    assert os.listdir() == ["run.toml"]


def test_another_thread_is_refused():
    with ThreadPoolExecutor() as pool, pytest.raises(RuntimeError, match="main thread"):
        pool.submit(run_job, "run.toml").result()
    assert os.listdir() == ["run.toml"]
