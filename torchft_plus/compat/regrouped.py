"""The import paths of release 0.5.0, whose packages all lay directly in ``torchft_plus``.

Each such path gives the very module that has moved, without a warning. That also serves pickles, the ``preload`` of run
files, and the ``python -m`` of batch scripts. A public path also has a thin file, for editors and type checkers.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, cast

_PACKAGE = "torchft_plus"
_BELOW = {
    "core": "communicators config device internals launch manager process reduce semi_sync sentinel state weights"
    " data.constant_batch data.step data.checks.batch_digest data.checks.fingerprint data.checks.reservations"
    " data.checks.terms data.copies.changes data.copies.identity data.copies.loader_parts data.randomness.run_seed"
    " data.randomness.seeding data.sources.background_opener data.sources.closing data.sources.held"
    " data.sources.opening data.streams.checked_reader data.streams.exact_shuffle data.streams.hugging_face"
    " data.streams.reader_state",
    "scripting": "torchft_api",
    "tools": "autopatch commands goodput render simulator verify",
}
"""For each part, the paths that have only gained its name."""
_HOMES = {
    **{path: f"{part}.{path}" for part, paths in _BELOW.items() for path in paths.split()},
    **{
        f"manager.job.saves.{name}": f"scripting.checkpoints.{name}"
        for name in ("contents", "files", "folder", "folder_save", "folder_writer", "script_checkpoints")
    },
    **{
        f"autopatch.{name}": f"core.process.{name}"
        for name in ("nested_store", "nested_torchrun", "training_process")
    },
    "autopatch.recording": "core.recording",
    "autopatch.recording.trainers": "tools.autopatch.trainer_recording",
    "autopatch.startup": "tools.startup",
    "compat.prefixed_checkpoints": "scripting.torchft_api.prefixed_checkpoints",
    "compat.stock_trainer": "scripting.torchft_api.stock_trainer",
    "config.stock_size": "scripting.watch.stock_size",
    "data": "scripting.loaders",
    "data.positions.policy": "core.data.policy",
    "launch.autosaves": "scripting.autosave.launcher",
    "launch.check": "tools.runs.check",
    "launch.display.titan": "titan.display",
    "launch.own_lighthouse.lighthouse_keeper": "core.launch.own_lighthouse.lighthouse_process",
    "launch.policy.core": "core.launch.policy.restart_policy",
    "launch.run": "tools.runs.run",
    "manager.job.autosaves": "scripting.autosave",
    "manager.job.autosaves.unrequested_saves": "scripting.checkpoints.unrequested_saves",
    "manager.job.resuming.folder_load": "scripting.checkpoints.folder_load",
    "manager.start.alone": "scripting.torchft_api.alone",
    "manager.survivor": "core.manager.surviving_rank",
    "reduce.outputs": "scripting.torchft_api.outputs",
    "script": "scripting.watch",
    "semi_sync.rate_schedule": "scripting.windows.rate_schedule",
    "semi_sync.script_saves": "scripting.windows.script_saves",
    "state.model.marks": "scripting.watch.marks",
    "state.model.saved_optimizer": "scripting.windows.saved_optimizer",
    "state.model.schedulers": "scripting.watch.scheduler_state",
}
"""The longest path that a module begins with decides."""
_THIN = {"data", "manager", "state", "weights"}
"""The paths that have a file of their own."""


def home_of(module: str) -> str:
    """Return the present name of a module of release 0.5.0."""
    package, *parts = module.split(".")
    for length in range(len(parts), 0, -1) if package == _PACKAGE else ():
        if home := _HOMES.get(".".join(parts[:length])):
            return ".".join([package, home, *parts[length:]])
    return module


def stand_for_home(module: str) -> None:
    """Let the import of ``module``, which is running, give its home. A program that patches it then patches the real one."""
    sys.modules[module] = importlib.import_module(home_of(module))


class _Finder(MetaPathFinder, Loader):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if home_of(fullname) == fullname or fullname.partition(".")[2] in _THIN:
            return None
        if (home := importlib.util.find_spec(home_of(fullname))) is None:
            return None
        is_package = home.submodule_search_locations is not None
        return ModuleSpec(fullname, self, origin=home.origin, is_package=is_package)

    def exec_module(self, module: ModuleType) -> None:
        stand_for_home(module.__name__)

    def get_code(self, fullname: str) -> CodeType:
        """Return the code that ``python -m`` runs."""
        home = cast(Any, importlib.util.find_spec(home_of(fullname)))
        return home.loader.get_code(home.name)


def install() -> None:
    """Add the import hook. It must precede Python's own finder, which would load a second copy of a module."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())
