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
from torchft_plus.core.launch.launch_record import CONTINUES_VARIABLE
from torchft_plus.core.launch.verdict import Verdict
from torchft_plus.core.process.own_saves import RUN_ID_VARIABLE
from torchft_plus.tools.commands import run_job as module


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


def tries_of(monkeypatch, results, *overrides):
    """Return the exit code, and the folder's name and the run's id of each try. ``results`` are those of the tries."""
    results = iter(results)
    tries = []

    def train(run, environment, console):
        folder = Path(run.launch.folder)
        if tries:
            assert Path(environment[CONTINUES_VARIABLE]).name == tries[-1][0]
        tries.append((folder.name, environment.get(RUN_ID_VARIABLE)))
        if isinstance(result := next(results), Exception):
            raise result
        return Verdict(exit_code=result, message="", folder=folder, summary={})

    monkeypatch.setattr(module, "train", train)
    return run_job("run.toml", ["--launch.backend=monarch", "--launch.folder=a", *overrides]).exit_code, tries


@pytest.mark.parametrize(
    ("results", "exit_code"),
    [([0], 0), ([1], 1), ([75, 75, 0], 0), ([75, 130], 130), ([75] * 6, 75), ([75, ConfigError("no")], 75)],
)
def test_status_75_leads_to_another_try_of_the_same_run_under_monarch(monkeypatch, results, exit_code):
    code, tries = tries_of(monkeypatch, results)
    folders, ids = zip(*tries, strict=True)
    assert code == exit_code
    assert folders == ("a", *(f"a-try-{number + 1}" for number in range(1, len(results))))
    assert ids[0] and set(ids) == {ids[0]}
    assert tries_of(monkeypatch, [0])[1][0][1] != ids[0], "another call is another run"


def test_no_try_follows_a_signal_that_came_after_the_verdict(monkeypatch):
    def results():
        previous = signal.signal(signal.SIGTERM, lambda *_: None)
        signal.raise_signal(signal.SIGTERM)
        signal.signal(signal.SIGTERM, previous)
        yield from (75, 0)

    code, tries = tries_of(monkeypatch, results())
    assert (code, len(tries), signal.set_wakeup_fd(-1)) == (75, 1, -1)


def write_try(name, exit_code=None):
    Path(name, "events").mkdir(parents=True)
    events = [{"kind": "run", "run_id": "first"}]
    if exit_code is not None:
        events.append({"kind": "over", "exit_code": exit_code})
    lines = (json.dumps({"time": number, **event}) + "\n" for number, event in enumerate(events))
    Path(name, "events/launcher.jsonl").write_text("".join(lines))


@pytest.mark.parametrize(
    ("earlier", "folder"), [([None], "a"), ([1, 75], "a"), ([75], "a-try-2"), ([75, None], "a-try-2")]
)
def test_a_script_adopts_the_try_that_follows_those_with_status_75(monkeypatch, earlier, folder):
    for name, exit_code in zip(("a", "a-try-2"), earlier, strict=False):
        write_try(name, exit_code)
    assert tries_of(monkeypatch, [0], "--launch.adopt=true")[1] == [(folder, "first")]


def test_the_later_try_of_an_earlier_run_is_refused_at_the_start(monkeypatch):
    write_try("a-try-2", 0)
    with pytest.raises(ConfigError, match="a-try-2 holds an earlier run"):
        tries_of(monkeypatch, [75, 0])


def test_another_thread_is_refused():
    with ThreadPoolExecutor() as pool, pytest.raises(RuntimeError, match="main thread"):
        pool.submit(run_job, "run.toml").result()
    assert os.listdir() == ["run.toml"]
