"""A forked child, such as a data loader's worker, drops the control thread's connections and nothing else."""

import os
import socket
import stat
from types import SimpleNamespace

import pytest

from torchft_plus.core.manager.control.frame_connection import FrameConnection


@pytest.fixture
def connected(monkeypatch):
    """The socket of a FrameConnection whose event loop never reports its end."""
    # An earlier test's Lighthouse may have had this port.
    monkeypatch.setattr("lighthouse.common.forks._ports", set())
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as own,
    ):
        FrameConnection(bytes, print, print).connection_made(SimpleNamespace(get_extra_info=lambda _: own))
        yield own


def holds_in_child(condition):
    if (pid := os.fork()) == 0:
        status = 1
        try:
            status = 0 if condition() else 1
        finally:
            os._exit(status)
    return os.waitpid(pid, 0)[1] == 0


def test_a_child_drops_an_open_connection(connected):
    assert holds_in_child(lambda: not stat.S_ISSOCK(os.fstat(connected.fileno()).st_mode))
    assert connected.getpeername()


def test_a_child_keeps_a_pipe_that_reuses_the_number_of_a_closed_connection(connected):
    read, write = os.pipe()
    number = os.dup2(write, connected.detach())
    try:
        assert holds_in_child(lambda: os.write(number, b"x") == 1)
        os.set_blocking(read, False)
        assert os.read(read, 1) == b"x"
    finally:
        for descriptor in (read, write, number):
            os.close(descriptor)
