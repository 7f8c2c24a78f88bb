"""Runs a command on a host of the SLURM cluster: ``python slurm_host.py FOLDER HOST UID COMMAND...``.

The command gets the host's name, the cluster's /etc files and the node's cgroups, as ``FOLDER/hosts.json`` describes them.
All mounts are in a namespace of its own, so the machine's accounts and permissions stay as they are.
"""

import ctypes
import json
import os
import signal
import sys

_CLONE_NEWNS = 0x00020000
_CLONE_NEWCGROUP = 0x02000000
_CLONE_NEWUTS = 0x04000000
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_SLAVE = 0x80000
_CGROUPS = "/sys/fs/cgroup"

_libc = ctypes.CDLL(None, use_errno=True)


def _call(name: str, *arguments: object) -> None:
    if _libc[name](*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}{arguments}: {os.strerror(number)}")


def _mount(source: str, target: str, kind: str = "", flags: int = 0, options: str = "") -> None:
    source_and_target = map(os.fsencode, (source, target))
    _call("mount", *source_and_target, kind.encode(), ctypes.c_ulong(flags), options.encode())


def _join_cgroups(groups: dict[str, str]) -> None:
    """Make each controller's group the root of all that this process sees. Nodes would otherwise share a job's group."""
    for group in groups.values():
        with open(f"{group}/cgroup.procs", "w") as file:
            file.write(str(os.getpid()))
    _call("unshare", _CLONE_NEWCGROUP)
    _mount("none", _CGROUPS, "tmpfs")
    for controller in groups:
        os.mkdir(f"{_CGROUPS}/{controller}")
        _mount("none", f"{_CGROUPS}/{controller}", "cgroup", options=controller)


def _cover(folder: str, names: list[str]) -> None:
    """Put a folder that everyone may read over ``folder``, with these of its entries."""
    covered = os.open(folder, os.O_PATH)
    _mount("none", folder, "tmpfs", options="mode=755")
    for name in names:
        source = f"/proc/self/fd/{covered}/{name}"
        target = f"{folder}/{name}"
        if os.path.islink(source):
            os.symlink(os.readlink(source), target)
        elif os.path.exists(source):
            create = os.mkdir if os.path.isdir(source) else os.mknod
            create(target)
            _mount(source, target, flags=_MS_BIND | _MS_REC)
    os.close(covered)


def main(folder: str, host: str, uid: str, *command: str) -> None:
    with open(f"{folder}/hosts.json") as file:
        hosts = json.load(file)
    directory = os.getcwd()
    _call("unshare", _CLONE_NEWNS | _CLONE_NEWUTS)
    _mount("none", "/", flags=_MS_REC | _MS_SLAVE)
    _call("sethostname", host.encode(), len(host))
    for target, source in hosts["files"].items():
        _mount(source, target, flags=_MS_BIND)
    if groups := hosts["cgroups"].get(host):
        _join_cgroups(groups)
    for closed, names in hosts["covers"].items():
        _cover(closed, names)
    if os.path.isdir(directory):
        os.chdir(directory)  # The old one may be under a cover now.
    os.setgroups([])
    os.setgid(int(uid))
    os.setuid(int(uid))
    for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored_by_python, signal.SIG_DFL)
    os.execvp(command[0], command)


if __name__ == "__main__":
    main(*sys.argv[1:])
