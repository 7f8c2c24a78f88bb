"""What the hosts of the SLURM cluster have at a site: names, an ordinary user, and cgroups. See also ``slurm_host.py``."""

from __future__ import annotations

import contextlib
import json
import os
import stat
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

USER = "site"
UID = 4242
_CGROUPS = Path("/sys/fs/cgroup")
_CONTROLLERS = ("memory", "freezer", "cpuset")
_PREFIX = "torchft-plus-slurm-"
_OPEN_TO_ALL = stat.S_IROTH | stat.S_IXOTH


def covers_for(paths: Iterable[Path]) -> dict[str, list[str]]:
    """Return the closed folders that keep an ordinary user from ``paths``, outermost first, with the entries to show."""
    covers: dict[Path, set[str]] = {}
    for path in {step for one in paths for step in _way_to(one)}:
        for entry in (path, *path.parents[:-1]):
            if not entry.parent.stat().st_mode & stat.S_IXOTH:
                covers.setdefault(entry.parent.resolve(), set()).add(entry.name)
        info = path.stat()
        is_readable = info.st_uid == UID or info.st_mode & _OPEN_TO_ALL == _OPEN_TO_ALL
        if path.is_dir() and not is_readable:
            covers.setdefault(path.resolve(), set()).update(os.listdir(path))
    # A cover would take the user's own folder from them.
    return {str(one): sorted(covers[one]) for one in sorted(covers) if one.stat().st_uid != UID}


def _way_to(path: Path) -> list[Path]:
    """Return the path, each link that it leads through, and its end."""
    way = [path.absolute()]
    while way[-1].is_symlink():
        way.append(Path(os.path.normpath(way[-1].parent.resolve() / way[-1].readlink())))
    return [*way, path.resolve()]


def hand_over(folder: Path) -> None:
    """Give the user a test's folder, with all that the test has put into it."""
    inside = (Path(parent, name) for parent, folders, files in os.walk(folder) for name in folders + files)
    for path in (folder, *inside):
        with contextlib.suppress(FileNotFoundError):  # A running job has removed it.
            if path.lstat().st_uid != UID:
                os.lchown(path, UID, UID)


def _own_cgroups() -> dict[str, Path]:
    """Return this process's group for each controller, or nothing unless version 1 has each in its own hierarchy."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    own = dict(line.split(":", 2)[1:] for line in lines)
    if not own.keys() >= set(_CONTROLLERS):
        return {}
    return {name: _CGROUPS / name / own[name].lstrip("/") for name in _CONTROLLERS}


def _remove_cgroup(top: Path) -> bool:
    """Remove the groups that have no process, and return whether all are gone."""
    for group, _, _ in os.walk(top, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(group)
    return not top.exists()


class Hosts:
    """Nothing exists before ``open``. Each node's cgroups are below the test's own, so the test's limits hold for them."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._cgroups: dict[str, Path] = {}

    @property
    def has_cgroups(self) -> bool:
        return bool(self._cgroups)

    def open(
        self, addresses: Mapping[str, str], nodes: Sequence[str], home: Path, shown: Iterable[Path]
    ) -> None:
        """Describe the hosts. The user can reach the paths in ``shown``, whatever folders they are in."""
        description = {"files": self._write_etc(addresses, home), "covers": covers_for(shown)}
        try:
            self._describe(description | {"cgroups": self._make_cgroups(nodes)})
            subprocess.run([*self.enter(nodes[0]), "true"], check=True, capture_output=True, timeout=60)
        except (OSError, subprocess.CalledProcessError):  # In a container they may be read-only.
            self.close()
            self._describe(description | {"cgroups": {}})

    def enter(self, host: str, uid: int = 0) -> list[str]:
        """Return the command prefix that makes a process one of the host's, apart from its network. It keeps its pid."""
        script = Path(__file__).with_name("slurm_host.py")
        return [sys.executable, "-IS", str(script), str(self._folder), host, str(uid)]

    def thaw(self) -> None:
        """Let the processes of suspended jobs die."""
        for state in self._cgroups["freezer"].rglob("freezer.state") if self._cgroups else ():
            with contextlib.suppress(OSError):
                state.write_text("THAWED")

    def close(self) -> None:
        """Remove the cgroups, whose processes must have been killed."""
        end_s = time.monotonic() + 60
        for top in self._cgroups.values():
            while not _remove_cgroup(top):
                assert time.monotonic() < end_s, f"processes are left in {top}"
                time.sleep(0.02)
        self._cgroups = {}

    def _describe(self, description: Mapping[str, object]) -> None:
        (self._folder / "hosts.json").write_text(json.dumps(description))

    def _write_etc(self, addresses: Mapping[str, str], home: Path) -> dict[str, str]:
        """Return the file that replaces each of the machine's."""
        names = "".join(f"{address} {host}\n" for host, address in addresses.items())
        texts = {
            "hosts": f"127.0.0.1 localhost\n{names}",
            "resolv.conf": "nameserver 127.0.0.1\n",
            "passwd": f"{USER}:x:{UID}:{UID}::{home}:/bin/bash\n{Path('/etc/passwd').read_text()}",
            "group": f"{USER}:x:{UID}:\n{Path('/etc/group').read_text()}",
        }
        files = {}
        for name, text in texts.items():
            file = self._folder / f"etc-{name}"
            file.write_text(text)
            file.chmod(0o644)
            if Path("/etc", name).exists():
                files[f"/etc/{name}"] = str(file)
        return files

    def _make_cgroups(self, nodes: Sequence[str]) -> dict[str, dict[str, str]]:
        """Return each node's group for each controller."""
        own = _own_cgroups()
        self._cgroups = {name: group / f"{_PREFIX}{os.getpid()}" for name, group in own.items()}
        for name, top in self._cgroups.items():
            for other in top.parent.glob(f"{_PREFIX}*"):
                if not Path("/proc", other.name.removeprefix(_PREFIX)).exists():  # Its test run was killed.
                    _remove_cgroup(other)
            for group in (top, *(top / node for node in nodes)):
                group.mkdir(exist_ok=True)
                if name == "cpuset":  # A new one has neither cores nor memory.
                    for key in ("cpuset.cpus", "cpuset.mems"):
                        (group / key).write_text((group.parent / key).read_text())
        return {node: {name: str(top / node) for name, top in self._cgroups.items()} for node in nodes}
