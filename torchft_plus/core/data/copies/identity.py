"""Shows the code that builds or reads a loader the rank and the world size that it would see in the stock job.

The default process group and the variables of torchrun cover one replica group, so a dataset that splits itself by them
would give all groups the same samples. Other threads keep the group's answers.

Workers start by the stock job's method. A forked worker inherits the identity. Any other is sent the variables and the
framework's answers. As in the stock job, it has no process group.
"""

from __future__ import annotations

import copy
import ctypes
import functools
import inspect
import mmap
import multiprocessing
import os
import sys
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing import forkserver
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple

import torch.distributed as dist
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter  # pyright: ignore[reportPrivateUsage]

from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.job.peers.startup_barriers import STARTUP_BARRIERS
from torchft_plus.core.process.worker_signals import CallInChild

_INHERITED = object()
type _SharedBytes = ctypes.Array[ctypes.c_ubyte]


class Override(NamedTuple):
    """An attribute of a module or a class that is replaced while any thread has an identity."""

    owner: object
    name: str
    replacement: object
    answer: Callable[[Identity], object] | None = None
    """The function behind a replacement that ``attribute`` has made. Unlike that, it can be sent to a spawned worker."""


class _SentAttribute(NamedTuple):
    """The arguments of ``attribute``. The class is only named, so that a worker need not import it."""

    module: str
    class_name: str
    name: str
    answer: Callable[[Identity], object]


class Identity:
    """A block in which this thread, and the workers that it starts, are one virtual rank. It can be entered again.

    Args:
        rank: the virtual rank.
        world_size: the number of virtual ranks.
        overrides: a framework's ways to ask for these. See ``attribute``.
    """

    def __init__(self, rank: int, world_size: int, overrides: Sequence[Override] = ()) -> None:
        require(Feature.LOADERS)
        _wrap_worker_context()
        preload_for_workers(__name__)
        self._rank = rank
        self._world_size = world_size
        self._overrides = (*_COMMON_ANSWERS, *overrides)
        _Process.known |= {override[:2]: override for override in self._overrides}
        self._asked: mmap.mmap | _SharedBytes = mmap.mmap(-1, 2)
        """One byte for the rank and one for the size, which forked workers can set too."""
        self._asked_by_spawned: _SharedBytes | None = None
        """The same for the workers that are not forked, once there is one."""
        self.of_group = {name: _of_group(name) for name in _VARIABLES}
        """The real variables, or None for one that is not set."""
        self.variables = {"RANK": str(rank), "WORLD_SIZE": str(world_size)}

    def rank(self) -> int:
        """Answer a question for the rank."""
        self._asked[0] = 1
        return self._rank

    def world_size(self) -> int:
        """Answer a question for the world size."""
        self._asked[1] = 1
        return self._world_size

    @property
    def rank_is_read(self) -> bool:
        """Whether anything has asked for the rank."""
        spawned = self._asked_by_spawned
        return bool(self._asked[0] or (spawned is not None and spawned[0]))

    @property
    def is_read(self) -> bool:
        """Whether anything has asked for the rank or the world size."""
        return bool(self._asked[0] or self._asked[1]) or any(self._asked_by_spawned or ())

    def spawned_worker(self, kind: Callable[..., BaseProcess], /, *args: Any, **kwargs: Any) -> BaseProcess:
        """Return the process ``kind(*args, **kwargs)``, which takes this identity before it unpickles its dataset."""
        if self._asked_by_spawned is None:
            self._asked_by_spawned = multiprocessing.RawArray(ctypes.c_ubyte, 2)
        attributes = [
            _SentAttribute(owner.__module__, owner.__qualname__, name, answer)
            for owner, name, _, answer in self._overrides
            if answer is not None and isinstance(owner, type)
        ]
        arguments = (self._rank, self._world_size, self._asked_by_spawned)
        process = kind(*args, **kwargs)
        # The child unpickles these in order, and the dataset imports the classes whose attributes are replaced.
        process.__dict__ = {
            "_torchft_plus_identity": CallInChild(Identity._begin_in_spawned, arguments),
            **vars(process),
            "_torchft_plus_attributes": CallInChild(_replace_attributes, (attributes,)),
        }
        return process

    @staticmethod
    def _begin_in_spawned(rank: int, world_size: int, asked: _SharedBytes) -> None:
        identity = Identity(rank, world_size)
        identity._asked = asked
        _install(_OF_ENVIRONMENT)
        _keep_for_process(identity)

    def __enter__(self) -> Identity:
        _install(self._overrides)
        _thread.entered += (self,)
        return self

    def __exit__(self, *_: object) -> None:
        _thread.entered = _thread.entered[:-1]
        _uninstall()


class _Thread(threading.local):
    entered: tuple[Identity, ...] = ()
    """The open blocks of a thread, innermost last. In a worker, all threads begin with the worker's."""


class _Process:
    lock = threading.Lock()
    blocks = 0
    """The open blocks of all threads. ``replaced`` is empty if there are none."""
    replaced: dict[tuple[object, str], object] = {}  # noqa: RUF012
    known: dict[tuple[object, str], Override] = {}  # noqa: RUF012
    """The overrides of all identities so far."""


_thread = _Thread()


def current() -> Identity | None:
    """Return the identity of this thread, if it has one."""
    return _thread.entered[-1] if _thread.entered else None


@contextmanager
def overrides_in_place() -> Generator[None]:
    """Enter this before replacing an attribute that identities replace too, or another thread's block could undo that."""
    _install(list(_Process.known.values()))
    try:
        yield
    finally:
        _uninstall()


def _install(overrides: Sequence[Override]) -> None:
    with _Process.lock:
        _Process.blocks += 1
        for owner, name, replacement, _ in overrides:
            if (owner, name) not in _Process.replaced:
                own = owner.__dict__
                _Process.replaced[owner, name] = own[name] if name in own else _INHERITED  # noqa: SIM401
                setattr(owner, name, replacement)


def _uninstall() -> None:
    with _Process.lock:
        _Process.blocks -= 1
        if _Process.blocks:
            return
        for (owner, name), original in _Process.replaced.items():
            if original is _INHERITED:
                delattr(owner, name)
            else:
                setattr(owner, name, original)
        _Process.replaced = {}


def attribute(owner: type, name: str, override: Callable[[Identity], object]) -> Override:
    """Return the ``Override`` for a property of ``owner``, or for an attribute of its instances.

    ``override`` is pickled for a spawned worker.
    """
    stock: Any = inspect.getattr_static(owner, name, None)

    def get(instance: object) -> object:
        if identity := current():
            return override(identity)
        if stock is not None:
            return stock.__get__(instance, owner)
        if name not in vars(instance):
            raise AttributeError(name)
        return vars(instance)[name]

    replacement = property(get, lambda instance, value: vars(instance).update({name: value}))
    return Override(owner, name, replacement, answer=override)


@functools.cache
def _wrap_worker_context() -> None:
    """Give the identity of a thread to the workers that it starts.

    A loader may be hidden in a wrapper, and may start its workers in ``__iter__``, at the first batch or in ``state_dict``.
    But its iterator always asks it for the context. Other code gets the script's value, which copies therefore keep.
    """
    stock: Any = vars(DataLoader)["multiprocessing_context"]

    def get(loader: Any) -> Any:
        chosen = stock.fget(loader)
        identity = current()
        if identity is None or not loader.num_workers:
            return chosen
        caller = sys._getframe(1).f_locals.get("self")  # pyright: ignore[reportPrivateUsage]
        if not issubclass(type(caller), _BaseDataLoaderIter):
            return chosen
        return _context_with(identity, chosen or multiprocessing.get_context())

    setattr(DataLoader, "multiprocessing_context", property(get, stock.fset))  # noqa: B010 - For pyright.


def preload_for_workers(module: str) -> None:
    """Let a fork server that starts later import ``module``. Otherwise each worker would, in each epoch."""
    server: Any = vars(forkserver)["_forkserver"]
    preloaded: list[str] = server._preload_modules
    if module not in preloaded:
        multiprocessing.set_forkserver_preload([*preloaded, module])


def _context_with(identity: Identity, context: Any) -> Any:
    if context.get_start_method() == "fork":
        return context
    passing = copy.copy(context)
    passing.Process = functools.partial(identity.spawned_worker, context.Process)
    return passing


def _replace_attributes(attributes: Sequence[_SentAttribute]) -> None:
    for sent in attributes:
        owner: object = sys.modules.get(sent.module)
        for part in sent.class_name.split("."):
            owner = getattr(owner, part, None)
        if isinstance(owner, type):  # Otherwise the worker has received no instance of it.
            _install([attribute(owner, sent.name, sent.answer)])


def _keep_in_child() -> None:
    _Process.lock = threading.Lock()
    if identity := current():
        _keep_for_process(identity)


def _keep_for_process(identity: Identity) -> None:
    _Thread.entered = (identity,)
    for name, value in identity.variables.items():
        _stock_set_variable(os.environ, name, value)


def _of_default_group(name: str, variable: str) -> Override:
    stock = getattr(dist, name)

    def override(group: Any = None) -> int:
        identity = current()
        if identity is None or group not in (None, dist.group.WORLD):
            return stock(group)
        # torch's loader always asks, but only a DataPipe uses the answer.
        if sys._getframe(1).f_code.co_name == "_get_distributed_settings":  # pyright: ignore[reportPrivateUsage]
            return int(identity.variables[variable])
        return _VARIABLES[variable](identity)

    return Override(dist, name, override)


def _variable(environ: Any, name: str) -> str:
    identity = current() if name in _VARIABLES else None
    if identity:
        return identity.variables[name] if name is _LISTED[name] else str(_VARIABLES[name](identity))
    return _stock_variable(environ, name)


def _names(environ: Any) -> Iterator[str]:
    return (_LISTED.get(name, name) for name in _stock_names(environ))


def _set_variable(environ: Any, name: str, value: str) -> None:
    """Code that saves the environment and restores it must not make the virtual rank the real one."""
    identity = current()
    is_virtual = identity is not None and identity.variables.get(name) == value
    real = identity.of_group[name] if identity is not None and is_virtual else value
    if real is not None:
        _stock_set_variable(environ, name, real)


def _of_group(name: str) -> str | None:
    try:
        return _stock_variable(os.environ, name)
    except KeyError:
        return None


def _is_initialized() -> bool:
    """Answer ``is_initialized`` as in the stock job, which may have a process group where a group of one rank has none."""
    identity = current()
    if sys._getframe(1).f_globals.get("__name__") == DataLoader.__module__:  # pyright: ignore[reportPrivateUsage]
        return _stock_is_initialized()  # It would create a process group for a DataPipe.
    return _stock_is_initialized() or (identity is not None and identity.variables["WORLD_SIZE"] != "1")


def _barrier(group: Any = None, *args: Any, **kwargs: Any) -> Any:
    """Make a barrier of all ranks span the groups.

    Only the first group has virtual rank 0, so the others must wait for what that rank prepares.
    """
    if current() is None:
        return _stock_barrier(group, *args, **kwargs)
    if group in (None, dist.group.WORLD):
        STARTUP_BARRIERS.barrier()
    return _stock_barrier(group, *args, **kwargs) if _stock_is_initialized() else None


_VARIABLES = {"RANK": Identity.rank, "WORLD_SIZE": Identity.world_size}
_stock_variable: Callable[[Any, str], str] = type(os.environ).__getitem__
_stock_set_variable: Callable[[Any, str, str], None] = type(os.environ).__setitem__
_stock_names: Callable[[Any], Iterator[str]] = type(os.environ).__iter__
_LISTED = {name: name.encode().decode() for name in _VARIABLES}
"""Equal strings that only an iteration yields. Code that reads every variable does not show that the rank matters."""
_stock_is_initialized = dist.is_initialized
_stock_barrier: Callable[..., Any] = vars(dist)["barrier"]
_OF_ENVIRONMENT = (
    Override(type(os.environ), "__getitem__", _variable),
    Override(type(os.environ), "__iter__", _names),
    Override(type(os.environ), "__setitem__", _set_variable),
)
_COMMON_ANSWERS = (
    _of_default_group("get_rank", "RANK"),
    _of_default_group("get_world_size", "WORLD_SIZE"),
    Override(dist, "is_initialized", _is_initialized),
    Override(dist, "barrier", _barrier),
    *_OF_ENVIRONMENT,
)
os.register_at_fork(after_in_child=_keep_in_child)
