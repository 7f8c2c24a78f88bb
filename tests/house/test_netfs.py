"""The tests' network file system produces the configured faults, for each host separately."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest
from support import forks, netfs

pytestmark = netfs.needs_fuse

ON_HOST = """
import socket, sys
from support import netfs
netfs.become_host(*sys.argv[1:])
print(socket.gethostname(), socket.gethostbyname(socket.gethostname()), flush=True)
open(sys.argv[2] + "/file", "w")
"""


@pytest.fixture
def server(tmp_path):
    with netfs.serving(tmp_path / "shared") as server:
        yield server
    assert str(tmp_path) not in Path("/proc/thread-self/mounts").read_text()


@pytest.mark.parametrize(("revalidates", "seen"), [(True, "new"), (False, "old")])
def test_a_host_sees_a_replaced_file_only_if_it_revalidates(server, revalidates, seen):
    writer = server.mount("a").path
    reader = server.mount("b", cache_s=600, revalidates=revalidates).path
    (writer / "file").write_text("old")
    assert (reader / "file").read_text() == "old"
    (writer / "next").write_text("new")
    (writer / "next").replace(writer / "file")
    assert (reader / "file").read_text() == seen
    assert os.listdir(server.folder) == ["file"]


def test_a_fault_hits_one_host(server):
    full, healthy = server.mount("a"), server.mount("b")
    full.fault = lambda operation, path: errno.EDQUOT if operation in netfs.GROWS else None
    with pytest.raises(OSError, match="quota"):
        (full.path / "folder").mkdir()
    (healthy.path / "folder").mkdir()
    assert os.listdir(full.path) == ["folder"]


def test_a_process_on_a_host_whose_mount_hangs_can_be_killed(server):
    mount = server.mount("a")
    mount.hangs = True
    command = [sys.executable, "-c", ON_HOST, mount.path, server.folder]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "host-a 127.0.0.1\n"
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(0.5)
        finally:
            process.kill()
    assert os.listdir(server.folder) == []


def test_a_fork_has_the_mounts_of_its_parent_wherever_its_server_was_started(tmp_path):
    script = tmp_path / "mounts.py"
    script.write_text("import os; print(os.readlink('/proc/self/ns/mnt'))")

    def mounts_of_a_fork():
        command = [sys.executable, str(script)]
        return forks.run(
            command, preload=("errno",), timeout=60, capture_output=True, text=True
        ).stdout.strip()

    with netfs.serving(tmp_path / "shared"):
        assert mounts_of_a_fork() == os.readlink("/proc/thread-self/ns/mnt")
    assert mounts_of_a_fork() == os.readlink("/proc/thread-self/ns/mnt")
