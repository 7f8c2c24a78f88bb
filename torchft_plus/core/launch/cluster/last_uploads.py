"""Keeps the launcher's task alive until each node has uploaded its files, for a scheduler that deletes all nodes with it.

After the launcher has exited, ``await_nodes`` listens at its address, and answers every caller with ``OVER``. A node whose
agent has exited calls with ``hold_until_exit``, and keeps that stream open until its task has ended.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import select
import time
from collections.abc import Callable, Iterable

from lighthouse.common.security import Security
from torchft_plus.core.launch.cluster.agent_server import AgentServer, Stream
from torchft_plus.core.launch.host.uplink import Uplink
from torchft_plus.pb import host_pb2 as pb

OVER = "the run is over, and its launcher's task waits for the uploads"
_SUFFIX = " (uploading)"
"""It follows the host's name in a node's call, so that a running launcher does not take the caller for an agent."""
_ASK_S = 30.0
"""How long a node waits for ``OVER`` before it starts its agent again."""
_SILENT_NODE_S = 60.0
"""How long a node may take to call, or to report again, before it counts as lost."""
_POLL_S = 0.5


class AwaitedNodes:
    """The nodes that may still have files to upload. Pure.

    Args:
        hosts: all hosts of the run.
        saving_s: how long the ranks of a dismissed agent may take to save.
        now_s: the time.
    """

    def __init__(self, hosts: Iterable[str], saving_s: float, now_s: float) -> None:
        self._saving_s = saving_s
        self._until_s = dict.fromkeys(hosts, now_s + _SILENT_NODE_S)

    def on_report(self, caller: str, now_s: float) -> None:
        """Note a report of a node, or of an agent that has missed the launcher's end."""
        is_agent = not caller.endswith(_SUFFIX)
        self._until_s[caller.removesuffix(_SUFFIX)] = now_s + _SILENT_NODE_S + is_agent * self._saving_s

    def on_hang_up(self, caller: str) -> None:
        """Note the end of a stream. An agent's node has yet to call."""
        if caller.endswith(_SUFFIX):
            self._until_s.pop(caller.removesuffix(_SUFFIX), None)

    def left(self, now_s: float) -> list[str]:
        """Return the hosts that are worth waiting for. One that reports has no limit, because its upload may be slow."""
        return [host for host, until_s in self._until_s.items() if now_s < until_s]


def await_nodes(bind: str, security: Security, hosts: Iterable[str], saving_s: float) -> None:
    """Wait until the task of each node has ended, or the node is silent. Raises ConfigError if ``bind`` is taken."""
    callers: dict[Stream, str] = {}
    with contextlib.closing(AgentServer(bind, security)) as server:
        nodes = AwaitedNodes(hosts, saving_s, time.monotonic())
        while nodes.left(time.monotonic()):
            select.select([server.descriptor], [], [], _POLL_S)
            for stream, report in server.take():
                if report is None:
                    nodes.on_hang_up(callers.pop(stream, ""))
                    continue
                if report.HasField("hello"):
                    callers[stream] = report.hello.host
                    stream.send(pb.HostOrder(leave=OVER))
                if stream in callers:
                    nodes.on_report(callers[stream], time.monotonic())
        for stream in callers:
            stream.end()


def hold_until_exit(
    launcher: str,
    security: Security,
    host: str,
    task: int,
    continues: Callable[[], bool],
    on_over: Callable[[], object],
) -> None:
    """Ask whether the run is over. If so, keep the launcher's task waiting until this node's task has ended.

    Args:
        launcher: the launcher's address, in any form that ``candidates`` accepts.
        security: the run's credentials.
        host: this host's name.
        task: a pidfd of the process whose end follows the uploads.
        continues: returns whether another launcher is known to follow, which ends the wait for an answer.
        on_over: called as soon as the answer has come.
    """
    wake = os.eventfd(0)
    until_s = time.monotonic() + _ASK_S
    for attempt in itertools.count():
        if time.monotonic() > until_s or continues():
            return
        with contextlib.closing(Uplink(launcher, attempt, security, wake)) as uplink:
            uplink.send(pb.HostReport(hello=pb.HostHello(host=host + _SUFFIX)))
            while uplink.orders.empty() and not uplink.error and time.monotonic() < until_s:
                time.sleep(_POLL_S)
            if not uplink.orders.empty() and uplink.orders.get().leave == OVER:
                on_over()
                while not uplink.error and not select.select([task], [], [], _POLL_S)[0]:
                    uplink.send(pb.HostReport())
                return
