"""How much more host memory this process can use. Beyond that the kernel kills it, instead of raising an error."""

from __future__ import annotations

import contextlib
import math
from pathlib import Path

_CGROUPS = (
    ("/sys/fs/cgroup", "memory.max", "memory.current", "inactive_file"),
    ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
)
"""For versions 2 and 1: the mount, the files of the limit and the usage, and the part of the usage that can be dropped."""


def available_bytes() -> float:
    """Return the least that the machine and this process's control groups have left, or infinity if none says."""
    found = [math.inf]
    with contextlib.suppress(OSError, ValueError, KeyError):
        found.append(1024 * _numbers(Path("/proc/meminfo"))["MemAvailable:"])
    for mount, limit, usage, droppable in _CGROUPS:
        for folder in _own_cgroups(Path(mount)):
            with contextlib.suppress(OSError, ValueError, KeyError):  # The limit may be "max".
                used = int((folder / usage).read_text()) - _numbers(folder / "memory.stat")[droppable]
                found.append(int((folder / limit).read_text()) - used)
    return min(found)


def _own_cgroups(mount: Path) -> set[Path]:
    """Return the folders of the cgroups that may limit this process.

    A container sees its group at the mount. SLURM sets the limit on one of the groups above the process's.
    """
    folders = {mount}
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            own = Path(line.split(":", 2)[-1].lstrip("/"))
            folders.update(mount / path for path in (own, *own.parents))
    return folders


def _numbers(file: Path) -> dict[str, int]:
    return {words[0]: int(words[1]) for words in map(str.split, file.read_text().splitlines())}
