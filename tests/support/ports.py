"""Ports for servers that a test starts later.

A port from ``bind(0)`` is not safe to release: any outgoing connection may take it before the server listens. The launcher's
``PortPicker`` reserves a port for only a minute, which a server's imports can exceed on a busy machine.
"""

import random
import socket

_PORTS = range(11_000, 15_000)
"""Neither the kernel nor a launcher chooses among these."""
_claims = []


def _claim(port):
    """Return whether this process now has the port. The claim is a socket's name, which the kernel frees when we exit."""
    claim = socket.socket(socket.AF_UNIX)
    try:
        claim.bind(f"\0torchft-plus-test-port-{port}")
        with socket.socket() as probe:
            probe.bind(("", port))
    except OSError:
        claim.close()
        return False
    _claims.append(claim)
    return True


def free_port(candidates=_PORTS):
    """Return an unused port that no other call on this host returns while this process lives."""
    for port in random.SystemRandom().sample(candidates, len(candidates)):
        if _claim(port):
            return port
    raise OSError(f"no port in {candidates} is free")
