"""One replica group of ``bench state``, part *steps*: a training loop with a large state, that may join late.

It reports each step attempt like ``systems.trainer``. With ``link_bytes_per_s`` its servers send no faster than that on
each connection, as if recovery had only a share of the link.
"""

from __future__ import annotations

import socket
import sys
import time

import torch

from benchmarks.harness.channel import Channel
from benchmarks.state.worker import make_state
from benchmarks.systems.managers import (
    Membership,
    TorchftTuning,
    import_system,
    torchft_plus_system,
    torchft_system,
)
from benchmarks.systems.trainer import model_of, train
from benchmarks.systems.workload import Workload

_SO_MAX_PACING_RATE = 47
"""Linux's number; Python has no name for it."""


def pace_servers(bytes_per_s: int) -> None:
    """Limit the send rate of every connection that this process's Python servers accept, by kernel pacing."""
    listen = socket.socket.listen

    def paced(self: socket.socket, *backlog: int) -> None:
        self.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, bytes_per_s)
        listen(self, *backlog)

    socket.socket.listen = paced


def main() -> None:
    """Set up, wait for the command to join, then train until the channel closes."""
    channel = Channel()
    options = channel.receive()
    torch.set_num_threads(1)
    if options["link_bytes_per_s"]:
        pace_servers(options["link_bytes_per_s"])
    ballast = make_state(options["size_bytes"], filled=not options["late"])
    workload = Workload(**options["workload"])
    module, optimizer = model_of(workload)
    import_system(options["system"])  # keep its CPU time out of the measured steps
    channel.send(ready=True)
    if channel.receive() is None:
        return
    channel.end_with_bench()
    channel.send(entered=time.monotonic())
    member = Membership(options["replica_id"], options["lighthouse"], min_replicas=2)
    if options["system"] == "torchft_plus":
        system = torchft_plus_system(member, module)
        system.manager.state.register_tensors("ballast", lambda: ballast, advanced_by_optimizer=True)
    else:
        held = torch.nn.Module()
        for name, tensor in ballast.items():
            held.register_buffer(name, tensor)
        system = torchft_system(member, TorchftTuning(), model=module, optimizer=optimizer, ballast=held)
    train(channel, system, module, optimizer, "ddp", workload)


if __name__ == "__main__":
    sys.exit(main())
