"""A Lighthouse and its standby over a real etcd, and one that comes back elsewhere."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from cluster_run import PROGRAM, ClusterRun, kill, read_events
from daemons import PORTS, Etcd

from lighthouse.common.addresses import candidates, publish
from lighthouse.common.web_api import ApiError
from lighthouse.core.interface import Record
from lighthouse.server.registers import open_registers
from lighthouse.server.shared_storage import SharedStorage

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]
needs_etcd = pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd not found: install etcd-server")
MakeRun = Callable[..., ClusterRun]
SLACK_S = 5.0


def lighthouse(run: ClusterRun, address: str, store: str) -> subprocess.Popen[bytes]:
    flags = ["--bind", address, "--store", store, "--expected-replicas", "2", "--timeout-ms", "30000"]
    return run.start(
        "lighthouse", [*PROGRAM, "lighthouse", *flags], TORCHFT_PLUS_EVENTS=str(run.directory / "own")
    )


def listening(run: ClusterRun) -> list[str]:
    return [
        event["address"] for event in read_events(run.directory / "own" / "lighthouse.jsonl", "listening")
    ]


@needs_etcd
@pytest.mark.parametrize(
    "faults", [["both"], pytest.param(["etcd", "lighthouse", "both"], marks=pytest.mark.long)]
)
def test_etcd_s_leader_or_the_lighthouse_is_killed(
    make_run: MakeRun, tmp_path: Path, faults: list[str]
) -> None:
    addresses = [f"127.0.0.1:{PORTS.pick()}" for _ in range(2)]
    run = make_run(2, fault_tolerance=f'lighthouse = "{",".join(addresses)}"')
    with contextlib.closing(Etcd(tmp_path, 3)) as etcd:
        store = f"etcd://{','.join(etcd.addresses)}/test"
        both = {address: lighthouse(run, address, store) for address in addresses}
        run.launch()
        run.await_all()
        assert len(listening(run)) == 1
        for fault in faults:
            leader, serving, before = (
                etcd.leader(),
                listening(run)[-1],
                run.events("replica_0.0", "quorum")[-1],
            )
            since = kill(
                [etcd.members[leader].pid] * (fault != "lighthouse") + [both[serving].pid] * (fault != "etcd")
            )
            run.await_all(since + 0.5)
            assert run.events("replica_0.0", "quorum")[-1] == before, "no member has stopped"
            gap_s = run.longest_gap_s("replica_0", since)
            run.await_life("replica_1", kill(run.life("replica_1")["pids"]))
            served_s = run.events("replica_0.0", "quorum", since)[0]["time"] - since
            print(
                f"{fault} killed: longest gap {gap_s:.3f} s, the next change is served after {served_s:.2f} s"
            )
            assert served_s < 5 + SLACK_S
            if fault != "lighthouse":
                etcd.members[leader].wait()
                etcd.start(leader)
            if fault != "etcd":
                both[serving] = lighthouse(run, serving, store)
            etcd.leader()
            run.await_all(time.time() + 2 * (len(faults) > 1))
        kill([one.pid for one in both.values() if one is not both[listening(run)[-1]]])
        run.order_end()
        assert run.launcher.wait(60) == 0


@needs_etcd
def test_a_write_depends_on_the_epoch_also_when_its_answer_is_lost(tmp_path: Path) -> None:
    with contextlib.closing(Etcd(tmp_path, 1)) as etcd:
        registers = open_registers(f"etcd://127.0.0.1:9,{etcd.addresses[0]}/test")
        old, new = SharedStorage(registers, "old"), SharedStorage(registers, "new")
        assert old.store("job", None, Record(1, None)) and not new.store("job", None, Record(1, None))
        put, lost = registers.put, []

        def put_and_lose_the_answer(*arguments: str) -> bool:
            lost.append(put(*arguments))
            raise ApiError("timed out")

        registers.put = put_and_lose_the_answer
        assert new.store("job", 1, Record(2, None, ended=True)) and lost == [True]
        assert not old.store("job", 1, Record(1, None)) and old.load("job") == Record(2, None, ended=True)


@pytest.mark.long
def test_it_comes_back_elsewhere_with_an_empty_store(make_run: MakeRun, tmp_path: Path) -> None:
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


def test_forms_of_an_address(tmp_path: Path) -> None:
    publish(tmp_path / "address", "a:1,[::1]:2")
    assert candidates(f"file:{tmp_path}/address") == ["a:1", "[::1]:2"] and candidates("file:1") == ["file:1"]
    for wrong in ("a:1,", "a:1,b", ""):
        with pytest.raises(ValueError, match="is no address"):
            candidates(wrong)
    with pytest.raises(ValueError, match="does not end in a name"):
        open_registers("etcd://a:1")
