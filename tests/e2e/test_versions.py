"""What trainers and Lighthouses learn about each other when they connect."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from lighthouse.common.addresses import parse_address
from lighthouse.common.security import WRONG_TOKEN, Security
from lighthouse.common.versions import PROTOCOL, describe_protocol
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, ProcessGroupGloo
from torchft_plus.core.manager.control import handshake
from torchft_plus.core.manager.control.frame_connection import FrameConnection, PeerRefused

pytestmark = pytest.mark.e2e

TOKEN = Security("a-token-for-both-releases")


def test_a_manager_keeps_a_longer_timeout_at_a_default_lighthouse():
    with LighthouseServer("127.0.0.1:0", expected_replicas=1) as server:
        manager = Manager(ProcessGroupGloo(), lighthouse_addr=server.address(), timeout=timedelta(minutes=10))
        try:
            manager.start_step()
            manager.finish_step()
            assert manager.current_step() == 1
            assert manager._runtime.communicators._timeouts.current.timeout_ms == 600_000
        finally:
            manager.shutdown()


def test_trainers_of_different_protocols_name_both_in_their_handshake(monkeypatch, caplog):
    async def meet():
        def connection():
            return FrameConnection(bytes, print, print)

        server = handshake.FrameServer(connection, "127.0.0.1", TOKEN)
        reader, writer = await asyncio.open_connection(*parse_address(server.address))
        writer.write(b"\0\0\0\x0etorchft_plus/7")
        answer = await reader.read()
        writer.close()
        server.close()

        monkeypatch.setattr(handshake, "PROTOCOL", PROTOCOL + 1)
        async with await asyncio.start_server(
            lambda _, to: (to.write(answer), to.close()), "127.0.0.1"
        ) as older:
            with pytest.raises(PeerRefused, match=f"protocol {PROTOCOL} .* protocol {PROTOCOL + 1} "):
                await handshake.connect(connection(), f"127.0.0.1:{older.sockets[0].getsockname()[1]}", TOKEN)

    asyncio.run(asyncio.wait_for(meet(), 20))
    assert all(describe_protocol(one) in caplog.text for one in (7, PROTOCOL))
    assert WRONG_TOKEN not in caplog.text
