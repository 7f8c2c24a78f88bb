"""A rank that the zygote forks, compared with the same program started cold; and zygotes that fail."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.launching import ROOT, eventually, launch

from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.host import prctl, zygote_process
from torchft_plus.core.launch.host.process import ChildProcess
from torchft_plus.core.launch.host.rank_environment import Place, common_environment, rank_environment
from torchft_plus.core.launch.host.zygote import python_arguments
from torchft_plus.core.launch.host.zygote_process import ZygoteProcess

LOOK = """
import atexit, json, multiprocessing, os, signal, sys
def square(number): return number * number
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        squares = pool.map(square, [2, 3])
    seen = {
        "argv": sys.argv, "orig": sys.orig_argv, "path": sys.path, "file": __file__, "package": __package__, "squares": squares,
        "ps": open("/proc/self/cmdline").read().rstrip("\\0"), "stdin": sys.stdin.read(), "rank": os.environ["RANK"],
        "parent": os.getppid(), "leads": os.getsid(0) == os.getpid(), "term": str(signal.getsignal(signal.SIGTERM)),
        "sockets": [name for name in os.listdir("/proc/self/fd") if "socket" in os.path.realpath(f"/proc/self/fd/{name}")],
    }
    atexit.register(lambda: print(json.dumps(seen | {"main": hasattr(sys.modules["__main__"], "square")})))
"""


class Host:
    """A zygote for ``program.py`` in the working directory."""

    def __init__(self, source: str, arguments: list[str], preload: str, **variables: str) -> None:
        Path("program.py").write_text(source)
        Path("early.py").write_text(preload)
        self.command, self.told = [sys.executable, *arguments], []
        self.environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"} | variables
        self.zygote_owner = ZygoteProcess(
            arguments, ["early"], self.environment, Path("log"), lambda *news: self.told.append(news)
        )
        self.await_news()

    def await_news(self, later_s: float = 0.0) -> tuple[int, str, str]:
        before = len(self.told)
        eventually(
            lambda: (
                self.zygote_owner.poll(time.monotonic() + later_s, may_start=True) or len(self.told) > before
            )
        )
        return self.told[-1]

    def start(self, cold: bool = False) -> ChildProcess:
        fork = None if cold else self.zygote_owner.fork
        return ChildProcess(self.command, self.environment | {"RANK": "7"}, Path("rank.log"), fork=fork)

    def run(self, cold: bool = False) -> tuple[bool, int | None, str]:
        child = self.start(cold)
        eventually(child.reap)
        return child.forked, child.exit_status(), "".join(child.last_lines(1))


Make = Callable[..., Host]


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Make]:
    def one(source: str = "", arguments: str = "program.py", preload: str = "", **variables: str) -> Host:
        hosts.append(Host(source, arguments.split(), preload, **variables))
        return hosts[-1]

    hosts: list[Host] = []
    monkeypatch.chdir(tmp_path)
    prctl.adopt_orphans(True)
    yield one
    prctl.adopt_orphans(False)
    for host in hosts:
        eventually(host.zygote_owner.close)


@pytest.mark.parametrize("arguments", ["program.py --a b", "-m program --a b"])
def test_a_fork_sees_what_a_cold_start_sees(make: Make, arguments: str) -> None:
    host = make(LOOK, arguments)
    (forked, status, seen), (_, _, expected) = host.run(), host.run(cold=True)
    assert forked and status == 0 and json.loads(seen) == json.loads(expected)


@pytest.mark.parametrize(
    "end",
    ["pass", "raise SystemExit(3)", "1 / 0", "def (", "raise KeyboardInterrupt", "import os; os.kill(0, 9)"],
)
def test_a_fork_ends_as_a_cold_start_ends(make: Make, end: str) -> None:
    host = make(end)
    assert host.run() == (True, *host.run(cold=True)[1:])


@pytest.mark.long
@pytest.mark.slow
def test_forks_have_independent_random_generators_and_may_use_threads(make: Make) -> None:
    source = (
        "import numpy, random, torch; ones = numpy.ones((300, 300)); ones @ ones; torch.ones(1 << 20).sum()\n"
    )
    source += "print(random.random(), numpy.random.rand(), torch.rand(1).item())"
    host = make(source, preload="import random, numpy.random, torch", OMP_NUM_THREADS="2")
    (forked, _, first), (_, _, second) = host.run(), host.run()
    assert forked and len({*first.split(), *second.split()}) == 6


@pytest.mark.parametrize(
    ("preload", "why"),
    [
        (
            "import threading, time; threading.Thread(target=time.sleep, args=(600,)).start()",
            "started a thread",
        ),
        ("import os; os.environ['RANK_OF_MINE']", "KeyError: 'RANK_OF_MINE'"),
        ("import os; os._exit(0)", "exited with status 0"),
        ("import time; time.sleep(600)", "did not finish within"),
    ],
)
def test_imports_that_cannot_be_forked_only_disable_warm_starts(
    make: Make, preload: str, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if "within" in why:
        monkeypatch.setattr(zygote_process, "IMPORT_DEADLINE_S", 0.5)
    host = make("print('ran')", preload=preload)
    assert host.run() == (False, 0, "ran")
    eventually(
        lambda: (
            host.zygote_owner.poll(time.monotonic() + 1e6, may_start=True) or host.zygote_owner._child is None
        )
    )
    host.zygote_owner.poll(time.monotonic() + 1e7, may_start=True)
    ((_, state, said),) = host.told
    assert state == "unusable" and why in said and not host.zygote_owner.importing


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_a_lost_zygote_costs_one_cold_start_and_no_rank(
    make: Make, fault: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = make("import os, time\nwhile not os.path.exists('end'): time.sleep(0.01)\nprint('ran')")
    earlier = host.start()
    os.kill(host.told[0][0], fault)
    with monkeypatch.context() as patch:
        patch.setattr(zygote_process, "FORK_DEADLINE_S", 0.3)
        later = host.start()
    assert host.await_news()[1] == "lost" and earlier.forked and not later.forked
    host.zygote_owner.poll(time.monotonic() + 60, may_start=False)
    assert not host.zygote_owner.importing
    Path("end").touch()
    eventually(lambda: earlier.reap() and later.reap())
    assert earlier.exit_status() == later.exit_status() == 0
    assert host.await_news(later_s=60)[1] == "ready" and host.run() == (True, 0, "ran")


@pytest.mark.parametrize(
    ("words", "forks"),
    [
        ("-m a b", True),
        ("-u -m a", True),
        (f"{__file__} x", True),
        ("-O -m a", False),
        ("-c pass", False),
        (".", False),
        ("", False),
    ],
)
def test_only_plain_python_commands_are_forked(words: str, forks: bool) -> None:
    assert (python_arguments([sys.executable, *words.split()]) is not None) is forks
    assert python_arguments(["torchrun", *words.split()]) is None


def test_ranks_differ_in_no_variable_that_a_library_reads_at_import(tmp_path: Path) -> None:
    (path := tmp_path / "run.toml").write_text("[launch]\nreplicas = 2\ngpus_per_rank = 1\ncommand = ['x']")
    run = RunFile.load(path)
    own = (
        rank_environment({}, run, Place(1, 1, "", 1, "", tmp_path), 0).items()
        - common_environment({}, run).items()
    )
    places = {"RANK", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT", "REPLICA_ID", "CUDA_VISIBLE_DEVICES"}
    places |= {"GROUP_RANK", "ROLE_RANK", "TORCHELASTIC_RUN_ID", "REPLICA_GROUP_ID"}
    assert {name for name, _ in own if not name.startswith("TORCHFT_")} == places
    assert {("REPLICA_ID", "replica_1"), ("REPLICA_GROUP_ID", "1")} <= own


@pytest.mark.slow
@pytest.mark.parametrize(("table", "start"), [("", "zygote"), ("zygote = false", "cold")])
def test_first_starts_and_restarts_take_the_zygote_and_leave_no_zombie(
    tmp_path: Path, table: str, start: str
) -> None:
    chaos = '[[chaos]]\nat_step = 6\nkill = "replica_1"'
    run = launch(tmp_path, table=table, more=chaos, plan={"*": "grandchild"}, FAKE_STEPS="100000")
    eventually(lambda: run.events("in_sync") and len(run.events("spawn")) == 3)
    eventually(lambda: not run.zombies(), 10)
    run.process.terminate()
    run.finish()
    assert [event["start"] for event in run.events("spawn")] == [start] * 3 and not run.left_behind()
