"""Patches torch's store and the trainer classes when, and if, this process imports them. Then runs the user's ``sitecustomize``.

Any Python that a rank starts imports this, also one without torchft_plus. So it needs only the standard library.
"""

from __future__ import annotations

import importlib
import os
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_HF_TRAINER = "tools.autopatch.hf_trainer"
_LIGHTNING_TRAINER = "tools.autopatch.lightning_trainer"
_NESTED_TORCHRUN = "core.process.nested_torchrun"
_NESTED_STORE = "core.process.nested_store"
_RENDEZVOUS = "torch.distributed.rendezvous"
_PATCHES = {
    "transformers.trainer": _HF_TRAINER,
    "transformers.training_args": "tools.autopatch.going_first",
    "accelerate.state": "tools.autopatch.accelerate_state",
    "lightning.pytorch.trainer.trainer": _LIGHTNING_TRAINER,
    "pytorch_lightning.trainer.trainer": _LIGHTNING_TRAINER,
    "swift.trainers.arguments": "tools.autopatch.job_size",
    "axolotl.utils.trainer": "tools.autopatch.job_size",
    "torch.distributed.launcher.api": _NESTED_TORCHRUN,
    _RENDEZVOUS: _NESTED_STORE,
}
"""For each module that ``--patch-trainers`` changes, the module of ``torchft_plus`` whose ``patch`` receives it."""
_NEEDED = (_HF_TRAINER, _LIGHTNING_TRAINER, _NESTED_TORCHRUN)
"""A Python without torchft_plus exits rather than go without these. The others also meet programs that do not train."""
_FOR_PLAIN_TORCHRUN = (_NESTED_TORCHRUN, _NESTED_STORE)
"""In the stock job of ``verify``, only these apply, so that a tool that starts its own workers can run at all."""
_RECORDED = {
    "torch": "core.recording.loops",
    "torchft_plus.core.manager.manager": "core.recording.loops",
    "torchft_plus.core.reduce.accumulation_sums": "core.recording.loops",
    "torch.utils.tensorboard.writer": "core.recording.curves",
    "tensorboardX.writer": "core.recording.curves",
    "torchtitan.train": "titan.recording",
    "torchtitan.trainer": "titan.recording",
    "torchtitan.training_engine": "titan.recording",
    "transformers.trainer": "tools.autopatch.trainer_recording",
    "lightning.pytorch.trainer.trainer": "tools.autopatch.trainer_recording",
    "pytorch_lightning.trainer.trainer": "tools.autopatch.trainer_recording",
}
"""Like ``_PATCHES``, for the modules that ``verify`` watches."""
_RECORDER = os.environ.get("TORCHFT_PLUS_RECORDER", "")
_HAS_PATCHES = bool(os.environ.get("TORCHFT_PLUS_PATCHES"))
"""Without it, as in a plain local run, only the store is kept on loopback."""
_WATCHED = {_RENDEZVOUS, *(_PATCHES if _HAS_PATCHES else ()), *(_RECORDED if _RECORDER else ())}


class _Finder:
    """Lets the other finders find a module, and patches it once it has been executed."""

    def __init__(self) -> None:
        self._searching: set[str] = set()

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in _WATCHED or name in self._searching:
            return None
        self._searching.add(name)
        try:
            specs = (
                finder.find_spec(name, path, target)
                for finder in sys.meta_path
                if hasattr(finder, "find_spec")
            )
            spec = next((candidate for candidate in specs if candidate is not None), None)
        finally:
            self._searching.discard(name)
        if spec is not None and spec.loader is not None:
            _patch_after(spec.loader, name)
        return spec


def _patch_after(loader: Any, name: str) -> None:
    execute = loader.exec_module

    def exec_module(module: ModuleType) -> None:
        execute(module)
        if module.__name__ == name:  # An archive's modules share one loader.
            _patch(module)

    loader.exec_module = exec_module


def _patch(module: ModuleType) -> None:
    if module.__name__ == _RENDEZVOUS and os.environ.get("TORCHFT_PLUS_LOOPBACK_STORE"):
        _keep_store_on_loopback(module)
    name = _PATCHES.get(module.__name__) if _HAS_PATCHES else None
    is_stock = os.environ.get("TORCHFT_PLUS_STOCK_JOB")
    is_wanted = name in _FOR_PLAIN_TORCHRUN if is_stock else "patches_trainers=0" not in _RECORDER
    if name and is_wanted:
        _apply(name, module)
    if module.__name__ in _RECORDED and _RECORDER:
        _apply(_RECORDED[module.__name__], module)


def _keep_store_on_loopback(module: ModuleType) -> None:
    """Load that patch from its file. This Python may lack torchft_plus, and the script has not asked for it."""
    from importlib.util import module_from_spec, spec_from_file_location

    package = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
    spec: Any = spec_from_file_location("loopback_store", f"{package}/core/process/loopback_store.py")
    patches = module_from_spec(spec)
    spec.loader.exec_module(patches)
    patches.patch(module)


def _apply(name: str, module: ModuleType) -> None:
    try:
        patches = importlib.import_module(f"torchft_plus.{name}")
    except ImportError as error:
        if name not in _NEEDED:
            return
        # An ImportError could be taken for a missing optional package, and training would go on unprotected.
        print(
            f"torchft-plus: --patch-trainers needs torchft-plus in {sys.executable}: install it there ({error})",
            file=sys.stderr,
        )
        raise SystemExit(2) from error
    if name in _PATCHES.values():
        from torchft_plus.core.internals.check import Feature, require

        lightning = "pytorch_lightning" if module.__name__.startswith("pytorch_lightning.") else "lightning"
        require(Feature.PATCH_TRAINERS, lightning, only_module=module.__name__)
    patches.patch(module)


def _install() -> None:
    sys.meta_path.insert(0, _Finder())
    for name in _WATCHED & sys.modules.keys():  # A .pth file has imported it.
        _patch(sys.modules[name])
    folder = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != folder]
    this = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ModuleNotFoundError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this)


if __name__ == "sitecustomize":
    _install()
