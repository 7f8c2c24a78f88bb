"""Writes a release's fixtures other than checkpoints: run folders, Lighthouse stores and the states of data readers.

    PYTHONPATH=CHECKOUT python tests/compat/stored_runs.py tests/compat/fixtures/RELEASE

The summary.json and report.json that the release computed are the oracles for its run folders.
"""

import contextlib
import dataclasses
import gzip
import json
import re
import shutil
import socket
import sqlite3
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from torchdata.stateful_dataloader import StatefulDataLoader

from lighthouse.common.messages import Head, Member, Process, Quorum
from lighthouse.core.interface import FinishedRun, Offender, Record
from lighthouse.server import election, kv_store
from lighthouse.server.shared_storage import SharedStorage
from lighthouse.server.storage import SqliteStorage
from torchft_plus.core.data.streams.checked_reader import CheckedReader
from torchft_plus.core.data.streams.reader_state import to_stored
from torchft_plus.data import CommittedStream

# --- run folders -------------------------------------------------------------------------------------------------------

TRAINER = """
import contextlib, os, time, torch
import torchft_plus as ft
diloco, crash = os.environ["MODE"] == "diloco", os.environ.get("CRASH")
torch.manual_seed(0)
manager = ft.Manager(ft.ProcessGroupGloo(), min_replica_size=1, digest_every=1)
model = net = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
windows = contextlib.nullcontext()
if diloco:
    windows = ft.DiLoCo(manager, [model], optimizer, torch.optim.SGD(model.parameters(), lr=0.7), 2)
else:
    net, optimizer = ft.DistributedDataParallel(manager, model), ft.Optimizer(manager, optimizer)
with windows:
    while manager.current_step() < 14:
        if crash and manager.current_step() == 4:
            raise RuntimeError("the data is broken")
        optimizer.zero_grad()
        net(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        time.sleep((3 if manager.num_participants() == 1 else 0.1) / (1 + diloco))
manager.shutdown()
"""
COMMON = f"""
fault_tolerance.enable = true
fault_tolerance.digest_every = 1
launch.replicas = 2
launch.deadline_s = 200
launch.command = [{json.dumps(sys.executable)}, "train.py"]
"""
PLAIN = COMMON + 'launch.env.MODE = "plain"\ntraining.steps = 14\n'
DILOCO = (
    COMMON + 'launch.env.MODE = "diloco"\ntraining.steps = 28\n'
    'fault_tolerance.semi_sync_method = "diloco"\nfault_tolerance.sync_steps = 2\n'
)
KILL = '[[chaos]]\nat_step = 4\nkill = "replica_{}"\n'
DEAD_LINK = '[[chaos]]\nat_step = 4\ndead_link = "replica_{}"\n'
NO_QUORUM = """
fault_tolerance.min_replica_size = 2
fault_tolerance.timeout_ms = 12000
fault_tolerance.busy_timeout_ms = 12000
"""
RUNS = {
    "plain_kill": PLAIN + KILL.format(1),
    "plain_total_loss": PLAIN + KILL.format(1) + KILL.format(0),
    "diloco_kill": DILOCO + KILL.format(1),
    "diloco_crash": DILOCO + 'launch.env.CRASH = "1"\nlaunch.max_restarts = 0\n',
    # Since 0.7.0. Neither group may train alone, and one of them keeps its dead link.
    "plain_no_quorum": PLAIN + NO_QUORUM + DEAD_LINK.format(0) + DEAD_LINK.format(1),
}


def anonymous(text, scratch):
    """Return ``text`` without this machine's paths and name."""
    for local in (scratch, sys.prefix, Path(__file__).resolve().parents[2], sys.base_prefix):
        text = text.replace(str(local), ".")
    return re.sub(rf"\b{re.escape(socket.gethostname())}\b", "localhost", text)


def write_run(run_file, target):
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch, "train.py").write_text(TRAINER)
        Path(scratch, "run.toml").write_text(run_file)
        command = [sys.executable, "-m", "torchft_plus"]
        subprocess.run([*command, "run", "run.toml", "--launch.folder", "run"], cwd=scratch, timeout=300)
        folder = Path(scratch, "run")
        with open(folder / "report.json", "w") as report:
            subprocess.run([*command, "report", "run", "--json"], cwd=scratch, stdout=report, timeout=60)
        shutil.rmtree(target, ignore_errors=True)
        for path in [*folder.glob("events/*.jsonl"), folder / "summary.json", folder / "report.json"]:
            copy = target / path.relative_to(folder)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_text(anonymous(path.read_text(), scratch))


# --- Lighthouse stores -------------------------------------------------------------------------------------------------

QUORUM_ID = (1000 << 22) + 1
FINISHED = FinishedRun(QUORUM_ID, 40, {"a torchrun": 2})
"""In the stores since 0.5.0."""


def record_of(quorum_id, finished=None):
    """Return the record after three members formed a quorum, and the exit of one was reported."""
    members = tuple(Member(Process(name, "1"), "127.0.0.1:9", True) for name in "abc")
    quorum = Quorum(quorum_id, members, Head(0, 0, "d0"), reason="first quorum")
    return Record(
        quorum_id >> 22, quorum, gone=((Process("c", "1"), "its exit was reported"),), finished=finished
    )


class OneRegister:
    def __init__(self, value):
        self.value = value

    def get(self, key):
        return self.value, "1"

    def put(self, key, value, version):
        self.value = value
        return True


OFFER = election.Offer("127.0.0.1:29510", http_port=29511, term_s=7.0, is_contested=True)
"""In the claims on a Lease since 0.7.0."""


def leases_in(objects):
    """Return the store "demo" on a stand-in for the API server, which keeps ``objects`` by their names."""

    def call(method, path, lease=None, allowed=()):
        if method == "GET":
            name = path.rpartition("/")[2]
            return (200, objects[name]) if name in objects else (404, None)
        lease["metadata"]["resourceVersion"] = "1"
        objects[lease["metadata"]["name"]] = lease
        return 200, lease

    with mock.patch.object(
        kv_store, "KubernetesApi", lambda **_: SimpleNamespace(namespace="default", call=call)
    ):
        return kv_store.Leases("demo")


def write_leases(target):
    objects = {}
    leases = leases_in(objects)
    assert leases.put(election.KEY, election.lease_text("demo-lighthouse/1", OFFER), "")
    assert SharedStorage(leases, "kubernetes://demo").store("job", None, record_of(QUORUM_ID, FINISHED))
    (target / "lighthouse-leases.json").write_text(anonymous(json.dumps(objects, indent=1), target) + "\n")


def record_with_offender():
    """Return the record that the releases since 0.8.0 have stored."""
    offender = Offender("d", "0123456789abcdef", 3, ("a", "b"), True, True, 600_000)
    return dataclasses.replace(record_of(QUORUM_ID, FINISHED), offenders=(offender,))


def write_stores(target):
    with tempfile.TemporaryDirectory() as scratch:
        store = SqliteStorage(path := Path(scratch, "store"))
        assert store.store("job", None, record_with_offender())
        store.close()
        with contextlib.closing(sqlite3.connect(path)) as database:
            database.execute("VACUUM")  # The free pages hold a MiB of random bytes, which reserve disk space.
        (target / "lighthouse.sqlite.gz").write_bytes(gzip.compress(path.read_bytes(), mtime=0))
    register = OneRegister("")
    assert SharedStorage(register, "etcd").store("job", None, record_with_offender())
    (target / "lighthouse-etcd-record.json").write_text(anonymous(register.value, scratch))


# --- data readers ------------------------------------------------------------------------------------------------------


class Numbers:
    def __init__(self):
        self.read = []

    def __len__(self):
        return 100

    def __getitem__(self, index):
        self.read.append(index)
        return index


def stream(dataset, positions, reader_states):
    manager = SimpleNamespace(
        positions=dict(positions),
        reader_states=reader_states,
        replica_id=lambda: "replica_0",
        follow=lambda data: None,
        add_reader=lambda reader: None,
        events=SimpleNamespace(emit=lambda kind, **fields: None),
    )
    return manager, CommittedStream(manager, StatefulDataLoader(dataset, batch_size=2), epochs=3, groups=1)


def titan_reader(dataset):
    loader = StatefulDataLoader(dataset, batch_size=2)
    return CheckedReader(loader, "0", print, saver=loader, epochs=1, note_every=10, state_every=10)


def write_readers(target):
    """Store a ``CommittedStream`` after 67 batches and a TorchTitan reader after 49."""
    manager, data = stream(Numbers(), {}, {})
    for _ in zip(range(67), data, strict=False):
        manager.positions.update(data.positions())
        data.step_ended()
    reader = titan_reader(Numbers())
    reader.seek(0)
    list(zip(range(49), reader, strict=False))
    stored = {
        "positions": manager.positions,
        "state_dict": data.state_dict(),
        "reader_states": data.states(),
        "reader_states_of_rank_0": to_stored([1, 1, 1, 1, 1, 1, 0], reader.states(49)),
    }
    (target / "data_readers.json").write_text(json.dumps(stored, indent=1) + "\n")


if __name__ == "__main__":
    fixtures = Path(sys.argv[1]).resolve()
    fixtures.mkdir(parents=True, exist_ok=True)
    write_stores(fixtures)
    write_leases(fixtures)
    write_readers(fixtures)
    for name, text in RUNS.items():
        write_run(text, fixtures / "runs" / name)
