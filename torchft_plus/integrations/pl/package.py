"""Lets one strategy serve every front end of Lightning.

Lightning is published twice, as ``lightning`` and as ``pytorch_lightning``, and each has a ``Trainer`` and a ``Fabric``.
All four have their own classes.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Self, cast

from torchft_plus.integrations.common.support import refuse

_Base: Any = object
"""A placeholder for the strategy class that follows the mixin in the MRO."""


@dataclass(frozen=True, slots=True)
class Package:
    """One copy of Lightning."""

    name: str
    trainer_root: str
    fabric_root: str

    def pytorch(self, path: str) -> Any:
        """Return an object of the Trainer's half, such as "callbacks.ModelCheckpoint"."""
        return _find(f"{self.trainer_root}.{path}")

    def fabric(self, path: str) -> Any:
        """Return an object of Fabric's half, such as "utilities.data.sized_len"."""
        return _find(f"{self.fabric_root}.{path}")

    @property
    def calls(self) -> Any:
        """The module with the functions that call hooks."""
        return self.pytorch("trainer.call")

    def is_overridden(self, method: str, owner: object) -> bool:
        """Return whether a module, data module or callback has its own version of a hook."""
        return self.pytorch("utilities.model_helpers.is_overridden")(method, owner)


UNIFIED = Package("lightning", "lightning.pytorch", "lightning.fabric")
STANDALONE = Package("pytorch_lightning", "pytorch_lightning", "lightning_fabric")
ROOTS = {
    root: package for package in (UNIFIED, STANDALONE) for root in (package.trainer_root, package.fabric_root)
}


def default_package() -> Package:
    """Return the package that the script has imported, or else the one that is installed. ``lightning`` wins a tie."""
    if "lightning" not in sys.modules and (
        "lightning_fabric" in sys.modules or importlib.util.find_spec("lightning") is None
    ):
        return STANDALONE if importlib.util.find_spec("pytorch_lightning") else UNIFIED
    return UNIFIED


def root_of(thing: object) -> str:
    """Return the key of ``ROOTS`` under which the nearest of Lightning's base classes of ``thing`` is defined, or ""."""
    modules = (kind.__module__ for kind in type(thing).__mro__)
    return next((root for module in modules for root in ROOTS if module.startswith(f"{root}.")), "")


def package_of(thing: object) -> Package:
    """Return the package of one of Lightning's objects."""
    return ROOTS[root_of(thing)]


def offer_to_imported(strategy: type) -> None:
    """Make the ``Trainer`` and ``Fabric`` of every imported package accept instances of ``strategy``."""
    for root in ROOTS:
        if root in sys.modules:
            _find(f"{root}.strategies.Strategy").register(strategy)


class Convertible(_Base):
    """A strategy that changes its class to suit the ``Trainer`` or ``Fabric`` that takes it.

    Each of those first gives a strategy its accelerator, whose class shows the package.
    """

    _arguments: tuple[tuple[Any, ...], dict[str, Any]]
    _precision = _precision_plugin = None
    """Fabric reads the first and a Trainer the second, before they set the accelerator."""

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        offer_to_imported(cls)
        strategy = super().__new__(cls)
        strategy._arguments = args, kwargs
        return strategy

    @classmethod
    def _class_for(cls, root: str) -> type:
        """Return the class that does the job of this one under another key of ``ROOTS``."""
        raise NotImplementedError

    @property
    def accelerator(self) -> Any:
        """Lightning's accelerator."""
        return self._accelerator

    @accelerator.setter
    def accelerator(self, accelerator: Any) -> None:
        root = root_of(accelerator)
        if root not in ("", root_of(self)):
            kind, (args, kwargs) = self._class_for(root), self._arguments
            way = (
                f"import {root} before torchft_plus.integrations.lightning, and no other package of Lightning"
            )
            if root == ROOTS[root].fabric_root:
                way = "derive it from torchft_plus.integrations.fabric.FaultTolerantStrategy"
            name = type(self).__name__
            refuse(
                {f"{name} under {root}": not type(self).__module__.startswith("torchft_plus.")},
                f"It is a strategy of {root_of(self)}: {way}",
            )
            cast("dict[str, Any]", vars(self)).clear()
            self.__class__ = kind
            self.__init__(*args, **kwargs)
            self._arguments = args, kwargs
        self._accelerator = accelerator


def environment_of_group(package: Package, manager: object, kwargs: Mapping[str, Any]) -> Any:
    """Return the cluster environment for a strategy's arguments, or None for a script that runs alone under plain python.

    Under SLURM, Lightning's own choice would count the ranks of all groups.
    """
    if manager is None and not os.environ.keys() & {"RANK", "TORCHFT_LIGHTHOUSE"}:
        return None
    return (
        kwargs.get("cluster_environment") or package.fabric("plugins.environments.TorchElasticEnvironment")()
    )


def refuse_ddp_settings(kwargs: Mapping[str, Any]) -> None:
    """Raise SettingsError for the arguments of a ``DDPStrategy`` that cannot be honoured."""
    hooks = ("ddp_comm_hook", "ddp_comm_state", "ddp_comm_wrapper")
    refuse(
        {name: kwargs.get(name) for name in hooks}, "Compress gradients with fault_tolerance.gradient_codec"
    )
    refuse({"model_averaging_period": kwargs.get("model_averaging_period")}, "Use LocalSGD in a plain loop")
    method = kwargs.get("start_method", "popen")
    refuse({f"start_method={method!r}": method != "popen"}, "Leave it out: the launcher starts the ranks")


class Launcher:
    """Shows a strategy its ``Trainer`` or ``Fabric``, for which Lightning has no hook.

    Args:
        inner: Lightning's launcher, or None.
        around: gets a function that launches, the function that is launched, and the trainer if there is one.
    """

    def __init__(self, inner: Any, around: Callable[[Callable[[], Any], Any, Any], Any]) -> None:
        self._inner = inner
        self._around = around
        self.is_interactive_compatible = inner is None or inner.is_interactive_compatible

    def launch(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run ``function`` as Lightning's launcher does."""
        trainer = kwargs.get("trainer")
        if self._inner is None:
            kwargs.pop("trainer", None)
            return self._around(lambda: function(*args, **kwargs), function, trainer)
        return self._around(lambda: self._inner.launch(function, *args, **kwargs), function, trainer)

    def kill(self, signum: Any) -> None:
        """Signal the processes that Lightning's launcher has started."""
        if self._inner is not None:
            self._inner.kill(signum)


@functools.cache
def _find(path: str) -> Any:
    module, _, name = path.rpartition(".")
    return getattr(importlib.import_module(module), name)
