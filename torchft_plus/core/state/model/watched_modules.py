"""Reads and writes the scalar attributes of one rank's modules, and remembers those with which training began.

A *key* is the number of a watched module, followed by the path of an attribute. The *text* of a value is its JSON.
"""

from __future__ import annotations

import functools
import itertools
import json
import numbers
import weakref
from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping
from contextlib import suppress
from typing import Any, cast

import torch
from torch import nn

from torchft_plus.core.process.code_origin import are_library_code, is_library
from torchft_plus.core.state.model.composite import local_of, version_of
from torchft_plus.core.state.model.hooks import hooks_of_module, hooks_of_tensor

ABSENT = ""
"""The text of an attribute that does not exist."""
OF_DEEPSPEED = ("ds_", "applied_pre_backward", "pre_bwd_fn", "post_bwd_fn")
"""ZeRO-3 keeps these on the script's modules."""
MAX_ITEMS = 32
"""Only this many items of a container are examined."""
OF_TORCH = frozenset(vars(nn.Module()))
_MODE = "training"
_OF_TORCH_BUT_MODE = OF_TORCH - {_MODE}
_MAX_CHARACTERS = 1024
_PLAIN_SCALARS = frozenset({type(None), bool, int})
_OTHER_SCALARS = (float, str)
_NO_OBJECTS = _PLAIN_SCALARS.union(_OTHER_SCALARS)
"""The types of most attributes. The searches decide on these without a call."""
_CONTAINERS = (dict, list, tuple)
_VALUES = (str, torch.dtype, torch.device, numbers.Number)


class _Objects:
    """The caches, submodules and other objects that one module has held at a search."""

    def __init__(self, module: nn.Module) -> None:
        objects = _objects(module)
        self._marks = _marks(objects)
        self._alive = [weakref.ref(one) for one in objects if type(one).__weakrefoffset__]
        """A new object may get the id of one that is gone."""

    def are_held_by(self, module: nn.Module) -> bool:
        """Return whether the module still holds the same ones."""
        if any(reference() is None for reference in self._alive):
            return False
        return self._marks == _marks(_objects(module))


class _Start:
    """One module as it was when training began."""

    def __init__(self, module: nn.Module) -> None:
        self.scalars = dict(_scalars(module))
        self.objects = _Objects(module)


class WatchedModules:
    """The registered modules of one rank, with their submodules and parameters."""

    def __init__(self) -> None:
        self.roots: list[nn.Module] = []
        self.by_path: dict[str, nn.Module] = {}
        """All submodules."""
        self.has_begun = False
        self.knows_all_starts = False
        """Whether training has begun, and no module has been watched since."""
        self.trained_modes: list[bool] = []
        """The mode in which each root has computed its last step."""
        self._parameters: dict[str, torch.Tensor] = {}
        """By the key of their ``requires_grad``."""
        self._required_grad: dict[str, bool] = {}
        self._starts: dict[str, _Start] = {}
        self._recent: dict[str, _Objects] = {}
        """The modules at a recent search. An object that changed before it belongs to no later flag."""
        # The values of ``set_aside``, by the id of the module and the name of the attribute.
        self._aside: dict[tuple[int, str], object] = {}

    def watch(self, root: nn.Module) -> None:
        """Include ``root`` and its submodules. All groups must watch their modules in the same order."""
        if any(root is known for known in self.roots):
            return
        known = set(map(id, self._parameters.values()))
        # They are listed now, because FSDP2 later swaps gathered parameters in for the shards.
        for name, parameter in root.named_parameters(str(len(self.roots))):
            if id(parameter) not in known:
                self._parameters[f"{name}.requires_grad"] = parameter
        self.roots.append(root)
        self.knows_all_starts = False

    def find(self) -> None:
        """List the submodules. Once training has begun, a path keeps its module."""
        if not self.has_begun:
            self.by_path = {}
        seen: set[nn.Module] = set()
        for number, root in enumerate(self.roots):
            for path, module in root.named_modules(seen, str(number)):
                self.by_path.setdefault(path, module)

    def remember_starts(self) -> None:
        """Take the present values as the initial ones, of the modules that have none yet."""
        self.find()
        self.has_begun = True
        self.knows_all_starts = True
        for path, module in self.by_path.items():
            if path not in self._starts:
                self._starts[path] = _Start(module)
                self._recent[path] = self._starts[path].objects
        for key, parameter in self._parameters.items():
            self._required_grad.setdefault(key, parameter.requires_grad)

    def remember_objects(self) -> None:
        """Make ``has_new_objects`` compare with the present."""
        self._recent = {
            path: _Objects(self.by_path[path])
            for path in self._starts
            if not keeps_only_statistics(self.by_path[path])
        }

    def set_aside(self, values: Mapping[tuple[nn.Module, str], object]) -> None:
        """Read these values in place of the attributes, which a front end has changed and will restore. Then pass none."""
        self._aside = {(id(module), name): value for (module, name), value in values.items()}

    # --- searches ---

    def changed(self, evaluating: Collection[str]) -> dict[str, str]:
        """Return the initial text of each attribute that now has another, except for the modes of the ``evaluating`` roots."""
        found = {
            key: _text(was)
            for key, was in self._required_grad.items()
            if self._parameters[key].requires_grad != was
        }
        for path, start in self._starts.items():
            module = self.by_path[path]
            for name, value in _scalars(module):
                if evaluating and name == _MODE and path.partition(".")[0] in evaluating:
                    continue
                if self._aside:
                    value = self._aside.get((id(module), name), value)
                if name not in start.scalars:
                    found[f"{path}.{name}"] = ABSENT
                elif value is not start.scalars[name] and _text(value) != _text(start.scalars[name]):
                    found[f"{path}.{name}"] = _text(start.scalars[name])
        return found

    def evaluating(self) -> set[str]:
        """Return the numbers of the roots that have been switched to evaluation since their last step."""
        modes = [self._aside.get((id(root), _MODE), root.training) for root in self.roots]
        pairs = itertools.zip_longest(modes, self.trained_modes, fillvalue=True)
        return {
            str(number) for number, (trains, has_trained) in enumerate(pairs) if has_trained and not trains
        }

    def hooks(self) -> Counter[str]:
        """Count the script's hooks on each module and parameter."""
        found = [(path, hook) for path, module in self.by_path.items() for hook in hooks_of_module(module)]
        found += [
            (key, hook) for key, parameter in self._parameters.items() for hook in hooks_of_tensor(parameter)
        ]
        known = are_library_code([hook for _, hook in found])
        return Counter(
            key.rpartition(".")[0] if key in self._parameters else key
            for (key, _), is_known in zip(found, known, strict=True)
            if not is_known
        )

    def has_class_of_script(self) -> bool:
        """Return whether any module is not a library's."""
        return any(map(is_of_script, self.by_path.values()))

    def has_new_objects(self, top: str, left_out: Container[str]) -> bool:
        """Return whether an object has recently changed in or below the module at ``top``, except at the paths ``left_out``."""
        return not all(
            keeps_only_statistics(self.by_path[path]) or objects.are_held_by(self.by_path[path])
            for path, objects in self._recent.items()
            if f"{path}.".startswith(f"{top}.") and path not in left_out
        )

    def beside_other_objects(self, keys: Iterable[str]) -> set[str]:
        """Return the attributes that may describe an object which does not travel, such as the length of a cache."""
        paths = {key: key.rpartition(".")[0] for key in keys if self.is_plain(key)}
        altered = {
            path
            for path in set(paths.values()) & self._starts.keys()
            if not self._starts[path].objects.are_held_by(self.by_path[path])
        }
        return {key for key, path in paths.items() if path in altered}

    @torch.no_grad()
    def sums(self, with_buffers: bool = True) -> list[torch.Tensor]:
        """Return the sum of each weight, without waiting for its device. It shows even a write through ``data``."""
        tensors = list(self._parameters.values())
        if with_buffers:  # The buffers of a library's layers, such as BatchNorm's, change in every forward.
            own = filter(is_of_script, self.by_path.values())
            tensors += [buffer for module in own for buffer in module.buffers(recurse=False)]
        sums: list[torch.Tensor] = []
        for tensor in tensors:
            with suppress(RuntimeError, ValueError, TypeError):  # Quantized and lazy tensors have no sum.
                local = local_of(tensor.detach())
                if type(local) is torch.Tensor:
                    sums.append(local.sum())
        return sums

    # --- one attribute ---

    def is_plain(self, key: str) -> bool:
        """Return whether ``key`` is neither a ``requires_grad`` nor a mode."""
        return key not in self._parameters and not is_mode(key)

    def initial(self, key: str) -> str | None:
        """Return the text with which this process began, or None if the module is unknown."""
        if key in self._required_grad:
            return _text(self._required_grad[key])
        path, _, name = key.rpartition(".")
        if path not in self._starts:
            return None
        scalars = self._starts[path].scalars
        return _text(scalars[name]) if name in scalars else ABSENT

    def read(self, key: str) -> str | None:
        """Return the text of an attribute, or None if it cannot travel or its module is unknown."""
        if key in self._parameters:
            return _text(self._parameters[key].requires_grad)
        path, _, name = key.rpartition(".")
        module = self.by_path.get(path)
        if module is None:
            return None
        if name not in vars(module):
            return ABSENT
        value = vars(module)[name]
        if self._aside:
            value = self._aside.get((id(module), name), value)
        if _travels(name, value):
            return _text(value)
        return ABSENT if is_scalar(value) else None  # A private attribute travels once it is a float.

    def write(self, key: str, text: str) -> bool:
        """Set an attribute, and return whether that was possible."""
        own = self.read(key)
        value = json.loads(text)
        if own == text:
            return True
        if key in self._parameters:
            self._parameters[key].requires_grad_(bool(value))
            return True
        path, _, name = key.rpartition(".")
        if own is None or not _travels(name, value):
            return False
        vars(self.by_path[path])[name] = value
        return True


def own_attributes(module: nn.Module) -> list[tuple[str, Any]]:
    """Return the attributes that ``nn.Module`` has not set, and the mode."""
    return [(name, value) for name, value in list(vars(module).items()) if name not in _OF_TORCH_BUT_MODE]


def is_of_script(module: nn.Module) -> bool:
    """Return whether a class of ``module`` is no library's. FSDP2 puts a class of its own in front."""
    return not all(map(is_library, _packages(type(module))))


def keeps_only_statistics(module: nn.Module) -> bool:
    """Return whether ``module`` is a metric or a layer of TorchTitan, whose counts no later forward reads."""
    return bool(_packages(type(module)) & {"torchmetrics", "torchtitan"})


@functools.lru_cache(1024)
def _packages(kind: type) -> frozenset[str]:
    return frozenset(base.__module__.partition(".")[0] for base in kind.__mro__[:-1])


def is_scalar(value: object) -> bool:
    """Return whether ``value`` is of a kind that can travel."""
    if type(value) is str:
        return len(value) <= _MAX_CHARACTERS
    return value is None or type(value) in (bool, int) or isinstance(value, float)


def _travels(name: str, value: object) -> bool:
    """Return whether an attribute is sent to other processes."""
    # Libraries keep their flags and counters under private names, but a float there is a hyperparameter.
    if name.startswith("_"):
        return isinstance(value, float)
    return is_scalar(value) and _is_public(name)


@functools.lru_cache(4096)
def _is_public(name: str) -> bool:
    return name.isidentifier() and not name.startswith(("_", *OF_DEEPSPEED))


def _text(value: object) -> str:
    return json.dumps(value)


def is_mode(key: str) -> bool:
    """Return whether ``key`` is the ``training`` of a module."""
    return key.endswith(f".{_MODE}")


def _scalars(module: nn.Module) -> list[tuple[str, Any]]:
    """Return the attributes that travel."""
    return [
        (name, value)
        for name, value in own_attributes(module)
        if (type(value) in _PLAIN_SCALARS and _is_public(name))
        or (isinstance(value, _OTHER_SCALARS) and _travels(name, value))
    ]


def _objects(module: nn.Module) -> list[object]:
    """Return what a module holds and a joiner does not receive. Under a private name, only tensors count."""
    own = vars(module)
    found: list[object] = list(module.children()) if own["_modules"] else []
    if transient := own["_non_persistent_buffers_set"]:
        found += _contents([own["_buffers"].get(name) for name in sorted(transient)], only_tensors=False)
    for name, value in own_attributes(module):
        if type(value) in _NO_OBJECTS:
            continue
        held = _contents([value], only_tensors=name[:1] == "_")
        if not held:
            continue
        # Frameworks replace methods, such as forward, on the instance.
        if not (name.startswith(OF_DEEPSPEED) or callable(getattr(type(module), name, None))):
            found += held
    return found


def _contents(values: Iterable[object], only_tensors: bool, depth: int = 2) -> list[object]:
    """Return the objects in ``values``. Parameters and single numbers, such as a loss, are no caches."""
    found: list[object] = []
    for value in values:
        if type(value) in _NO_OBJECTS:
            continue
        if isinstance(value, torch.Tensor):
            if value.dim() and not isinstance(value, nn.Parameter):
                found.append(value)
        elif isinstance(value, _CONTAINERS):
            items = cast("Iterable[object]", value.values() if isinstance(value, dict) else value)
            if depth:
                found += _contents(itertools.islice(items, MAX_ITEMS), only_tensors, depth - 1)
        elif not (only_tensors or isinstance(value, _VALUES)):
            found.append(value)
    return found


def _marks(objects: Iterable[object]) -> list[tuple[int, int]]:
    return [(id(one), version_of(one) if isinstance(one, torch.Tensor) else 0) for one in objects]
