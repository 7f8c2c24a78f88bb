"""The launcher's stand-in for a rank: ``matrix_forks`` forks the real one, and both exit together with the same status."""

import json
import os
import signal
import socket
import sys

with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as link:
    link.connect("\0" + sys.argv[1])
    socket.send_fds(link, [json.dumps([sys.argv[2:], dict(os.environ)]).encode()], [1])
    if status := link.recv(1):
        sys.exit(status[0])
    os.kill(os.getpid(), signal.SIGKILL)
