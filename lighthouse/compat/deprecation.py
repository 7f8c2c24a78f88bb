"""The mechanism behind deprecated Python names: one warning each, old class members, and old import paths."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import inspect
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, cast

_warned: set[str] = set()


def warn(old: str, advice: str, stacklevel: int = 3) -> None:
    """Warn once per process that ``old`` is deprecated. By default it points at the caller of the calling function.

    It is a FutureWarning because Python hides a DeprecationWarning outside the main script.
    """
    if old not in _warned:
        _warned.add(old)
        warnings.warn(f"{old} is deprecated: {advice}", FutureWarning, stacklevel=stacklevel)


# --- members of classes ------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class OldMember:
    """A read-only attribute or a method that warns when it is looked up.

    Args:
        name: "Class.member".
        advice: names the successor.
        get: returns the attribute's value, or the bound method, for an instance.
    """

    name: str
    advice: str
    get: Callable[[Any], Any]

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None:
            return self
        warn(self.name, self.advice)
        return self.get(instance)


def add_member(cls: type, name: str, advice: str, get: Callable[[Any], Any]) -> None:
    """Give ``cls`` an ``OldMember``."""
    setattr(cls, name, OldMember(f"{cls.__name__}.{name}", advice, get))


def add_method(cls: type, name: str, advice: str, method: Callable[..., Any]) -> None:
    """Give ``cls`` an ``OldMember`` that is a method."""
    add_member(cls, name, advice, lambda instance: functools.partial(method, instance))


def rename_member(cls: type, old: str, new: str) -> None:
    """Make ``old`` a deprecated name of the attribute or method ``new``."""
    add_member(cls, old, f"use {new}", lambda instance: getattr(instance, new))


def rename_argument(
    cls: type, method: str, old: str, new: str, call: Callable[..., Any] | None = None
) -> None:
    """Let a method take the deprecated keyword ``old`` instead of ``new``.

    Args:
        call: for a keyword whose meaning changed too. It runs instead of the method, with the method, the keyword's
            value and the other arguments.
    """
    function = vars(cls)[method]
    name = cls.__name__ if method == "__init__" else f"{cls.__name__}.{method}"

    @functools.wraps(function)
    def accept_both(*arguments: Any, **named: Any) -> Any:
        if old not in named:
            return function(*arguments, **named)
        if new in named:
            raise TypeError(f"{name}() got both {new} and its deprecated name {old}: pass only {new}")
        warn(f"{name}({old}=...)", f"use {new}")
        value = named.pop(old)
        if call is not None:
            return call(function, value, *arguments, **named)
        return function(*arguments, **named, **{new: value})

    cast(Any, accept_both).__signature__ = _with_optional(inspect.signature(function), new)
    setattr(cls, method, accept_both)


def _with_optional(signature: inspect.Signature, name: str) -> inspect.Signature:
    """Return the signature of a function whose argument ``name`` may be replaced by a deprecated keyword."""
    parameters = list(signature.parameters.values())
    first = list(signature.parameters).index(name)
    # A signature cannot have a required argument after an optional one.
    parameters[first:] = [
        parameter.replace(default=...)
        if parameter.default is parameter.empty and parameter.kind is parameter.POSITIONAL_OR_KEYWORD
        else parameter
        for parameter in parameters[first:]
    ]
    if parameters[-1].kind is not inspect.Parameter.VAR_KEYWORD:
        parameters.append(inspect.Parameter("deprecated", inspect.Parameter.VAR_KEYWORD))
    return signature.replace(parameters=parameters)


# --- import paths ------------------------------------------------------------------------------------------------------


def forward(module: str, homes: str, renamed: Mapping[str, str] | None = None) -> Callable[[str], Any]:
    """Return a ``__getattr__`` for ``module`` that finds its former names in their new modules.

    Args:
        homes: the new modules, separated by spaces. The first that has a name gives it.
        renamed: new names by old ones.
    """

    def look_up(name: str) -> Any:
        new = (renamed or {}).get(name, name)
        if not name.startswith("_"):
            for home in homes.split():
                found = importlib.import_module(home)
                if hasattr(found, new):
                    warn(f"{module}.{name}", f"use {home}.{new}")
                    return getattr(found, new)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return look_up


@dataclass(eq=False)
class MovedModules(MetaPathFinder, Loader):
    """An import hook for modules that have moved. It also serves pickle, which imports classes by their old paths.

    Args:
        homes: by old module, the new modules, as for ``forward``.
        renamed: as for ``forward``.
    """

    homes: Mapping[str, str]
    renamed: Mapping[str, str]

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in self.homes:
            return None
        home = self._home(fullname)
        return ModuleSpec(
            fullname, self, origin=home.origin, is_package=home.submodule_search_locations is not None
        )

    def exec_module(self, module: ModuleType) -> None:
        homes = self.homes[module.__name__]
        look_up = forward(module.__name__, homes, self.renamed)
        modules = [importlib.import_module(home) for home in homes.split()]
        names = {name for source in modules for name in vars(source) if not name.startswith("_")}
        names |= {old for old, new in self.renamed.items() if new in names}
        vars(module).update(__getattr__=look_up, __all__=sorted(names))

    def get_code(self, fullname: str) -> CodeType:
        """Return the code that ``python -m`` runs."""
        home = self._home(fullname)
        old, new = (name.removesuffix(".__main__") for name in (fullname, home.name))
        warn(f"python -m {old}", f"use python -m {new}")
        return cast(Any, home.loader).get_code(home.name)

    def install(self) -> None:
        """Add the hook, unless it is already installed."""
        if self not in sys.meta_path:
            sys.meta_path.insert(0, self)

    def _home(self, fullname: str) -> ModuleSpec:
        spec = importlib.util.find_spec(self.homes[fullname].split()[0])
        assert spec is not None, fullname
        return spec
