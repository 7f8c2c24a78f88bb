"""Stands in for the container runtime: a command becomes PID 1 in new PID, mount, IPC and UTS namespaces.

Its root is a new folder, so only its volumes are shared with other pods. The image is this machine's /usr and Python
environment, and a /workspace like that of configs/Dockerfile.
"""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import network_guard
import offline
from cluster_run import ROOT

from kube.network import Namespace, in_namespace

_CAPABILITIES = (
    "chown dac_override fowner fsetid kill setgid setuid setpcap net_bind_service net_raw sys_chroot"
)
"""Most of those that containerd leaves to root."""


class Mount(NamedTuple):
    source: Path | None
    """None for memory."""
    is_read_only: bool = False


@dataclass(frozen=True)
class Container:
    command: list[str]
    variables: dict[str, str]
    mounts: dict[str, Mount]
    directory: str
    hostname: str
    names: dict[str, str]
    """The address of each Service."""
    security: dict[str, Any]

    @property
    def environment(self) -> dict[str, str]:
        path = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin"
        return {
            "PATH": path,
            "PYTHONPATH": str(ROOT),
            "HOME": "/root",
            "HOSTNAME": self.hostname,
            **offline.variables_to_pass_on(),
        } | self.variables


def start(
    container: Container, root: Path, network: Namespace, address: str, log: Path
) -> subprocess.Popen[bytes]:
    """Start the container. It dies with the calling thread."""
    _fill(root, container, address)
    steps = [
        ["hostname", container.hostname],
        ["mount", "-t", "proc", "proc", f"{root}/proc"],
        ["mount", "-t", "sysfs", "-o", "ro", "sysfs", f"{root}/sys"],
    ]
    devices = [f"/dev/{name}" for name in ("null", "zero", "random", "urandom")]
    for file in (*devices, container.environment[network_guard.LOG_VARIABLE]):
        inside = Path(f"{root}{file}")
        inside.parent.mkdir(parents=True, exist_ok=True)
        inside.touch()
        steps.append(["mount", "--bind", file, str(inside)])
    for path, mount in sorted((_image() | {"/dev/shm": Mount(None)} | container.mounts).items()):
        options = ["-o", "bind,ro" if mount.is_read_only else "bind", str(mount.source)]
        steps.append(
            ["mount", "--mkdir", *(options if mount.source else ["-t", "tmpfs", "tmpfs"]), f"{root}{path}"]
        )
    enter = ["unshare", f"--root={root}", f"--wd={container.directory}"]
    steps.append(["exec", *enter, *_as_user(container.security), *container.command])
    command = ["unshare", "--mount", "--uts", "--ipc", "sh", "-ec", "\n".join(map(shlex.join, steps))]
    with log.open("ab") as output, network.inside(), in_namespace("pid"):
        return subprocess.Popen(
            command,
            env=container.environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )


def execute(container: Container, pid: int, *command: str) -> str:
    """Like ``kubectl exec``."""
    enter = ["nsenter", f"--target={pid}", "--mount", "--uts", "--ipc", "--net", "--pid", "--root", "--wd"]
    words = [*enter, *_as_user(container.security), *command]
    return subprocess.check_output(words, env=container.environment, input="", text=True, timeout=240)


def _as_user(security: dict[str, Any]) -> list[str]:
    changes = security.get("capabilities", {})
    kept = [] if changes.get("drop") == ["ALL"] else _CAPABILITIES.split()
    kept += map(str.lower, changes.get("add", ()))
    return [
        "setpriv",
        "--pdeathsig=KILL",
        f"--reuid={security.get('runAsUser', 0)}",
        f"--groups={security.get('fsGroup', 0)}",
        ",+".join(["--bounding-set=-all", *kept]),
    ]


def _image() -> dict[str, Mount]:
    system = ("/usr", "/bin", "/lib", "/lib64", "/etc/alternatives", "/etc/ssl/certs")
    packages = (path for path in sys.path if path.endswith("-packages"))
    paths = {Path(path) for path in (*system, ROOT, sys.prefix, sys.base_prefix, *packages)}
    outermost = (path for path in paths if path.is_dir() and paths.isdisjoint(path.parents))
    # Python must be able to keep its bytecode, or each pod would compile torch.
    return {str(path): Mount(path, is_read_only=str(path) in system) for path in outermost}


def _fill(root: Path, container: Container, address: str) -> None:
    for name in ("proc", "sys", "dev", "etc", "tmp", "root"):
        (root / name).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    (root / "dev/fd").symlink_to("/proc/self/fd")
    for name in ("configs", "docs/examples"):
        shutil.copytree(ROOT / name, root / "workspace" / name)
    shutil.copy("/etc/ld.so.cache", root / "etc")
    names = {"localhost": "127.0.0.1", container.hostname: address} | container.names
    (root / "etc/hosts").write_text("".join(f"{value} {name}\n" for name, value in names.items()))
    (root / "etc/nsswitch.conf").write_text("hosts: files\n")
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
