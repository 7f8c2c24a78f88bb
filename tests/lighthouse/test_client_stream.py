"""The thread that reads the Lighthouse's stream does not outlive its event loop."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest

from lighthouse import client
from lighthouse.common.security import Security


def test_a_close_that_is_cancelled_still_ends_the_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    def slow_login(*_: object, **__: object) -> None:
        time.sleep(0.3)  # Simulates a thread that is not scheduled.
        raise ValueError("the channel was closed")

    async def cancel_the_close() -> None:
        closing = asyncio.create_task(client.Dialer("127.0.0.1:1", Security()).open("slow reader").close())
        await asyncio.sleep(0)
        closing.cancel()

    monkeypatch.setattr(client, "Login", slow_login)
    asyncio.run(cancel_the_close())
    assert "slow reader" not in [thread.name for thread in threading.enumerate()]
