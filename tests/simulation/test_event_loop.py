"""The simulated event loop against asyncio's own."""

from __future__ import annotations

import asyncio

import pytest
from simulator.event_loop import EventLoop
from simulator.network import Life
from simulator.world import Settings, Violation, World


async def program() -> list[object]:
    seen: list[object] = []
    loop = asyncio.get_running_loop()

    async def work(name: str, turns: int) -> None:
        try:
            for turn in range(turns):
                loop.call_soon(seen.append, (name, turn))
                await asyncio.sleep(0)
            await asyncio.sleep(60)
        finally:
            seen.append(name)

    tasks = [asyncio.create_task(work(name, turns)) for turns, name in enumerate("abc")]
    loop.call_later(0.001, seen.append, "never").cancel()
    await asyncio.sleep(0)
    tasks[1].cancel()
    seen.append(len((await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await asyncio.gather(*tasks, return_exceptions=True)
    return seen


@pytest.mark.parametrize("seed", range(5))
def test_callbacks_and_cancellations_run_in_asyncios_order(seed: int) -> None:
    world = World(Settings(seed))
    task = EventLoop(Life(world, "host", "life")).create_task(program())
    assert world.scheduler.run(1_000, task.done) and world.now_ms == 10
    assert task.result() == asyncio.run(program())


def test_an_unretrieved_exception_fails_the_run() -> None:
    world = World(Settings(0))
    EventLoop(Life(world, "host", "life")).create_future().set_exception(KeyError())
    world.scheduler.after(0, lambda: None)
    with pytest.raises(Violation, match="KeyError"):
        world.scheduler.run(1)
