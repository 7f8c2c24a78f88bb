"""A second zygote repeats the imports of a rank that has trained, as far as a rank cannot tell."""

import json
import os
import sys
import time
from functools import partial
from pathlib import Path

import pytest
from support.launching import ROOT, eventually

from torchft_plus.core.launch.host import prctl
from torchft_plus.core.launch.host.process import ChildProcess
from torchft_plus.core.launch.host.warm_starts import WarmStarts
from torchft_plus.core.launch.host.zygote_process import ZygoteProcess

PROGRAM = """
import json, os, sys
loaded = [name for name in ("first", "middle", "last", "mine") if name in sys.modules]
import first
{between}
import middle, last, mine
if os.path.exists("fail") and loaded:
    sys.exit(1)
from torchft_plus.core.process import imported
imported.report()
print(json.dumps([loaded, getattr(middle, "seen", None)]))
"""


class Host:
    def __init__(self, middle, between):
        Path("site-packages").mkdir()
        sources = {
            "site-packages/first": "",
            "site-packages/middle": middle,
            "site-packages/last": "",
            "mine": "",
        }
        for name, source in (sources | {"program": PROGRAM.format(between=between)}).items():
            Path(f"{name}.py").write_text(source)
        self._environment = os.environ | {"PYTHONPATH": f"{ROOT}:{Path.cwd() / 'site-packages'}"}
        self._later_s, self.states = 0.0, []
        told = lambda pid, state, reason: self.states.append(state)  # noqa: E731
        self.starts = WarmStarts(
            partial(ZygoteProcess, ["program.py"], [], self._environment, Path("log"), told)
        )
        self.await_zygote()

    def await_zygote(self):
        before = len(self.states)
        self.poll()
        self._later_s += 60
        eventually(lambda: self.poll() or len(self.states) > before)

    def poll(self):
        self.starts.poll(time.monotonic() + self._later_s, may_start=True)

    def run(self, rank="7"):
        command, environment = [sys.executable, "program.py"], self._environment | {"RANK": rank}
        child = ChildProcess(command, environment, Path("rank.log"), fork=self.starts.fork)
        eventually(child.reap)
        return child.exit_status() or json.loads(child.last_lines(1)[0])


@pytest.fixture
def make(tmp_path, monkeypatch):
    hosts = []
    monkeypatch.chdir(tmp_path)
    prctl.adopt_orphans(True)
    yield lambda middle="", between="": hosts.append(Host(middle, between)) or hosts[-1]
    prctl.adopt_orphans(False)
    for host in hosts:
        eventually(host.starts.close)


ALL = ["first", "middle", "last"]


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize(
    ("middle", "between", "loaded", "seen"),
    [
        ("", "", ALL, None),
        ("import os; seen = os.environ.setdefault('OWN', 'x')", "", ALL, "x"),
        ("import os; seen = os.getenv('RANK')", "", ["first"], "3"),
        ("import os; seen = os.environ.get('CACHE')", "os.environ['CACHE'] = 'here'", ["first"], "here"),
        (
            "import threading, time; threading.Thread(target=time.sleep, args=(99,), daemon=True).start()",
            "",
            ["first"],
            None,
        ),
        ("import sys; seen = sys.prepared", "sys.prepared = 1", ["first"], 1),
    ],
    ids=[
        "plain",
        "sets a variable",
        "reads the rank",
        "reads the script's variable",
        "starts a thread",
        "fails",
    ],
)
def test_a_restart_finds_the_libraries_that_do_not_depend_on_its_script(make, middle, between, loaded, seen):
    host = make(middle, between)
    assert host.run()[0] == [] and not host.starts.is_warm
    host.await_zygote()
    assert host.starts.is_warm and host.run(rank="3") == [loaded, seen]
    assert ("preloading only 1 of 3 modules" in Path("log").read_text()) == (loaded != ALL)


def test_early_imports_that_a_rank_cannot_bear_are_given_up(make):
    host = make()
    Path("fail").touch()
    for _ in range(2):
        assert host.run()[0] == []
        host.await_zygote()
        assert host.run() == 1
        host.poll()
    host.run()
    host.poll()
    assert not host.starts.is_warm and host.run()[0] == []


def test_a_cycle_that_has_only_one_way_in_is_preloaded(make):
    host = make("early = 1\nfrom last import seen")
    Path("site-packages/last.py").write_text("from middle import early\nseen = early")
    host.run()
    host.await_zygote()
    assert host.run() == [ALL, 1]
