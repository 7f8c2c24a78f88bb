"""Imports torchtitan once, and forks a rank for each ``matrix_stub``. It ends with its standard input."""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import struct
import sys
import threading
import traceback
from typing import NoReturn

import matrix_rank
from fork_server import prepare_to_fork


def become_rank(link: socket.socket) -> NoReturn:
    os.setsid()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    order, (output,), _, _ = socket.recv_fds(link, 1 << 18, 1)
    arguments, environment = json.loads(order)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.environ.update(environment)
    threading.Thread(target=lambda: (link.recv(1), matrix_rank.die()), daemon=True).start()
    status = 1
    try:
        status = matrix_rank.train(arguments)
    except SystemExit as end:
        status = int(end.code or 0)
    except Exception:  # noqa: BLE001 - The launcher shows it.
        traceback.print_exc()
    finally:
        link.send(bytes([status]))
        matrix_rank.die()


if __name__ == "__main__":
    listener = socket.socket(fileno=int(sys.argv[1]))
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    prepare_to_fork()
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        with listener.accept()[0] as accepted:
            _, user, _ = struct.unpack("3i", accepted.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if user == os.getuid() and os.fork() == 0:
                become_rank(accepted)
