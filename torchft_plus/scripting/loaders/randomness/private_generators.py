"""For ``exact_sums``: finds the random generators that a dataset or a collator keeps, and seeds them for each batch.

Such a generator runs on from batch to batch, so its numbers would depend on which batches a process has loaded. The search
only yields candidates. A generator is seeded once loading has been seen to advance it. The seed follows from the batch and
from the generator's own seed, so generators that the script has seeded alike still agree.

The batch that reveals it is loaded a second time.
"""

from __future__ import annotations

import itertools
import pickle
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch

from torchft_plus.core.data.checks.batch_digest import digest_of
from torchft_plus.core.data.randomness.seeding import seed_of
from torchft_plus.core.process.object_graph import FrozenDict, instance_dict, walk

_KINDS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_LEAVES = (str, bytes, int, float, type, ModuleType, torch.Tensor, np.ndarray, np.generic)
_MAX_OBJECTS = 4096
_MAX_ITEMS = 64
"""A larger container holds samples, and is not searched, unless its items are datasets."""

_MODULE_INTERNALS = {*vars(torch.nn.Module()), "_trainer"}
_GLOBAL_OF_PYTHON: object = vars(random)["_inst"]
_GLOBAL_OF_NUMPY: object = vars(np.random.mtrand)["_rand"]

_Place = tuple[str, Callable[[], object]]
"""A path that is the same in every process, and a function that returns what is there now."""


class _Seen(NamedTuple):
    generator: Any
    state: Any


class PrivateGenerators:
    """The generators that ``roots`` lead to through attributes, small containers, closures, classes and modules.

    Call ``begin`` before a batch is loaded, and ``end`` after it.
    """

    def __init__(self, **roots: object) -> None:
        self._roots = roots
        self._places: list[_Place] | None = None
        self._has_loaded = False
        """A batch was loaded since the search, and what it has created was searched too."""
        self._before: dict[str, _Seen] = {}
        self._used: dict[str, Any] = {}
        """By path, the generators that loading has advanced."""
        self._own_seeds: dict[str, object] = {}
        """For each of ``_used``, what stands for the seed that the script gave it."""
        self._new: set[str] = set()
        """The paths that the last load has added to ``_used``."""
        self._remade: set[str] = set()
        """The paths at which every load puts a new generator, which the script therefore seeds itself."""

    def forget(self) -> None:
        """Search again before the next batch, because the script may have changed the objects."""
        self._places = None
        self._has_loaded = False

    def begin(self, seed: int) -> None:
        """Note the states, and seed the generators that are known to be used."""
        if self._places is None:
            self._places = _search(self._roots)
        self._before = {path: _Seen(found, _state_of(found)) for path, found in self._found().items()}
        for path, (generator, _) in self._before.items():
            if self._used.get(path) is generator:
                _seed(generator, seed_of(seed, self._own_seeds[path]))

    def end(self) -> list[str]:
        """Return the paths of the generators that were used for the first time, and so without a seed.

        All return to their states, because the script or a sampler may draw from them too.
        """
        if not self._has_loaded:
            self._places = _search(self._roots)
            self._has_loaded = True
        before = {id(seen.generator): seen for seen in self._before.values()}
        new: list[str] = []
        for path, generator in self._found().items():
            seen = before.get(id(generator))
            if seen is None and path in self._new:
                self._remade.add(path)
            elif self._used.get(path) is not generator and (seen is None or _has_advanced(seen)):
                self._used[path] = generator
                self._own_seeds[path] = _own_seed(generator, seen)
                new.append(path)
        for seen in before.values():
            _set_state(*seen)
        self._before = {}
        self._new = set(new)
        return new

    def _found(self) -> dict[str, Any]:
        first: dict[int, tuple[str, Any]] = {}
        for path, get in self._places or ():
            if _is_private(value := get()) and path not in self._remade:
                first.setdefault(id(value), (path, value))
        return dict(first.values())


def private_generators_of(**roots: object) -> list[object]:
    """Return the generators of their own that ``roots`` lead to, used or not."""
    return [found for _, get in _search(roots) if _is_private(found := get())]


def _search(roots: Mapping[str, object]) -> list[_Place]:
    """Return the places that hold a generator or None, which a script may replace by one. The nearest come first."""
    places: list[_Place] = []
    scopes: dict[int, object] = {}

    def sort_out(found: Iterable[_Place]) -> Iterator[tuple[str, object]]:
        """Add to ``places``, and yield the objects that may lead to more."""
        for path, get in found:
            value = get()
            if value is None or issubclass(type(value), _KINDS):
                places.append((path.removeprefix("."), get))
            elif not issubclass(type(value), _LEAVES):
                yield path, value

    def below(path: str, value: object) -> Iterator[_Place]:
        yield from _parts(path, value)
        for scope, names in _scopes(value):
            if id(scope) not in scopes:
                scopes[id(scope)] = scope
                held = [name for name, part in list(names.items()) if issubclass(type(part), _KINDS)]
                yield from ((f"{path}.<shared>.{name}", partial(names.get, name)) for name in held)

    objects = walk(
        sort_out(_entries("", roots)), lambda one: sort_out(below(*one)), key=lambda one: id(one[1])
    )
    for count, _ in enumerate(objects):
        if count + len(scopes) >= _MAX_OBJECTS:
            break
    return places


def _parts(path: str, value: Any) -> Iterator[_Place]:
    """Yield what ``value`` refers to. This runs none of the script's code."""
    kind: Any = type(value)
    if kind is partial:
        yield from _entries(path, {"func": value.func, "args": value.args, "keywords": value.keywords})
    elif kind in (MethodType, BuiltinMethodType):
        yield from _entries(path, {name: getattr(value, name, None) for name in ("__self__", "__func__")})
    elif kind is FunctionType:
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        yield from ((f"{path}.{name}", partial(_content, cell)) for name, cell in cells)
        # The functions and objects of its module that it uses, such as a transform.
        names = [name for name in value.__code__.co_names if name in value.__globals__]
        yield from ((f"{path}.{name}", partial(value.__globals__.get, name)) for name in names)
    elif kind in (list, tuple):
        if len(value) <= _MAX_ITEMS or issubclass(type(value[0]), torch.utils.data.Dataset):
            yield from _entries(path, dict(enumerate(itertools.islice(value, _MAX_OBJECTS))))
    elif issubclass(kind, dict | FrozenDict):
        base: Any = FrozenDict if issubclass(kind, FrozenDict) else dict
        if base.__len__(value) <= _MAX_ITEMS:
            yield from _entries(path, dict(base.items(value)))
    elif issubclass(kind, torch.nn.Module):
        attributes = instance_dict(value)
        names = [name for name in attributes if name == "_modules" or name not in _MODULE_INTERNALS]
        yield from ((f"{path}.{name}", partial(attributes.get, name)) for name in names)
    else:
        yield from _entries(path, instance_dict(value))


def _scopes(value: Any) -> Iterator[tuple[object, Mapping[str, object]]]:
    """Yield the classes and the modules in which the code of ``value`` may keep a generator, each with its names."""
    is_function = type(value) is FunctionType
    for owner in (value,) if is_function else type(value).__mro__:
        if not is_function:
            yield owner, vars(owner)
        name = getattr(owner, "__module__", None)
        if isinstance(name, str) and (module := sys.modules.get(name)) is not None:
            yield module, instance_dict(module)


def _entries(path: str, holder: Mapping[Any, object]) -> Iterator[_Place]:
    names = [name for name in list(holder) if type(name) in (str, int)]
    return ((f"{path}.{name}", partial(holder.get, name)) for name in names)


def _content(cell: Any) -> object:
    try:
        return cell.cell_contents
    except ValueError:
        return None


def _is_private(value: Any) -> bool:
    kind: Any = type(value)
    if value is None or not issubclass(kind, _KINDS) or issubclass(kind, random.SystemRandom):
        return False
    if issubclass(kind, torch.Generator):
        return value is not torch.default_generator and value.device.type == "cpu"
    return value is not _GLOBAL_OF_PYTHON and value is not _GLOBAL_OF_NUMPY


def _state_of(generator: Any) -> Any:
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    return generator.getstate() if isinstance(generator, random.Random) else _bits_of(generator)


def _bits_of(generator: Any) -> Any:
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    return generator.bit_generator.state


def _set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    else:
        generator.set_state(state)


def _own_seed(generator: Any, seen: _Seen | None) -> object:
    """Two kinds of generator forget their seed. Their state before the first load serves instead, if there was one."""
    if isinstance(generator, torch.Generator):
        return generator.initial_seed()
    sequence = getattr(getattr(generator, "bit_generator", None), "seed_seq", None)
    if isinstance(sequence, np.random.SeedSequence):
        return sequence.entropy, sequence.spawn_key
    return None if seen is None else digest_of(seen.state)


def _has_advanced(seen: _Seen) -> bool:
    now = _state_of(seen.generator)
    if isinstance(now, torch.Tensor):
        return not torch.equal(now, seen.state)
    return pickle.dumps(now) != pickle.dumps(seen.state)  # NumPy's states contain arrays.


def _seed(generator: Any, seed: int) -> None:
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    elif isinstance(generator, random.Random):
        generator.seed(seed)
    elif isinstance(generator, np.random.Generator):
        kind: Any = type(generator.bit_generator)
        _set_state(generator, kind(seed).state)
    else:
        _set_state(generator, _state_of(np.random.RandomState(type(generator._bit_generator)(seed))))
