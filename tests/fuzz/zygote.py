"""A process that has imported everything, and forks: a rank begins within milliseconds instead of seconds.

Started as ``python -m fuzz.zygote FD``; orders come over the socket FD, one JSON object a line, and so do answers:

                                                                                ->   {"ready": true}
    {"run": id, "module" or "script": ..., "environment": {...}, "log": path}   ->   {"started": id, "pid": ...}
    {"signal": id, "number": ...}
                                                                                ->   {"ended": id, "status": ...}

It has one thread only when it forks.
"""

from __future__ import annotations

import ctypes
import faulthandler
import json
import os
import runpy
import select
import signal
import socket
import sys
from typing import Any

from fork_server import prepare_to_fork, quick_exit

from torchft_plus.process.pidfd import open_pidfd

PR_SET_PDEATHSIG = 1


def imports() -> None:
    """Import the modules that generated scripts and the judge need."""
    import torch
    import torch._dynamo
    import torch._functorch.aot_autograd
    import torch._functorch.compile_utils
    import torch._inductor.pattern_matcher
    import torch.distributed.fsdp
    import torch.distributed.optim
    import torch.distributed.tensor.parallel
    import torch.optim.swa_utils
    import torch.utils.checkpoint

    import torchft_plus.preload  # noqa: F401
    from fuzz.planted import plant_from_environment

    plant_from_environment()
    torch.set_num_threads(1)
    threads = os.listdir("/proc/self/task")
    if len(threads) > 1:
        raise RuntimeError(f"there are {len(threads)} threads before the first fork: a child could hang")
    prepare_to_fork()


class Zygote:
    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._children: dict[int, tuple[str, int]] = {}
        """By pidfd: the order's id, and the process id."""
        self._rest = b""

    def serve(self) -> dict[str, Any] | None:
        """Take orders until the other end is closed. In a child: the order that it is to follow."""
        self._tell({"ready": True})
        while True:
            ready, _, _ = select.select([self._connection, *self._children], [], [])
            for each in ready:
                if each is not self._connection:
                    self._reap(each)
                    continue
                received = self._connection.recv(1 << 16)
                if not received:
                    self._kill_all()
                    return None
                lines = (self._rest + received).split(b"\n")
                self._rest = lines.pop()
                for line in lines:
                    order = self._take(json.loads(line))
                    if order is not None:
                        return order

    def _take(self, order: dict[str, Any]) -> dict[str, Any] | None:
        if "signal" in order:
            for identity, pid in self._children.values():
                if identity == order["signal"]:
                    os.kill(pid, order["number"])
            return None
        pid = os.fork()
        if pid == 0:
            self._connection.close()
            for descriptor in self._children:
                os.close(descriptor)
            return order
        self._children[open_pidfd(pid)] = (order["run"], pid)
        self._tell({"started": order["run"], "pid": pid})
        return None

    def _reap(self, descriptor: int) -> None:
        identity, pid = self._children.pop(descriptor)
        os.close(descriptor)
        _, status = os.waitpid(pid, 0)
        self._tell({"ended": identity, "status": os.waitstatus_to_exitcode(status)})

    def _tell(self, answer: dict[str, Any]) -> None:
        self._connection.sendall(json.dumps(answer).encode() + b"\n")

    def _kill_all(self) -> None:
        for _, pid in self._children.values():
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


def become(order: dict[str, Any]) -> None:
    """In the child."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    os.environ.update(order["environment"])
    log = os.open(order["log"], os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644)
    empty = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
    for source, target in ((empty, 0), (log, 1), (log, 2)):
        os.dup2(source, target)
    faulthandler.register(signal.SIGUSR1, all_threads=True)
    if "script" in order:
        sys.argv = [order["script"]]
        runpy.run_path(order["script"], run_name="__main__")
    else:
        sys.argv = [order["module"]]
        runpy.run_module(order["module"], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    imports()
    given = Zygote(socket.socket(fileno=int(sys.argv[1]))).serve()
    if given is not None:
        with quick_exit():
            become(given)
