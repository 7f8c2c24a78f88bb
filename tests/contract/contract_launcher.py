"""``torchft-plus ARGUMENT...`` in a process that has imported the frameworks already.

The launcher's zygote is forked from this process before the launcher starts, so that no run repeats those imports.
"""

import json
import os
import socket
import sys
from functools import partial

from contract_probe import exit_quickly

from torchft_plus import cli
from torchft_plus.launch.host import prctl, zygote, zygote_keeper
from torchft_plus.launch.host.process import ChildProcess


def become_zygote(channel, launcher_pid):
    os.setsid()
    prctl.die_with(launcher_pid)
    with channel:
        order, descriptors, _, _ = socket.recv_fds(channel, zygote.ORDER_BYTES, 2)
    command, environment = json.loads(order)
    for source, target in zip((*descriptors, descriptors[1]), (0, 1, 2), strict=True):
        os.dup2(source, target)
    for descriptor in descriptors:
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(environment)
    zygote.main(launcher_pid, [], command[5:])


def start_zygote(channel, spare, command, environment, log, stdin):
    def fork(variables, stdin, output):
        socket.send_fds(channel, [json.dumps([command, dict(variables)]).encode()], [stdin, output])
        return spare.pop()

    return ChildProcess(command, environment, log, stdin, fork if spare else None)


if __name__ == "__main__":
    launcher, (ours, theirs) = os.getpid(), socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if child := os.fork():
        zygote_keeper.ChildProcess = partial(start_zygote, ours, [child])
        exit_quickly(cli.main(sys.argv[1:]))
    ours.close()
    become_zygote(theirs, launcher)
