"""Lets a forked rank tell its host what it has imported, so that later starts find that loaded. Nothing here imports torch."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys
import zlib
from collections.abc import Collection, Iterator
from dataclasses import asdict, dataclass
from typing import Any

from torchft_plus.core.process.code_origin import is_installed
from torchft_plus.core.process.object_graph import instance_dict

MOST_BYTES = 1 << 17


@dataclass(frozen=True, slots=True)
class Imports:
    """The imports of a rank that has trained."""

    modules: list[tuple[str, str]]
    """The names and files of the installed modules that it has added, in the order in which their imports ended."""
    of_rank: list[str]
    """The environment variables that the launcher sets for each rank."""
    changed: dict[str, tuple[int, str | None]]
    """The variables that the rank has changed. Each has the index of the first module that could see that, and its value."""

    def to_bytes(self) -> bytes:
        """Return a message for ``from_bytes``."""
        return zlib.compress(json.dumps(asdict(self)).encode())

    @classmethod
    def from_bytes(cls, message: bytes) -> Imports:
        """Inverse of ``to_bytes``."""
        return cls(**json.loads(zlib.decompress(message)))


class _Watch:
    """Follows this process from its fork to its report."""

    def __init__(self, link: socket.socket, of_rank: Collection[str]) -> None:
        self.pid = os.getpid()
        self.link = link
        self._of_rank = list(of_rank)
        self._inherited = set(sys.modules)
        self._before_change: dict[str, set[str]] = {}
        """For each changed variable, the modules that were complete when it first changed."""
        self._put = os.putenv
        self._unset = os.unsetenv
        os.putenv = self._noting(self._put)
        os.unsetenv = self._noting(self._unset)

    def end(self) -> Imports:
        os.putenv = self._put
        os.unsetenv = self._unset
        modules = [
            (name, file) for name, file in _complete_modules(self._inherited) if is_installed(name, file)
        ]

        def first_after(before: set[str]) -> int:
            return next(
                (index for index, (name, _) in enumerate(modules) if name not in before), len(modules)
            )

        changed = {
            name: (first_after(before), os.environ.get(name)) for name, before in self._before_change.items()
        }
        return Imports(modules, self._of_rank, changed)

    def _noting(self, change: Any) -> Any:
        def noted(name: str | bytes, *value: str | bytes) -> None:
            if os.fsdecode(name) not in self._before_change:
                self._before_change[os.fsdecode(name)] = {
                    module for module, _ in _complete_modules(self._inherited)
                }
            change(name, *value)

        return noted


_watch: _Watch | None = None


def watch(link: int, of_rank: Collection[str]) -> None:
    """Call in a new fork. ``link`` is the descriptor for ``report``, and ``of_rank`` names the variables of this rank."""
    global _watch
    os.set_inheritable(link, False)
    _watch = _Watch(socket.socket(fileno=link), of_rank)


def report() -> None:
    """Call when this process has contributed to a step. Only the first call in a watched process does anything."""
    global _watch
    if _watch is None or _watch.pid != os.getpid():
        return
    watched = _watch
    _watch = None
    with watched.link, contextlib.suppress(OSError):
        watched.link.send(watched.end().to_bytes(), socket.MSG_DONTWAIT)


def _complete_modules(inherited: set[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and file of each new module that ``import name`` would load, and that is not still running."""
    running: list[str] = []
    found: list[tuple[str, str]] = []
    for name, module in sys.modules.copy().items():
        if name in inherited:
            continue
        with contextlib.suppress(AttributeError):  # A module may have no spec.
            spec: Any = instance_dict(module).get("__spec__")
            if getattr(spec, "_initializing", False):
                running.append(name + ".")
            elif spec.name == name and spec.has_location and not name.endswith("__main__"):
                found.append((name, spec.origin))
    # A program may train within an import, which importing one of its submodules would repeat.
    return ((name, file) for name, file in found if not name.startswith(tuple(running)))
