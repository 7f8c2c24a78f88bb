"""The nodes' cgroups, of version 1. They are below the test's own, so the test's limits hold for them."""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

_PREFIX = "torchft-plus-kubernetes-"
_NEEDED = {"cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "pids"}
_CPU_SHARES = 2048
"""The nodes together weigh as much as two processes or sessions. With much more, they starve the other tests."""


def _own_groups() -> dict[str, Path]:
    """Return this process's group in each hierarchy. A key lists the hierarchy's controllers, such as "cpu,cpuacct"."""
    groups = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        hierarchy = Path("/sys/fs/cgroup", controllers.removeprefix("name="))
        if controllers and hierarchy.is_dir():
            groups[controllers] = hierarchy / path.lstrip("/")
    return groups


def are_available() -> bool:
    groups = _own_groups()
    controllers = {name for names in groups for name in names.split(",")}
    return controllers >= _NEEDED and all(os.access(group, os.W_OK) for group in groups.values())


@contextlib.contextmanager
def _locked(group: Path, flags: int = 0) -> Iterator[None]:
    descriptor = os.open(group, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | flags)
        yield
    finally:
        os.close(descriptor)


def _make(group: Path) -> None:
    group.mkdir()
    for key in ("cpuset.cpus", "cpuset.mems"):
        if (group / key).exists():  # A new cpuset has neither cores nor memory.
            (group / key).write_text((group.parent / key).read_text())


def _remove(top: Path) -> bool:
    """Remove the groups that have no process, and return whether all are gone."""
    for group, _, files in os.walk(top, topdown=False):
        with contextlib.suppress(OSError):
            if (
                "freezer.state" in files
            ):  # runc freezes a container to signal it, and a frozen process cannot die.
                Path(group, "freezer.state").write_text("THAWED")
            os.rmdir(group)
    return not top.exists()


def _sweep(parent: Path) -> None:
    """Remove the groups of test runs that were killed. A living one holds the lock of its group."""
    for other in parent.glob(f"{_PREFIX}*"):
        with contextlib.suppress(BlockingIOError, FileNotFoundError), _locked(other, fcntl.LOCK_NB):
            _remove(other)


def _await_removal(top: Path) -> None:
    end_s = time.monotonic() + 120
    while not _remove(top):
        assert time.monotonic() < end_s, f"processes are left in {top}"
        time.sleep(0.05)


class Cgroups:
    """One cluster's group in each hierarchy. ``cleanup`` removes them, after their processes have been killed."""

    def __init__(self, cleanup: contextlib.ExitStack) -> None:
        name = f"{_PREFIX}{uuid.uuid4().hex[:12]}"
        self._tops = []
        # The freezer's group goes first, so it is made last.
        for controllers, parent in sorted(_own_groups().items(), key=lambda item: item[0] == "freezer"):
            top = parent / name
            with _locked(parent):  # No other cluster may sweep the new group before it is locked.
                _sweep(parent)
                _make(top)
                cleanup.enter_context(_locked(top))
            cleanup.callback(_await_removal, top)
            self._tops.append(top)
            if "cpu" in controllers.split(","):
                (top / "cpu.shares").write_text(str(_CPU_SHARES))

    def add(self, node: str) -> list[Path]:
        """Make and return a node's groups."""
        groups = [top / node for top in self._tops]
        for group in groups:
            _make(group)
        return groups
