"""The launcher's server for agents, against a real gRPC client."""

from __future__ import annotations

import queue
import select
from concurrent.futures import ThreadPoolExecutor

import grpc

from lighthouse.common.security import Security
from torchft_plus.core.launch.cluster.agent_server import AgentServer
from torchft_plus.core.launch.host.uplink import SERVICE


def close_with_open_streams():
    server = AgentServer("127.0.0.1:0", Security())
    readable = select.poll()
    readable.register(server.descriptor, select.POLLIN)
    with grpc.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        attend = channel.stream_stream(f"/{SERVICE}/Attend")
        calls = []
        for _ in range(3):
            reports = queue.SimpleQueue()
            reports.put(b"")
            calls.append((attend(iter(reports.get, None)), reports))
            while not server.take():
                assert readable.poll(60_000)
        server.close()
        for call, reports in calls:
            assert call.code() != grpc.StatusCode.OK
            reports.put(None)


def test_closing_with_open_streams_ends_them_and_prints_no_traceback(capfd):
    # The end of the calls races with the end of the event loop, so one server is not enough.
    with ThreadPoolExecutor(8) as pool:
        for closed in [pool.submit(close_with_open_streams) for _ in range(8)]:
            closed.result()
    assert "Traceback" not in capfd.readouterr().err
