"""The two actors of the Monarch backend. Only ``MonarchBackend`` imports this, since it needs Monarch."""

# Monarch is an extra, which is not installed where types are checked:
# pyright: reportIncompatibleMethodOverride=false, reportMissingImports=false, reportUntypedBaseClass=false, reportUntypedFunctionDecorator=false

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from pathlib import Path
from typing import Any

from monarch.actor import Actor, endpoint, this_host, this_proc

from lighthouse.common.deadlines import launcher as deadlines
from torchft_plus.launch.host.main import proves_end
from torchft_plus.launch.host.process import dying_with_parent

_STOP_S = deadlines.CLEAN_UP.s


class AgentRunner(Actor):
    """Runs the agent as a child. An actor has no main thread for signals, and Monarch reports no exit statuses."""

    @endpoint
    async def run(self, words: list[str], variables: dict[str, str], directory: str, log: str) -> int:
        """Run the agent and return its exit status. The agent and its ranks are killed if this process dies."""
        Path(log).parent.mkdir(parents=True, exist_ok=True)
        with Path(log).open("ab") as output:
            agent = await asyncio.create_subprocess_exec(
                *dying_with_parent(words),
                env=os.environ | variables,
                cwd=directory,
                stdout=output,
                stderr=output,
            )
        return await agent.wait()


class HostSupervisor(Actor):
    """Owns the process mesh of one host and contains its failures. The restart policy decides how to recover."""

    def __init__(self, hosts: Any) -> None:
        self._hosts = hosts
        self._generation = 0
        self._failure: asyncio.Future[str] | None = None

    @endpoint
    async def keep(
        self, words: list[str], variables: dict[str, str], directory: str, log: str
    ) -> tuple[bool, str]:
        """Run an agent on a new mesh until either ends. Return whether the agent is certainly dead, and the reason."""
        self._generation += 1
        failure = self._failure = asyncio.get_running_loop().create_future()
        processes = (self._hosts or this_host()).spawn_procs(per_host={"agent": 1})
        runner = processes.spawn(f"runner_{self._generation}", AgentRunner)

        async def call() -> int:
            return await runner.run.call_one(words, variables, directory, log)

        running = asyncio.ensure_future(call())
        await asyncio.wait([running, failure], return_when=asyncio.FIRST_COMPLETED)
        if running.done() and running.exception() is None:
            outcome = proves_end(running.result()), f"its agent exited with status {running.result()}"
        else:
            message = failure.result() if failure.done() else str(running.exception())
            outcome = False, f"its process mesh failed ({' '.join(message.split())[:200]})"
        running.cancel()
        with contextlib.suppress(Exception):  # A mesh that has failed may fail to stop.
            async with asyncio.timeout(_STOP_S):
                await processes.stop()
        return outcome

    async def __supervise__(self, failure: Any) -> bool:
        """Record a mesh failure without blocking. Monarch reports one failure several times, even after a respawn."""
        runner = re.search(r"runner_(\d+)", str(failure))
        if (
            runner
            and int(runner[1]) == self._generation
            and self._failure is not None
            and not self._failure.done()
        ):
            self._failure.set_result(str(failure))
        return True


def supervise(host: str, hosts: Any) -> Any:
    """Spawn a ``HostSupervisor`` in this process for a one-host ``HostMesh``, or for this machine if ``hosts`` is None."""
    return this_proc().spawn(f"supervisor_{host.replace('-', '_')}", HostSupervisor, hosts)
