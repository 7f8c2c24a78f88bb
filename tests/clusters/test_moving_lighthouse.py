"""A Lighthouse and its standby over a real etcd, and one that restarts at another address."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from cluster_run import PROGRAM, kill, read_events
from daemons import PORTS, Etcd, eventually
from fake_member import FakeMember, start
from forked_run import ForkedRun

from lighthouse.common.addresses import candidates, publish
from lighthouse.common.web_api import ApiError, call_json
from lighthouse.core.interface import Record
from lighthouse.server.kv_store import open_kv_store
from lighthouse.server.shared_storage import SharedStorage
from lighthouse.server.storage import StorageError

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]
needs_etcd = pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd not found: install etcd-server")
MakeRun = Callable[..., ForkedRun]


def lighthouse(run: ForkedRun, address: str, store: str, timeout_ms: int = 60_000) -> subprocess.Popen[bytes]:
    flags = ["--bind", address, "--store", store, "--expected-replicas", "2", "--timeout-ms", str(timeout_ms)]
    return run.fork("lighthouse", "lighthouse", *flags, TORCHFT_PLUS_EVENTS=str(run.directory / "own"))


def listening(run: ForkedRun) -> list[str]:
    return [
        event["address"] for event in read_events(run.directory / "own" / "lighthouse.jsonl", "listening")
    ]


@needs_etcd
def test_training_continues_when_the_etcd_leader_and_the_lighthouse_are_killed(
    make_run: MakeRun, tmp_path: Path
) -> None:
    addresses = [f"127.0.0.1:{PORTS.pick()}" for _ in range(2)]
    run = make_run(2, fault_tolerance=f'lighthouse = "{",".join(addresses)}"')
    with contextlib.closing(Etcd(tmp_path, 3)) as etcd:
        store = f"etcd://{','.join(etcd.addresses)}/test"
        both = {address: lighthouse(run, address, store) for address in addresses}
        run.launch()
        run.await_all()
        [serving] = listening(run)
        quorum = run.events("replica_0.0", "quorum")[-1]

        since = kill([etcd.members[etcd.leader()].pid, both[serving].pid])
        run.await_all(since + 0.5)
        assert run.events("replica_0.0", "quorum")[-1] == quorum, "no member has stopped"
        run.await_life("replica_1", kill(run.life("replica_1")["pids"]))
        assert set(listening(run)) == set(addresses), "the standby has served that change"
        run.order_end()
        assert run.launcher.wait(60) == 0


@needs_etcd
def test_a_write_checks_the_epoch_even_if_its_response_is_lost(tmp_path: Path) -> None:
    with contextlib.closing(Etcd(tmp_path, 1)) as etcd, socket.socket() as dead:
        dead.bind(("127.0.0.1", 0))
        kv_store = open_kv_store(f"etcd://127.0.0.1:{dead.getsockname()[1]},{etcd.addresses[0]}/test")
        old, new = SharedStorage(kv_store, "old"), SharedStorage(kv_store, "new")
        assert old.store("job", None, Record(1, None)) and not new.store("job", None, Record(1, None))
        put, lost = kv_store.put, []

        def put_and_lose_the_answer(*arguments: str) -> bool:
            lost.append(put(*arguments))
            raise ApiError("timed out")

        kv_store.put = put_and_lose_the_answer
        assert new.store("job", 1, Record(2, None, ended=True)) and lost == [True]
        assert not old.store("job", 1, Record(1, None)) and old.load("job") == Record(2, None, ended=True)


def ask(etcd: Etcd, path: str, **body: object) -> dict:
    return call_json("POST", f"http://{etcd.addresses[0]}/v3/{path}", body, timeout_s=30)[1]


@needs_etcd
@pytest.mark.long
def test_renewals_add_no_revisions_and_a_full_etcd_is_reported(tmp_path: Path, caplog) -> None:
    with contextlib.closing(Etcd(tmp_path, 1)) as etcd:
        etcd.leader()
        url = f"etcd://{etcd.addresses[0]}/test"
        kv_store, renewals, lost = open_kv_store(url), [], []
        assert kv_store.put("holder", "host/dead 1234abcd", "")  # As bf1a26e leaves it, without a lease.
        active, claim = SharedStorage(kv_store, url), kv_store.claim
        active.await_turn()
        revision = ask(etcd, "maintenance/status")["header"]["revision"]
        kv_store.claim = lambda *arguments: renewals.append(claim(*arguments))
        active.hold(lost.append)
        eventually(lambda: len(renewals) > 12)  # This outlasts the lease.
        # A lease that expires on a stalled machine costs two revisions.
        assert int(ask(etcd, "maintenance/status")["header"]["revision"]) - int(revision) < 6

        alarm = {"memberID": ask(etcd, "maintenance/status")["header"]["member_id"], "alarm": "NOSPACE"}
        ask(etcd, "maintenance/alarm", action="ACTIVATE", **alarm)
        kv_store.claim = lambda *_: True  # The active Lighthouse freezes.
        standby = SharedStorage(open_kv_store(url), url)
        threading.Thread(target=lambda: (standby.await_turn(), standby.hold(print)), daemon=True).start()
        eventually(lambda: "database space exceeded" in caplog.text)
        ask(etcd, "maintenance/alarm", action="DEACTIVATE", **alarm)
        eventually(lambda: lost)
        standby.close()


@needs_etcd
def test_the_store_works_with_etcd_authentication(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(Etcd(tmp_path, 1, "--bcrypt-cost=4")) as etcd:
        etcd.leader()
        url = f"etcd://{etcd.addresses[0]}/test"

        def opened(user: str) -> SharedStorage:
            monkeypatch.setenv("ETCDCTL_USER", user)
            return SharedStorage(open_kv_store(url), url)

        store = opened("me:a:b")
        assert store.store("job", None, Record(1, None)), "before it is enabled"
        ask(etcd, "auth/role/add", name="runs")
        prefix = {"permType": "READWRITE", "key": "L3RvcmNoZnQtcGx1cy8=", "range_end": "L3RvcmNoZnQtcGx1czA="}
        ask(etcd, "auth/role/grant", name="runs", perm=prefix)
        for name, role in (("root", "root"), ("me", "runs"), ("guest", "")):
            ask(etcd, "auth/user/add", name=name, password="a:b")
            if role:
                ask(etcd, "auth/user/grant", user=name, role=role)
        ask(etcd, "auth/enable")
        for user, hint in (
            ("", "set ETCDCTL_USER"),
            ("me:wrong", "correct the user"),
            ("guest:a:b", "prefix"),
        ):
            with pytest.raises(StorageError, match=hint):
                opened(user).await_turn()
        with pytest.raises(ValueError, match="has no password"):
            opened("me")
        store.await_turn()
        store.hold(print)
        assert store.store("job", 1, Record(2, None))
        store._kv_store._token = "expired.1"
        assert store.load("job") == Record(2, None)
        store.close()
        monkeypatch.setenv("ETCDCTL_PASSWORD", "a:b")
        opened("me").await_turn()


@needs_etcd
@pytest.mark.skipif(os.geteuid() != 0, reason="a PID namespace needs root")
@pytest.mark.long
def test_a_standby_that_is_pid_1_exits_on_sigterm(make_run: MakeRun, tmp_path: Path) -> None:
    with contextlib.closing(Etcd(tmp_path, 1)) as etcd:
        run, url = make_run(0), f"etcd://{etcd.addresses[0]}/test"
        etcd.leader()
        assert open_kv_store(url).put("holder", "another leased", "")
        command = [*PROGRAM, "lighthouse", "--bind", f"127.0.0.1:{PORTS.pick()}", "--store", url]
        standby = run.start("standby", ["unshare", "--pid", "--fork", *command])
        run.until(lambda: "standing by" in (tmp_path / "standby.out").read_text(), "the standby")
        kill([pid for pid in run.left() if pid != standby.pid], signal.SIGTERM)
        assert standby.wait(60) == 128 + signal.SIGTERM


@pytest.mark.long
def test_groups_find_a_lighthouse_that_restarts_elsewhere_with_an_empty_store(
    make_run: MakeRun, tmp_path: Path
) -> None:
    run = make_run(2, fault_tolerance=f'lighthouse = "file:{tmp_path}/address"')
    publish(tmp_path / "address", address := f"127.0.0.1:{PORTS.pick()}")
    first = lighthouse(run, address, "memory")
    run.launch()
    run.await_all()
    since = kill([first.pid])
    publish(tmp_path / "address", address := f"127.0.0.1:{PORTS.pick()}")
    lighthouse(run, address, "memory")
    run.until(
        lambda: len(read_events(tmp_path / "own/lighthouse.jsonl", "connected", since)) == 2, "both groups"
    )
    run.await_life("replica_1", kill(run.life("replica_1")["pids"]))
    run.order_end()
    assert run.launcher.wait(60) == 0


@needs_etcd
@pytest.mark.long
@pytest.mark.turn(0)
def test_a_pause_of_etcd_frees_the_members_to_look_for_a_successor_and_loses_none(
    make_run: MakeRun, tmp_path: Path
) -> None:
    run, address, members = make_run(0), f"127.0.0.1:{PORTS.pick()}", list[FakeMember]()
    with contextlib.closing(Etcd(tmp_path, 1)) as etcd, contextlib.ExitStack() as cleanup:
        cleanup.callback(lambda: [member.close() for member in members])
        process = lighthouse(run, address, f"etcd://{etcd.addresses[0]}/test", timeout_ms=30_000)
        run.until(lambda: listening(run), "the Lighthouse")
        a, b = start(members, address, "ab")
        etcd.members[0].send_signal(signal.SIGSTOP)
        time.sleep(45)
        connections = a.connections + b.connections
        etcd.members[0].send_signal(signal.SIGCONT)
        assert connections == [True, False] * 2
        (c,) = start(members, address, "c")
        assert c.members() == ["a", "b", "c"] and process.poll() is None
        assert not read_events(tmp_path / "own/lighthouse.jsonl", "lost")


def test_every_form_of_lighthouse_address_is_parsed(tmp_path: Path) -> None:
    publish(tmp_path / "address", "a:1,[::1]:2")
    assert candidates(f"file:{tmp_path}/address") == ["a:1", "[::1]:2"] and candidates("file:1") == ["file:1"]
    for wrong in ("a:1,", "a:1,b", ""):
        with pytest.raises(ValueError, match="is not a valid address"):
            candidates(wrong)
    with pytest.raises(ValueError, match="does not end in a name"):
        open_kv_store("etcd://a:1")
