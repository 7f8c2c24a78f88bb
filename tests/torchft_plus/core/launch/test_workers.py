"""``[[launch.workers]]``: the run file, placement and budgets on fake hosts, and real processes under the launcher."""

from __future__ import annotations

import json
import re
import signal
import sys
import time
from pathlib import Path

import pytest
from support.event_logs import violations
from support.launching import NO_LIGHTHOUSE, eventually, launch
from support.summaries import texts_of

from lighthouse.common.events import EventLog
from lighthouse.common.security import Security
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.events.event_folder import read_history
from torchft_plus.core.launch.handover import check_adoptable
from torchft_plus.core.launch.host.worker_environment import worker_process
from torchft_plus.core.launch.run_paths import for_host
from torchft_plus.core.launch.workers import Workers
from torchft_plus.pb import host_pb2 as pb
from torchft_plus.tools.runs.check import check

TOKEN = "a-token-for-tests-0123456789"
POOL = '[[launch.workers]]\nname = "a"\ncommand = ["python", "-c", "pass"]\n'


def load(folder: Path, text: str, *arguments: str) -> RunFile:
    head = '[fault_tolerance]\nenable = true\n[launch]\nreplicas = 2\ncommand = ["python", "-c", "pass"]\n'
    (folder / "run.toml").write_text(head + text)
    return RunFile.load(folder / "run.toml", arguments)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[launch.workers]\nname = "a"', "write [[launch.workers]]"),
        ('[[launch.workers]]\nname = "a"', "launch.workers[0].command must name"),
        *(
            (POOL.replace('"a"', name), "launch.workers[0].name is")
            for name in ('""', '"a.b"', '"aB1"', '"replica"')
        ),
        (POOL + POOL, "launch.workers[1].name is 'a', which is already in use"),
        (f"{POOL}count = 0", "launch.workers[0].count is 0"),
        (f"{POOL}gpu = 1", "did you mean launch.workers[0].gpus"),
        (f"{POOL}hosts = 2", "launch.workers[0].hosts is 2"),
        (f'{POOL}env = {{ "A=" = 1 }}', "launch.workers[0].env has"),
        (POOL.replace('"-c", "pass"', '"missing.py"'), "launch.workers[0].command: there is no missing.py"),
        (f'env = {{ CUDA_VISIBLE_DEVICES = "0" }}\n{POOL}gpus = 2', "lists only 1 of 2 GPUs"),
        (f'backend = "ssh"\nhosts = ["x", "y"]\n{POOL}hosts = 1', "launch.hosts has 2 hosts"),
        (f'{POOL}[[chaos]]\nevery_s = 1\nkill = "a_1"', "or the name of a worker"),
        (f'{POOL}[[chaos]]\nevery_s = 1\nkill = "*_0"', "both groups and workers"),
        (f'{POOL}[[chaos]]\nevery_s = 1\nnan = "a_0"', "only kill, stop and terminate"),
        (f'{POOL}[[chaos]]\nat_event = "start"\nkill = "a_0"', "no event log"),
    ],
)
def test_a_wrong_pool_is_refused(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError) as error:
        check(load(tmp_path, text), thorough=False)
    assert message in str(error.value)


def process_of(run: RunFile, pool: str, slot: int, **base: str) -> tuple[list[str], dict[str, str]]:
    order = pb.StartWorker(pool=pool, index=slot, slot=slot, number=1)
    return worker_process(base, for_host(run, base), order, "lighthouse:1")


@pytest.mark.parametrize(
    ("backend", "expected"),
    [
        ("local", {"a": ["4,5", "6,7", "8,9"], "b": ["10", "11"], "c": ["12", "13"], "d": ["-1"]}),
        ("agents", {"a": ["2,3", "4,5"], "b": ["0", "1"], "c": ["6"], "d": ["-1"]}),
    ],
)
def test_workers_get_the_gpus_after_the_ranks(tmp_path: Path, backend: str, expected: dict) -> None:
    keys = {
        "a": "count = 3\ngpus = 2",
        "b": "count = 2\nhosts = 1\ngpus = 1",
        "c": "count = 2\ngpus = 1",
        "d": "gpus = 0",
    }
    pools = "".join(POOL.replace('"a"', f'"{name}"') + f"{text}\n" for name, text in keys.items())
    run = load(tmp_path, f'backend = "{backend}"\ngpus_per_rank = 2\n{pools}')
    assert expected == {
        pool.name: [
            process_of(run, pool.name, slot)[1]["CUDA_VISIBLE_DEVICES"]
            for slot in range(run.worker_layout.slots(pool))
        ]
        for pool in run.launch.workers
    }


def test_a_worker_gets_its_arguments_as_written_and_no_access_to_the_runs_token(tmp_path: Path) -> None:
    (tmp_path / "token").write_text(TOKEN)
    (tmp_path / "token").chmod(0o600)
    pool = '[[launch.workers]]\nname = "a"\ncommand = ["python", "$DATA/w.py", 3.10, 7]\nenv = { B = 1.50, C = "$DATA/c" }'
    run = load(tmp_path, f'env = {{ A = "1", B = "2" }}\n{pool}')
    command, environment = process_of(
        run, "a", 0, DATA="/d", RANK="3", TORCHFT_PLUS_TOKEN_FILE=f"{tmp_path}/token"
    )
    assert command == [sys.executable, "/d/w.py", "3.10", "7"]
    assert [environment.get(name) for name in ("A", "B", "C", "RANK")] == ["1", "1.50", "/d/c", None]
    assert Security.resolve(environment) == Security(TOKEN).read_only() != Security(TOKEN)
    assert TOKEN not in str(environment) and str(tmp_path) not in str(environment)
    assert not load(tmp_path, pool, "--launch.workers", "[]").launch.workers


@pytest.mark.parametrize(
    ("text", "base", "expected"),
    [
        (POOL, {}, ["lo", "lo"]),
        (POOL, {"GLOO_SOCKET_IFNAME": "eth0"}, ["eth0", "lo"]),
        (f'{POOL}env = {{ NCCL_SOCKET_IFNAME = "ib0" }}', {}, ["lo", "ib0"]),
        (f'{POOL}env = {{ TORCHFT_PLUS_BIND = "eth0" }}', {}, [None, None]),
        (f'backend = "agents"\n{POOL}', {}, [None, None]),
        (f'{POOL}[lighthouse]\nbind = "http://127.0.0.1:1"', {}, ["lo", "lo"]),
        (f'{POOL}[lighthouse]\nbind = "[::1]:0"', {}, ["lo", "lo"]),
        (f'{POOL}[lighthouse]\nbind = "0.0.0.0:0"', {}, [None, None]),
    ],
)
def test_a_worker_of_a_local_run_stays_on_loopback(
    tmp_path: Path, text: str, base: dict, expected: list
) -> None:
    _, environment = process_of(load(tmp_path, text), "a", 0, **base)
    assert [environment.get(f"{library}_SOCKET_IFNAME") for library in ("GLOO", "NCCL")] == expected


class Hosts:
    """A launcher's ``Workers`` with hosts that only record what they run. A second one in a folder adopts the first's run."""

    def __init__(self, folder: Path, text: str, hosts: str, running: dict | None = None) -> None:
        self.hosts, self.folder, self.running = tuple(hosts), folder, running or {}
        self.run, self.now_s = load(folder, f'backend = "agents"\n{text}'), time.monotonic()
        (folder / "events").mkdir(exist_ok=True)
        log = EventLog(folder / "events/launcher.jsonl", "launcher", {})
        self.workers = Workers(self.run, self, log, read_history(folder), lambda: False)
        log.emit(
            "run",
            groups=self.run.replica_ids,
            hosts=self.hosts,
            ranks_per_replica=1,
            **self.workers.description(),
        )
        for host in hosts:
            self.arrive(host)

    def send(self, host: str, order: pb.HostOrder) -> None:
        if order.HasField("start_worker"):
            self.running[order.start_worker.incarnation] = host, order.start_worker
        self.running.pop(order.discard, None)

    def arrive(self, host: str) -> None:
        self.workers.arrived(host, [name for name, (its, _) in self.running.items() if its == host])
        self.wait(0)

    def wait(self, seconds: float) -> None:
        self.now_s += seconds
        self.workers.tick(self.now_s)
        for name in self.running:
            assert self.workers.update(pb.IncarnationState(incarnation=name, pids=[1]), self.now_s)

    def exit(self, index: int, status: int, terminated: bool = False) -> None:
        (name,) = (name for name, (_, order) in self.running.items() if order.index == index)
        exits = [pb.RankExit(status=status)]
        self.workers.update(
            pb.IncarnationState(incarnation=name, exits=exits, gone=True, terminated=terminated), self.now_s
        )
        self.wait(0)

    def places(self) -> dict[int, str]:
        """Return each running worker's host, slot and incarnation number."""
        return {order.index: f"{host}{order.slot}:{order.number}" for host, order in self.running.values()}

    def reservations(self) -> list[tuple[str, list[str]]]:
        """Return the code of each reservation, and the workers that it names."""
        found = read_history(self.folder).summary().coded_reservations
        return [(one.code, re.findall(r"\w+_\d", one.text)) for one in found]


def test_only_a_workers_own_failures_within_the_window_use_its_budget(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path, f"failure_window_s = 100\n{POOL}count = 3\nmax_restarts = 2", "xy")
    assert hosts.places() == {0: "x0:1", 1: "y0:1", 2: "x1:1"}
    hosts.exit(1, 0)
    for _ in range(3):
        hosts.workers.inject("a_0", "terminate")
        hosts.exit(0, 0)
        hosts.exit(2, 0, terminated=True)  # Its agent is being drained.
        hosts.wait(1)
    assert hosts.places() == {0: "x0:4", 2: "x1:4"}
    for pause_s in (101, 1):
        hosts.exit(0, 1)
        assert 0 in hosts.places(), "the first restart is immediate"
        hosts.exit(0, -9)
        assert 0 not in hosts.places()
        hosts.wait(pause_s)
    assert not hosts.reservations()
    hosts.exit(0, 1)
    hosts.wait(1000)
    assert hosts.places() == {2: "x1:4"} and hosts.reservations() == [("worker_given_up", ["a_0"])]


def test_the_workers_of_a_lost_host_move_to_free_slots_or_wait(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path, f"{POOL}count = 3\nhosts = 2\nmax_restarts = 0", "ghsxy")
    assert hosts.workers.group_hosts == list("ghs") and hosts.places() == {0: "x0:1", 1: "y0:1", 2: "x1:1"}
    cut_off = {
        name: hosts.running.pop(name) for name, (host, _) in list(hosts.running.items()) if host == "x"
    }
    hosts.workers.lose("x")
    hosts.wait(0)
    assert hosts.places() == {0: "y1:2", 1: "y0:1"}
    assert hosts.reservations() == [("worker_without_host", ["a_2"])]
    replaced, survivor = cut_off
    assert not hosts.workers.update(pb.IncarnationState(incarnation=replaced), 0), (
        "so the supervisor discards it"
    )
    hosts.running[survivor] = cut_off[survivor]
    hosts.arrive("x")
    assert hosts.places()[2] == "x1:1" and not hosts.reservations()
    del hosts.running[survivor]  # Its agent was restarted.
    hosts.arrive("x")
    assert hosts.places()[2] == "x1:2"


def test_workers_beside_a_group_follow_it_to_a_spare(tmp_path: Path) -> None:
    hosts = Hosts(tmp_path, f"{POOL}count = 2", "ghs")
    assert set("hs") - hosts.workers.used_hosts() == {"s"}
    hosts.workers.lose("h")
    hosts.wait(0)
    assert hosts.places() == {0: "g0:1", 1: "s0:2"} and set("hs") - hosts.workers.used_hosts() == {"h"}


def test_a_successor_keeps_the_processes_hosts_and_budgets(tmp_path: Path) -> None:
    text = f"{POOL}count = 4\nhosts = 1\nmax_restarts = 1"
    first = Hosts(tmp_path, text, "ghx")
    for index, status in ((0, 1), (1, 0), (2, 1), (2, 1)):
        first.exit(index, status)
    second = Hosts(tmp_path, text, "ghxn", first.running)
    assert second.places() == {0: "x0:2", 3: "x3:1"} and second.workers.group_hosts == list("ghn")
    second.exit(0, 1)
    assert second.reservations() == [("worker_given_up", ["a_0", "a_2"])]
    history = read_history(tmp_path)
    check_adoptable(second.run, history, tmp_path)
    for other, key in (
        (text.replace("count = 4", "count = 5"), "launch.workers"),
        (text.replace("hosts = 1", "hosts = 2"), "launch.workers"),
        (f"ranks_per_replica = 2\n{text}", "launch.ranks_per_replica"),
    ):
        with pytest.raises(ConfigError, match=key):
            check_adoptable(load(tmp_path, f'backend = "agents"\n{other}'), history, tmp_path)


def test_a_successor_moves_a_worker_that_waits_for_a_released_host(tmp_path: Path) -> None:
    first = Hosts(tmp_path, f"{POOL}count = 2", "gh")
    first.workers.lose("h")
    running = {name: one for name, one in first.running.items() if one[0] == "g"}
    assert Hosts(tmp_path, f"{POOL}count = 2", "gn", running).places() == {0: "g0:1", 1: "n0:2"}


WORKER = """
import json, os, signal, sys, time
name = os.environ["TORCHFT_PLUS_WORKER"]
if name == "broken_0":
    sys.exit("no simulator")
signal.signal(signal.SIGTERM, signal.SIG_IGN if name == "deaf_0" else lambda *_: sys.exit(print("bye")))
print(json.dumps(dict(os.environ)))
time.sleep(600)
"""


@pytest.mark.e2e
@pytest.mark.policy("worker_given_up")
@pytest.mark.parametrize("is_broken", [True, pytest.param(False, marks=pytest.mark.long)])
def test_workers_are_restarted_alone_and_ended_with_the_run(tmp_path: Path, is_broken: bool) -> None:
    (tmp_path / "worker.py").write_text(WORKER)
    (gate := tmp_path / "gate").write_text(
        f'#!/bin/sh\nuntil [ -e go ]; do sleep 0.05; done\nexec {sys.executable} "$@"'
    )
    gate.chmod(0o755)
    pools = {"rollout": "count = 2"} | ({"broken": "max_restarts = 1"} if is_broken else {"deaf": ""})
    more = "".join(
        f'[[launch.workers]]\nname = "{name}"\ncommand = ["python", "worker.py"]\n{keys}\n'
        for name, keys in pools.items()
    )
    more += '[[chaos]]\nevery_s = 0.1\ntimes = 2\nkill = "rollout_[1]"\n[[chaos]]\nat_step = 1\nstop = "rollout_0"\n'
    run = launch(
        tmp_path,
        table=f"stop_grace_s = {50 if is_broken else 2}",
        more=more,
        program=str(gate),
        FAKE_TOGETHER="2",
        TORCHFT_PLUS_TOKEN=TOKEN,
    )

    def output(name: str) -> str:
        return path.read_text() if (path := run.folder / f"logs/{name}.log").exists() else ""

    eventually(lambda: '_LIFE": "3"' in output("rollout_1") and "}" in output("rollout_0"))
    eventually(lambda: "given_up" in str(run.events("worker")) if is_broken else "}" in output("deaf_0"))
    (tmp_path / "go").touch()
    status, printed = run.finish()
    summary = run.summary()
    assert (status, summary["failures"], len(run.events("spawn"))) == (9 if is_broken else 0, [], 2), printed
    assert (
        texts_of(summary, "worker_given_up", "worker_without_host")
        == ["it gave up the worker broken_0"] * is_broken
    )
    assert {name: tuple(one.values()) for name, one in summary["workers"].items()} == {
        "rollout_0": ("stopped", 0),
        "rollout_1": ("stopped", 2),
    } | ({"broken_0": ("given_up", 1)} if is_broken else {"deaf_0": ("stopped", 0)})
    assert (
        "2 x worker rollout_1 died (SIGKILL, injected)" in printed
        and ("no simulator" in printed) == is_broken
    )
    _, variables, *rest = output("rollout_0").splitlines()
    assert rest == ["bye"] or not is_broken, "it was thawed for its SIGTERM"
    assert TOKEN not in variables and json.loads(variables)["TORCHFT_LIGHTHOUSE"] == NO_LIGHTHOUSE
    for event in run.events("worker") + run.events("run"):
        fields = {
            key: value for key, value in event.items() if key not in ("time", "kind", "process", "log_format")
        }
        assert violations("launcher", event["kind"], fields) == []
    assert not run.left_behind()


@pytest.mark.e2e
@pytest.mark.long
def test_a_signal_after_the_last_step_ends_the_wait_for_workers_and_keeps_the_result(tmp_path: Path) -> None:
    script = "trap 'touch asked' TERM; touch go; while :; do sleep 0.05; done"
    (gate := tmp_path / "gate").write_text(
        f'#!/bin/sh\nuntil [ -e go ]; do sleep 0.05; done\nexec {sys.executable} "$@"'
    )
    gate.chmod(0o755)
    more = f'[[launch.workers]]\nname = "deaf"\ncommand = {json.dumps(["sh", "-c", script])}'
    run = launch(tmp_path, table="stop_grace_s = 600", more=more, program=str(gate), FAKE_TOGETHER="2")
    eventually((tmp_path / "asked").exists)
    run.process.send_signal(signal.SIGINT)
    status, printed = run.finish()
    assert status == 0 and not run.left_behind(), printed
