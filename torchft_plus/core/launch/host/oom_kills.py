"""Tells a kill by the kernel's OOM killer from any other SIGKILL. Linux only.

The kernel counts each kill in the victim's memory cgroup just before it sends the signal, whichever limit was reached. Ranks
are in the agent's cgroup. The count names no victim, so a kill explains only one death, and only one that follows at once.
All files here are in the kernel's memory, so no read waits for storage.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from torchft_plus.core.launch.host.process import ChildProcess

_FRESH_S = 0.25
"""For how long a kill can explain a death, once no process is dying any more."""


@dataclass(frozen=True, slots=True)
class MemoryCgroup:
    """The cgroup that is charged for a process's memory."""

    folder: Path
    mount: Path
    version: int

    @property
    def counter(self) -> Path:
        """The file with the line ``oom_kill``."""
        return self.folder / ("memory.oom_control" if self.version == 1 else "memory.events")

    def limit_bytes(self) -> int:
        """Return the lowest limit of this cgroup and those above it, or 0 if none is known to be below the machine's memory."""
        limits: list[int] = []
        if self.version == 1:  # This includes the cgroups that a namespace hides.
            with contextlib.suppress(OSError, ValueError):
                limits.append(
                    _value((self.folder / "memory.stat").read_bytes(), b"hierarchical_memory_limit")
                )
        else:
            for folder in _upwards(self.folder, self.mount):
                with contextlib.suppress(OSError, ValueError):  # The limit may be "max".
                    limits.append(int((folder / "memory.max").read_bytes()))
        machine_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        return min((limit for limit in limits if limit < machine_bytes), default=0)


def find_cgroup(process: Path = Path("/proc/self")) -> MemoryCgroup | None:
    """Return the memory cgroup of a process in /proc, or None if it is hidden or is the whole machine's."""
    try:
        memberships = os.fsdecode((process / "cgroup").read_bytes()).splitlines()
        paths = {names: path for _, names, path in (line.split(":", 2) for line in memberships)}
        v1_path = next((path for names, path in paths.items() if "memory" in names.split(",")), None)
        version = 2 if v1_path is None else 1
        own = PurePosixPath(v1_path or paths[""])
        # A later mount may cover an earlier one.
        for line in reversed(os.fsdecode((process / "mountinfo").read_bytes()).splitlines()):
            if (found := _in_mount(line, own, version)) is not None:
                return found
    except (OSError, ValueError, KeyError):
        pass
    return None


def _in_mount(line: str, own: PurePosixPath, version: int) -> MemoryCgroup | None:
    """Return the cgroup if this line of mountinfo shows it."""
    place, _, file_system = line.partition(" - ")
    root, mount = place.split()[3:5]
    kind, *_, options = file_system.split()
    has_memory = kind == "cgroup2" if version == 2 else kind == "cgroup" and "memory" in options.split(",")
    if not has_memory or not own.is_relative_to(root) or ".." in own.relative_to(root).parts:
        return None
    # In version 2, a cgroup without the memory controller is charged to the nearest one above that has it.
    for folder in _upwards(Path(mount) / own.relative_to(root), Path(mount)):
        cgroup = MemoryCgroup(folder, Path(mount), version)
        if cgroup.counter.exists():
            # Only the machine's root has this file, unlike a container's. In version 2 that root has no counter.
            return None if (folder / "release_agent").exists() else cgroup
        if version == 1:
            break
    return None


def _upwards(folder: Path, mount: Path) -> list[Path]:
    return [one for one in (folder, *folder.parents) if one.is_relative_to(mount)]


def _value(text: bytes, name: bytes) -> int:
    """Return the number after ``name``. Raises ValueError."""
    words = text.split()
    return int(words[words.index(name) + 1])


class OomKills:
    """Follows the OOM kills in a cgroup from now on. If they cannot be read, it sees none."""

    def __init__(self, cgroup: MemoryCgroup | None) -> None:
        self._cgroup = cgroup
        self._count = self._read()
        self._unclaimed = 0
        self._fresh_until_s = 0.0

    def poll(self, children: Iterable[ChildProcess]) -> None:
        """Notice new kills, and forget those that have hit none of ``children``."""
        # A victim may be stuck in a driver, and a wrapper exits only when its child has freed all its memory.
        if self._unclaimed and any(child.has_dying_process() for child in children):
            self._fresh_until_s = time.monotonic() + _FRESH_S
        self._update()

    def claim(self) -> bool:
        """Return whether a kill explains a death that has just been seen. That kill then explains no other."""
        self._update()
        if not self._unclaimed:
            return False
        self._unclaimed -= 1
        return True

    def limit_bytes(self) -> int:
        """Return the cgroup's memory limit, or 0 if none is known."""
        return 0 if self._cgroup is None else self._cgroup.limit_bytes()

    def _update(self) -> None:
        now_s = time.monotonic()
        if now_s > self._fresh_until_s:
            self._unclaimed = 0
        before = self._count
        self._count = self._read()
        if before is not None and self._count is not None and self._count > before:
            self._unclaimed += self._count - before
            self._fresh_until_s = now_s + _FRESH_S

    def _read(self) -> int | None:
        if self._cgroup is None:
            return None
        try:
            return _value(self._cgroup.counter.read_bytes(), b"oom_kill")
        except (OSError, ValueError):
            return None
