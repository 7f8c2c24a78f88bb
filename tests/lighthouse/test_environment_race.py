"""gRPC's threads must not read the environment: before glibc 2.41, ``getenv`` can crash during another thread's ``setenv``."""

import os
import subprocess
import sys

SCRIPT = """
import ctypes, os, socket
import grpc  # A script may import it first.
from lighthouse.common.security import Security
from lighthouse.rpc import STATUS, open_channel

closed = socket.socket()
closed.bind(("127.0.0.1", 0))

def connect(times):
    for _ in range(times):
        with open_channel(f"127.0.0.1:{closed.getsockname()[1]}", Security()) as channel:
            try:
                channel.unary_unary(STATUS)(b"", timeout=30)
            except grpc.RpcError as error:
                assert error.code() is grpc.StatusCode.UNAVAILABLE

connect(3)
ctypes.c_void_p.in_dll(ctypes.CDLL(None), "environ").value = 256  # Any getenv now crashes.
connect(20)
os._exit(0)
"""


def test_reconnecting_does_not_read_the_environment():
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
    done = subprocess.run([sys.executable, "-c", SCRIPT], env=environment, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
    assert b"proxy" not in done.stderr.lower()
