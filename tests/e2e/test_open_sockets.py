"""Every socket of a run on one machine: where it listens, and what a client of another user gets from it.

That client is ``nobody`` if the test runs as root. Otherwise it only lacks the token, and leaves out the Unix sockets.
"""

import collections
import contextlib
import json
import os
import re
import socket
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
from run_security import OTHER_TOKEN, TOKEN
from support import forks, own_processes
from support.launching import ROOT, eventually
from support.ports import free_port
from torch.distributed import TCPStore

from lighthouse.calls import LighthouseRefused, fetch_status
from lighthouse.common.security import Security

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

NOBODY = 65534
SCRIPT = """\
import os, pathlib, time
import torch

if int(os.environ.get("WORLD_SIZE", 1)) > 1:
    torch.distributed.init_process_group("gloo")
import torchft_plus as ft

manager = ft.Manager()
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.ones(64, 4), batch_size=4)
model, optimizer, loader = ft.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=0.01), loader)
for step in loader.steps(6):
    for inputs in step:
        model(inputs).square().mean().backward()
    optimizer.step()
    if step.number == 3:
        pathlib.Path(f"waits.{os.getpid()}").touch()
        while not os.path.exists("release"):
            time.sleep(0.05)
manager.shutdown()
"""
STOP = json.dumps({"action": "stop", "job": "default"})
HTTP = [
    *(
        f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n"
        for path in ("/api/report", "/api/events", "/metrics")
    ),
    "GET /v1/state HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "POST /api/action HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    f"Content-Length: {len(STOP)}\r\n\r\n{STOP}",
]
NONCE = b"ping"
STORE_PING = struct.pack("=BIB", 0, 0x3C85F7CE, 13) + NONCE
"""What a client of torch's store begins with."""
HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HTTP2_SETTINGS = b"\x04"


def answer(address, request):
    """Return the first bytes that the socket sends, or None if it keeps the client waiting."""
    with socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET) as client:
        client.settimeout(4)
        client.connect(address)
        try:
            client.sendall(request)
            return client.recv(1 << 16)
        except TimeoutError:
            return None
        except ConnectionError:
            return b""


def outcome(address):
    """Say what a client without credentials finds at the address."""
    if isinstance(address, str):
        return "hangs up" if answer(address, b"") == b"" else "keeps the client"
    with ThreadPoolExecutor(16) as pool:
        requests = [STORE_PING, HTTP2, b"", *map(str.encode, HTTP)]
        ping, http2, unasked, *http = pool.map(lambda request: answer(address, request) or b"", requests)
    statuses = {one.split()[1] for one in http if one.startswith(b"HTTP/1.")}
    if ping == NONCE:
        return "torch's store"
    if http2[3:4] == HTTP2_SETTINGS:
        return "gRPC"
    if statuses & {b"401", b"403"} and statuses <= {b"400", b"401", b"403", b"404"} and not unasked:
        return "HTTP refusals"
    return repr(said) if any(said := [ping, http2, unasked, *http]) else "nothing"


def outcomes_for_another_user(addresses):
    reading, writing = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            with ThreadPoolExecutor(len(addresses)) as pool:
                "localhost".encode("idna")  # That user may be unable to import the codec.
                if os.geteuid() == 0:
                    os.setgid(NOBODY)
                    os.setuid(NOBODY)
                os.write(writing, json.dumps(list(pool.map(outcome, addresses))).encode())
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading) as pipe:
        found = json.load(pipe)
    os.waitpid(pid, 0)
    return dict(zip(addresses, found, strict=True))


def assert_ours_are_sealed(store, keys):
    """Beside torch's own keys, the store has the leader's address, and values whose names and contents say nothing."""
    ours = [key for key in keys if key.startswith("torchft_plus/") and not key.endswith("/leader")]
    assert ours or not keys
    for key in ours:
        assert re.fullmatch("torchft_plus/[0-9a-f]{32}", key) and not store.get(key).isascii(), key


def inspect(processes, ranks):
    """Check all sockets while the ranks wait between two steps. Return how many give each outcome."""
    eventually(
        lambda: len(list(Path().glob("waits.*"))) == ranks or any(one.poll() for one in processes), 400
    )
    sockets = set().union(*(own_processes.listeners(one.pid) for one in processes))
    assert {(kind, address[0]) for kind, address in sockets if kind != "unix"} == {("tcp", "127.0.0.1")}
    found = outcomes_for_another_user(
        [address for kind, address in sockets if kind == "tcp" or not os.geteuid()]
    )
    assert set(found.values()) <= {"hangs up", "nothing", "HTTP refusals", "gRPC", "torch's store"}, found
    for address, kind in found.items():
        if kind == "gRPC":
            with pytest.raises(LighthouseRefused):
                fetch_status("{}:{}".format(*address), security=Security(OTHER_TOKEN), timeout_s=60)
        elif kind == "torch's store":  # It takes no credential, so it must hold none.
            store = TCPStore(*address, timeout=timedelta(seconds=60))
            keys = store.list_keys() if hasattr(store, "list_keys") else []
            assert not any(TOKEN.encode() in key.encode() + store.get(key) for key in keys)
            assert_ours_are_sealed(store, keys)
    return collections.Counter(found.values())


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    inherited = {name: value for name, value in os.environ.items() if "SOCKET_IFNAME" not in name}
    inherited |= {"PYTHONPATH": str(ROOT), "TORCHFT_PLUS_TOKEN": TOKEN}
    with contextlib.ExitStack() as stack:
        log = stack.enter_context(open("log", "a"))

        def start(popen, *words, **variables):
            process = popen([sys.executable, *words], env=inherited | variables, stdout=log, stderr=log)
            stack.callback(process.wait, 120)
            stack.callback(process.terminate)
            return process

        yield start
        Path("release").touch()


def assert_finished(processes):
    """No client has stopped or damaged the run."""
    Path("release").touch()
    assert [one.wait(200) for one in processes] == [0] * len(processes), Path("log").read_text()


def test_the_sockets_of_a_launched_run(start):
    """Without the zygote, the ranks start torch's store before they have imported anything of ours."""
    options = ["--replicas=1", "--ranks-per-replica=2", "--autosave=saves", "--launch.http_bind=127.0.0.1:0"]
    launcher = start(
        subprocess.Popen, "-m", "torchft_plus", "run", "--launch.zygote=false", *options, "train.py"
    )
    found = inspect([launcher], ranks=2)
    # The only store is the one of init_process_group. Two dashboards and the state of two ranks are served by HTTP.
    assert (found["torch's store"], found["gRPC"], found["HTTP refusals"]) == (1, 1, 4), found
    assert_finished([launcher])


def test_the_sockets_of_groups_that_the_user_has_started(start):
    address = f"127.0.0.1:{free_port()}"
    options = ["--min_replicas=2", f"--bind={address}", "--http-bind=127.0.0.1:0"]
    lighthouse = start(forks.Popen, "-m", "torchft_plus", "lighthouse", *options)
    variables = {"TORCHFT_LIGHTHOUSE": address, "NUM_REPLICA_GROUPS": "2"}
    groups = [start(forks.Popen, "train.py", REPLICA_ID=f"replica_{index}", **variables) for index in (0, 1)]
    found = inspect([lighthouse, *groups], ranks=2)
    assert (found["torch's store"], found["gRPC"], found["HTTP refusals"]) == (0, 1, 3), found
    assert_finished(groups)
