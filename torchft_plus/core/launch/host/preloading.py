"""Imports the zygote's modules, as far as a rank cannot tell that they were imported before its fork."""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
from collections.abc import Callable, Generator, Sequence
from typing import Any

from torchft_plus.core.device.environment import driver_is_initialised
from torchft_plus.core.launch.host import gpu_counts
from torchft_plus.core.process.imported import Imports
from torchft_plus.core.process.patching import replaced

_READ_RANK = ("lightning.fabric.utilities.rank_zero", "lightning_fabric.utilities.rank_zero")


def repeat_imports(imports: Imports, blocker: Callable[[], str | None]) -> tuple[int, str] | None:
    """Import a rank's modules. If one must not come before the script, return its index and the reason.

    That module cannot be unloaded, so this process is then of no use. ``blocker`` says why it could not fork any more.
    """
    for index, (name, file) in enumerate(imports.modules):
        if name in sys.modules:
            continue
        threads = set(os.listdir("/proc/self/task"))
        read = set[str]()
        try:
            with _noting_variables(read):
                preload([name])
        except BaseException as error:  # noqa: BLE001 - A module may also exit.
            # A module in a cycle may load only through the one that the rank began with, which comes later.
            if "partially initialized module" not in str(error):
                return index, f"importing {name} has raised {error!r}"
        if getattr(getattr(sys.modules.get(name), "__spec__", None), "origin", file) != file:
            return index, f"the script finds {name} in another folder"
        for variable in sorted(read):
            first, value = imports.changed.get(variable, (len(imports.modules), None))
            if variable in imports.of_rank or (first <= index and value != os.environ.get(variable)):
                return index, f"importing {name} reads {variable}, which is set later"
        is_suspect = driver_is_initialised() or not threads.issuperset(os.listdir("/proc/self/task"))
        if is_suspect and (reason := blocker()):
            return index, f"with {name}, {reason}"
    return None


def correct_rank() -> None:
    """In a fork, correct the rank that Lightning has read from the environment when it was imported."""
    for name in _READ_RANK:
        module: Any = sys.modules.get(name)
        if module is not None and hasattr(module, "_get_rank"):
            module.rank_zero_only.rank = module._get_rank() or 0


@contextlib.contextmanager
def _noting_variables(read: set[str]) -> Generator[None]:
    """Add the environment variables that the block looks up to ``read``.

    Lightning's rank is corrected in a fork, and the zygote counts as many GPUs as a rank does. So those do not count.
    """
    kind: Any = type(os.environ)
    look_up = kind.__getitem__

    def noting(environment: Any, name: Any) -> Any:
        frame: Any = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
        while frame.f_back and frame.f_globals.get("__name__") in ("os", "collections.abc"):
            frame = frame.f_back
        if frame.f_globals.get("__name__") not in ("torch.cuda", gpu_counts.__name__, *_READ_RANK):
            read.add(os.fsdecode(name))
        return look_up(environment, name)

    with replaced(kind, __getitem__=noting):
        yield


def preload(names: Sequence[str]) -> None:
    """Import the modules in order, and leave torch unchanged afterwards."""
    with gpu_counts.counting_in_children():
        for name in names:
            importlib.import_module(name)
