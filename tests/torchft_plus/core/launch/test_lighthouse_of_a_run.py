"""The launcher beside a real Lighthouse, and the reports of exits over real gRPC."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from unittest.mock import Mock, patch

import grpc
import pytest
from support.launching import eventually, launch

from lighthouse import serving, tools
from lighthouse.common.messages import Process
from lighthouse.common.security import Security
from lighthouse.core.barrier_service import BARRIER, BarrierAction
from lighthouse.history.event import Event
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import SERVICE
from lighthouse.server.scale_orders import ScaleOrders
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.host.ports import PortPicker, ephemeral_start
from torchft_plus.core.launch.own_lighthouse import lighthouse_process
from torchft_plus.core.launch.own_lighthouse.lighthouse_process import LighthouseProcess
from torchft_plus.core.launch.own_lighthouse.lighthouse_reporter import LighthouseReporter
from torchft_plus.core.manager.job.peers.barrier_client import BarrierClient
from torchft_plus.core.manager.settings import Settings


@pytest.mark.parametrize(
    ("launch_keys", "is_optional"),
    [
        ({}, True),
        ({"backend": "slurm", "adopt": True}, True),
        ({"backend": "slurm", "adopt": True, "slurm_job": "7"}, False),
        ({"backend": "ssh", "adopt": True, "hosts": ["a", "b"]}, False),
    ],
    ids=["local", "one SLURM job", "two SLURM jobs", "ssh"],
)
def test_only_a_lighthouse_without_a_rival_may_drop_its_store(tmp_path, launch_keys, is_optional):
    table = {"replicas": 2, "command": ["true"], "folder": str(tmp_path), **launch_keys}
    run = RunFile.from_document(tmp_path / "run.toml", {"launch": table})
    assert ("--optional-store" in LighthouseProcess(run, tmp_path, {}).command()) == is_optional


def test_the_variables_of_a_shared_lighthouse_do_not_reach_the_launchers_own(tmp_path, monkeypatch):
    (path := tmp_path / "run.toml").write_text('[launch]\nreplicas = 2\ncommand = ["true"]\n')
    places = {"BIND": "0.0.0.0:7", "HTTP_BIND": "0.0.0.0:8", "STORE": "shared.sqlite"}
    numbers = {"EXPECTED_REPLICAS": "9", "TIMEOUT_MS": "9", "HEARTBEAT_TIMEOUT_MS": "4000"}
    environment = {f"TORCHFT_LIGHTHOUSE_{name}": text for name, text in (places | numbers).items()}
    monkeypatch.setattr(lighthouse_process, "ChildProcess", start := Mock())
    LighthouseProcess(RunFile.load(path, [], environment), tmp_path, environment).start()
    command, inherited, _ = start.call_args.args
    with patch.dict(os.environ, inherited):
        options = serving.make_parser().read(command[command.index("lighthouse") + 1 :])
    assert options.bind.startswith("127.0.0.1:") and options.http_bind == ""
    assert options.store == str(tmp_path / "lighthouse.sqlite")
    assert (options.expected_replicas, options.timeout_ms, options.heartbeat_timeout_ms) == (2, 60_000, 4000)


@pytest.mark.slow
def test_the_folder_names_its_job_on_a_shared_lighthouse_while_the_run_lasts(tmp_path: Path) -> None:
    run = launch(tmp_path, fault_tolerance='job_id = "mine"', FAKE_STEPS="4", FAKE_HOLD_AT="2")
    eventually((run.folder / tools.ADDRESS_FILE).exists)
    job_id = tools.COMMANDS["status"].parser().read([str(run.folder)]).job_id
    run.release()
    status, output = run.finish()
    assert (status, job_id) == (0, "mine"), output
    assert not (run.folder / tools.JOB_FILE).exists()


@pytest.mark.slow
def test_a_lighthouse_that_dies_restarts_at_the_same_address(tmp_path: Path) -> None:
    chaos = '[[chaos]]\nat_step = 4\nkill = "lighthouse"\n[[chaos]]\nat_step = 4\nkill = "replica_1"'
    run = launch(tmp_path, more=chaos, lighthouse=True, FAKE_STEPS="60", FAKE_TOGETHER="2", FAKE_HOLD_AT="55")
    eventually(lambda: len(run.events("listening")) >= 2)
    run.release()
    status, output = run.finish()
    assert status == 0, output
    listening = [event["address"] for event in run.events("listening")]
    assert len(listening) == 2 and listening[0] == listening[1]
    if ephemeral_start() > 20_000:
        assert int(listening[0].rpartition(":")[2]) < ephemeral_start(), "nobody is given the port meanwhile"
    assert "The Lighthouse died and is being restarted" in output
    assert [e["replica_id"] for e in run.events("spawn")].count("replica_0") == 1
    assert (run.folder / "lighthouse.sqlite").exists()
    assert not run.left_behind()


@pytest.mark.slow
def test_a_lighthouse_that_cannot_listen_ends_the_run_before_it_begins(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        bind = json.dumps(f"127.0.0.1:{taken.getsockname()[1]}")
        run = launch(tmp_path, more=f"[lighthouse]\nbind = {bind}", lighthouse=True)
        status, output = run.finish()
    assert status == 1
    assert "The Lighthouse did not start" in output and "cannot listen on" in output
    assert [e["replica_id"] for e in run.events("spawn")] == ["lighthouse"]
    assert not run.left_behind()


@contextmanager
def listener(port: int, got: list[pb.ReportExitRequest]) -> Iterator[None]:
    """Serve exit reports, as the Lighthouse does."""

    def take(request: bytes, context: grpc.ServicerContext) -> bytes:
        got.append(pb.ReportExitRequest.FromString(request))
        if got[-1].process.replica_id == "refused":
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, "no such thing")
        return pb.ReportExitReply(known=True).SerializeToString()

    server = grpc.server(ThreadPoolExecutor(2))
    handlers = {"ReportExit": grpc.unary_unary_rpc_method_handler(take)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    try:
        yield
    finally:
        server.stop(None).wait()


def test_reports_outlive_a_lighthouse_that_is_down() -> None:
    port = PortPicker().pick()
    got: list[pb.ReportExitRequest] = []
    reporter = LighthouseReporter(lambda: f"127.0.0.1:{port}", "job", Security())
    try:
        for name in ("replica_1", "refused", "replica_2"):
            reporter.report(Process(name, "abc"))
        with listener(port, got):
            eventually(lambda: len(got) == 3, 20)
    finally:
        reporter.close()
    assert [(r.job_id, r.process.replica_id, r.process.incarnation) for r in got] == [
        ("job", "replica_1", "abc"),
        ("job", "refused", "abc"),  # a refusal is not tried again
        ("job", "replica_2", "abc"),
    ]


def test_a_lighthouse_without_its_store_learns_of_the_earlier_exits(monkeypatch: pytest.MonkeyPatch) -> None:
    module = "torchft_plus.core.launch.own_lighthouse.lighthouse_reporter"
    calls: list[str] = []
    monkeypatch.setattr(
        f"{module}.report_exit", lambda _, job, process, **__: calls.append(process.replica_id)
    )
    monkeypatch.setattr(f"{module}.exchange_events", lambda *_, **__: calls.append("open the job"))
    with closing(LighthouseReporter(lambda: "unused", "job")) as reporter:
        reporter.report(Process("a", "1"))
        reporter.report(Process("b", "1"))
        eventually(lambda: len(calls) == 2)
        reporter.repeat_exits()
        eventually(lambda: len(calls) == 5)
    assert calls == ["a", "b", "open the job", "b", "a"]


def test_a_scale_order_arrives_once_although_a_reply_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    orders = ScaleOrders()

    async def replies() -> list[list[pb.ScaleOrder]]:
        giving = asyncio.ensure_future(orders.give(3))
        await asyncio.sleep(0)
        (lost,), *taken = (orders.take() for _ in range(3))
        orders.answered(Event("launcher", 0, 0.0, "answer", fields={"id": lost.id, "text": "done"}))
        assert not orders.take() and await giving == "done"
        return taken

    left = asyncio.run(replies())
    module = "torchft_plus.core.launch.own_lighthouse.lighthouse_reporter"
    monkeypatch.setattr(f"{module}._POLL_S", 0.01)
    monkeypatch.setattr(f"{module}.exchange_events", lambda *_, **__: left.pop() if left else [])
    reporter = LighthouseReporter(lambda: "unused", "job")
    reporter.forward(Event("launcher", 0, 0.0, "run"))
    eventually(lambda: not left)
    reporter.close()
    got = []
    eventually(lambda: got.extend(reporter.take_orders()) or got)
    assert [order.replicas for order in got] == [3]


def test_the_board_learns_from_the_launcher_that_the_first_group_is_not_started_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The second process connects later, so only a repetition of the event can release it."""
    monkeypatch.setattr("torchft_plus.core.launch.own_lighthouse.lighthouse_reporter._POLL_S", 0.01)
    with LighthouseServer(bind="127.0.0.1:0") as lighthouse, ExitStack() as stack:

        def start(name: str) -> BarrierClient:
            place = {"replica_id": name, "group_rank": 0, "group_world_size": 1}
            settings = Settings.resolve(min_replica_size=1, lighthouse_address=lighthouse.address(), **place)
            return stack.enter_context(closing(BarrierClient(settings)))

        def barrier(link: BarrierClient) -> BarrierAction:
            return link.ask(60, barriers=1, waits_for=BARRIER).verdict

        early = start("replica_1")
        assert barrier(early) is BarrierAction.WAIT
        reporter = stack.enter_context(
            closing(LighthouseReporter(lighthouse.address, early._settings.job_id))
        )
        reporter.forward(Event("launcher", 0, 0.0, "run"))
        reporter.forward(Event("launcher", 0, 0.0, "groups_ended", fields={"groups": ["replica_0"]}))
        eventually(lambda: barrier(early) is BarrierAction.NO_WRITER)
        late = start("replica_2")
        eventually(lambda: barrier(late) is BarrierAction.NO_WRITER)


def test_closing_does_not_wait_for_a_lighthouse_that_never_comes() -> None:
    reporter = LighthouseReporter(lambda: "127.0.0.1:9", "job")
    reporter.report(Process("replica_1", "abc"))
    reporter.close()
    assert not [t for t in threading.enumerate() if t.name == "lighthouse-reporter"]
